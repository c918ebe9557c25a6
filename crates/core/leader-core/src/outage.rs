//! Tells a failure of the masters' own network from the loss of many agents.
//!
//! In both cases most agents are silent. In the first, their instances still serve, and replacing them would
//! crowd all services onto the first agents that return. In the second, the services are down until their
//! instances are replaced. The number of silent agents cannot decide this, but the agents that answer can.
//!
//! A [`Census`] reads that evidence from the state, so it survives a change of leader. But the state does not
//! show an outage that was short, or during which no leader ran. [`Contact`] covers those.

use std::collections::BTreeMap;

use mesarch_state::State;
use mesarch_types::Millis;

/// Time for which some agent must answer before a silent majority counts as lost.
const MAJORITY_WAIT: Millis = Millis::from_secs(75);
/// Time after the first answer to a new leader in which the other agents may still be looking for it.
const FIRST_CONTACT_WAIT: Millis = Millis::from_secs(15);
/// Time after the end of a break in which the other agents may still be returning. Their networks may return
/// 15 s later, and the backoff of their connections can take as long again.
const RENEWED_CONTACT_WAIT: Millis = Millis::from_secs(30);

/// The newest period in which this leader has received answers from any agents without a break.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contact {
    first_answer: Millis,
    last_answer: Millis,
    /// By this time, all living agents have returned.
    steady_at: Millis,
    /// The period ends at this time, unless another answer arrives.
    expires_at: Millis,
}

impl Contact {
    /// Records an answer to a ping. The next one must arrive within `gap_max`.
    pub(crate) fn record_answer(&mut self, now: Millis, gap_max: Millis) {
        if now >= self.expires_at {
            let is_first = self.expires_at == Millis::ZERO;
            let wait = if is_first { FIRST_CONTACT_WAIT } else { RENEWED_CONTACT_WAIT };
            self.first_answer = now;
            self.steady_at = now.saturating_add(wait);
        }
        self.last_answer = now;
        self.expires_at = now.saturating_add(gap_max);
    }

    /// Returns true if the contact has lasted long enough for all living agents to return.
    pub(crate) fn is_steady(&self, now: Millis) -> bool {
        now < self.expires_at && self.last_answer > self.steady_at
    }
}

/// A summary of the silent and the answering agents. A time is [`Millis::FOREVER`] if nothing answers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Census {
    pub(crate) taken_at: Millis,
    pub(crate) is_majority_silent: bool,
    /// True if all agents of some zone are silent.
    has_silent_zone: bool,
    /// The time since which some agent has always answered.
    agent_answers_since: Millis,
    /// The time since which at least half of some zone has answered. A single agent does not stand for a
    /// large zone, because it may share a machine or a switch with the leader.
    zone_answers_since: Millis,
}

impl Census {
    /// Reads all agents.
    pub(crate) fn take(state: &State, contact: &Contact, now: Millis) -> Self {
        let mut silent = 0;
        let mut agent_answers_since =
            if contact.is_steady(now) { contact.first_answer } else { Millis::FOREVER };
        let mut by_zone = BTreeMap::<_, Vec<_>>::new();
        for agent in state.agents() {
            let answers_since = if agent.silence.is_some() { Millis::FOREVER } else { agent.answers_since };
            silent += usize::from(agent.silence.is_some());
            agent_answers_since = agent_answers_since.min(answers_since);
            if let Some(zone) = agent.zone() {
                by_zone.entry(zone).or_default().push(answers_since);
            }
        }

        let mut has_silent_zone = false;
        let mut zone_answers_since = Millis::FOREVER;
        for mut times in by_zone.into_values() {
            times.sort_unstable();
            has_silent_zone |= times[0] == Millis::FOREVER;
            zone_answers_since = zone_answers_since.min(times[(times.len() - 1) / 2]);
        }

        let is_majority_silent = 2 * silent > state.counts().agents;
        Self { taken_at: now, is_majority_silent, has_silent_zone, agent_answers_since, zone_answers_since }
    }

    /// Returns true if the masters' network may be the cause of a silence that began at this time.
    pub(crate) fn may_be_fault_of_masters(&self, silent_since: Millis) -> bool {
        let is_zone_lost = self.has_silent_zone && self.zone_answers_since <= silent_since;
        let answered_for = self.taken_at.saturating_sub(self.agent_answers_since.max(silent_since));
        !is_zone_lost && answered_for < MAJORITY_WAIT
    }
}
