//! The named and anonymous volumes of the Docker Engine.

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bollard::{
    ClientVersion, Docker,
    errors::Error,
    models::{ContainerCreateBody, Mount, MountType, Volume, VolumeCreateRequest},
    query_parameters::{ListContainersOptionsBuilder, ListVolumesOptionsBuilder, RemoveVolumeOptions},
};
use mesarch_mesos_api::team;
use mesarch_proto::mesos::v1::{TaskInfo, volume::source::DockerVolume};
use mesarch_types::data::{Storage, VolumeId, bound_directory, is_volume_name};
use rustix::fs::{Access, access};
use tokio::sync::OnceCell;

use super::{connect, describe, is_missing};
use crate::{
    Container,
    data::{anonymous, named_volume, needs_docker},
};

/// Key of the Docker label with the [`VolumeId`]. It identifies the volumes of a slot even without the work
/// directory.
const ID_LABEL: &str = "mesarch.data.volume";
/// Key of the Docker label with the id of the agent, on the containers that have data of a stack.
const AGENT_LABEL: &str = "mesarch.data.agent";
/// The API of Docker 23. Older daemons report the last change of a volume as the time of its creation.
const STABLE_TIMES_SINCE: ClientVersion = ClientVersion { major_version: 1, minor_version: 42 };
/// Maximum time for the daemon to delete a volume.
const DELETE_WITHIN: Duration = Duration::from_secs(600);

/// A connection to the daemon, for its volumes.
pub(crate) struct DockerVolumes {
    docker: Docker,
    /// Requested only when needed, because the daemon starts two programs to answer.
    version: OnceCell<ClientVersion>,
}

/// The daemon's description of a volume.
#[derive(Debug)]
pub(crate) struct VolumeDetails {
    pub(crate) storage: Storage,
    /// The daemon's directory for the volume.
    pub(crate) mountpoint: String,
    /// The directory on the daemon's machine that has the content even while no container uses it.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) created_at: Option<String>,
    /// `None` for a plugin, which need not report its options.
    pub(crate) options: Option<HashMap<String, String>>,
}

impl DockerVolumes {
    pub(super) fn new(docker: Docker) -> Self {
        Self { docker, version: OnceCell::new() }
    }

    /// Connects to the daemon. Returns `None` if there is no socket that this agent may use.
    pub(crate) async fn connect(socket: &Path) -> io::Result<Option<Self>> {
        if access(socket, Access::WRITE_OK).is_err() {
            return Ok(None);
        }
        let docker = connect(socket).map_err(failed)?;
        docker.ping().await.map_err(failed)?;
        Ok(Some(Self::new(docker)))
    }

    async fn has_stable_times(&self) -> io::Result<bool> {
        let request =
            || async { self.docker.clone().negotiate_version().await.map(|docker| docker.client_version()) };
        let version = self.version.get_or_try_init(request).await.map_err(failed)?;
        Ok(*version >= STABLE_TIMES_SINCE)
    }

    /// Describes a volume, if it exists. The name must be valid, because it becomes part of a URL.
    pub(crate) async fn find(&self, name: &str) -> io::Result<Option<VolumeDetails>> {
        match self.docker.inspect_volume(name).await {
            Ok(volume) => Ok(Some(details(volume, self.has_stable_times().await?))),
            Err(error) if is_missing(&error) => Ok(None),
            // The client cannot decode the status that plugins add.
            Err(Error::JsonDataError { .. }) => Ok(Some(VolumeDetails {
                storage: Storage::Shared,
                mountpoint: String::new(),
                directory: None,
                created_at: None,
                options: None,
            })),
            Err(error) => Err(failed(error)),
        }
    }

    /// The names of the volumes that an agent has created for this id.
    pub(crate) async fn names_of(&self, id: &VolumeId) -> io::Result<Vec<String>> {
        let filters = HashMap::from([("label", vec![format!("{ID_LABEL}={id}")])]);
        let options = ListVolumesOptionsBuilder::new().filters(&filters).build();
        let listed = self.docker.list_volumes(Some(options)).await.map_err(failed)?;
        Ok(listed.volumes.into_iter().flatten().map(|volume| volume.name).collect())
    }

    /// The volumes and host paths to which running instances of other agents write, each with the name of the
    /// container. An agent that has lost its work directory leaves such containers behind.
    pub(crate) async fn written_by_other_agents(
        &self,
        container: &Container,
    ) -> io::Result<HashMap<String, String>> {
        let filters = HashMap::from([("label", vec![AGENT_LABEL])]);
        let options = ListContainersOptionsBuilder::new().filters(&filters).build();
        let own_agent = agent_of(container);

        let mut written = HashMap::new();
        for other in self.docker.list_containers(Some(options)).await.map_err(failed)? {
            if other.labels.unwrap_or_default().get(AGENT_LABEL) == Some(&own_agent) {
                continue;
            }
            let name = other.names.into_iter().flatten().next().unwrap_or_default();
            for mount in other.mounts.into_iter().flatten().filter(|mount| mount.rw == Some(true)) {
                let source = mount.name.or(mount.source).unwrap_or_default();
                written.insert(source, name.trim_start_matches('/').to_owned());
            }
        }
        Ok(written)
    }

    /// Creates a volume. An existing one keeps its driver and its options.
    pub(crate) async fn create(&self, volume: &DockerVolume, id: Option<&VolumeId>) -> io::Result<()> {
        let request = VolumeCreateRequest {
            name: Some(volume.name.clone()),
            driver: volume.driver.clone(),
            driver_opts: Some(declared_options(volume)),
            labels: id.map(|id| HashMap::from([(ID_LABEL.to_owned(), id.to_string())])),
            ..Default::default()
        };

        let reason = match self.docker.create_volume(request).await {
            Ok(_) | Err(Error::JsonDataError { .. }) => return Ok(()),
            Err(error) => describe(&error),
        };

        if is_volume_name(&volume.name) && self.find(&volume.name).await?.is_some() {
            return Ok(());
        }
        Err(io::Error::other(format!("cannot create the volume {}: {reason}", volume.name)))
    }

    /// Checks that the volumes of a task are what their declarations say, because permissions and consents
    /// rest on these. Docker mounts an existing volume with the options of its creation.
    pub(super) async fn check_declarations(&self, task: &TaskInfo) -> io::Result<()> {
        let team = team::of_task(task);
        let mounts = task.container.iter().flat_map(|container| &container.volumes);
        // Only plugins accept other names.
        for volume in mounts.filter_map(named_volume).filter(|volume| is_volume_name(&volume.name)) {
            // Any other plain name asks for the volume as it is, and is a privilege.
            let is_of_own_team = team.is_some() && team::of_volume(&volume.name) == team;
            if !needs_docker(volume) && !is_of_own_team {
                continue;
            }

            let is_local = matches!(volume.driver(), "" | "local");
            let expected = if is_local { Some(declared_options(volume)) } else { None };
            if self.find(&volume.name).await?.is_some_and(|found| found.options != expected) {
                return Err(io::Error::other(format!(
                    "the volume {} exists with another `driver` or other `driver_opts`, which Docker cannot change; give the \
                     volume a new name",
                    volume.name
                )));
            }
        }
        Ok(())
    }

    /// Deletes a volume, if it exists. Fails while a container has it.
    pub(crate) async fn delete(&self, name: &str) -> io::Result<()> {
        let docker = self.docker.clone().with_timeout(DELETE_WITHIN);
        match docker.remove_volume(name, None::<RemoveVolumeOptions>).await {
            Err(error) if !is_missing(&error) => Err(failed(error)),
            _ => Ok(()),
        }
    }
}

fn declared_options(volume: &DockerVolume) -> HashMap<String, String> {
    let options = volume.driver_options.iter().flat_map(|options| &options.parameter);
    options.map(|option| (option.key.clone(), option.value.clone())).collect()
}

fn failed(error: Error) -> io::Error {
    io::Error::other(format!("the Docker Engine has failed: {}", describe(&error)))
}

fn details(volume: Volume, has_stable_time: bool) -> VolumeDetails {
    let option = |key: &str| volume.options.get(key).map(String::as_str);
    let storage = Storage::of(Some(volume.driver.as_str()), option("type"));
    // The daemon mounts a device only while a container uses it.
    let directory = match option("device") {
        Some(_) => bound_directory(option).map(PathBuf::from),
        None => Some(PathBuf::from(&volume.mountpoint)),
    };

    let is_local = storage == Storage::Local;
    VolumeDetails {
        storage,
        mountpoint: volume.mountpoint,
        directory: if is_local { directory } else { None },
        created_at: if is_local && has_stable_time { volume.created_at } else { None },
        options: if volume.driver == "local" { Some(volume.options) } else { None },
    }
}

fn agent_of(container: &Container) -> String {
    let id = container.executor_variables.get("MESOS_SLAVE_ID");
    id.map(|id| id.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Labels a container that has data of a stack, so that other agents of this engine recognize it.
pub(super) fn add_agent_label(request: &mut ContainerCreateBody, container: &Container) {
    if crate::data::volumes_of(&container.instructions).next().is_some() {
        request.labels.get_or_insert_default().insert(AGENT_LABEL.to_owned(), agent_of(container));
    }
}

/// Adds the mounts of a task's anonymous volumes to the request for its container, and returns their paths.
pub(super) fn add_anonymous(
    request: &mut ContainerCreateBody,
    container: &Container,
    image_volumes: &[String],
) -> Vec<String> {
    let slot = anonymous::slot(container);
    let host = request.host_config.get_or_insert_default();
    let mut mounted: Vec<String> =
        host.mounts.iter().flatten().filter_map(|mount| mount.target.clone()).collect();
    mounted.extend(host.binds.iter().flatten().filter_map(|bind| bind.split(':').nth(1)).map(str::to_owned));
    mounted.extend(host.tmpfs.iter().flat_map(HashMap::keys).cloned());

    let paths = anonymous::paths(container, image_volumes, &mounted);
    let declared = anonymous::declared(container);
    // The daemon itself adds the VOLUMEs of the image that end with the container.
    for path in paths.iter().filter(|path| slot.is_some() || declared.contains(path)) {
        host.mounts.get_or_insert_default().push(Mount {
            typ: Some(MountType::VOLUME),
            source: slot.as_ref().map(|slot| anonymous::name(slot, path)),
            target: Some(path.clone()),
            ..Default::default()
        });
    }
    paths
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_options_of_a_volume_tell_where_its_content_is() {
        for (options, storage, directory) in [
            (json!({}), Storage::Local, Some("/volume")),
            (json!({ "type": "none", "o": "ro,bind", "device": "/srv" }), Storage::Local, Some("/srv")),
            (json!({ "type": "ext4", "device": "/dev/sdb" }), Storage::Local, None),
            (json!({ "type": "nfs", "device": ":/export" }), Storage::Shared, None),
        ] {
            let volume = json!({ "Name": "v", "Driver": "local", "Mountpoint": "/volume", "Labels": {},
                "Scope": "local", "Options": options });
            let found = details(serde_json::from_str(&volume.to_string()).unwrap(), true);
            assert_eq!((found.storage, found.directory), (storage, directory.map(PathBuf::from)));
        }
    }
}
