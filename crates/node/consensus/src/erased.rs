//! Erases the types of a [`Machine`], so that openraft is compiled only once, in this crate, and not again
//! for each machine.
//!
//! A crate that starts a node compiles only the queue, the pending proposals and the wrappers in this file
//! for its own types.
//!
//! Only `Consensus::start` and `Handle` may be generic over the machine or its outcomes.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;

use crate::envelope::{Envelope, Origin};
use crate::handle::ProposalError;
use crate::machine::{Corrupt, EntryContext, LogPosition, Machine};
use crate::pending_proposals::PendingProposals;
use crate::proposal_queue::{BatchThreshold, Queue};

/// A [`Machine`] with the pending proposals for its outcomes, without their types.
pub(crate) trait DynMachine: Send + Sync {
    /// Applies a committed entry. The following call of [`resolve`](DynMachine::resolve) delivers the
    /// outcomes.
    fn apply(&mut self, entry: EntryContext, envelope: Envelope) -> BoxFuture<'_, Result<(), Corrupt>>;

    /// Resolves pending proposals after an entry of `term` was applied, with or without commands.
    fn resolve(&mut self, term: u64);

    /// Resolves pending proposals after a snapshot that ends in `term` was installed.
    fn resolve_installed(&self, term: u64);

    /// See [`Machine::freeze`].
    fn freeze(&self) -> Box<dyn DynFrozen>;

    /// See [`Machine::is_checkpoint`].
    fn is_checkpoint(&self) -> bool;

    /// See [`Machine::restore`].
    fn restore(&mut self, input: &mut dyn Read, at: LogPosition) -> Result<(), Corrupt>;
}

/// A [`Machine::Frozen`] without its type.
pub(crate) trait DynFrozen: Send {
    /// See [`Machine::digest`].
    fn digest(self: Box<Self>) -> u128;

    /// See [`Machine::encode`].
    fn encode(self: Box<Self>, out: &mut dyn Write) -> io::Result<()>;
}

/// [`Proposals`] without the type of their outcomes.
pub(crate) trait DynProposals: Send + Sync {
    /// Waits until queued commands should be packed. Cancel-safe.
    fn batch_ready(&self, wanted: BatchThreshold) -> BoxFuture<'_, ()>;

    /// Takes the commands of the next entry out of the queue, as [`Queue::take`] does, and registers them as
    /// pending proposals. Refuses commands if this node no longer leads in their term. Returns `None` if
    /// nothing is left to pack.
    fn pack(
        &self,
        wanted: BatchThreshold,
        fits: fn(usize, usize) -> bool,
        leads: &dyn Fn(u64) -> bool,
    ) -> Option<Packed>;

    /// Identifies this process in the entries that it proposes.
    fn origin(&self) -> Origin;

    /// Refuses pending proposals that were not appended to the log.
    fn refuse(&self, first: u64, count: u64);

    /// Returns the number of proposed commands without an outcome.
    fn open(&self) -> usize;

    /// Closes the queue. No further command is packed.
    fn close_queue(&self);

    /// Closes the pending proposals. No further entry is applied.
    fn close_waiters(&self);
}

/// The commands of one entry.
pub(crate) struct Packed {
    pub(crate) term: u64,
    /// Sequence number of the first command.
    pub(crate) first: u64,
    pub(crate) commands: Vec<Bytes>,
    /// True if the entry contains a [promised](crate::ProposeOptions::promised) command.
    pub(crate) promised: bool,
    /// Permits for the bytes of all commands.
    pub(crate) room: Option<OwnedSemaphorePermit>,
}

/// Commands that wait to be packed, and proposed commands that wait for their outcomes.
pub(crate) struct Proposals<O> {
    pub(crate) queue: Queue<O>,
    pub(crate) pending: PendingProposals<O>,
}

impl<O: Send> DynProposals for Proposals<O> {
    fn batch_ready(&self, wanted: BatchThreshold) -> BoxFuture<'_, ()> {
        Box::pin(self.queue.batch_ready(wanted))
    }

    fn pack(
        &self,
        wanted: BatchThreshold,
        fits: fn(usize, usize) -> bool,
        leads: &dyn Fn(u64) -> bool,
    ) -> Option<Packed> {
        loop {
            let batch = self.queue.take(wanted, fits);
            let term = batch.commands.first()?.term;
            let promised = batch.commands.iter().any(|queued| queued.options.promised);
            let unpacked = batch.commands.into_iter().map(|queued| (queued.command, queued.reply));
            let (commands, replies): (Vec<_>, Vec<_>) = unpacked.unzip();
            if !leads(term) {
                for reply in replies {
                    drop(reply.send(Err(ProposalError::NotCommitted)));
                }
                continue;
            }
            if let Some(first) = self.pending.register(term, replies) {
                return Some(Packed { term, first, commands, promised, room: batch.room });
            }
        }
    }

    fn origin(&self) -> Origin {
        self.pending.origin()
    }

    fn refuse(&self, first: u64, count: u64) {
        self.pending.refuse(first, count);
    }

    fn open(&self) -> usize {
        self.pending.open()
    }

    fn close_queue(&self) {
        self.queue.close();
    }

    fn close_waiters(&self) {
        self.pending.close();
    }
}

/// A machine with the pending proposals for its outcomes.
pub(crate) struct Replicated<M: Machine> {
    machine: M,
    proposals: Arc<Proposals<M::Outcome>>,
    /// Outcomes of the newest entry, with its origin and first sequence number, until they are delivered.
    outcomes: Option<(Origin, u64, Vec<M::Outcome>)>,
}

impl<M: Machine> Replicated<M> {
    pub(crate) fn new(machine: M, proposals: Arc<Proposals<M::Outcome>>) -> Self {
        Self { machine, proposals, outcomes: None }
    }
}

impl<M: Machine> DynMachine for Replicated<M> {
    fn apply(&mut self, entry: EntryContext, envelope: Envelope) -> BoxFuture<'_, Result<(), Corrupt>> {
        Box::pin(async move {
            let Envelope { origin, first, commands, .. } = envelope;
            let count = commands.len();
            let outcomes = self.machine.apply(entry, commands).await?;
            if outcomes.len() != count {
                return Err(Corrupt::new(format!("{} outcomes for {count} commands", outcomes.len())));
            }
            self.outcomes = Some((origin, first, outcomes));
            Ok(())
        })
    }

    fn resolve(&mut self, term: u64) {
        self.proposals.pending.applied(term, self.outcomes.take());
    }

    fn resolve_installed(&self, term: u64) {
        self.proposals.pending.installed(term);
    }

    fn freeze(&self) -> Box<dyn DynFrozen> {
        Box::new(Frozen::<M>(self.machine.freeze()))
    }

    fn is_checkpoint(&self) -> bool {
        self.machine.is_checkpoint()
    }

    fn restore(&mut self, input: &mut dyn Read, at: LogPosition) -> Result<(), Corrupt> {
        self.machine.restore(input, at)
    }
}

/// A frozen state with the type of its machine.
pub(crate) struct Frozen<M: Machine>(pub(crate) M::Frozen);

impl<M: Machine> DynFrozen for Frozen<M> {
    fn digest(self: Box<Self>) -> u128 {
        M::digest(self.0)
    }

    fn encode(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        M::encode(self.0, out)
    }
}
