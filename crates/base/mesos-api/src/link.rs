//! Converts ids, versions and resources between our types and the messages of the agent link (`link.proto`).
//! Masters, agents and the agent's checkpoint use the same messages.

use bytes::Bytes;
use mesarch_proto::{link, mesos::v1};
use mesarch_types::{
    ClusterId, Epoch, FencingToken, LaunchId, LogPosition, ResourceVersion, Resources, TaskKey, UpdateUuid,
    valid_text_id,
};
use prost::Message;

use crate::convert::{ResourceForm, resources_from_v1, resources_to_v1};

/// A field is missing or malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the field `{0}` is missing or malformed")]
pub struct InvalidField(pub &'static str);

/// Converts a uuid to its 16 bytes.
pub fn encode_uuid(uuid: UpdateUuid) -> Bytes {
    Bytes::copy_from_slice(&uuid.0)
}

/// Reads a uuid.
///
/// # Errors
///
/// Fails if it does not have 16 bytes.
pub fn decode_uuid(bytes: &[u8]) -> Result<UpdateUuid, InvalidField> {
    UpdateUuid::try_from(bytes).map_err(|_| InvalidField("uuid"))
}

/// Converts a launch id.
pub fn encode_launch(launch: LaunchId) -> link::LaunchId {
    link::LaunchId { index: launch.index, position: launch.position }
}

/// Reads a launch id.
pub fn decode_launch(launch: link::LaunchId) -> LaunchId {
    LaunchId { index: launch.index, position: launch.position }
}

/// Reads the id in the field with this name.
///
/// # Errors
///
/// Fails if the id is not a [valid text id](valid_text_id).
pub fn decode_id<'a, Id: From<&'a str>>(field: &'static str, id: &'a str) -> Result<Id, InvalidField> {
    valid_text_id(id).then(|| id.into()).ok_or(InvalidField(field))
}

/// Converts the key of a task.
pub fn encode_key(key: &TaskKey) -> link::TaskKey {
    let launch = Some(encode_launch(key.launch));
    link::TaskKey { framework: key.framework.to_string(), task: key.task.to_string(), launch }
}

/// Reads the key of a task.
///
/// # Errors
///
/// Fails if a part of the key is missing, or an id is invalid.
pub fn decode_key(key: Option<link::TaskKey>) -> Result<TaskKey, InvalidField> {
    let key = key.ok_or(InvalidField("key"))?;
    let launch = decode_launch(key.launch.ok_or(InvalidField("key.launch"))?);
    Ok(TaskKey {
        framework: decode_id("key.framework", &key.framework)?,
        task: decode_id("key.task", &key.task)?,
        launch,
    })
}

/// Converts a fencing token.
pub fn encode_fence(fence: &FencingToken) -> link::Fence {
    let cluster = Bytes::copy_from_slice(&fence.cluster.0);
    link::Fence { cluster, incarnation: fence.incarnation, term: fence.term }
}

/// Reads a fencing token.
///
/// # Errors
///
/// Fails if the cluster id does not have 16 bytes.
pub fn decode_fence(fence: &link::Fence) -> Result<FencingToken, InvalidField> {
    let cluster = ClusterId::try_from(&fence.cluster[..]).map_err(|_| InvalidField("fence.cluster"))?;
    Ok(FencingToken { cluster, incarnation: fence.incarnation, term: fence.term })
}

/// Converts a position in the log; `None` for the default.
pub fn encode_position(position: LogPosition) -> Option<link::LogPosition> {
    if position == LogPosition::default() {
        return None;
    }

    let LogPosition { incarnation, term, index } = position;
    Some(link::LogPosition { incarnation, term, index })
}

/// Reads a position in the log.
pub fn decode_position(position: Option<link::LogPosition>) -> LogPosition {
    let link::LogPosition { incarnation, term, index } = position.unwrap_or_default();
    LogPosition { incarnation, term, index }
}

/// Converts the version of an agent's resources.
pub fn encode_version(version: ResourceVersion) -> link::ResourceVersion {
    link::ResourceVersion { incarnation: version.incarnation, epoch: version.epoch.0 }
}

/// Reads the version of an agent's resources.
pub fn decode_version(version: link::ResourceVersion) -> ResourceVersion {
    ResourceVersion { incarnation: version.incarnation, epoch: Epoch(version.epoch) }
}

/// Encodes each resource as a `mesos.v1.Resource`.
pub fn encode_resources(resources: &Resources) -> Vec<Bytes> {
    let list = resources_to_v1(resources, ResourceForm::New);
    list.into_iter().map(|resource| resource.encode_to_vec().into()).collect()
}

/// Reads a list of encoded `mesos.v1.Resource` messages.
///
/// # Errors
///
/// Fails if one of them is invalid.
pub fn decode_resources(list: &[Bytes]) -> Result<Resources, InvalidField> {
    let decode = |bytes: &Bytes| v1::Resource::decode(bytes.clone()).map_err(|_| InvalidField("resource"));
    let list: Vec<v1::Resource> = list.iter().map(decode).collect::<Result<_, _>>()?;
    resources_from_v1(&list).map_err(|_| InvalidField("resource"))
}
