//! The apply path: passes committed entries to the [`Machine`](crate::Machine), resolves tickets, and writes
//! and installs snapshots.

use std::io;

use futures::{Stream, StreamExt};
use mesarch_consensus_core::digest_comparison::Voters;
use mesarch_storage::types::{Entry, LogId, SnapshotMeta, StoredMembership};
use mesarch_storage::{Fatal, SnapshotFile, SnapshotStore, Types};
use mesarch_types::NodeId;
use mesarch_types::with_causes;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::blocking::{self, run_blocking};
use crate::envelope::Envelope;
use crate::erased::{DynFrozen, DynMachine};
use crate::machine::{Corrupt, EntryContext, LogPosition};
use crate::metrics::ApplyMetrics;
use crate::state_digest::Checkpoints;

/// Raft with the types of this crate. The type of the machine is erased.
pub(crate) type Raft = openraft::Raft<Types, Applier>;
/// Metadata and file of a snapshot.
pub(crate) type Snapshot = SnapshotOf<Types, SnapshotFile>;

/// Implements openraft's state machine for a [`Machine`](crate::Machine).
pub(crate) struct Applier {
    /// `None` while a blocking thread restores the machine.
    machine: Option<Box<dyn DynMachine>>,
    last: Option<LogId>,
    membership: StoredMembership,
    snapshots: SnapshotStore,
    /// Index of the last applied entry.
    applied: watch::Sender<u64>,
    /// Receives copies of the state for the comparison with other nodes. `None` disables the comparison.
    checkpoints: Option<Checkpoints>,
    fatal: Fatal,
    metrics: ApplyMetrics,
}

impl Applier {
    pub(crate) fn new(
        machine: Box<dyn DynMachine>,
        snapshots: SnapshotStore,
        applied: watch::Sender<u64>,
        fatal: Fatal,
    ) -> Self {
        let (last, membership) = Default::default();
        let metrics = ApplyMetrics::new();
        let machine = Some(machine);
        Self { machine, last, membership, snapshots, applied, checkpoints: None, fatal, metrics }
    }

    /// Enables the comparison of states with other nodes through `checkpoints`.
    pub(crate) fn comparing(self, checkpoints: Checkpoints) -> Self {
        Self { checkpoints: Some(checkpoints), ..self }
    }

    async fn apply_one(&mut self, entry: Entry) -> Result<(), Corrupt> {
        let id = entry.log_id;
        if let Some(last) = self.last.filter(|last| id.index <= last.index) {
            return Err(Corrupt::new(format!("entry {id} was delivered after {last}")));
        }
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => {
                self.membership = StoredMembership::new(Some(id), members);
            }
            EntryPayload::Normal(payload) => {
                self.apply_commands(id, Envelope::decode(payload)?).await?;
                self.leave_checkpoint(id.index);
            }
        }
        self.last = Some(id);
        // Update the readers before the tickets resolve: after that, reads must include the command.
        self.applied.send_replace(id.index);
        self.metrics.index.set(id.index as f64);
        self.machine()?.resolve(id.leader_id.term);
        Ok(())
    }

    async fn apply_commands(&mut self, id: LogId, envelope: Envelope) -> Result<(), Corrupt> {
        let context = EntryContext { index: id.index, term: id.leader_id.term, stamp: envelope.stamp };
        let count = envelope.commands.len();
        self.machine()?.apply(context, envelope).await?;
        self.metrics.commands.increment(count as u64);
        Ok(())
    }

    fn machine(&mut self) -> Result<&mut (dyn DynMachine + 'static), Corrupt> {
        let machine = self.machine.as_deref_mut();
        machine.ok_or_else(|| Corrupt::new("the state was lost in a failed restore"))
    }

    fn leave_checkpoint(&self, index: u64) {
        let (Some(machine), Some(checkpoints)) = (&self.machine, &self.checkpoints) else {
            return;
        };
        if machine.is_checkpoint() {
            checkpoints.take(index, voters(&self.membership), || machine.freeze());
        }
    }

    async fn restore(&mut self, snapshot: SnapshotFile, at: LogPosition) -> io::Result<()> {
        let mut machine =
            self.machine.take().ok_or_else(|| io::Error::other("the state is being restored"))?;
        let restored = run_blocking(move || {
            let result = match snapshot.state() {
                Ok(mut state) => machine.restore(&mut state, at).map_err(io::Error::other),
                Err(error) => Err(error),
            };
            // The machine takes a failed read for corruption.
            let failed_read = snapshot.take_read_error().map(|error| io::Error::other(with_causes(&error)));
            (machine, failed_read.map_or(result, Err))
        });
        let (machine, result) = restored.await?;
        self.machine = Some(machine);
        result
    }

    async fn install(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let Some(last) = meta.last_log_id else {
            return Ok(());
        };
        let at = LogPosition { index: last.index, term: last.leader_id.term };
        self.restore(snapshot.clone(), at).await?;
        // Adopt the snapshot only after it was restored, because a restart begins from the adopted snapshot.
        let store = self.snapshots.clone();
        let adopted = run_blocking(move || store.adopt(&snapshot)).await?;
        adopted.map_err(|error| io::Error::other(with_causes(&error)))?;
        self.last = Some(last);
        self.membership = meta.last_membership.clone();
        self.applied.send_replace(last.index);
        self.metrics.index.set(last.index as f64);
        self.machine().map_err(io::Error::other)?.resolve_installed(last.leader_id.term);
        Ok(())
    }

    fn stop(&self, doing: &str, error: impl std::fmt::Display) {
        self.fatal.report(format_args!("cannot {doing}: {error}"));
    }
}

fn voters(membership: &StoredMembership) -> Voters {
    let sets = membership.membership().get_joint_config();
    sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect()
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            // The previous entry may have woken Raft tasks on this thread. Let them run between entries.
            // Otherwise, a node with many entries to apply would not respond to votes.
            tokio::task::yield_now().await;
            let (entry, responder) = next?;
            let id = entry.log_id;
            if let Err(corrupt) = self.apply_one(entry).await {
                self.stop(&format!("apply entry {id}"), &corrupt);
                return Err(io::Error::other(corrupt));
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        Builder {
            frozen: Mutex::new(self.machine.as_ref().map(|machine| machine.freeze())),
            meta: SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() },
            snapshots: self.snapshots.clone(),
            fatal: self.fatal.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let installed = self.install(meta, snapshot).await;
        installed.inspect_err(|error| self.stop("install a snapshot", error))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.newest().map(|file| Snapshot { meta: file.meta().clone(), snapshot: file }))
    }
}

/// Writes a frozen state to a snapshot file.
pub(crate) struct Builder {
    /// The mutex is needed only because openraft requires builders to be `Sync`.
    frozen: Mutex<Option<Box<dyn DynFrozen>>>,
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
    fatal: Fatal,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let frozen = self.frozen.get_mut().take();
        let frozen = frozen.ok_or_else(|| io::Error::other("the state was already taken"))?;
        let store = self.snapshots.clone();
        let meta = self.meta.clone();
        // Encoding and dropping half a million values takes long. Use a separate thread, so that other tasks
        // are not delayed.
        let write = move || store.write(&meta, |out| frozen.encode(out));
        let file = blocking::run("snapshot", write).await?.map_err(|error| {
            self.fatal.report(format_args!("cannot write a snapshot: {}", with_causes(&error)));
            io::Error::other(error)
        })?;
        Ok(Snapshot { meta: file.meta().clone(), snapshot: file })
    }
}

#[cfg(test)]
mod tests;
