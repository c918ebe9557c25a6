//! Applies the ACLs to the requests of operators and executors.

use bytes::Bytes;
use mesarch_agent_core::{FrameworkSpec, Run};
use mesarch_http_server::CallerKind;
use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerId, ExecutorInfo, FrameworkInfo, TaskInfo,
    agent::{Call, call::Type},
};
use mesarch_types::{
    Resource,
    acl::{Action, Permissions, effective_user},
};
use prost::Message;

use super::{
    context::HandlerContext,
    error::ApiError,
    files,
    permissions::{self, Forbidden, LaunchTarget, Requirement},
};
use crate::{executors::sessions::Parent, model::snapshot::AgentSnapshot};

/// The result of a check.
pub(crate) type Authorized = Result<(), ApiError>;

fn forbidden(reason: impl Into<Forbidden>) -> ApiError {
    reason.into().into()
}

impl HandlerContext {
    pub(crate) fn check(&self, action: Action, object: Option<&str>) -> Authorized {
        self.caller.permissions.check(action, object).map_err(forbidden)
    }

    pub(crate) fn check_not_executor(&self) -> Authorized {
        permissions::check_not_executor(&self.caller).map_err(forbidden)
    }

    /// Checks a valid call.
    pub(crate) async fn check_call(&self, call: &Call, kind: Type) -> Authorized {
        match permissions::requirement(&self.caller, call, kind)? {
            Requirement::Nothing => Ok(()),
            Requirement::Acl(action, object) => self.check(action, object),
            Requirement::Sandbox(path) => self.check_sandbox(&path).await,
            Requirement::Container(action, id) => self.check_container(action, &id).await,
        }
    }

    /// Checks a call about a nested container. As in Mesos, the object is the user of the executor.
    pub(crate) async fn check_container(&self, action: Action, id: &ContainerId) -> Authorized {
        let root = root_of(id);
        if permissions::is_own_container(&self.caller, action, root).map_err(forbidden)? {
            return Ok(());
        }
        self.check_runs(action, |run| run.container.as_str() == root).await
    }

    /// Checks the access to a file in a sandbox.
    pub(crate) async fn check_sandbox(&self, path: &str) -> Authorized {
        let sandbox = files::sandbox_of(&self.facts, path);
        let is_meant = |run: &Run| {
            sandbox.as_ref().is_some_and(|sandbox| sandbox.may_be_of(self.facts.id().as_ref(), run))
        };
        self.check_runs(Action::AccessSandbox, is_meant).await
    }

    /// Checks an action for the users of the runs that a request means. If the agent does not remember such a run, the caller
    /// needs the permission for all users.
    async fn check_runs(&self, action: Action, is_meant: impl Fn(&Run) -> bool) -> Authorized {
        if self.caller.permissions.allows_all(action) {
            return Ok(());
        }
        let snapshot = self.snapshot().await?;
        let runs = snapshot.history.all_runs().filter(|known| is_meant(&known.run));
        let users: Vec<String> =
            runs.map(|known| executor_user(&known.framework, &known.spec.info)).collect();
        permissions::check_users(&self.caller, action, &users).map_err(forbidden)
    }

    /// Checks the start of a command in `parent`. `actions` are the lists for the parent's user and for the command's user.
    pub(crate) fn check_launch(
        &self,
        actions: [Action; 2],
        parent: &Parent,
        command: &CommandInfo,
    ) -> Authorized {
        let (container, (executor_user, task_user)) = (&parent.run.container, parent.users());
        let target = LaunchTarget { container, executor_user, task_user };
        let user = permissions::check_launch(&self.caller, actions, &target, command.user.as_deref())
            .map_err(forbidden)?;
        if !matches!(self.caller.kind, CallerKind::Executor(_)) {
            let principal = self.caller.name();
            tracing::info!(principal, %container, user, command = ?command.value(), "starting a command in the container of a task");
        }
        Ok(())
    }
}

fn root_of(id: &ContainerId) -> &str {
    std::iter::successors(Some(id), |id| id.parent.as_deref()).last().map_or("", |root| &root.value)
}

fn named_user(command: Option<CommandInfo>) -> Option<String> {
    command?.user.filter(|user| !user.is_empty())
}

fn framework_user(framework: &FrameworkSpec) -> String {
    effective_user(&FrameworkInfo::decode(framework.info.clone()).unwrap_or_default().user).to_owned()
}

fn executor_user(framework: &FrameworkSpec, info: &Bytes) -> String {
    let command = ExecutorInfo::decode(info.clone()).unwrap_or_default().command;
    named_user(command).unwrap_or_else(|| framework_user(framework))
}

fn task_user(framework: &FrameworkSpec, info: &Bytes) -> String {
    let task = TaskInfo::decode(info.clone()).unwrap_or_default();
    named_user(task.command)
        .or_else(|| named_user(task.executor?.command))
        .unwrap_or_else(|| framework_user(framework))
}

/// The content of a response that is rendered from a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// Frameworks, executors and tasks.
    State,
    /// Containers and their use of resources.
    Containers,
    /// Paths of sandboxes.
    Sandboxes,
    /// Only sums, which the ACLs do not restrict.
    Metrics,
}

impl AgentSnapshot {
    /// Removes everything that the caller may not see.
    pub(crate) fn restrict(&mut self, permissions: &Permissions, view: View) {
        let [of_framework, of_run, of_task] = match view {
            View::State => [Action::ViewFramework, Action::ViewExecutor, Action::ViewTask],
            View::Containers => [Action::ViewContainer; 3],
            View::Sandboxes => [Action::AccessSandbox; 3],
            View::Metrics => return,
        };
        self.shows_flags = permissions.allows(Action::ViewFlags, None);
        let sees_role = |role: &str| permissions.allows(Action::ViewRole, Some(role));
        self.identity
            .info
            .resources
            .retain(|it| it.reservations.last().is_none_or(|last| sees_role(last.role())));
        if [of_framework, of_run, of_task, Action::ViewRole]
            .iter()
            .all(|action| permissions.allows_all(*action))
        {
            return;
        }
        let allows = |action, user: String| permissions.allows(action, Some(&user));
        let sees_framework = |framework: &FrameworkSpec| {
            view != View::State || allows(of_framework, framework_user(framework))
        };
        self.history.retain(
            |framework, executor| {
                sees_framework(framework) && allows(of_run, executor_user(framework, &executor.info))
            },
            |framework, task| sees_framework(framework) && allows(of_task, task_user(framework, task)),
        );
        let durable = self.core.durable_for_readers();
        durable.frameworks.retain(|_, facts| sees_framework(&facts.spec));
        let frameworks = &durable.frameworks;
        let framework = |id| frameworks.get(id).map(|facts| &facts.spec);
        durable.runs.retain(|key, run| {
            frameworks
                .get(&key.framework)
                .is_some_and(|it| allows(of_run, executor_user(&it.spec, &run.spec.info)))
        });
        let tasks = std::mem::take(&mut durable.tasks);
        let visible = tasks.iter().filter(|(key, task)| {
            framework(&key.framework).is_some_and(|it| allows(of_task, task_user(it, &task.info)))
        });
        durable.tasks = visible.map(|(key, task)| (key.clone(), task.clone())).collect();
        let is_visible =
            |resource: &Resource| resource.reserved_role().is_none_or(|role| sees_role(role.as_str()));
        let resources = &mut durable.resources;
        (resources.taken, resources.made) =
            (resources.taken.filter(is_visible), resources.made.filter(is_visible));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(user: &str) -> Option<CommandInfo> {
        Some(CommandInfo { user: Some(user.to_owned()), ..CommandInfo::default() })
    }

    #[test]
    fn the_most_specific_user_is_the_object_of_the_acls() {
        for ([of_task, of_executor, of_framework], expected) in [
            (["ann", "bob", "carl"], ["ann", "bob"]),
            (["", "bob", "carl"], ["bob", "bob"]),
            (["", "", "carl"], ["carl", "carl"]),
            (["", "", ""], ["root", "root"]),
        ] {
            let info = FrameworkInfo { user: of_framework.to_owned(), ..FrameworkInfo::default() };
            let framework =
                FrameworkSpec { id: "F".into(), info: info.encode_to_vec().into(), checkpoint: false };
            let executor = ExecutorInfo { command: command(of_executor), ..ExecutorInfo::default() };
            let executor_info = executor.encode_to_vec().into();
            let task =
                TaskInfo { command: command(of_task), executor: Some(executor), ..TaskInfo::default() };
            let users = [
                task_user(&framework, &task.encode_to_vec().into()),
                executor_user(&framework, &executor_info),
            ];
            assert_eq!(users, expected);
        }
    }

    #[test]
    fn a_nested_container_belongs_to_its_outermost_parent() {
        let nested = |value: &str, parent: Option<ContainerId>| ContainerId {
            value: value.to_owned(),
            parent: parent.map(Box::new),
        };
        assert_eq!(root_of(&nested("c", Some(nested("b", Some(nested("a", None)))))), "a");
    }
}
