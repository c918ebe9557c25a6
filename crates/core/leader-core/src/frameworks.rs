//! Tracks event streams of schedulers, and expires frameworks.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Command,
    command::{Disconnect, ExpireFailover},
    model::{Connection, Framework},
};
use mesarch_types::{Epoch, FrameworkId, Millis};

use crate::{step_context::StepContext, timers::Timer};

/// Event streams at this leader, and disconnected frameworks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Frameworks {
    streams: BTreeMap<FrameworkId, Epoch>,
    /// Frameworks that had a stream in this term. Their own failover timeout applies; others also get the
    /// grace period of the term.
    seen: BTreeSet<FrameworkId>,
    /// Disconnections for which a timer is set.
    watched: BTreeMap<FrameworkId, Epoch>,
    /// Until this time, expirations are postponed, because this master has refused clients.
    postponed_until: Millis,
}

impl Frameworks {
    /// Records an open event stream.
    pub(crate) fn stream_opened(&mut self, framework: FrameworkId, epoch: Epoch) {
        let newest = self.streams.entry(framework).or_insert(epoch);
        *newest = epoch.max(*newest);
    }

    /// Handles a closed event stream.
    pub(crate) fn stream_closed(
        &mut self,
        context: &mut StepContext<'_>,
        framework: FrameworkId,
        epoch: Epoch,
    ) {
        if self.streams.get(&framework) == Some(&epoch) {
            self.streams.remove(&framework);
        }
        context.propose_with_retry(Command::Disconnect(Disconnect { framework, stream: epoch }));
    }

    /// Sets the timers for a framework whose connection state has changed.
    pub(crate) fn changed(&mut self, context: &mut StepContext<'_>, framework: &Framework) {
        match &framework.connection {
            Connection::Connected { epoch, .. } => {
                self.watched.remove(&framework.id);
                self.seen.insert(framework.id.clone());
                if self.streams.get(&framework.id) != Some(epoch) {
                    let check_at = context.after(context.config.resume_grace);
                    context.timers.at(check_at, Timer::StreamMissing(framework.id.clone(), *epoch));
                }
            }
            Connection::Disconnected { epoch, at, .. } => {
                if self.watched.insert(framework.id.clone(), *epoch) != Some(*epoch) {
                    let end = self.failover_end(context, framework, *at);
                    context.timers.at(end, Timer::FailoverEnd(framework.id.clone(), *epoch));
                }
            }
            Connection::Expected { .. } | Connection::BuiltIn => {}
        }
    }

    /// Returns the time at which a disconnected framework expires.
    ///
    /// Time without a leader does not count: a framework without a stream in this term gets at least the
    /// grace period of the term.
    fn failover_end(&self, context: &StepContext<'_>, framework: &Framework, at: Millis) -> Millis {
        let own = at.saturating_add(framework.spec.failover_timeout);
        if self.seen.contains(&framework.id) {
            return own;
        }
        own.max(context.after_term_began(context.config.framework_reregister_timeout))
    }

    /// Postpones all expirations, because this master has refused clients. The frameworks get as much time to
    /// try again as an agent may stay silent.
    pub(crate) fn postpone(&mut self, context: &StepContext<'_>) {
        self.postponed_until = context.after(context.config.silence_max());
    }

    /// Forgets a removed framework.
    pub(crate) fn removed(&mut self, context: &mut StepContext<'_>, framework: &FrameworkId) {
        // Cancel the timer, because a failover timeout can be years.
        context.timers.at(Millis::FOREVER, Timer::FailoverEnd(framework.clone(), Epoch::default()));
        self.streams.remove(framework);
        self.seen.remove(framework);
        self.watched.remove(framework);
    }

    /// Expires a framework that has not returned within its failover timeout. If this master refuses clients
    /// all the time, the framework gets its failover timeout once more.
    pub(crate) fn failover_due(&mut self, context: &mut StepContext<'_>, id: &FrameworkId, epoch: Epoch) {
        let Some(framework) = context.state.framework(id) else {
            return;
        };
        let Connection::Disconnected { epoch: current, at, .. } = framework.connection else {
            return;
        };
        if current != epoch {
            return;
        }

        let extension = framework.spec.failover_timeout.max(context.config.silence_max());
        let latest = self.failover_end(context, framework, at).saturating_add(extension);
        let until = self.postponed_until.min(latest);
        if context.now < until {
            return context.timers.at(until, Timer::FailoverEnd(id.clone(), epoch));
        }

        context.counters.framework_expiry_proposals += 1;
        let command = ExpireFailover { framework: id.clone(), disconnected: epoch };
        context.propose_with_retry(Command::ExpireFailover(command));
    }

    /// Disconnects a framework if its subscription still has no open stream.
    pub(crate) fn stream_due(&mut self, context: &mut StepContext<'_>, id: &FrameworkId, epoch: Epoch) {
        let Some(framework) = context.state.framework(id) else {
            return;
        };

        let is_current =
            matches!(framework.connection, Connection::Connected { epoch: current, .. } if current == epoch);
        if is_current && self.streams.get(id) != Some(&epoch) {
            let command = Disconnect { framework: id.clone(), stream: epoch };
            context.propose_with_retry(Command::Disconnect(command));
        }
    }

    /// Disconnects the frameworks that were connected before this term and have not returned. They lose their
    /// offers and get no new ones.
    pub(crate) fn expected_due(&mut self, context: &mut StepContext<'_>) {
        let state = context.state;
        for framework in state.frameworks() {
            if let Connection::Expected { epoch, .. } = framework.connection {
                let command = Disconnect { framework: framework.id.clone(), stream: epoch };
                context.propose_with_retry(Command::Disconnect(command));
            }
        }
    }
}
