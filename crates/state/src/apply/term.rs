//! Terms, feature levels and delivered events.

use std::sync::Arc;

use mesarch_types::FrameworkId;

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{BeginTerm, EventsDelivered, SetLevel},
    index::edit_all,
    machine::LEVEL_DROPPED_DATA,
    model::{Connection, Framework, Task, Undelivered},
    outcome::{CommandRejection, Outcome},
};

fn without_any(task: &Arc<Task>) -> Arc<Task> {
    task.without_data(Undelivered::default()).unwrap_or_else(|| task.clone())
}

impl ApplyContext<'_> {
    /// Starts a term. Agents and frameworks that were connected to the previous leader count as expected; none of them
    /// is disconnected.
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
                self.state.sharing.policy = c.policy;
            }
        }
        let meta = &mut self.state.meta;
        meta.cluster = Some(c.cluster);
        meta.incarnation = c.incarnation;
        meta.term = at.term;
        meta.term_index = at.index;
        meta.term_began = at.now;
        // Agents need no change here. See `State::attachment`.
        self.expect_frameworks();
        self.change(Change::TermBegan);
        Ok(Outcome::TermBegun)
    }

    /// Raises the feature level permanently, and converts data that lower levels store in another way.
    pub(crate) fn set_level(&mut self, c: SetLevel) -> Result<Outcome, CommandRejection> {
        let before = self.state.meta.level;
        if c.level <= before {
            return Err(CommandRejection::StaleLevel);
        }
        self.state.meta.level = c.level;
        if before < LEVEL_DROPPED_DATA && c.level >= LEVEL_DROPPED_DATA {
            self.drop_all_delivered_data();
        }
        Ok(Outcome::Done)
    }

    /// Removes the delivered `data` of all tasks. Lower levels keep it as long as the task.
    fn drop_all_delivered_data(&mut self) {
        let state = &mut *self.state;
        let in_table = state.tasks.iter();
        let in_table = in_table
            .filter_map(|(key, task)| Some((key.clone(), task.without_data(state.undelivered(task))?)));
        for (key, task) in in_table.collect::<Vec<_>>() {
            state.tasks.insert(key, task);
        }
        edit_all(&mut state.unreachable, |away| {
            away.tasks = away.tasks.iter().map(|(key, task)| (key.clone(), without_any(task))).collect();
        });
        let history = |framework: &mut Framework| {
            framework.completed = framework.completed.iter().map(without_any).collect();
        };
        edit_all(&mut state.frameworks, history);
        edit_all(&mut state.removed, |removed| {
            removed.record.iter_mut().for_each(|record| history(Arc::make_mut(record)));
        });
        state.index_ended_tasks();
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
