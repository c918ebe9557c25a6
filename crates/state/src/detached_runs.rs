//! Frameworks that run their tasks without a scheduler, such as those of `mesarch run --detach`.
//!
//! An ended task stays in the task table until its end is acknowledged, and its agent cannot finish a drain until then. The
//! leader therefore acknowledges the updates of such a framework while it is disconnected. After its last task, the
//! framework stays registered for some time, because the state keeps the tasks of only few removed frameworks.

use std::{cmp::Reverse, collections::BTreeMap};

use mesarch_proto::fields;
use mesarch_types::{DETACHED, FrameworkId, RUN_LABEL};

use crate::{
    command::Acknowledgement,
    machine::State,
    model::{Connection, Framework, Task},
};

impl Framework {
    /// Returns true if the framework is disconnected and its first [`RUN_LABEL`] has the value [`DETACHED`].
    pub fn is_detached_run(&self) -> bool {
        !self.is_active() && fields::FrameworkInfo(&self.spec.info).label(RUN_LABEL) == Some(DETACHED)
    }

    /// Returns true for a detached run without tasks that run, or that may still run on an unreachable agent.
    pub fn is_ended_run(&self) -> bool {
        self.tasks.is_empty() && self.unreachable.is_empty() && self.is_detached_run()
    }
}

impl State {
    /// Acknowledgements of all pending updates of detached runs.
    pub fn acknowledgements_for_detached_runs(&self) -> impl Iterator<Item = Acknowledgement> {
        let acknowledgement = |task: &Task| {
            Some(Acknowledgement {
                uuid: task.pending()?.uuid?,
                framework: task.framework.clone(),
                agent: task.agent.clone(),
                task: task.spec.id.clone(),
            })
        };
        let waiting = self.pending_deliveries.frameworks_with_updates().filter_map(|id| self.framework(id));
        let runs = waiting.filter(|framework| framework.is_detached_run());
        runs.flat_map(|run| self.tasks_due_to_framework(&run.id)).filter_map(acknowledgement)
    }

    /// The ended runs except the `kept` ones of each principal that were active most recently.
    pub fn surplus_ended_runs(&self, kept: usize) -> Vec<FrameworkId> {
        let mut by_principal = BTreeMap::<_, Vec<&Framework>>::new();
        for run in self.frameworks().filter(|framework| framework.is_ended_run()) {
            by_principal.entry(&run.spec.principal).or_default().push(run);
        }
        let surplus = by_principal.into_values().filter(|runs| runs.len() > kept).flat_map(|mut runs| {
            runs.sort_by_cached_key(|run| Reverse(self.last_activity(run)));
            runs.split_off(kept)
        });
        surplus.map(|run| run.id.clone()).collect()
    }

    /// The end of the connection or of the last task, whichever is later, in milliseconds since 1970.
    fn last_activity(&self, run: &Framework) -> u64 {
        let absence = match run.connection {
            Connection::Disconnected { at, .. } => self.now().0.saturating_sub(at.0),
            Connection::Connected { .. } | Connection::Expected { .. } => 0,
        };
        let last_status = run.completed.back().and_then(|task| task.statuses.last());
        self.wall().0.saturating_sub(absence).max(last_status.map_or(0, |status| status.at.0))
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{FrameworkInfo, Label, Labels};
    use mesarch_types::{AgentId, TaskState};
    use prost::Message;

    use super::*;
    use crate::{
        Command,
        command::Disconnect,
        testing::{World, task},
    };

    /// Adds a disconnected framework with one task, and with this value of the label.
    fn start(world: &mut World, agent: &AgentId, value: &str) -> FrameworkId {
        let labels = vec![Label { key: RUN_LABEL.to_owned(), value: Some(value.to_owned()) }];
        let info = FrameworkInfo { labels: Some(Labels { labels }), ..FrameworkInfo::default() };
        let framework = world.framework_with(|subscribe| subscribe.spec.info = info.encode_to_vec().into());
        let stream = world.state.framework(&framework).and_then(Framework::stream).expect("connected").1;
        world.launch(&framework, agent, &task("t", "cpus:1"));
        world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
        framework
    }

    #[test]
    fn only_detached_runs_are_acknowledged_and_the_one_that_ended_first_is_removed_first() {
        let mut world = World::new();
        let agent = world.agent(1);
        let [long, short, other] =
            [DETACHED, DETACHED, "attached"].map(|value| start(&mut world, &agent, value));
        world.record(&other, "t", TaskState::Finished, 1);
        assert_eq!(world.state.surplus_ended_runs(0), []);
        for run in [&short, &long] {
            world.now += 1000;
            world.record(run, "t", TaskState::Finished, 1);
            let pending = world.state.acknowledgements_for_detached_runs().map(|item| item.framework);
            assert_eq!(Vec::from_iter(pending), std::slice::from_ref(run));
            world.acknowledge(run, &agent, "t", 1);
        }
        assert_eq!(world.state.surplus_ended_runs(1), [short]);
    }
}
