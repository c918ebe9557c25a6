//! Describes, accepts, deletes and forgets volumes for the leader. The caller sets the deadlines, and knows
//! which volumes tasks use.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use mesarch_proto::link::VolumeInfo;
use mesarch_types::data::{VolumeId, VolumeKind};
use tokio::{task::spawn_blocking, time::timeout_at};

use super::{
    directory,
    mark::{Loss, Mark},
    source::{AgentVolumes, Content, Source, Store},
};
use crate::{
    files::{bytes_below, delete_tree},
    process::boot,
};

/// Time for the looks at all volumes of a survey.
const SURVEY_WITHIN: Duration = Duration::from_millis(1200);
/// Time for the looks at all volumes of a list.
const LOOK_WITHIN: Duration = Duration::from_secs(2);
/// Time for a whole list. Sizes that are not known by then are omitted.
const MEASURE_WITHIN: Duration = Duration::from_millis(4500);
/// Maximum number of volumes that a request reads at the same time.
const PARALLEL_MAX: usize = 16;

impl AgentVolumes {
    /// Describes a volume, even if no instance has used it here.
    ///
    /// # Errors
    /// Returns an error if a file system or Docker fails.
    pub async fn inspect(&self, id: &VolumeId) -> io::Result<VolumeInfo> {
        let mark = self.marks.get(id).await?;
        let contents = self.contents(&self.possible_sources(&mark).await?).await?;
        Ok(describe(&mark, &contents))
    }

    /// Describes volumes like [`inspect`](Self::inspect), but with an error for each failed look. A stopped
    /// engine thus hides neither the host paths nor the marks.
    ///
    /// # Errors
    /// Returns an error if the marks cannot be read.
    pub async fn survey(&self, ids: &[VolumeId]) -> io::Result<Vec<VolumeInfo>> {
        let deadline = Instant::now() + SURVEY_WITHIN;
        let mut looks = Vec::new();
        for id in ids {
            looks.push(self.inspect_until(self.marks.get(id).await?, deadline));
        }
        Ok(stream::iter(looks).buffered(PARALLEL_MAX).collect().await)
    }

    /// Names the volumes whose copy on this agent may be the data, without a look at them.
    ///
    /// # Errors
    /// Returns an error if the marks cannot be read.
    pub async fn list_ids(&self) -> io::Result<Vec<VolumeInfo>> {
        let used = self.marks.all().await?.into_iter().filter(|mark| !mark.is_leftover());
        Ok(used.map(|mark| VolumeInfo { id: mark.id.to_string(), ..VolumeInfo::default() }).collect())
    }

    /// Describes all volumes that instances have used here, with their sizes.
    ///
    /// # Errors
    /// Returns an error if the marks cannot be read.
    pub async fn list(&self) -> io::Result<Vec<VolumeInfo>> {
        let began = Instant::now();
        let mut looks = Vec::new();
        for mark in self.marks.all().await?.into_iter().filter(|mark| !mark.sources.is_empty()) {
            looks.push(self.look_until(mark, began + LOOK_WITHIN));
        }
        let looked: Vec<_> = stream::iter(looks).buffer_unordered(PARALLEL_MAX).collect().await;
        let mut measurements = Vec::new();
        for (mark, contents) in looked {
            measurements.push(describe_with_size(mark, contents, began + MEASURE_WITHIN));
        }
        Ok(stream::iter(measurements).buffer_unordered(PARALLEL_MAX).collect().await)
    }

    /// Takes the present content of a volume for its data, even if it is empty or missing.
    ///
    /// # Errors
    /// Returns an error if a file system or Docker fails.
    pub async fn accept(&self, id: &VolumeId) -> io::Result<()> {
        self.accept_content(id).await?;
        self.marks.update(id, |mark| mark.was_bound |= !mark.sources.is_empty()).await
    }

    /// Lets the next start pass with the present content of a volume.
    pub(super) async fn accept_content(&self, id: &VolumeId) -> io::Result<()> {
        let sources = self.possible_sources(&self.marks.get(id).await?).await?;
        let contents = self.contents(&sources).await?;
        let change = move |mark: &mut Mark| {
            mark.is_forgotten = false;
            for (source, content) in sources.into_iter().zip(contents) {
                if content.has_files || mark.find(&source).is_some() {
                    mark.entry(source).accept(content);
                }
            }
        };
        self.marks.update(id, change).await
    }

    /// Deletes a named volume or the anonymous volumes of a slot, and the mark. `in_use` has the volumes of
    /// all tasks that have not ended.
    ///
    /// # Errors
    /// Returns an error for a host path, for a volume that is in use or shared, and if no instance has used
    /// the volume here.
    pub async fn delete(&self, id: &VolumeId, in_use: &BTreeSet<VolumeId>) -> io::Result<()> {
        // Only masters of 0.1 ask for this. After a success, they would report that the files are deleted.
        if id.host_path().is_some() {
            return Err(io::Error::other(
                "this agent never deletes a host path; upgrade the masters, which then only forget it",
            ));
        }
        if self.marks.get(id).await?.sources.is_empty() && !in_use.contains(id) {
            if self.inspect(id).await?.exists {
                return Err(io::Error::other("no instance has used it on this agent"));
            }
            return Ok(());
        }

        let lock = Arc::new(self.lock_unused(id, in_use).await?);
        let mark = self.marks.get(id).await?;
        let contents = self.contents(&marked_sources(&mark)).await?;
        if contents.iter().any(|content| content.is_shared) {
            return Err(io::Error::other("it is shared with other machines"));
        }

        for (marked, content) in mark.sources.iter().zip(&contents) {
            match &marked.source {
                // Without its socket, Docker seems to have no volumes. The mark must then stay.
                Source::Named(Store::Docker, name) if content.exists || marked.may_have_files() => {
                    self.required_docker().await?.delete(name).await?;
                }
                Source::Named(Store::WorkDir, name) => {
                    let directory = directory::of_volume(&self.settings, name);
                    while_locked(lock.clone(), move || delete_tree(&directory)).await?;
                }
                Source::Named(Store::Docker, _) | Source::HostPath(_) => {}
            }
        }
        self.marks.remove(id).await
    }

    /// Forgets that a host path is the data of a stack, and leaves its files. They may be an old copy, so no
    /// task starts on them until they are [accepted](Self::accept). `in_use` is as for
    /// [`delete`](Self::delete).
    ///
    /// # Errors
    /// Returns an error if a task uses the path, or if its mark cannot be written.
    pub async fn forget(&self, id: &VolumeId, in_use: &BTreeSet<VolumeId>) -> io::Result<()> {
        let _lock = self.lock_unused(id, in_use).await?;
        self.marks.update(id, Mark::forget).await
    }

    /// Keeps tasks from starting on a volume, until the file is closed.
    async fn lock_unused(&self, id: &VolumeId, in_use: &BTreeSet<VolumeId>) -> io::Result<File> {
        match self.marks.try_lock(id, File::try_lock).await? {
            Some(lock) if !in_use.contains(id) => Ok(lock),
            _ => Err(io::Error::other("a task uses it, or it is being deleted")),
        }
    }

    /// The marked sources of a volume, and those that Compose or an agent with another work directory may
    /// have left.
    async fn possible_sources(&self, mark: &Mark) -> io::Result<Vec<Source>> {
        let mut possible = Vec::new();
        match mark.id.kind() {
            VolumeKind::Named(name) => {
                possible.push(Source::Named(Store::Docker, name.to_owned()));
                possible.push(Source::Named(Store::WorkDir, name.to_owned()));
            }
            VolumeKind::Path(path) => possible.push(Source::HostPath(path.into())),
            VolumeKind::Slot => {
                if let Some(docker) = self.docker().await? {
                    let names = docker.names_of(&mark.id).await?;
                    possible.extend(names.into_iter().map(|name| Source::Named(Store::Docker, name)));
                }
            }
        }
        possible.retain(|source| mark.find(source).is_none());
        Ok([marked_sources(mark), possible].concat())
    }

    async fn contents(&self, sources: &[Source]) -> io::Result<Vec<Content>> {
        let mut contents = Vec::new();
        for source in sources {
            contents.push(self.content(source).await?);
        }
        Ok(contents)
    }

    async fn inspect_until(&self, mark: Mark, deadline: Instant) -> VolumeInfo {
        let info = until(deadline, self.inspect(&mark.id)).await;
        info.unwrap_or_else(|error| describe_failure(&mark, &error))
    }

    async fn look_until(&self, mark: Mark, deadline: Instant) -> (Mark, io::Result<Vec<Content>>) {
        let sources = marked_sources(&mark);
        let contents = until(deadline, self.contents(&sources)).await;
        (mark, contents)
    }
}

async fn until<T>(deadline: Instant, look: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = timeout_at(deadline.into(), look).await;
    result.map_err(|_| io::Error::other("a disk or the Docker Engine does not answer"))?
}

fn marked_sources(mark: &Mark) -> Vec<Source> {
    mark.sources.iter().map(|marked| marked.source.clone()).collect()
}

/// Runs a deletion, which continues if the request is cancelled. No task may start on the remains meanwhile.
async fn while_locked(
    lock: Arc<File>,
    work: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    spawn_blocking(move || {
        let _lock = lock;
        work()
    })
    .await?
}

/// `contents` begins with those of the marked sources, in their order.
fn describe(mark: &Mark, contents: &[Content]) -> VolumeInfo {
    let identified = contents.iter().filter(|content| !content.identity.is_empty());
    let main = identified.max_by_key(|content| (content.has_files, content.identity.clone()));
    let identity = main.zip(boot().ok()).map(|(content, boot)| format!("{boot}:{}", content.identity));
    let mut losses = mark.sources.iter().zip(contents).filter_map(|(marked, content)| marked.loss(content));
    VolumeInfo {
        id: mark.id.to_string(),
        exists: contents.iter().any(|content| content.exists),
        has_files: contents.iter().any(|content| content.has_files),
        had_files: mark.sources.iter().zip(contents).any(|(marked, content)| marked.expects_files(content)),
        is_shared: contents.iter().any(|content| content.is_shared),
        is_leftover: mark.is_leftover(),
        is_replaced: losses.any(|loss| loss == Loss::Replaced),
        is_forgotten: mark.is_forgotten,
        identity: identity.unwrap_or_default(),
        ..VolumeInfo::default()
    }
}

/// Describes a volume by its mark alone.
fn describe_failure(mark: &Mark, error: &io::Error) -> VolumeInfo {
    let was_used = !mark.sources.is_empty();
    VolumeInfo {
        exists: was_used,
        has_files: was_used,
        stack: mark.stack.clone(),
        role: mark.role.clone(),
        error: error.to_string(),
        ..describe(mark, &[])
    }
}

async fn describe_with_size(mark: Mark, contents: io::Result<Vec<Content>>, deadline: Instant) -> VolumeInfo {
    let contents = match contents {
        Ok(contents) => contents,
        Err(error) => return describe_failure(&mark, &error),
    };

    let info = describe(&mark, &contents);
    let measured = timeout_at(deadline.into(), spawn_blocking(move || bytes(&contents, deadline))).await;
    let bytes = measured.ok().and_then(Result::ok).flatten();
    VolumeInfo { bytes, stack: mark.stack, role: mark.role, ..info }
}

/// The size of sources on the disk, if it can be measured in time. Blocking.
fn bytes(contents: &[Content], deadline: Instant) -> Option<u64> {
    let mut sum = 0;
    let existing = contents.iter().filter(|content| content.exists);
    let paths: BTreeSet<_> = existing.map(|content| content.path.as_ref()).collect();
    for path in paths {
        let path = path?;
        let metadata = fs::metadata(path).ok()?;
        sum += if metadata.is_dir() { bytes_below(path, Some(deadline))? } else { metadata.len() };
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Settings, data::ENGINE_FILE};

    #[tokio::test]
    async fn an_engine_without_its_socket_may_have_volumes_if_it_has_ever_answered() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let settings = Settings {
            work_dir: root.into(),
            docker_socket: root.join("docker.sock"),
            ..Settings::default()
        };
        let volumes = AgentVolumes::new(Arc::new(settings));
        let named = VolumeId::from("data");
        assert!(!volumes.inspect(&named).await.unwrap().exists);

        fs::create_dir(root.join("meta")).unwrap();
        fs::write(root.join(ENGINE_FILE), "").unwrap();
        assert!(volumes.accept(&named).await.is_err());
        assert_ne!(volumes.survey(&[named]).await.unwrap()[0].error, "");

        let path = VolumeId::of_source("shop", root.to_str().unwrap());
        assert!(volumes.inspect(&path).await.unwrap().exists);
    }
}
