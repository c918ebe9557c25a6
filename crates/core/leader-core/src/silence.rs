//! Detects agents that give no sign of life, and records their [`Silence`] in the state.
//!
//! An agent becomes a *suspect* when it misses a ping or is detached. The time of a suspect advances by
//! ticks, and not with the clock: a leader that was frozen could not have heard the agent.

use std::collections::BTreeMap;

use mesarch_state::{
    Command,
    command::{Link, SetSilence},
    model::{Agent, Attachment, Excuse, Silence},
};
use mesarch_types::{AgentId, Millis};

use crate::{
    outage::{Census, Contact},
    step_context::StepContext,
    timers::Timer,
};

/// An agent that has not been heard lately.
#[derive(Clone, Debug)]
struct Suspect {
    /// The agent's last link. An attachment with another one ends the suspicion.
    link: Link,
    /// Time for which this leader has not heard the agent.
    unheard_for: Millis,
    has_announced_restart: bool,
    /// The value that the state should have.
    silence: Option<Silence>,
}

impl Suspect {
    /// Returns the present excuse for a silence that began at `since`.
    fn excuse(
        &self,
        since: Millis,
        census: &Census,
        has_contact: bool,
        refuses_clients: bool,
    ) -> Option<Excuse> {
        let earlier = self.silence.and_then(|silence| silence.excuse);
        // The last agents that return from a common outage are no longer a majority.
        let is_of_majority = census.is_majority_silent || earlier == Some(Excuse::Majority);
        let was_unexcused = self.silence.is_some() && earlier.is_none();

        if earlier.is_some_and(Excuse::is_known_cause) {
            earlier
        } else if self.has_announced_restart {
            Some(Excuse::Restart)
        } else if refuses_clients {
            Some(Excuse::Refusal)
        } else if is_of_majority && census.may_be_fault_of_masters(since) {
            Some(Excuse::Majority)
        } else if !has_contact && !was_unexcused {
            Some(Excuse::NoContact)
        } else {
            None
        }
    }
}

/// Tracks the suspects, and keeps the state in line with them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SilenceDetector {
    suspects: BTreeMap<AgentId, Suspect>,
    contact: Contact,
    /// Cache for the ticks of one interval, because a census reads all agents.
    census: Option<Census>,
}

impl SilenceDetector {
    /// Handles a change of an agent in the state. `last_seen` is the latest time at which it may have been
    /// alive, if it has lost its link in this term.
    pub(crate) fn agent_changed(
        &mut self,
        context: &mut StepContext<'_>,
        agent: &Agent,
        last_seen: Option<Millis>,
    ) {
        if self.suspects.get(&agent.id).is_some_and(|suspect| suspect.link != agent.link) {
            self.suspects.remove(&agent.id);
        }

        let is_missing = match context.state.attachment(agent) {
            Attachment::Attached { .. } => false,
            Attachment::Expected => agent.silence.is_some(),
            Attachment::Detached { .. } => true,
        };
        if is_missing {
            let since = last_seen.unwrap_or(context.state.term_began());
            self.suspect(context, agent, context.now.saturating_sub(since));
        }

        self.propose(context, agent);
    }

    /// Forgets an agent that has left the agent table.
    pub(crate) fn forget(&mut self, agent: &AgentId) {
        self.suspects.remove(agent);
    }

    /// Handles a ping that is still unanswered when the next one is due.
    pub(crate) fn ping_missed(&mut self, context: &mut StepContext<'_>, id: &AgentId) {
        let Some(agent) = context.state.agent(id) else { return };
        // One interval before the ping, and one after it.
        let unheard_for = Millis(2 * context.config.ping_interval().0);
        self.suspect(context, agent, unheard_for);
    }

    /// Handles the last message of an agent that stops in order. Its tasks continue.
    pub(crate) fn restart_announced(&mut self, context: &mut StepContext<'_>, id: &AgentId) {
        let Some(agent) = context.state.agent(id) else { return };
        self.suspect(context, agent, Millis::ZERO).has_announced_restart = true;
    }

    /// Handles an agent that knows a part of the log which this leader lacks.
    pub(crate) fn history_lost(&mut self, context: &mut StepContext<'_>, id: &AgentId) {
        let Some(agent) = context.state.agent(id) else { return };
        let now = context.now;
        let suspect = self.suspect(context, agent, Millis::ZERO);
        let since = suspect.silence.map_or(now, |silence| silence.since);
        suspect.silence = Some(Silence { since, excuse: Some(Excuse::LostHistory) });
        self.propose(context, agent);
    }

    /// Handles an answer to a ping. The agent gets its next ping after `pause`.
    pub(crate) fn heard(&mut self, context: &mut StepContext<'_>, id: &AgentId, pause: Millis) {
        // One late answer is no break.
        let gap_max = pause.saturating_add(Millis(2 * context.config.ping_interval().0));
        self.contact.record_answer(context.now, gap_max);

        if self.suspects.remove(id).is_some()
            && let Some(agent) = context.state.agent(id)
        {
            self.propose(context, agent);
        }
    }

    /// Handles [`Timer::Silence`]. `refuses_clients` is true if this master may have refused the agent's
    /// connection.
    pub(crate) fn tick(&mut self, context: &mut StepContext<'_>, id: &AgentId, refuses_clients: bool) {
        let Some(agent) = context.state.agent(id) else { return };
        let Some(suspect) = self.suspects.get_mut(id) else { return };

        let limit = context.config.unresponsive_after;
        let interval = context.config.ping_interval();
        let now = context.now;
        let earlier = suspect.silence;
        if earlier.is_some() || suspect.unheard_for >= limit {
            self.census.take_if(|census| census.taken_at.saturating_add(interval) <= now);
            let census = self.census.get_or_insert_with(|| Census::take(context.state, &self.contact, now));
            let since = earlier.map_or(now.saturating_sub(limit), |silence| silence.since);
            let excuse = suspect.excuse(since, census, self.contact.is_steady(now), refuses_clients);
            suspect.silence = Some(Silence { since, excuse });
        }

        // A silence with a known cause stays excused, so it needs no further ticks.
        suspect.unheard_for = suspect.unheard_for.saturating_add(interval);
        if !suspect.silence.and_then(|silence| silence.excuse).is_some_and(Excuse::is_known_cause) {
            context.timers.at(context.after(interval), Timer::Silence(id.clone()));
        }

        if suspect.silence != earlier {
            self.propose(context, agent);
        }
    }

    /// Makes an agent a suspect, unless it is one.
    fn suspect(&mut self, context: &mut StepContext<'_>, agent: &Agent, unheard_for: Millis) -> &mut Suspect {
        self.suspects.entry(agent.id.clone()).or_insert_with(|| {
            context.timers.at(context.now, Timer::Silence(agent.id.clone()));
            Suspect { link: agent.link, unheard_for, has_announced_restart: false, silence: agent.silence }
        })
    }

    /// Corrects the state if it differs. Proposals can overtake each other, so this is repeated at each
    /// change of the agent.
    fn propose(&self, context: &mut StepContext<'_>, agent: &Agent) {
        let silence = self.suspects.get(&agent.id).and_then(|suspect| suspect.silence);
        if silence != agent.silence {
            let command = SetSilence { agent: agent.id.clone(), link: agent.link, silence };
            context.propose_with_retry(Command::SetSilence(command));
        }
    }
}
