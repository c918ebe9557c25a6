//! Removal of outdated requests from a restored state.
//!
//! A backup may contain drains, deactivations and maintenance that operators have ended since then.
//! Continuing them would kill tasks that run now, so a restore drops them. Operators must repeat the requests
//! that they still need. Gone agents, kills and teardowns stay, because they cannot be revoked.
//!
//! Frameworks use the ids of tasks and executors again. What a backup still had to tell or to request about
//! such an id could therefore concern a successor that runs now, possibly on another agent:
//!
//! - Launches that the agent had not reported are not sent again.
//! - Undelivered events are dropped. Unacknowledged updates are sent only after the agent has repeated them.
//! - The first inventory of an agent replaces what the backup says about its tasks and executors.
//!
//! A framework can use an id again before the agent of the earlier task attaches. Its ACCEPT then launches
//! nothing, and the answer is the state in the backup. If the inventory shows that the task has ended, the
//! framework is notified.

use std::{collections::BTreeSet, sync::Arc};

use imbl::OrdSet;

use mesarch_types::{AgentId, CommandStamp, WallMillis};

use super::{attach::Returned, inventory::not_found};
use crate::{
    apply_context::ApplyContext,
    command::{ExecutorKey, Inventory, Window},
    machine::State,
    model::{
        AUDIT_RECORDS_MAX, Administration, AuditRecord, MachineId, MachineMode, Maintenance, Origin, Task,
        TaskKey,
    },
};

/// Operators' requests that were active in a backup and that its restore has dropped.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DroppedRequests {
    /// Draining, drained and deactivated agents with their host names, by id.
    pub agents: Vec<(AgentId, Arc<str>, Administration)>,
    /// The maintenance schedule.
    pub windows: Vec<Window>,
    /// Scheduled machines that were down.
    pub down: Vec<MachineId>,
}

impl State {
    /// Retires the node ids of `members` and of all masters that were admitted, and forgets their keys. Only
    /// for a state from which a cluster is restored.
    pub fn retire_node_ids(&mut self, members: impl IntoIterator<Item = u64>) {
        let admitted: Vec<u64> = self.security.node_ids.keys().copied().collect();
        Arc::make_mut(&mut self.security).master_keys.clear();
        for node in members.into_iter().chain(admitted) {
            Arc::make_mut(&mut self.security).retire(node);
        }
    }

    /// Adds the restore to the audit trail of a state whose last log entry has the index `last`. `source`
    /// names the backup, and `content` describes it.
    pub fn audit_restore(
        &mut self,
        last: u64,
        at: WallMillis,
        origin: Origin,
        source: String,
        content: String,
    ) {
        // A restored log leaves a gap, so no command has this position.
        let epoch = CommandStamp { index: last + 1, ..CommandStamp::default() }.epoch();
        let action = "restore".to_owned();
        let record = AuditRecord {
            epoch,
            at,
            origin,
            action,
            object: source,
            before: String::new(),
            after: content,
            is_of_user: false,
        };

        if self.audit.len() >= AUDIT_RECORDS_MAX {
            self.audit.pop_front();
        }
        self.audit.push_back(Arc::new(record));
    }

    /// Drops drains, deactivations and the maintenance schedule, and returns what was dropped. Also drops
    /// join tokens, pauses stacks, and marks pending launches as sent. Only for a state from which a cluster
    /// is restored.
    pub fn drop_outdated_requests(&mut self) -> DroppedRequests {
        self.answered_from_backup = OrdSet::new();
        self.pause_stacks();
        // Join tokens may have been used or removed since the backup.
        Arc::make_mut(&mut self.security).join_tokens.clear();

        let away = self.unreachable.values().map(|away| &away.agent);
        let agents = self.agents.values().chain(away);
        let agents = agents.filter(|agent| agent.administration != Administration::default());
        let mut agents: Vec<_> = agents
            .map(|agent| (agent.id.clone(), agent.spec.hostname.clone(), agent.administration))
            .collect();
        agents.sort_by(|(one, ..), (other, ..)| one.cmp(other));

        let now = self.meta.now;
        let mut context = ApplyContext::new(self, CommandStamp { now, ..CommandStamp::default() });
        for (agent, ..) in &agents {
            context.administer(agent, Administration::default());
        }

        let Maintenance { windows, machines, .. } = std::mem::take(&mut context.state.maintenance);
        context.follow_schedule();
        let down = machines.into_iter().filter(|(_, machine)| machine.mode == MachineMode::Down);

        let launches = context.state.tasks.iter().filter(|(_, task)| !task.reported);
        for key in launches.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            context.mark_reported(&key);
        }

        // Slots may now stay on the agents that were draining.
        self.recount();
        DroppedRequests { agents, windows, down: down.map(|(id, _)| id).collect() }
    }
}

impl ApplyContext<'_> {
    /// Removes the tasks and executors of a backup that have ended since then, according to the agent's first
    /// inventory after the restore. Executors that still run are added again with their present description.
    ///
    /// An agent lists each task that it has received until the framework has acknowledged the end. The
    /// frameworks therefore know about the missing ones and are not notified, unless an ACCEPT was answered
    /// with such a task.
    pub(super) fn forget_ended_after_backup(
        &mut self,
        agent: &AgentId,
        inventory: &Inventory,
        returned: &mut Returned,
    ) {
        let listed: BTreeSet<_> =
            inventory.tasks.iter().map(|item| (&item.framework, &item.spec.id, item.launch)).collect();
        let named: BTreeSet<_> =
            inventory.tasks.iter().map(|item| (&item.framework, &item.spec.id)).collect();
        let runs_again = |task: &Task| named.contains(&(&task.framework, &task.spec.id));
        let has_ended = |task: &Task| {
            task.launch <= inventory.newest
                && !listed.contains(&(&task.framework, &task.spec.id, task.launch))
        };

        let ended = self.task_ids_on(agent).into_iter();
        let ended = ended.filter(|key| self.state.tasks.get(key).is_some_and(|task| has_ended(task)));
        for key in ended.collect::<Vec<TaskKey>>() {
            // An end that the agent has reported before the backup is final.
            let is_final = self.state.tasks.get(&key).is_some_and(|task| task.state.is_terminal());
            let ended = if is_final { self.remove_task(&key) } else { self.end_task(&key, &not_found()) };
            if let Some(task) = ended {
                self.correct_answer(&task, runs_again(&task));
                self.add_to_history(task);
            }
        }

        let ended: Vec<TaskKey> =
            returned.iter().filter(|(_, task)| has_ended(task)).map(|(key, _)| key.clone()).collect();
        for task in ended.iter().filter_map(|key| returned.remove(key)) {
            self.correct_answer(&task, runs_again(&task));
            self.add_to_history(task);
        }

        let known = self.state.executors_on(agent).filter(|executor| executor.launch <= inventory.newest);
        for key in known.map(|executor| executor.key.clone()).collect::<Vec<ExecutorKey>>() {
            self.remove_executor(&key);
        }
    }

    /// Records that an ACCEPT was answered with the state of this task, if that state comes from a backup and
    /// the agent has not attached since.
    pub(super) fn note_answer_from_backup(&mut self, key: &TaskKey, agent: &AgentId) {
        let state = &mut *self.state;
        let is_unattached_since_restore =
            state.remembered_agent(agent).is_some_and(|agent| state.is_unattached_since_restore(agent));
        if !is_unattached_since_restore {
            return;
        }

        let (framework, task_id) = key;
        let task = state.task(framework, task_id).or_else(|| state.unreachable_task(key));
        if let Some(launch) = task.map(|task| task.launch) {
            state.answered_from_backup.insert(launch);
        }
    }

    /// Notifies the framework that the task does not exist, if an ACCEPT was answered with its state in the
    /// backup. Not necessary if the agent runs a later launch with the same id.
    fn correct_answer(&mut self, task: &Task, runs_again: bool) {
        let was_answered = self.state.answered_from_backup.remove(&task.launch).is_some();
        if was_answered && !runs_again {
            self.send_status(&task.framework, &task.spec.id, Some(&task.agent), not_found());
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::{FrameworkId, TaskState};

    use super::*;
    use crate::{Command, Effect, Outcome, check, command::*, snapshot, testing::*};

    fn restored(state: &State) -> (State, DroppedRequests) {
        let mut image = Vec::new();
        snapshot::encode(state, &mut image).expect("memory takes it");
        let mut state = snapshot::decode(&mut image.as_slice()).expect("it was just written");
        state.forget_streams();
        let dropped = state.drop_outdated_requests();
        assert_eq!(check(&state), Ok(()));
        (state, dropped)
    }

    impl World {
        /// Continues from a backup. Launch ids continue, as in a restored cluster.
        fn restore(&mut self, backup: &World) {
            self.state = restored(&backup.state).0;
            self.term += 1;
            self.apply(Command::BeginTerm(BeginTerm { incarnation: 2, ..begin_term() }));
        }

        /// Continues from a backup. This framework and this agent return first.
        fn restore_with(
            &mut self,
            backup: &World,
            framework: &FrameworkId,
            (agent, inventory): (&AgentId, Option<Inventory>),
        ) {
            self.restore(backup);
            self.apply(Command::Subscribe(Subscribe { framework: Some(framework.clone()), ..subscribe() }));
            self.attach(agent, inventory);
        }

        /// Ends the task `t` and acknowledges the end.
        fn end_t(&mut self, framework: &FrameworkId, agent: &AgentId) {
            self.record(framework, "t", TaskState::Finished, 1);
            self.acknowledge(framework, agent, "t", 1);
        }

        /// Returns the agent's inventory with its newest launch.
        fn full_inventory(&self, agent: &AgentId) -> Inventory {
            Inventory { newest: self.at().launch(0), ..self.inventory(agent) }
        }
    }

    #[test]
    fn a_task_that_ended_after_the_backup_frees_its_resources_silently() {
        for is_reported in [false, true] {
            let mut world = World::new();
            let framework = world.framework();
            let agent = world.agent(1);
            world.launch(&framework, &agent, &task_with_executor("t", "e"));
            if is_reported {
                world.record(&framework, "t", TaskState::Running, 2);
                world.acknowledge(&framework, &agent, "t", 2);
            }
            let backup = world.clone();
            world.end_t(&framework, &agent);
            let inventory = Inventory { executors: Vec::new(), ..world.full_inventory(&agent) };
            world.restore(&backup);
            world.attach(&agent, Some(inventory));
            assert_eq!((world.state.counts().tasks, world.free(&agent).as_str()), (0, TOTAL));
            assert_eq!(world.delivered_updates(&framework), []);
        }
    }

    #[test]
    fn a_task_that_was_started_again_after_the_backup_is_never_reported_as_ended() {
        for moves in [false, true] {
            let mut world = World::new();
            let framework = world.framework();
            let agent = world.agent(1);
            let other = world.agent(2);
            world.launch(&framework, &agent, &task("t", "cpus:1"));
            world.record(&framework, "t", TaskState::Running, 2);
            let backup = world.clone();
            world.acknowledge(&framework, &agent, "t", 2);
            world.end_t(&framework, &agent);
            let second = if moves { &other } else { &agent };
            let launch = world.launch(&framework, second, &task("t", "cpus:1"));
            world.record(&framework, "t", TaskState::Running, 3);
            let inventories = [&agent, &other].map(|agent| (agent, world.full_inventory(agent)));

            world.restore(&backup);
            let again = Subscribe { framework: Some(framework.clone()), ..subscribe() };
            assert_eq!(world.apply(Command::Subscribe(again)).effects, [], "the old update waits");
            for (agent, inventory) in inventories {
                world.attach(agent, Some(inventory));
            }
            assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Running)]);
            let known = world.state.task(&framework, &"t".into()).expect("adopted");
            assert_eq!((&known.agent, known.launch), (second, launch));
        }
    }

    #[test]
    fn an_accept_that_was_answered_from_the_backup_is_answered_again_if_the_task_has_ended() {
        for (is_unreachable, before) in [(false, TaskState::Running), (true, TaskState::Unreachable)] {
            let mut world = World::new();
            let framework = world.framework();
            let agent = world.agent(1);
            let other = world.agent(2);
            world.launch(&framework, &agent, &task("t", "cpus:1"));
            world.record(&framework, "t", TaskState::Running, 2);
            world.acknowledge(&framework, &agent, "t", 2);
            let backup = world.clone();
            world.end_t(&framework, &agent);
            let inventories = [&agent, &other].map(|agent| world.full_inventory(agent));

            let [inventory, of_other] = inventories.map(Some);
            world.restore_with(&backup, &framework, (&other, of_other));
            if is_unreachable {
                world.give_up(&agent);
            }
            let offer = world.offer(&framework, &other, "cpus:2;mem:512");
            world.accept(&framework, &[offer], &[task("t", "cpus:1")]);
            assert_eq!(world.delivered_updates(&framework).last(), Some(&("t".into(), before)));
            world.attach(&agent, inventory);
            assert_eq!(world.delivered_updates(&framework).last(), Some(&("t".into(), TaskState::Gone)));
        }
    }

    #[test]
    fn an_accept_that_is_repeated_after_a_restore_does_not_end_its_task() {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        let other = world.agent(2);
        world.launch(&framework, &agent, &task("t", "cpus:1"));
        world.record(&framework, "t", TaskState::Running, 2);
        world.acknowledge(&framework, &agent, "t", 2);
        let backup = world.clone();
        world.end_t(&framework, &agent);
        let launch = world.launch(&framework, &agent, &task("t", "cpus:1"));
        let inventories = [&agent, &other].map(|agent| world.full_inventory(agent));

        let [inventory, of_other] = inventories.map(Some);
        world.restore_with(&backup, &framework, (&other, of_other));
        let offer = world.offer(&framework, &other, "cpus:2;mem:512");
        world.accept(&framework, &[offer], &[task("t", "cpus:1")]);
        world.attach(&agent, inventory);
        assert!(world.delivered_updates(&framework).iter().all(|(_, state)| !state.is_terminal()));
        assert_eq!(world.state.task(&framework, &"t".into()).map(|task| task.launch), Some(launch));
    }

    #[test]
    fn updates_continue_if_several_were_acknowledged_after_the_backup() {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        world.launch(&framework, &agent, &task("t", "cpus:1"));
        world.record(&framework, "t", TaskState::Starting, 2);
        let backup = world.clone();
        world.acknowledge(&framework, &agent, "t", 2);
        world.record(&framework, "t", TaskState::Running, 3);
        world.acknowledge(&framework, &agent, "t", 3);
        let inventory = world.full_inventory(&agent);

        world.restore(&backup);
        world.apply(Command::Subscribe(Subscribe { framework: Some(framework.clone()), ..subscribe() }));
        world.attach(&agent, Some(inventory));
        world.end_t(&framework, &agent);
        assert_eq!(world.free(&agent), TOTAL);
    }

    #[test]
    fn a_launch_that_its_agent_never_received_is_not_sent_after_a_restore() {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        world.launch(&framework, &agent, &task("t", "cpus:1"));
        let backup = world.clone();
        world.restore(&backup);
        let effects = world.attach(&agent, Some(Inventory::default())).effects;
        assert!(!effects.iter().any(|effect| matches!(effect, Effect::RunTask { .. })), "{effects:?}");
        assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Gone)]);
    }

    #[test]
    fn a_restored_shutdown_does_not_end_a_later_run_of_the_executor() {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        world.record(&framework, "t", TaskState::Running, 2);
        let executor = world.state.executors().next().expect("runs").key.clone();
        let inventory = world.full_inventory(&agent);
        world.apply(Command::RequestShutdown(executor.clone()));
        let backup = world.clone();
        world.restore(&backup);
        let effects = world.attach(&agent, Some(inventory)).effects;
        assert!(!effects.contains(&Effect::ShutdownExecutor(executor.clone())), "{effects:?}");
        assert!(world.state.executor(&executor).is_some_and(|known| !known.shutdown_requested));
    }

    #[test]
    fn a_restored_drain_does_not_kill_current_tasks() {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        world.apply(Command::DrainAgent(DrainAgent {
            agent: agent.clone(),
            max_grace_ns: Some(5),
            mark_gone: false,
            deadline: None,
        }));
        let backup = world.state.clone();
        world.apply(Command::ReactivateAgent(ReactivateAgent { agent: agent.clone() }));
        world.launch(&framework, &agent, &task("t", "cpus:1;mem:128"));
        let inventory = world.inventory(&agent);

        let (state, dropped) = restored(&backup);
        let [(id, _, administration)] = &dropped.agents[..] else { panic!("{dropped:?}") };
        assert_eq!((id, administration.drain.map(|drain| drain.max_grace_ns)), (&agent, Some(Some(5))));
        world.state = state;
        world.begin_term();
        let applied = world.attach(&agent, Some(inventory));
        assert!(
            !applied.effects.iter().any(|effect| matches!(effect, Effect::KillTask { .. })),
            "{applied:?}"
        );
        assert_eq!(world.state.task(&framework, &"t".into()).and_then(|task| task.kill.clone()), None);
    }

    #[test]
    fn a_restore_marks_machines_up_and_returns_the_schedule() {
        let mut world = World::new();
        let agent = world.agent(1);
        let machine = MachineId { hostname: "host".into(), ip: "".into() };
        let unavailability = mesarch_types::Unavailability { start_ns: 1, duration_ns: None };
        let windows = vec![Window { machines: vec![machine.clone()], unavailability }];
        world.apply(Command::SetSchedule(SetSchedule { windows: windows.clone() }));
        world.apply(Command::StartMaintenance(Machines { machines: vec![machine.clone()] }));

        let (state, dropped) = restored(&world.state);
        assert_eq!(dropped, DroppedRequests { agents: Vec::new(), windows, down: vec![machine] });
        world.state = state;
        world.begin_term();
        let outcome = world.attach(&agent, Some(Inventory::default())).outcome;
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    #[test]
    fn a_framework_that_is_newer_than_the_backup_keeps_its_tasks_only_for_its_principal() {
        use prost::Message;
        for (principal, is_adopted) in [("ann", true), ("eve", false)] {
            let mut world = World::new();
            let agent = world.agent(1);
            let backup = world.clone();
            let framework = world.framework();
            world.launch(&framework, &agent, &task_with_executor("t", "e"));
            world.record(&framework, "t", TaskState::Running, 2);
            let info = mesarch_proto::mesos::v1::FrameworkInfo {
                principal: Some("ann".into()),
                ..Default::default()
            };
            let frameworks = vec![(framework.clone(), info.encode_to_vec().into())];
            let inventory = Inventory { frameworks, ..world.full_inventory(&agent) };

            world.restore(&backup);
            world.framework_with(|again| {
                (again.framework, again.spec.principal) = (Some(framework.clone()), Some(principal.into()));
            });
            let effects = world.attach(&agent, Some(inventory)).effects;
            assert_eq!(world.state.task(&framework, &"t".into()).is_some(), is_adopted);
            assert_eq!(world.free(&agent) == TOTAL, !is_adopted);
            assert_eq!(effects.contains(&Effect::ShutdownFramework { agent, framework }), !is_adopted);
        }
    }

    #[test]
    fn an_unknown_agent_replaces_tasks_of_others_only_soon_after_a_restore() {
        for (seconds_since_restore, is_replaced) in [(Some(60), true), (Some(601), false), (None, false)] {
            let mut world = World::new();
            let framework = world.framework();
            let agent = world.agent(1);
            world.launch(&framework, &agent, &task("t", "cpus:1"));
            world.record(&framework, "t", TaskState::Running, 2);
            let mut inventory = world.full_inventory(&agent);
            inventory.tasks[0].launch.index += 1;
            if let Some(seconds) = seconds_since_restore {
                world.restore(&world.clone());
                world.now += seconds * 1000;
            }
            let other = AgentId::from("other");
            world.apply(Command::AttachAgent(AttachAgent {
                agent: other.clone(),
                link: Link { term: world.term, serial: 99 },
                spec: Some(agent_spec()),
                inventory: Some(inventory),
                stored: Default::default(),
                nonce: None,
            }));
            assert_eq!(world.state.task(&framework, &"t".into()).unwrap().agent == other, is_replaced);
        }
    }
}
