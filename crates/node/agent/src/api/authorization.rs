//! Applies the ACLs to the requests of operators and executors.

use std::io::ErrorKind;

use bytes::Bytes;
use mesarch_agent_core::{FrameworkSpec, Run};
use mesarch_containers::users;
use mesarch_http_server::CallerKind;
use mesarch_proto::mesos::v1::{
    self, CommandInfo, ContainerId, ExecutorInfo, FrameworkInfo, TaskInfo,
    agent::{Call, call::Type},
};
use mesarch_proto::security::RecordRequest;
use mesarch_types::{
    Resource,
    acl::{Action, Permissions, effective_user},
    team::{Rights, team_user_id},
};
use prost::Message;

use super::{
    context::HandlerContext,
    error::ApiError,
    files,
    permissions::{self, Forbidden, LaunchTarget, Owner, Requirement},
};
use crate::{
    executors::sessions::{Parent, SessionRights, roles_of},
    model::snapshot::AgentSnapshot,
};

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
        if self.caller.permissions.allows_all(action) {
            return Ok(());
        }

        let owners = self.owners(|run| run.container.as_str() == root).await?;
        permissions::check_owners(&self.caller, action, &owners).map_err(forbidden)
    }

    /// Checks the access to a file in a sandbox. A sandbox that does not exist is "not found" for every user.
    pub(crate) async fn check_sandbox(&self, path: &str) -> Authorized {
        if self.caller.permissions.allows_all(Action::AccessSandbox) {
            return Ok(());
        }

        permissions::check_quorum(&self.caller).map_err(forbidden)?;

        let mut owners = Vec::new();
        if let Some(sandbox) = files::sandbox_of(&self.startup_info, path) {
            // The disk comes first. Otherwise a run that starts in between would look like a forgotten run.
            let facts = self.startup_info.clone();
            let location = sandbox.clone();
            let user_id = self.blocking(move || Ok(location.owner(&facts.work_dir))).await?;
            owners = self.owners(|run| sandbox.may_be_of(self.startup_info.id().as_ref(), run)).await?;

            if owners.is_empty() {
                // The launch may be on its way, or wait for room. A refusal would make its reader give up.
                if user_id.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                    return Err(files::FileError::NotFound.into());
                }

                // Sandboxes last much longer than the agent remembers their runs.
                let rights = self.caller.permissions.rights().clone();
                let find = move || Ok(user_id.ok().and_then(|id| owner_with_id(rights, id)));
                owners.extend(self.blocking(find).await?);
            }
        }

        permissions::check_owners(&self.caller, Action::AccessSandbox, &owners).map_err(forbidden)
    }

    /// Returns the owners of the runs that a request means, as far as the agent remembers them.
    async fn owners(&self, is_meant: impl Fn(&Run) -> bool) -> Result<Vec<Owner>, ApiError> {
        let snapshot = self.snapshot().await?;
        let runs = snapshot.history.all_runs().filter(|known| is_meant(&known.run));
        Ok(runs.map(|known| executor_owner(&known.framework, &known.spec.info)).collect())
    }

    /// Checks the start of a command in `parent`. `actions` are the lists for the parent's user and for the
    /// command's user.
    pub(crate) fn check_launch(
        &self,
        actions: [Action; 2],
        parent: &Parent,
        command: &CommandInfo,
    ) -> Result<SessionRights, ApiError> {
        let container = &parent.run.container;
        let (executor_user, task_user) = parent.users();
        let roles = parent.roles();
        let is_privileged = parent.is_privileged();
        let target = LaunchTarget { container, executor_user, task_user, roles: &roles, is_privileged };
        let user = permissions::check_launch(&self.caller, actions, &target, command.user.as_deref())
            .map_err(forbidden)?;

        if !matches!(self.caller.kind, CallerKind::Executor(_)) {
            let principal = self.caller.name();
            tracing::info!(principal, %container, user, command = command.value(), "starting a command in the container of a task");
            let (request_id, address) =
                self.origin.as_ref().map(|(id, address)| (id.to_string(), address.to_string())).unzip();
            self.authenticator.record(RecordRequest {
                principal: principal.to_owned(),
                address: address.unwrap_or_default(),
                request_id: request_id.unwrap_or_default(),
                task: parent.name().to_owned(),
                command: command_line(command),
            });
        }

        let user = user.to_owned();
        Ok(SessionRights { user, roles, is_privileged })
    }

    /// Checks the access to the input or output of a nested container.
    pub(crate) async fn check_attach(&self, action: Action, id: &ContainerId) -> Authorized {
        self.check_container(action, id).await?;
        let Some(session) = self.sessions.rights(id) else { return Ok(()) };
        permissions::check_attach(&self.caller, action, &session).map_err(forbidden)
    }
}

/// Returns the owner of a sandbox with this user id, if the id is that of a team or of the caller. `rights`
/// are the caller's. Blocking.
fn owner_with_id(rights: Rights, id: u32) -> Option<Owner> {
    let has_id = |name: &str| users::find(name).is_ok_and(|user| user.uid.as_raw() == id);
    if let Some(user) = rights.unix_user.filter(|user| has_id(user)) {
        return Some(Owner { user, roles: Vec::new() });
    }
    if let Some(team) = rights.teams.into_iter().find(|team| has_id(&team.unix_user)) {
        return Some(Owner { user: team.unix_user, roles: vec![team.name] });
    }

    // A master that reads for the web UI has no teams, but the permission for one user.
    team_user_id(&id.to_string()).map(|_| Owner { user: id.to_string(), roles: Vec::new() })
}

/// Returns the beginning of a command with its arguments.
fn command_line(command: &CommandInfo) -> String {
    /// Maximum length, in characters.
    const CHARS_MAX: usize = 500;
    if command.shell() {
        return command.value().chars().take(CHARS_MAX).collect();
    }

    // The first argument repeats the name of the program.
    let arguments = command.arguments.iter().skip(1);
    let arguments = arguments.flat_map(|argument| std::iter::once(' ').chain(argument.chars()));
    command.value().chars().chain(arguments).take(CHARS_MAX).collect()
}

fn root_of(id: &ContainerId) -> &str {
    std::iter::successors(Some(id), |id| id.parent.as_deref()).last().map_or("", |root| &root.value)
}

fn named_user(command: Option<CommandInfo>) -> Option<String> {
    command?.user.filter(|user| !user.is_empty())
}

/// `user` and `resources` are those of a task or executor. The framework's user and roles count if these name
/// none.
fn owner(framework: &FrameworkSpec, user: Option<String>, resources: &[v1::Resource]) -> Owner {
    let info = FrameworkInfo::decode(framework.info.clone()).unwrap_or_default();
    Owner {
        user: user.unwrap_or_else(|| effective_user(&info.user).to_owned()),
        roles: roles_of(resources, &info),
    }
}

fn executor_owner(framework: &FrameworkSpec, info: &Bytes) -> Owner {
    let executor = ExecutorInfo::decode(info.clone()).unwrap_or_default();
    owner(framework, named_user(executor.command), &executor.resources)
}

fn task_owner(framework: &FrameworkSpec, info: &Bytes) -> Owner {
    let task = TaskInfo::decode(info.clone()).unwrap_or_default();
    owner(framework, named_user(task.command).or_else(|| named_user(task.executor?.command)), &task.resources)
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

/// Decides which parts of a snapshot a caller may see.
struct ReadFilter<'a> {
    permissions: &'a Permissions,
    view: View,
}

impl ReadFilter<'_> {
    /// The ACL that applies in this view instead of `of_state`.
    fn action(&self, of_state: Action) -> Action {
        match self.view {
            View::State | View::Metrics => of_state,
            View::Containers => Action::ViewContainer,
            View::Sandboxes => Action::AccessSandbox,
        }
    }

    fn sees_all(&self) -> bool {
        let actions =
            [Action::ViewFramework, Action::ViewExecutor, Action::ViewTask].map(|action| self.action(action));
        actions.into_iter().chain([Action::ViewRole]).all(|action| self.permissions.allows_all(action))
    }

    fn sees_role(&self, role: &str) -> bool {
        self.permissions.allows(Action::ViewRole, Some(role))
    }

    fn allows(&self, of_state: Action, owner: &Owner) -> bool {
        self.permissions.allows_in(self.action(of_state), Some(&owner.user), &owner.roles)
    }

    fn sees_framework(&self, framework: &FrameworkSpec) -> bool {
        self.view != View::State || self.allows(Action::ViewFramework, &owner(framework, None, &[]))
    }

    fn sees_executor(&self, framework: &FrameworkSpec, info: &Bytes) -> bool {
        self.sees_framework(framework) && self.allows(Action::ViewExecutor, &executor_owner(framework, info))
    }

    fn sees_task(&self, framework: &FrameworkSpec, info: &Bytes) -> bool {
        self.sees_framework(framework) && self.allows(Action::ViewTask, &task_owner(framework, info))
    }
}

impl AgentSnapshot {
    /// Removes everything that the caller may not see.
    pub(crate) fn restrict(&mut self, permissions: &Permissions, view: View) {
        if view == View::Metrics {
            return;
        }

        let filter = ReadFilter { permissions, view };
        self.shows_flags = permissions.allows(Action::ViewFlags, None);
        let offered = &mut self.identity.info.resources;
        offered
            .retain(|resource| resource.reservations.last().is_none_or(|last| filter.sees_role(last.role())));
        if filter.sees_all() {
            return;
        }

        self.history.retain(
            |framework, executor| filter.sees_executor(framework, &executor.info),
            |framework, task| filter.sees_task(framework, task),
        );

        let durable = self.core.durable_for_readers();
        durable.frameworks.retain(|_, facts| filter.sees_framework(&facts.spec));
        let frameworks = &durable.frameworks;
        durable.runs.retain(|key, run| {
            frameworks
                .get(&key.framework)
                .is_some_and(|facts| filter.sees_executor(&facts.spec, &run.spec.info))
        });

        let tasks = std::mem::take(&mut durable.tasks);
        let visible = tasks.iter().filter(|(key, task)| {
            frameworks.get(&key.framework).is_some_and(|facts| filter.sees_task(&facts.spec, &task.info))
        });
        durable.tasks = visible.map(|(key, task)| (key.clone(), task.clone())).collect();

        let is_visible =
            |resource: &Resource| resource.reserved_role().is_none_or(|role| filter.sees_role(role.as_str()));
        let resources = &mut durable.resources;
        resources.taken = resources.taken.filter(is_visible);
        resources.made = resources.made.filter(is_visible);
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::acl::{Acls, Entity, Rule};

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
                task_owner(&framework, &task.encode_to_vec().into()).user,
                executor_owner(&framework, &executor_info).user,
            ];
            assert_eq!(users, expected);
        }
    }

    #[test]
    fn each_acl_hides_only_its_own_part_of_a_view() {
        let framework = FrameworkSpec { id: "F".into(), info: Bytes::new(), checkpoint: false };
        // The columns: everything, the role, the framework, the executor, the task.
        for (view, denied, expected) in [
            (View::State, Action::ViewContainer, [true; 5]),
            (View::State, Action::ViewRole, [false, false, true, true, true]),
            (View::State, Action::ViewFramework, [false, true, false, false, false]),
            (View::State, Action::ViewExecutor, [false, true, true, false, true]),
            (View::State, Action::ViewTask, [false, true, true, true, false]),
            (View::Containers, Action::ViewFramework, [true; 5]),
            (View::Containers, Action::ViewContainer, [false, true, true, false, false]),
            (View::Sandboxes, Action::AccessSandbox, [false, true, true, false, false]),
        ] {
            let rule = Rule { principals: Entity::None, objects: Entity::Some(["root".to_owned()].into()) };
            let acls = Acls { permissive: true, lists: [(denied.list().to_owned(), vec![rule])].into() };
            let filter = ReadFilter { permissions: &acls.permissions_of(Some("ann")), view };
            let seen = [
                filter.sees_all(),
                filter.sees_role("root"),
                filter.sees_framework(&framework),
                filter.sees_executor(&framework, &Bytes::new()),
                filter.sees_task(&framework, &Bytes::new()),
            ];
            assert_eq!(seen, expected, "{denied:?}");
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
