//! Updates the marks while a task runs, and at its end.

use std::{convert::Infallible, fs::File, io, path::PathBuf, time::Duration};

use futures::future::join_all;
use mesarch_types::data::VolumeId;
use tokio::time::{sleep, timeout};

use super::{
    mark::Marks,
    source::{Content, Source},
};
use crate::Started;

/// Interval between two looks at a volume without files. The mark must be on the disk soon after the first
/// file, because the machine can lose power.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time by which the last look delays the end of a task. Then the mark stays as it is.
const LAST_LOOK_WITHIN: Duration = Duration::from_secs(5);

/// The marked volumes of a task that is about to start.
pub(crate) struct DataWatch {
    marks: Marks,
    sources: Vec<WatchedSource>,
    /// Locks that prevent the deletion of the volumes.
    locks: Vec<File>,
}

struct WatchedSource {
    id: VolumeId,
    source: Source,
    path: PathBuf,
    had_files: bool,
}

impl DataWatch {
    pub(super) fn new(marks: Marks) -> Self {
        Self { marks, sources: Vec::new(), locks: Vec::new() }
    }

    pub(super) fn hold(&mut self, lock: File) {
        self.locks.push(lock);
    }

    /// Adds a source with its content before the start. A source that has files, or into which the agent
    /// cannot look, needs no updates.
    pub(super) fn add(&mut self, id: VolumeId, source: Source, content: Content) {
        let Content { path: Some(path), has_files: false, .. } = content else { return };
        self.sources.push(WatchedSource { id, source, path, had_files: false });
    }

    /// Watches the volumes until the container has ended.
    pub(crate) fn attach(mut self, Started { running, wait }: Started) -> Started {
        let wait = Box::pin(async move {
            let ending = tokio::select! {
                ending = wait => ending,
                never = self.poll() => match never {},
            };
            self.finish().await;
            ending
        });
        Started { running, wait }
    }

    async fn poll(&mut self) -> Infallible {
        let mut polls = Vec::new();
        for source in &mut self.sources {
            polls.push(source.poll(&self.marks));
        }
        join_all(polls).await;
        std::future::pending().await
    }

    async fn finish(mut self) {
        let mut looks = Vec::new();
        for source in &mut self.sources {
            looks.push(timeout(LAST_LOOK_WITHIN, source.look(&self.marks)));
        }
        for result in join_all(looks).await {
            if let Err(error) = result.map_err(io::Error::from).flatten() {
                tracing::warn!(%error, "cannot record whether a volume has files");
            }
        }
    }
}

impl WatchedSource {
    async fn poll(&mut self, marks: &Marks) {
        let mut has_warned = false;
        while !self.had_files {
            if let Err(error) = self.look(marks).await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(volume = %self.id, %error, "cannot record whether a volume has files; trying again");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records that the source has files.
    async fn look(&mut self, marks: &Marks) -> io::Result<()> {
        if !self.had_files && Content::at(&self.path).await?.has_files {
            let source = self.source.clone();
            marks.update(&self.id, move |mark| mark.entry(source).had_files = true).await?;
            self.had_files = true;
        }
        Ok(())
    }
}
