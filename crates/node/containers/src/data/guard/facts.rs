//! Collects everything that the rules need from the marks, the file systems and Docker.

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mesarch_proto::instructions::data_volume::Scope;
use mesarch_types::data::VolumeId;

use super::{
    TaskStart,
    mounts::{DataMount, mounted_host_path, required_path, task_volumes},
};
use crate::{
    Container, Settings,
    data::{
        anonymous, blocking_at, host_path,
        mark::{Loss, Mark},
        source::{AgentVolumes, Content, Store},
    },
};

/// The input of the rules.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) settings: Arc<Settings>,
    pub(super) stack: String,
    /// The id of the task's slot; `None` if its anonymous volumes end with the task, as those of a job do.
    pub(super) slot: Option<VolumeId>,
    /// The container paths of the anonymous volumes that the file does not list.
    pub(super) unlisted_paths: Vec<String>,
    pub(super) unmounted_path: Option<UnmountedPath>,
    /// The first [`required_path`] that does not exist.
    pub(super) missing_path: Option<String>,
    pub(super) sources: Vec<SourceFacts>,
    /// The volumes and host paths that containers of other agents write, each with the name of the container.
    pub(super) other_writers: HashMap<String, String>,
}

/// A host path below a `--shared-path` that is not mounted.
pub(super) struct UnmountedPath {
    pub(super) path: String,
    pub(super) shared_root: PathBuf,
}

/// The past and the present of one source.
pub(super) struct SourceFacts {
    pub(super) mount: DataMount,
    /// The mark of the source's volume.
    pub(super) mark: Mark,
    pub(super) content: Content,
}

impl SourceFacts {
    /// The reason why the content is not the data that the mark describes, if any.
    pub(super) fn loss(&self) -> Option<Loss> {
        self.mark.find(&self.mount.source)?.loss(&self.content)
    }
}

pub(super) async fn look(
    volumes: &AgentVolumes,
    start: &TaskStart<'_>,
    mounts: Vec<DataMount>,
) -> io::Result<Facts> {
    let container = start.container;
    let unmounted_path = find_unmounted_path(container).await?;
    let missing_path = find_missing_path(start).await?;

    let mut sources = Vec::new();
    for mount in mounts {
        // The mark comes first, because another task may write its first files meanwhile.
        let mark = volumes.marks.get(&mount.id).await?;
        let content = volumes.content(&mount.source).await?;
        sources.push(SourceFacts { mount, mark, content });
    }

    let has_local_data = sources.iter().any(|source| source.mount.scope != Scope::Shared);
    let other_writers = if start.store == Store::Docker && has_local_data {
        volumes.required_docker().await?.written_by_other_agents(container).await?
    } else {
        HashMap::new()
    };

    let listed = anonymous::declared(container);
    Ok(Facts {
        settings: volumes.settings.clone(),
        stack: container.instructions.stack.clone(),
        slot: anonymous::slot(container),
        unlisted_paths: start.anonymous.iter().filter(|path| !listed.contains(path)).cloned().collect(),
        unmounted_path,
        missing_path,
        sources,
        other_writers,
    })
}

async fn find_unmounted_path(container: &Container) -> io::Result<Option<UnmountedPath>> {
    for path in task_volumes(container).iter().filter_map(mounted_host_path) {
        let Some(root) = host_path::shared_root(&container.run.settings, Path::new(path)) else { continue };
        if !blocking_at(root, host_path::is_mounted).await? {
            return Ok(Some(UnmountedPath { path: path.clone(), shared_root: root.clone() }));
        }
    }
    Ok(None)
}

async fn find_missing_path(start: &TaskStart<'_>) -> io::Result<Option<String>> {
    let instructions = &start.container.instructions;
    for volume in task_volumes(start.container) {
        let Some(path) = required_path(instructions, volume) else { continue };
        // The engine may see other files than the agent, so it checks the path itself. Options need the form
        // of a mount for which it does not.
        let has_options = instructions.mount_options.contains_key(&volume.container_path);
        if start.store == Store::Docker && !has_options {
            continue;
        }

        if blocking_at(Path::new(path), host_path::is_missing).await? {
            return Ok(Some(path.to_owned()));
        }
    }
    Ok(None)
}
