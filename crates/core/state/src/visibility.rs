//! The part of the state that a caller may see.
//!
//! Responses are written from a restricted copy of the state, so no writer can forget a check.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_proto::{
    fields,
    instructions::Instructions,
    mesos::v1::{CommandInfo, ContainerInfo, ExecutorInfo, TaskInfo},
};
use mesarch_types::{
    Resources, Role,
    acl::{Action, Permissions, effective_user},
};
use prost::Message;

use crate::{
    command::AgentSpec,
    machine::State,
    model::{Agent, Converted, Executor, Framework, Task, UnreachableAgent},
};

/// The actions that decide what a copy of the state contains.
const ACTIONS: [Action; 5] =
    [Action::ViewFramework, Action::ViewTask, Action::ViewExecutor, Action::ViewRole, Action::GetQuota];

/// Decides which objects a caller with these permissions may see.
#[derive(Clone, Copy, Debug)]
pub struct Viewer<'a>(pub &'a Permissions);

impl Viewer<'_> {
    /// Returns true if no object of any state is hidden.
    pub fn sees_all(self) -> bool {
        ACTIONS.iter().all(|action| self.0.allows_all(*action))
    }

    /// Returns true if [`Self::restrict`] would remove neither objects nor their variables.
    pub fn sees_all_details(self) -> bool {
        self.sees_all() && !self.0.hides_variables()
    }

    /// Returns true if the role is visible.
    pub fn sees_role(self, role: &Role) -> bool {
        self.0.allows(Action::ViewRole, Some(role.as_str()))
    }

    /// Returns true if the framework is visible.
    pub fn sees_framework(self, framework: &Framework) -> bool {
        self.0.allows_in(
            Action::ViewFramework,
            Some(effective_user(&framework.spec.user)),
            framework.spec.roles.iter().map(Role::as_str),
        )
    }

    /// Returns true if a task of this framework is visible.
    pub fn sees_task(self, framework: &Framework, task: &Task) -> bool {
        let of_executor = || fields::ExecutorInfo(&task.spec.executor.as_ref()?.info).user();
        let user = || fields::TaskInfo(&task.spec.info).user().or_else(of_executor);
        self.sees(Action::ViewTask, framework, &task.role, user)
    }

    fn sees<'u>(
        self,
        action: Action,
        framework: &Framework,
        role: &Role,
        user: impl FnOnce() -> Option<&'u str>,
    ) -> bool {
        let allows = |user: Option<&str>| {
            self.0.allows_in(
                action,
                Some(effective_user(user.unwrap_or(&framework.spec.user))),
                [role.as_str()],
            )
        };
        self.sees_framework(framework) && (self.0.allows_all(action) || allows(user()))
    }

    /// Returns a copy of the state without the hidden objects. The copy is only for reading.
    pub fn restrict(self, state: &State) -> State {
        let security = Arc::new(state.security.only_public());
        let mut copy = State { security, audit: imbl::Vector::new(), ..state.clone() };
        let visible = |id| state.framework(id).filter(|framework| self.sees_framework(framework));
        let sees_task =
            |task: &Task| state.framework(&task.framework).is_some_and(|it| self.sees_task(it, task));
        copy.tasks = imbl::OrdMap::new();
        for framework in state.frameworks().filter(|framework| self.sees_framework(framework)) {
            let tasks = state.task_arcs_of(&framework.id).filter(|task| self.sees_task(framework, task));
            copy.tasks.extend(tasks.map(|task| (task.key(), self.shared_task(task))));
        }
        copy.task_index.restrict(copy.tasks.values());
        copy.frameworks = pick(&state.frameworks, |_, framework| self.framework(state, framework));
        copy.removed = pick(&state.removed, |_, removed| {
            let record = Some(self.framework(state, removed.record.as_ref()?)?);
            Some(Arc::new(crate::model::RemovedFramework { record, ..(**removed).clone() }))
        });
        copy.executors = pick(&state.executors, |key, executor| {
            let user = || fields::ExecutorInfo(&executor.spec.info).user();
            self.sees(Action::ViewExecutor, state.framework(&key.framework)?, &executor.role, user)
                .then(|| self.executor(executor))
        });
        copy.stacks = pick(&state.stacks, |_, stack| visible(&stack.framework).map(|_| stack.clone()));
        copy.offers = pick(&state.offers, |_, offer| visible(&offer.framework).map(|_| offer.clone()));
        copy.operations =
            pick(&state.operations, |(id, _), operation| visible(id).map(|_| operation.clone()));
        copy.agents = pick(&state.agents, |_, agent| Some(Arc::new(self.agent(agent))));
        copy.unreachable = pick(&state.unreachable, |_, away| {
            let tasks = pick(&away.tasks, |_, task| sees_task(task).then(|| self.shared_task(task)));
            Some(Arc::new(UnreachableAgent {
                agent: Arc::new(self.agent(&away.agent)),
                tasks,
                ..(**away).clone()
            }))
        });
        let maintenance = &mut copy.maintenance;
        let policy = &mut copy.allocation_settings;
        maintenance.inverse_offers =
            pick(&state.maintenance.inverse_offers, |(id, _), offer| visible(id).map(|_| offer.clone()));
        maintenance.answers =
            pick(&state.maintenance.answers, |(id, _), answer| visible(id).map(|_| *answer));
        policy.weights = pick(&policy.weights, |role, weight| self.sees_role(role).then_some(*weight));
        policy.role_priorities =
            pick(&policy.role_priorities, |role, it| self.sees_role(role).then_some(*it));
        policy.framework_priorities =
            pick(&state.allocation_settings.framework_priorities, |id, priority| {
                visible(id).map(|_| *priority)
            });
        policy.script = policy.script.as_ref().map(|script| Arc::new(script.redacted()));
        if !self.sees_all() {
            copy.meta.problems = Arc::default();
        }
        let sees_quota = |role: &Role| self.0.allows(Action::GetQuota, Some(role.as_str()));
        policy.quotas = pick(&policy.quotas, |role, quota| sees_quota(role).then(|| quota.clone()));
        copy
    }

    /// Returns a copy of the task without its variables, if the caller may not see these.
    pub fn redacted(self, task: &Task) -> Option<Task> {
        if !self.0.hides_variables() {
            return None;
        }
        let mut copy = task.clone();
        let mut info = TaskInfo::decode(task.spec.info.clone()).unwrap_or_default();
        let health_check = info.health_check.as_mut().and_then(|check| check.command.as_mut());
        let check =
            info.check.as_mut().and_then(|check| check.command.as_mut()).map(|check| &mut check.command);
        remove_variables([info.command.as_mut(), health_check, check], info.container.as_mut());
        if let Some(executor) = &mut info.executor {
            remove_executor_variables(executor);
        }
        copy.spec.info = Instructions::of_task(&task.spec.info).attach(info.encode_to_vec().into());
        if let Some(executor) = &mut copy.spec.executor {
            executor.info = executor_without_variables(&executor.info);
        }
        Some(copy)
    }

    fn shared_task(self, task: &Arc<Task>) -> Arc<Task> {
        self.redacted(task).map_or_else(|| task.clone(), Arc::new)
    }

    fn executor(self, executor: &Arc<Executor>) -> Arc<Executor> {
        let mut shown = executor.clone();
        if self.0.hides_variables() {
            Arc::make_mut(&mut shown).spec.info = executor_without_variables(&executor.spec.info);
        }
        shown
    }

    /// Returns the framework without its hidden tasks, or `None` if it is hidden.
    fn framework(self, state: &State, framework: &Arc<Framework>) -> Option<Arc<Framework>> {
        if !self.sees_framework(framework)
            || (self.0.allows_all(Action::ViewTask) && !self.0.hides_variables())
        {
            return self.sees_framework(framework).then(|| framework.clone());
        }
        let sees = |task: &Task| self.sees_task(framework, task);
        let tasks = framework.tasks.iter().filter(|id| state.task(&framework.id, id).is_some_and(sees));
        let unreachable = pick(&framework.unreachable, |id, agent| {
            sees(state.unreachable_task(&(framework.id.clone(), id.clone()))?).then(|| agent.clone())
        });
        let completed =
            framework.completed.iter().filter(|task| sees(task)).map(|task| self.shared_task(task)).collect();
        Some(Arc::new(Framework {
            tasks: tasks.cloned().collect(),
            unreachable,
            completed,
            ..Framework::clone(framework)
        }))
    }

    /// Returns the agent without the resources that hidden roles have reserved or hold, and without its lists
    /// of tasks, executors and offers.
    pub fn agent(self, agent: &Agent) -> Agent {
        let mut copy = agent.clone();
        (copy.tasks, copy.executors, copy.offers, copy.operations) = Default::default();
        copy.replaced.retain(|_, (role, _)| self.sees_role(role));
        let visible =
            |all: &Resources| all.filter(|it| it.reserved_role().is_none_or(|role| self.sees_role(role)));
        let total = visible(&agent.spec.total);
        let own = visible(&agent.total());
        copy.converted = Converted::between(&total, &own);
        if total != agent.spec.total {
            // Static reservations are also among the resources of the `AgentInfo`.
            let info = fields::AgentInfo(&agent.spec.info).without_resources().unwrap_or_default().into();
            copy.spec = Arc::new(AgentSpec { total, info, ..AgentSpec::clone(&agent.spec) });
        }
        for ledger in [&mut copy.ledger, &mut copy.borrowed] {
            ledger.used.retain(|(_, role), _| self.sees_role(role));
            ledger.offered.retain(|(_, role), _| self.sees_role(role));
        }
        copy
    }
}

fn executor_without_variables(info: &Bytes) -> Bytes {
    let mut info = ExecutorInfo::decode(info.clone()).unwrap_or_default();
    remove_executor_variables(&mut info);
    info.encode_to_vec().into()
}

fn remove_executor_variables(executor: &mut ExecutorInfo) {
    // Frameworks store variables also in `data`.
    executor.data = None;
    remove_variables([executor.command.as_mut()], executor.container.as_mut());
}

fn remove_variables<const N: usize>(
    commands: [Option<&mut CommandInfo>; N],
    container: Option<&mut ContainerInfo>,
) {
    for command in commands.into_iter().flatten() {
        // URIs can contain passwords.
        (command.environment, command.uris) = (None, Vec::new());
    }
    if let Some(docker) = container.and_then(|container| container.docker.as_mut()) {
        docker.parameters.retain(|parameter| parameter.key != "env");
    }
}

/// Returns the entries for which `pick` returns a value.
fn pick<'a, K: Ord + Clone, V: Clone>(
    map: &'a imbl::OrdMap<K, V>,
    pick: impl Fn(&'a K, &'a V) -> Option<V>,
) -> imbl::OrdMap<K, V> {
    map.iter().filter_map(|(key, value)| Some((key.clone(), pick(key, value)?))).collect()
}

#[cfg(test)]
mod tests;
