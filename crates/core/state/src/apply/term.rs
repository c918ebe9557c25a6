//! Terms, feature levels, delivered events, and the records about the cluster that only operators read.

use mesarch_types::FrameworkId;

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{BeginTerm, EventsDelivered, RecordLeaderless, SetLevel},
    machine::{LEVEL_2, MASTER_EVENTS_MAX, MASTER_HOSTS_MAX, TERM_STARTS_MAX},
    model::{Connection, MasterEvent, MasterHost, ProblemReport, TermStart, updated_problems},
    outcome::{CommandRejection, Outcome},
};

impl ApplyContext<'_> {
    /// Starts a term. Agents and frameworks that were connected to the previous leader count as expected;
    /// none of them is disconnected.
    pub(crate) fn begin_term(&mut self, c: BeginTerm) -> Result<Outcome, CommandRejection> {
        let at = self.at;
        let meta = &mut self.state.meta;
        match meta.cluster {
            Some(cluster) if cluster != c.cluster => return Err(CommandRejection::WrongCluster),
            Some(_) if c.incarnation < meta.incarnation => return Err(CommandRejection::StaleIncarnation),
            Some(_) if c.incarnation > meta.incarnation => meta.restored_at = Some(at.now),
            Some(_) => {}
            None => {
                meta.level = c.level;
                if c.level >= LEVEL_2 {
                    meta.backup_time = Some(at.wall);
                }
                self.state.allocation_settings.policy = c.policy;
            }
        }

        self.record_term();

        let meta = &mut self.state.meta;
        meta.cluster = Some(c.cluster);
        meta.incarnation = c.incarnation;
        meta.term = at.term;
        meta.term_index = at.index;
        meta.term_began = at.now;

        if meta.term_starts.len() == TERM_STARTS_MAX {
            meta.term_starts.remove(0);
        }
        let predecessor = meta.leader;
        meta.leader = c.election.as_ref().map(|election| election.leader).or(predecessor);
        meta.term_starts.push(TermStart { at: at.wall, election: c.election, predecessor, leaderless: None });

        // Agents need no change here. See `State::attachment`.
        self.expect_frameworks();
        self.change(Change::TermBegan);
        Ok(Outcome::TermBegun)
    }

    pub(crate) fn record_leaderless(&mut self, c: RecordLeaderless) -> Outcome {
        let meta = &mut self.state.meta;
        if meta.term_index == c.term_index
            && let Some(start) = meta.term_starts.last_mut()
        {
            start.leaderless = Some(c.time);
        }
        Outcome::Done
    }

    pub(crate) fn record_master_event(&mut self, event: MasterEvent) -> Outcome {
        if self.state.is_master_lost(event.node) == event.is_lost {
            return Outcome::Done;
        }

        let events = &mut self.state.meta.master_events;
        if events.len() == MASTER_EVENTS_MAX {
            events.remove(0);
        }
        events.push(event);
        Outcome::Done
    }

    pub(crate) fn record_master_host(&mut self, host: MasterHost) -> Outcome {
        let mut hosts = self.state.meta.master_hosts.to_vec();
        hosts.retain(|known| known.node != host.node);
        if hosts.len() == MASTER_HOSTS_MAX {
            hosts.remove(0);
        }

        hosts.push(host);
        self.state.meta.master_hosts = hosts.into();
        Outcome::Done
    }

    pub(crate) fn record_problems(&mut self, present: &[ProblemReport]) -> Outcome {
        let meta = &mut self.state.meta;
        meta.problems = updated_problems(&meta.problems, present, self.at.wall).into();
        Outcome::Done
    }

    pub(crate) fn record_backup(&mut self) -> Outcome {
        self.state.meta.backup_time = Some(self.at.wall);
        Outcome::Done
    }

    /// Raises the feature level permanently.
    pub(crate) fn set_level(&mut self, c: SetLevel) -> Result<Outcome, CommandRejection> {
        if c.level <= self.state.meta.level {
            return Err(CommandRejection::StaleLevel);
        }
        let earlier = std::mem::replace(&mut self.state.meta.level, c.level);
        if earlier < LEVEL_2 {
            self.leave_level_1();
        }
        Ok(Outcome::Done)
    }

    fn expect_frameworks(&mut self) {
        let connected: Vec<FrameworkId> = self
            .state
            .frameworks()
            .filter(|known| known.is_connected())
            .map(|known| known.id.clone())
            .collect();
        for id in connected {
            let Some(framework) = self.framework_mut(&id) else {
                continue;
            };
            if let Connection::Connected { stream, epoch } = framework.connection.clone() {
                framework.connection = Connection::Expected { stream, epoch };
            }
        }
    }

    /// Removes delivered events from the outbox. Only a report about the current stream counts.
    pub(crate) fn events_delivered(&mut self, c: &EventsDelivered) -> Result<Outcome, CommandRejection> {
        let framework = self.state.frameworks.get(&c.framework).ok_or(CommandRejection::UnknownFramework)?;
        let current =
            matches!(framework.connection, Connection::Connected { epoch, .. } if epoch == c.stream);
        if !current {
            return Err(CommandRejection::StaleStream);
        }

        let delivered: Vec<_> = framework.outbox.range(..=c.up_to).map(|(position, _)| *position).collect();
        if let Some(framework) = self.framework_mut(&c.framework) {
            for position in delivered {
                framework.outbox.remove(&position);
                framework.outbox_minor.remove(&position);
            }
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests;
