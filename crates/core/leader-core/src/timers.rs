//! Queue of all timers of the leader.
//!
//! A timer only triggers a check against the newest state. Therefore a late, duplicate or outdated timer does
//! no harm.

use std::collections::BTreeMap;

use mesarch_state::command::Link;
use mesarch_types::{AgentId, Epoch, FrameworkId, Millis};

/// The check that a timer triggers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Check if this agent is still without a link.
    AgentAway(AgentId),
    /// Check which agents that were attached before this term have not returned.
    ExpectedAgents,
    /// Check if the agent that was detached at this epoch has returned.
    Reregister(AgentId, Epoch),
    /// Count the time for which this agent has not been heard.
    Silence(AgentId),
    /// Send the next ping.
    Ping(Link),
    /// Check if the requested inventory has arrived.
    Inventory(Link),
    /// The process on the older link has not answered in time, or that link has ended.
    Challenge(Link),
    /// Continue to mark agents unreachable.
    Removals,
    /// Record the cluster time in the log.
    RecordTime,
    /// Check if the framework that was disconnected at this epoch has returned.
    FailoverEnd(FrameworkId, Epoch),
    /// Check if this subscription has an open stream.
    StreamMissing(FrameworkId, Epoch),
    /// Check which frameworks that were connected before this term have not returned.
    ExpectedFrameworks,
    /// Repeat the unacknowledged final statuses of operations.
    Operations,
}

impl Timer {
    /// Returns the timer without its epoch. A new timer replaces an older one with the same subject.
    fn subject(&self) -> Self {
        match self {
            Self::Reregister(agent, _) => Self::Reregister(agent.clone(), Epoch::default()),
            Self::FailoverEnd(framework, _) => Self::FailoverEnd(framework.clone(), Epoch::default()),
            Self::StreamMissing(framework, _) => Self::StreamMissing(framework.clone(), Epoch::default()),
            Self::AgentAway(_)
            | Self::ExpectedAgents
            | Self::Silence(_)
            | Self::Ping(_)
            | Self::Inventory(_)
            | Self::Challenge(_)
            | Self::Removals
            | Self::RecordTime
            | Self::ExpectedFrameworks
            | Self::Operations => self.clone(),
        }
    }
}

/// The timer queue, with at most one entry per subject.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    queue: BTreeMap<(Millis, u64), Timer>,
    /// The queue key of each subject's entry.
    keys: BTreeMap<Timer, (Millis, u64)>,
    serial: u64,
}

impl Timers {
    /// Returns the frameworks that have a [`Timer::FailoverEnd`], each with its time.
    pub(crate) fn failover_ends(&self) -> impl Iterator<Item = (&FrameworkId, Millis)> {
        let timers = self.keys.range(Timer::FailoverEnd("".into(), Epoch::default())..);
        timers.map_while(|(timer, (at, _))| match timer {
            Timer::FailoverEnd(framework, _) => Some((framework, *at)),
            _ => None,
        })
    }

    /// Sets `timer` to `when`, and replaces an earlier timer with the same subject. A time of
    /// [`Millis::FOREVER`] only removes the earlier timer.
    pub(crate) fn at(&mut self, when: Millis, timer: Timer) {
        let subject = timer.subject();
        if let Some(key) = self.keys.remove(&subject) {
            self.queue.remove(&key);
        }

        if when < Millis::FOREVER {
            self.serial += 1;
            let key = (when, self.serial);
            self.keys.insert(subject, key);
            self.queue.insert(key, timer);
        }
    }

    /// Removes and returns the earliest timer that is due.
    pub(crate) fn pop_due(&mut self, now: Millis) -> Option<Timer> {
        let (&(when, _), _) = self.queue.first_key_value()?;
        if when > now {
            return None;
        }

        let (_, timer) = self.queue.pop_first()?;
        self.keys.remove(&timer.subject());
        Some(timer)
    }

    /// The time of the earliest timer.
    pub(crate) fn next(&self) -> Option<Millis> {
        self.queue.first_key_value().map(|((when, _), _)| *when)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_in_order_of_time_and_then_of_insertion() {
        let mut timers = Timers::default();
        timers.at(Millis(20), Timer::Operations);
        timers.at(Millis(10), Timer::Removals);
        timers.at(Millis(10), Timer::ExpectedAgents);
        timers.at(Millis::FOREVER, Timer::ExpectedFrameworks);
        assert_eq!(timers.next(), Some(Millis(10)));
        assert_eq!(timers.pop_due(Millis(9)), None);
        assert_eq!(timers.pop_due(Millis(15)), Some(Timer::Removals));
        assert_eq!(timers.pop_due(Millis(15)), Some(Timer::ExpectedAgents));
        assert_eq!(timers.pop_due(Millis(15)), None);
        assert_eq!(timers.pop_due(Millis(20)), Some(Timer::Operations));
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn a_newer_timer_replaces_the_older_one_of_the_same_subject() {
        let mut timers = Timers::default();
        let reregister = |epoch| Timer::Reregister("a".into(), Epoch(epoch));
        for epoch in 0..100 {
            timers.at(Millis(1000 - epoch), reregister(epoch));
        }
        timers.at(Millis(5), Timer::Reregister("b".into(), Epoch(1)));
        assert_eq!(timers.queue.len(), 2);
        assert_eq!(timers.pop_due(Millis(5)), Some(Timer::Reregister("b".into(), Epoch(1))));
        assert_eq!(timers.pop_due(Millis(901)), Some(reregister(99)));
        assert!(timers.queue.is_empty() && timers.keys.is_empty());
    }
}
