//! The evidence that a program stalls its machine, for example by using all memory. Without it, the scheduler
//! would hand the program to one agent after the other, until all are down.
//!
//! A *stall* is the silence of an agent within a minute of the start of an instance. Healthy instances on
//! that agent look the same. A template is therefore a suspect only until it has *lived* for a minute
//! somewhere.

use mesarch_types::{AgentId, Millis};
use minicbor::{Decode, Encode};

use super::{Fingerprint, Instance, Service};
use crate::{
    LEVEL_2,
    model::{Excuse, Silence},
};

/// Time after its start in which an instance is suspected if its agent falls silent.
const STALL_WINDOW: Millis = Millis::from_secs(60);
/// Number of templates whose records a service keeps.
const TEMPLATES_MAX: usize = 4;
/// Number of stalls whose agents a record keeps.
const AGENTS_MAX: usize = 16;

/// The stalls of one template of a service.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Stalls {
    /// Hash of the template.
    #[n(0)]
    pub fingerprint: Fingerprint,
    /// True if an instance has lived for a minute. No further stalls are then recorded.
    #[n(1)]
    pub has_lived: bool,
    /// The agent of each stall, the newest last.
    #[n(2)]
    pub agents: Vec<AgentId>,
    /// Number of stalls by instances that were launched under suspicion.
    #[n(3)]
    pub failed_trials: u32,
    /// Cluster time at which the last stall was recorded.
    #[n(4)]
    pub last_at: Millis,
}

impl Stalls {
    /// Number of stalls from which a template is a suspect. A single one is probably a coincidence.
    pub const SUSPECT_FROM: usize = 2;
}

impl Instance {
    /// The cluster time at which the instance will have lived for a minute. After a stall, only the time
    /// since it is ready again counts.
    pub fn lived_at(&self) -> Option<Millis> {
        let since = if self.has_stalled { self.ready_since } else { self.started_at };
        Some(since?.saturating_add(STALL_WINDOW))
    }

    pub(crate) fn has_lived(&self, now: Millis) -> bool {
        self.is_reachable && self.lived_at().is_some_and(|at| at <= now)
    }

    /// Returns true if a silence is new, and may be caused by this instance. Each instance counts only once.
    /// Runs do not count, because they wait for their agents.
    pub(crate) fn is_stall(&self, silence: Silence) -> bool {
        // The machine may have stalled before its agent could report the start.
        let is_early = self.started_at.is_none_or(|start| silence.since.saturating_sub(start) < STALL_WINDOW);
        let may_count = self.is_reachable && !self.has_stalled && self.slot.run == 0;
        is_early && may_count && !silence.excuse.is_some_and(Excuse::is_known_cause)
    }
}

impl Service {
    /// Records what an instance shows about its template. This must precede each change of the instance.
    pub(crate) fn track_stalls(&mut self, level: u32, now: Millis, instance: &Instance, is_stall: bool) {
        if level < LEVEL_2 {
            self.count_stalls_of_slot(now, instance, is_stall);
        } else if is_stall {
            self.record_stall(now, instance);
        } else if instance.slot.run == 0 && instance.has_lived(now) {
            let stalls = self.stalls_mut(instance.fingerprint);
            stalls.has_lived = true;
            stalls.agents.clear();
        }
    }

    fn record_stall(&mut self, now: Millis, instance: &Instance) {
        // The instances on one agent are recorded by the same command.
        let stalls = self.stalls_mut(instance.fingerprint);
        let is_recorded = stalls.last_at == now && stalls.agents.last() == Some(&instance.agent);
        if stalls.has_lived || is_recorded {
            return;
        }

        if stalls.agents.len() >= Stalls::SUSPECT_FROM && instance.launched_at > stalls.last_at {
            stalls.failed_trials = stalls.failed_trials.saturating_add(1);
        }
        if stalls.agents.len() == AGENTS_MAX {
            stalls.agents.remove(0);
        }
        stalls.agents.push(instance.agent.clone());
        stalls.last_at = now;
    }

    /// Returns the record of a template, which becomes the newest one.
    fn stalls_mut(&mut self, fingerprint: Fingerprint) -> &mut Stalls {
        let stalls = match self.stalls.iter().position(|stalls| stalls.fingerprint == fingerprint) {
            Some(position) => self.stalls.remove(position),
            None => Stalls {
                fingerprint,
                has_lived: false,
                agents: Vec::new(),
                failed_trials: 0,
                last_at: Millis::ZERO,
            },
        };

        self.stalls.insert(0, stalls);
        self.stalls.truncate(TEMPLATES_MAX);
        &mut self.stalls[0]
    }
}
