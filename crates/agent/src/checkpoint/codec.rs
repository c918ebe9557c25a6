//! Conversion between records and their stored form (`mesarch.checkpoint`).

use bytes::Bytes;
use mesarch_agent_core::{Body, ExecutorSpec, FrameworkSpec, Record, ResourceFacts, Run, TaskRecord, Update};
use mesarch_mesos_api::link::{
    InvalidField, decode_fence, decode_key, decode_launch, decode_resources, decode_uuid, encode_fence,
    encode_key, encode_launch, encode_resources, encode_uuid,
};
use mesarch_proto::{
    checkpoint::{self as proto, record::Kind},
    link,
};
use mesarch_types::{ContainerId, Millis, Reason, TaskKey, TaskState, UpdateUuid, WallMillis};
use prost::Message;

use crate::wire::{resources_from, resources_to};

/// Reason why a record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error("not a batch of records")]
    Batch(#[from] prost::DecodeError),
    #[error("unknown kind of record; a newer version may have written it")]
    UnknownKind,
    #[error(transparent)]
    Field(#[from] InvalidField),
}

/// The content of a log.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) nonce: Option<[u8; 16]>,
    pub(super) records: Vec<Record>,
}

impl Log {
    /// Decodes one batch and appends its records.
    pub(super) fn read(&mut self, batch: &[u8]) -> Result<(), RecordError> {
        for record in proto::Batch::decode(batch)?.records {
            match record.kind.ok_or(RecordError::UnknownKind)? {
                Kind::Origin(origin) => self.nonce = Some(decode_uuid(&origin.nonce)?.0),
                kind => self.records.push(from_proto(kind)?),
            }
        }
        Ok(())
    }
}

/// Encodes one batch. The first batch of a log starts with the nonce.
pub(super) fn batch(nonce: Option<[u8; 16]>, records: &[Record]) -> Vec<u8> {
    let origin = nonce.map(|nonce| Kind::Origin(proto::Origin { nonce: Bytes::copy_from_slice(&nonce) }));
    let kinds = origin.into_iter().chain(records.iter().map(to_proto));
    let records = kinds.map(|kind| proto::Record { kind: Some(kind) }).collect();
    proto::Batch { records }.encode_to_vec()
}

fn to_proto(record: &Record) -> Kind {
    match record {
        Record::Identity(agent) => Kind::Agent(agent.to_string()),
        Record::Fence(fence) => Kind::Fence(encode_fence(fence)),
        Record::Framework(framework) => Kind::Framework(framework_to(framework)),
        Record::FrameworkEnding(id) => Kind::FrameworkEnding(id.to_string()),
        Record::FrameworkEnded(id) => Kind::FrameworkEnded(id.to_string()),
        Record::Executor(run, spec) => {
            Kind::Executor(proto::Executor { run: Some(run_to(run)), spec: Some(spec_to(spec)) })
        }
        Record::ExecutorEnded(run) => Kind::ExecutorEnded(run_to(run)),
        Record::Task(task) => Kind::Task(task_to(task)),
        Record::Bound(key, container) => {
            Kind::Bound(proto::Bound { key: Some(encode_key(key)), container: container.to_string() })
        }
        Record::Update(key, update) => Kind::Update(update_to(key, update)),
        Record::Acknowledged(key, uuid) => Kind::Acknowledged(acknowledged_to(key, *uuid)),
        Record::Finished(key, uuid) => Kind::Finished(acknowledged_to(key, *uuid)),
        Record::Watermark(launch) => Kind::Watermark(encode_launch(*launch)),
        Record::Resources(facts) => Kind::Resources(proto::Resources {
            told: Some(resources_to(facts)),
            gone: encode_resources(&facts.gone),
        }),
    }
}

fn from_proto(kind: Kind) -> Result<Record, RecordError> {
    let record = match kind {
        Kind::Origin(_) => return Err(RecordError::UnknownKind),
        Kind::Agent(id) => Record::Identity(id.into()),
        Kind::Fence(fence) => Record::Fence(decode_fence(&fence)?),
        Kind::Framework(framework) => Record::Framework(framework_from(framework)),
        Kind::FrameworkEnding(id) => Record::FrameworkEnding(id.into()),
        Kind::FrameworkEnded(id) => Record::FrameworkEnded(id.into()),
        Kind::Executor(executor) => Record::Executor(run_from(executor.run)?, spec_from(executor.spec)?),
        Kind::ExecutorEnded(run) => Record::ExecutorEnded(run_from(Some(run))?),
        Kind::Task(task) => Record::Task(task_from(task)?),
        Kind::Bound(bound) => Record::Bound(decode_key(bound.key)?, bound.container.into()),
        Kind::Update(update) => update_from(update)?,
        Kind::Acknowledged(it) => Record::Acknowledged(decode_key(it.key)?, decode_uuid(&it.uuid)?),
        Kind::Finished(it) => Record::Finished(decode_key(it.key)?, decode_uuid(&it.uuid)?),
        Kind::Watermark(launch) => Record::Watermark(decode_launch(launch)),
        Kind::Resources(it) => {
            let told = resources_from(it.told.ok_or(InvalidField("told"))?)?;
            Record::Resources(ResourceFacts { gone: decode_resources(&it.gone)?, ..told })
        }
    };
    Ok(record)
}

fn framework_to(framework: &FrameworkSpec) -> proto::Framework {
    proto::Framework {
        id: framework.id.to_string(),
        info: framework.info.clone(),
        checkpoint: framework.checkpoint,
        partition_aware: true,
    }
}

fn framework_from(framework: proto::Framework) -> FrameworkSpec {
    FrameworkSpec { id: framework.id.into(), info: framework.info, checkpoint: framework.checkpoint }
}

fn run_to(run: &Run) -> proto::Run {
    proto::Run {
        framework: run.framework.to_string(),
        executor: run.executor.to_string(),
        container: run.container.to_string(),
    }
}

fn run_from(run: Option<proto::Run>) -> Result<Run, InvalidField> {
    let run = run.ok_or(InvalidField("run"))?;
    Ok(Run {
        framework: run.framework.into(),
        executor: run.executor.into(),
        container: run.container.into(),
    })
}

fn spec_to(spec: &ExecutorSpec) -> proto::ExecutorSpec {
    proto::ExecutorSpec {
        id: spec.id.to_string(),
        info: spec.info.clone(),
        command: spec.command,
        shutdown_grace_ms: spec.shutdown_grace.0,
    }
}

fn spec_from(spec: Option<proto::ExecutorSpec>) -> Result<ExecutorSpec, InvalidField> {
    let spec = spec.ok_or(InvalidField("executor"))?;
    Ok(ExecutorSpec {
        id: spec.id.into(),
        info: spec.info,
        command: spec.command,
        shutdown_grace: Millis(spec.shutdown_grace_ms),
    })
}

fn task_to(task: &TaskRecord) -> proto::Task {
    proto::Task {
        key: Some(encode_key(&task.key)),
        info: task.info.clone(),
        executor: Some(spec_to(&task.executor)),
        container: task.container.as_ref().map(ContainerId::to_string).unwrap_or_default(),
        state: task.state as i32,
        acknowledged: task.acknowledged.map(encode_uuid).unwrap_or_default(),
        recent: task.recent.iter().copied().map(encode_uuid).collect(),
        group: task.group.map(encode_launch),
    }
}

fn task_from(task: proto::Task) -> Result<TaskRecord, InvalidField> {
    let acknowledged = Some(&task.acknowledged).filter(|uuid| !uuid.is_empty());
    Ok(TaskRecord {
        key: decode_key(task.key)?,
        info: task.info,
        executor: spec_from(task.executor)?,
        container: Some(task.container).filter(|container| !container.is_empty()).map(ContainerId::from),
        state: state_from(task.state)?,
        acknowledged: acknowledged.map(|uuid| decode_uuid(uuid)).transpose()?,
        recent: task.recent.iter().map(|uuid| decode_uuid(uuid)).collect::<Result<_, _>>()?,
        group: task.group.map(decode_launch),
    })
}

fn update_to(key: &TaskKey, update: &Update) -> proto::Update {
    let (status, reason, message) = match &update.body {
        Body::Executor(status) => (status.clone(), None, String::new()),
        Body::Agent { reason, message } => {
            (Bytes::new(), reason.map(|reason| reason as i32), message.to_string())
        }
    };
    proto::Update {
        key: Some(encode_key(key)),
        uuid: encode_uuid(update.uuid),
        state: update.state as i32,
        wall_ms: update.wall.0,
        status,
        reason,
        message,
    }
}

fn update_from(update: proto::Update) -> Result<Record, InvalidField> {
    let body = if update.status.is_empty() {
        let known = |number| Reason::from_number(number).ok_or(InvalidField("reason"));
        Body::Agent { reason: update.reason.map(known).transpose()?, message: update.message.into() }
    } else {
        Body::Executor(update.status)
    };
    let wall = WallMillis(update.wall_ms);
    let update_of = Update { uuid: decode_uuid(&update.uuid)?, state: state_from(update.state)?, wall, body };
    Ok(Record::Update(decode_key(update.key)?, update_of))
}

fn acknowledged_to(key: &TaskKey, uuid: UpdateUuid) -> link::Acknowledged {
    link::Acknowledged { key: Some(encode_key(key)), uuid: encode_uuid(uuid) }
}

fn state_from(number: i32) -> Result<TaskState, InvalidField> {
    TaskState::from_number(number).ok_or(InvalidField("state"))
}
