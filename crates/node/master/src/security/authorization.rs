//! Applies the ACLs to the commands of operators, and to the roles, tasks and operations of frameworks.

use std::{collections::BTreeSet, net::IpAddr};

use http::HeaderValue;
use mesarch_http_server::{Caller, CallerKind};
use mesarch_mesos_api::{
    privileges::{privileges, uses_agent_network},
    scheduler::InvalidCall,
    secrets::{commands, containers, secrets},
};
use mesarch_proto::mesos::v1::{ContainerInfo, TaskInfo, resource::DiskInfo};
use mesarch_state::{
    Command, State, Viewer,
    command::{FrameworkSpec, SecurityChange},
    model::Framework,
};
use mesarch_types::{
    COMPOSE_LABEL_PREFIX, Conversion, Quantities, Reservation, Resource, Resources, Role,
    acl::{Action, Denied, Permissions, effective_user},
    data::is_system_path,
    team::team_of_secret,
    text::shortened,
};
use prost::Message;

/// Maximum length of an error, in characters.
const ERROR_CHARS_MAX: usize = 1000;
/// Maximum size of the errors in an answer, in bytes. gRPC sends them in a header, in which a byte may take
/// three.
const ERRORS_BYTES_MAX: usize = 5000;

/// Reason why a caller may not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Forbidden {
    #[error(transparent)]
    Acl(#[from] Denied),
    #[error("Not authorized: only administrators may do this; `mesarch whoami` shows your rights")]
    NotAdmin,
    #[error("Not authorized: this call is only for the machines of the cluster")]
    NotMachine,
    #[error("Not authorized: the credential was revoked during the request")]
    Revoked,
    #[error("Not authorized: new reservations and volumes must have the caller's principal '{0}', or none")]
    OtherPrincipal(String),
    #[error(
        "Not authorized: the name of a secret must begin with the name of one of your teams and '/'; only administrators manage others"
    )]
    SecretOfOthers,
    /// The fields come last, because a long message is cut.
    #[error("Not authorized: {}. The ACL is needed for: {}", privileges_advice(*.has_host_data), shortened(.fields.chars(), ERROR_CHARS_MAX))]
    Privileges { fields: String, has_host_data: bool },
    #[error(
        "Not authorized: the principal of a framework cannot change; only an authenticated user can give it its first one"
    )]
    PrincipalNotProved,
    #[error("{}", mesarch_cluster_view::QueryError::HiddenDefinition)]
    Definition,
    #[error("Not authorized: a stack of another team has this name; choose another one with --name")]
    StackOfOthers,
    #[error("Not authorized: the volume {0} belongs to a stack of another team; give yours another name")]
    VolumeOfOthers(String),
    #[error(
        "Not authorized: published ports and labels for Traefik need the permission publish_services for {0}; an \
         administrator grants it with `mesarch team add TEAM --publish`. Labels with traefik.enable=false need none"
    )]
    Publishing(Role),
    #[error(
        "Not authorized: the team {0} may not use the agent's network, which plain commands, gangs, Spark and MPI need. Run a \
         Docker image (`image`, `--image`) without a gang, or ask an administrator for `mesarch team add {0} --agent-network`, \
         which trusts the team with all ports on that network"
    )]
    AgentNetwork(String),
    #[error(
        "Not authorized: the team {0} may not borrow; an administrator allows it with `mesarch team add {0} --preemptible`"
    )]
    Borrowing(String),
    #[error("external_links: there is no service {0}, or you may not change its stack")]
    Link(String),
    #[error("Not authorized: external networks need the permission manage_stacks for {0}")]
    Network(Role),
    /// A new revision is allowed, but one that it replaces is not.
    #[error(
        "the deployed revision can start again during the update, so an administrator must deploy this change. For that \
         revision: {0}"
    )]
    InDeployedRevision(Box<Self>),
    #[error("services.{0}: {1}")]
    InService(String, Box<Self>),
    /// One line for each refusal.
    #[error("{0}")]
    Several(String),
}

impl Forbidden {
    /// Names the service of a stack to which the refusal applies.
    pub(crate) fn in_service(self, name: &str) -> Self {
        Self::InService(name.escape_default().take(64).collect(), Box::new(self))
    }

    /// Joins the refusals of several checks, so that a user can correct all services at once.
    pub(crate) fn check_all(results: impl Iterator<Item = Result<(), Self>>) -> Result<(), Self> {
        let mut lines = Vec::new();
        let mut needs_privileges = false;
        let mut any_has_host_data = false;
        for refusal in results.filter_map(Result::err) {
            if let Self::InService(name, cause) = &refusal
                && let Self::Privileges { fields, has_host_data } = &**cause
            {
                needs_privileges = true;
                any_has_host_data |= *has_host_data;
                lines.push(format!("services.{name}: needs privileges for {fields}"));
            } else {
                lines.push(refusal.to_string());
            }
        }
        if lines.is_empty() {
            return Ok(());
        }
        let mut text = error_lines(&lines);
        if needs_privileges {
            text += &format!("\nNot authorized: {}", privileges_advice(any_has_host_data));
        }
        Err(Self::Several(text))
    }
}

fn privileges_advice(has_host_data: bool) -> String {
    let for_data = if has_host_data {
        ". Data needs no host path: use a named volume, or ./folder in a Compose file"
    } else {
        ""
    };
    format!(
        "the ACL 'run_privileged_containers' is missing; an administrator can grant it, or deploy for you{for_data}"
    )
}

/// Joins errors to a text of limited size.
pub(crate) fn error_lines(errors: &[String]) -> String {
    let mut lines = Vec::new();
    let mut bytes = 0;
    for error in errors {
        let line = shortened(error.chars(), ERROR_CHARS_MAX);
        bytes += line.len() + 1;
        if bytes > ERRORS_BYTES_MAX {
            lines.push(format!("and {} more errors", errors.len() - lines.len()));
            break;
        }
        lines.push(line);
    }
    lines.join("\n")
}

/// The caller is identified before the body is read, and a client can delay its body.
pub(crate) fn check_not_revoked(caller: &Caller) -> Result<(), Forbidden> {
    if caller.revoked.is_cancelled() { Err(Forbidden::Revoked) } else { Ok(()) }
}

pub(crate) fn require_admin(caller: &Caller) -> Result<(), Forbidden> {
    check_not_revoked(caller)?;
    if caller.is_admin { Ok(()) } else { Err(Forbidden::NotAdmin) }
}

/// Returns the header `Authorization` with which a master forwards a request. Without a header, the leader
/// would take this master's certificate as the caller, which is an administrator.
pub(crate) fn forwarded_credential(
    caller: &CallerKind,
    received: Option<&HeaderValue>,
) -> Option<HeaderValue> {
    if *caller == CallerKind::Master {
        return None;
    }
    Some(received.cloned().unwrap_or(HeaderValue::from_static("Anonymous")))
}

/// Returns the address of the client for the audit trail. Only a master may name another one, whose request
/// it forwards.
pub(crate) fn client_address(own: IpAddr, forwarded_for: &str, is_master: bool) -> IpAddr {
    forwarded_for.parse().ok().filter(|_| is_master).unwrap_or(own)
}

/// Checks that the caller may see the whole cluster, or that the framework belongs to the caller's teams.
pub(crate) fn check_may_explain(caller: &Caller, framework: Option<&Framework>) -> Result<(), Forbidden> {
    let viewer = Viewer(&caller.permissions);
    let is_of_team = |framework: &Framework| {
        let mut roles = framework.spec.roles.iter();
        viewer.sees_framework(framework)
            && roles.all(|role| caller.permissions.rights().team_with(role.as_str()).is_some())
    };
    if viewer.sees_all() || framework.is_some_and(is_of_team) { Ok(()) } else { require_admin(caller) }
}

/// Returns the roles of a framework and of its tasks, which may have a role that the framework has left.
fn roles_in_use<'a>(state: &'a State, framework: &'a Framework) -> BTreeSet<&'a str> {
    framework.spec.roles.iter().map(Role::as_str).chain(roles_of_work(state, framework)).collect()
}

/// Returns the role of each task and executor of a framework.
fn roles_of_work<'a>(state: &'a State, framework: &'a Framework) -> impl Iterator<Item = &'a str> {
    let tasks = framework.tasks.iter().filter_map(|task| state.task(&framework.id, task));
    let unreachable = framework
        .unreachable
        .keys()
        .filter_map(|task| state.unreachable_task(&(framework.id.clone(), task.clone())));
    let executors = state.executors_of(&framework.id).map(|executor| &executor.role);
    tasks.chain(unreachable).map(|task| &task.role).chain(executors).map(Role::as_str)
}

/// Checks that the owner of a framework may still use the roles of teams in which it has work. A user who has
/// left a team would otherwise take that work along. As in Mesos, other roles need no permission once the
/// framework has given them up.
pub(crate) fn check_work_of_teams(
    permissions: &Permissions,
    state: &State,
    framework: &Framework,
) -> Result<(), Denied> {
    let teams = &state.security().teams;
    if teams.is_empty() {
        return Ok(());
    }
    let roles: BTreeSet<_> = roles_of_work(state, framework).collect();
    let is_of_team = |role: &&str| role.split('/').next().is_some_and(|team| teams.contains_key(team));
    // A member whose team may no longer borrow must get back to its regular tasks. The others are killed.
    let is_own_borrowing =
        |role: &str| Role::from(role).is_preemptible() && permissions.rights().team_with(role).is_some();
    roles
        .into_iter()
        .filter(is_of_team)
        .filter(|role| !is_own_borrowing(role))
        .try_for_each(|role| permissions.check(Action::RegisterFramework, Some(role)))
}

/// Checks that the caller may end the tasks of a framework: as its principal, or as somebody who may tear it
/// down.
pub(crate) fn check_may_stop(caller: &Caller, state: &State, framework: &Framework) -> Result<(), Forbidden> {
    check_not_revoked(caller)?;
    let run = state.stack_of(&framework.id).filter(|stack| stack.is_detached_run);
    let permissions = &caller.permissions;
    let owner = run.map(|run| run.creator.as_str()).or(framework.spec.principal.as_deref());
    if owner.is_some()
        && caller.principal().map(|name| &**name) == owner
        && check_work_of_teams(permissions, state, framework).is_ok()
    {
        return Ok(());
    }

    Ok(permissions.check_in(Action::TeardownFramework, owner, roles_in_use(state, framework))?)
}

/// Checks that the caller may set, list and remove a secret. Members may if the tasks of their team may use
/// it.
pub(crate) fn check_secret(caller: &Caller, name: &str) -> Result<(), Forbidden> {
    if caller.is_admin {
        return Ok(());
    }
    let team = team_of_secret(name).and_then(|team| caller.permissions.rights().team_with(team));
    let team = team.ok_or(Forbidden::SecretOfOthers)?;
    Ok(caller.permissions.check_in(Action::UseSecret, Some(name), [&team.name])?)
}

/// Checks the command of an operator. A command without an arm here is only for administrators.
pub(crate) fn check_command(caller: &Caller, state: &State, command: &Command) -> Result<(), Forbidden> {
    check_not_revoked(caller)?;
    let permissions = &*caller.permissions;
    let check = |action| Ok(permissions.check(action, None)?);
    match command {
        Command::Teardown(c) => {
            let framework = state.framework(&c.framework);
            let principal = framework.and_then(|framework| framework.spec.principal.as_deref());
            let roles = framework.map(|framework| roles_in_use(state, framework)).unwrap_or_default();
            Ok(permissions.check_in(Action::TeardownFramework, principal, roles)?)
        }
        Command::Secure(SecurityChange::SetSecret(name, _) | SecurityChange::RemoveSecret(name)) => {
            check_secret(caller, name)
        }
        Command::SetWeights(c) => {
            Ok(check_roles(permissions, Action::UpdateWeight, c.weights.iter().map(|(role, _)| role))?)
        }
        Command::SetQuota(c) => {
            Ok(check_roles(permissions, Action::UpdateQuota, c.quotas.iter().map(|quota| quota.role()))?)
        }
        Command::SetPriorities(_) | Command::SetWhitelist(_) | Command::SetPolicy(_) => {
            check(Action::UpdateAllocation)
        }
        Command::ConvertResources(c) => {
            check_conversion(permissions, &c.conversion, None)?;
            check_new_principals(caller, &c.conversion)
        }
        Command::DrainAgent(c) if c.mark_gone => {
            check(Action::DrainAgent).and_then(|()| check(Action::MarkAgentGone))
        }
        Command::DrainAgent(_) => check(Action::DrainAgent),
        Command::DeactivateAgent(_) => check(Action::DeactivateAgent),
        Command::ReactivateAgent(_) => check(Action::ReactivateAgent),
        Command::MarkAgentGone(_) => check(Action::MarkAgentGone),
        Command::SetSchedule(_) => check(Action::UpdateSchedule),
        Command::StartMaintenance(_) => check(Action::StartMaintenance),
        Command::StopMaintenance(_) => check(Action::StopMaintenance),
        _ => require_admin(caller),
    }
}

/// Checks each role. A request without roles needs a rule for all roles, because it still writes to the log.
fn check_roles<'a>(
    permissions: &Permissions,
    action: Action,
    roles: impl IntoIterator<Item = &'a Role>,
) -> Result<(), Denied> {
    let mut roles = roles.into_iter().map(Role::as_str);
    permissions.check(action, roles.next())?;
    roles.try_for_each(|role| permissions.check(action, Some(role)))
}

/// Checks the roles of a framework. One without roles could still take over tasks, so it needs a rule for all
/// roles.
pub(crate) fn check_framework(permissions: &Permissions, spec: &FrameworkSpec) -> Result<(), Denied> {
    check_roles(permissions, Action::RegisterFramework, &spec.roles)
}

/// Checks a subscription. Every user could take over a `stored` framework without a principal, so its present
/// roles count too.
pub(crate) fn check_subscription(
    permissions: &Permissions,
    stored: Option<&FrameworkSpec>,
    requested: &FrameworkSpec,
) -> Result<(), Denied> {
    if let Some(unowned) = stored.filter(|stored| stored.principal.is_none()) {
        check_framework(permissions, unowned)?;
    }
    check_framework(permissions, requested)
}

/// Checks that a framework without a principal gets one only from a caller who has proved it. The framework's
/// own scheduler would otherwise be locked out by anybody. An agent may have reported a framework without its
/// description.
pub(crate) fn check_first_principal(
    caller: &Caller,
    stored: &FrameworkSpec,
    requested: &FrameworkSpec,
) -> Result<(), Forbidden> {
    let gets_principal =
        stored.principal.is_none() && !stored.info.is_empty() && requested.principal.is_some();
    if gets_principal && caller.principal().is_none() { Err(Forbidden::PrincipalNotProved) } else { Ok(()) }
}

/// Checks that a user sends no calls for the framework of another principal.
pub(crate) fn check_owner(caller: &Caller, spec: &FrameworkSpec) -> Result<(), InvalidCall> {
    if let (Some(authenticated), Some(claimed)) = (caller.principal(), &spec.principal)
        && authenticated != claimed
    {
        let authenticated = authenticated.to_string();
        let claimed = claimed.to_string();
        return Err(InvalidCall::PrincipalMismatch { authenticated, claimed });
    }
    Ok(())
}

/// Checks a change of reservations or volumes. `offered_to` is the role of a framework's offers, with the
/// limits of its quota; `None` for an operator.
pub(crate) fn check_conversion(
    permissions: &Permissions,
    conversion: &Conversion,
    offered_to: Option<(&Role, &Quantities)>,
) -> Result<(), Denied> {
    fn role_of(resource: &Resource) -> &str {
        resource.reserved_role().map_or("*", Role::as_str)
    }
    // A reservation outlasts its framework, so a team may make only those that its quota bounds.
    let check_role = |action, role: &str, resource: &Resource| {
        let bounded = offered_to.filter(|(_, limits)| limits.get_exact(&resource.name).is_some());
        permissions.check_in(action, Some(role), bounded.map(|(role, _)| role.as_str()))
    };
    let by_role = |action, resource: &Resource| check_role(action, role_of(resource), resource);
    let unreserve = |reservation: &Reservation| {
        permissions.check_in(Action::Unreserve, reservation.principal.as_deref(), [reservation.role.as_str()])
    };
    match conversion {
        // Resources of size 0 are dropped, and an empty list would need no permission at all.
        Conversion::Reserve(all)
        | Conversion::Unreserve(all)
        | Conversion::Create(all)
        | Conversion::Destroy(all)
            if all.is_empty() =>
        {
            permissions.check(Action::Reserve, None)
        }
        Conversion::Reserve(resources) => resources.iter().try_for_each(|it| by_role(Action::Reserve, it)),
        Conversion::Unreserve(resources) => {
            resources.iter().filter_map(|it| it.reservations.last()).try_for_each(unreserve)
        }
        Conversion::Create(volumes) => {
            volumes.iter().try_for_each(|volume| by_role(Action::CreateVolume, volume))
        }
        Conversion::Destroy(volumes) => volumes.iter().try_for_each(|volume| {
            permissions.check_in(Action::DestroyVolume, creator(volume).as_deref(), [role_of(volume)])
        }),
        Conversion::Grow { volume, .. } | Conversion::Shrink { volume, .. } => {
            by_role(Action::ResizeVolume, volume)
        }
        Conversion::Rereserve { source, target } => {
            let (removed, added) = changed_reservations(source, target);
            removed.iter().try_for_each(unreserve)?;
            if added.is_empty() && removed.is_empty() {
                return permissions.check(Action::Reserve, None);
            }
            let check_added = |resource| {
                added.iter().try_for_each(|added| check_role(Action::Reserve, added.role.as_str(), resource))
            };
            target.iter().try_for_each(check_added)
        }
    }
}

/// Returns the reservations that only `source` has, and those that only `target` has.
fn changed_reservations<'a>(
    source: &'a Resources,
    target: &'a Resources,
) -> (&'a [Reservation], &'a [Reservation]) {
    // All resources of one side have the same reservations.
    let [source, target] =
        [source, target].map(|side| side.iter().next().map_or(&[][..], |first| &first.reservations));
    let common = source.iter().zip(target).take_while(|(one, other)| one == other).count();
    (&source[common..], &target[common..])
}

fn creator(volume: &Resource) -> Option<String> {
    DiskInfo::decode(volume.disk.as_ref()?.info.clone()).ok()?.persistence?.principal
}

/// Checks that a user does not act under another name. The principal decides who may remove a reservation or
/// volume.
fn check_new_principals(caller: &Caller, conversion: &Conversion) -> Result<(), Forbidden> {
    let Some(own) = caller.principal().filter(|_| !caller.is_admin) else { return Ok(()) };
    let of = |reservation: &Reservation| reservation.principal.as_deref().map(str::to_owned);
    let principals: Vec<String> = match conversion {
        Conversion::Reserve(resources) => {
            resources.iter().filter_map(|it| of(it.reservations.last()?)).collect()
        }
        Conversion::Rereserve { source, target } => {
            let (_, added) = changed_reservations(source, target);
            added.iter().filter_map(of).collect()
        }
        Conversion::Create(volumes) => volumes.iter().filter_map(creator).collect(),
        _ => Vec::new(),
    };
    if principals.iter().all(|principal| **principal == **own) {
        Ok(())
    } else {
        Err(Forbidden::OtherPrincipal(own.to_string()))
    }
}

/// Checks the role of a task, every user as which it or its executor runs a command, its containers, and the
/// secrets that it names. The role is checked again, because the caller may have lost it since the
/// subscription.
pub(crate) fn check_task(
    permissions: &Permissions,
    framework_user: &str,
    role: &Role,
    task: &TaskInfo,
) -> Result<(), Forbidden> {
    let check = |action, object: &str| permissions.check_in(action, Some(object), [role.as_str()]);
    check(Action::RegisterFramework, role.as_str())?;
    // The user of the task's command overrides the framework's. An executor without a user of its own has the
    // framework's.
    let first = task.executor.as_ref().map_or(task.command.as_ref(), |executor| executor.command.as_ref());
    let default = first.and_then(|command| command.user.as_deref()).unwrap_or(framework_user);
    for user in commands(task).filter_map(|command| command.user.as_deref()).chain([default]) {
        let user = if user.is_empty() { framework_user } else { user };
        check(Action::RunTask, effective_user(user))?;
    }
    let team = permissions.rights().team_with(role.as_str());
    let privileges = privileges(task, team.map(|team| team.name.as_str()));
    if !privileges.is_empty() && !permissions.allows(Action::RunPrivileged, None) {
        let has_host_data = team.is_some() && mounts_host_data(task);
        return Err(Forbidden::Privileges { fields: privileges.join(", "), has_host_data });
    }
    if has_compose_label(task) && !permissions.allows(Action::RunPrivileged, None) {
        let fields = format!("labels that begin with {COMPOSE_LABEL_PREFIX}");
        return Err(Forbidden::Privileges { fields, has_host_data: false });
    }
    if let Some(team) = team
        && uses_agent_network(task)
        && !team.may_use_agent_network
        && !permissions.allows(Action::RunPrivileged, None)
    {
        return Err(Forbidden::AgentNetwork(team.name.clone()));
    }
    for name in containers(task).flat_map(images) {
        check(Action::UseImage, name)?;
    }
    let mut names = secrets(task).filter_map(|secret| secret.reference.as_ref());
    Ok(names.try_for_each(|reference| check(Action::UseSecret, &reference.name))?)
}

/// Returns true if a Docker container has a host path that a named volume could replace.
fn mounts_host_data(task: &TaskInfo) -> bool {
    let dockers = containers(task).filter(|container| container.docker.is_some());
    let mut paths = dockers.flat_map(|container| &container.volumes).map(|volume| volume.host_path());
    paths.any(|path| path.starts_with('/') && !is_system_path(path))
}

/// Returns true if the container could pose as one of another stack. The leader adds these labels after the
/// check.
pub(crate) fn has_compose_label(task: &TaskInfo) -> bool {
    let dockers = containers(task).filter_map(|container| container.docker.as_ref());
    let mut parameters = dockers.flat_map(|docker| &docker.parameters);
    parameters.any(|parameter| parameter.key == "label" && parameter.value.starts_with(COMPOSE_LABEL_PREFIX))
}

fn images(container: &ContainerInfo) -> impl Iterator<Item = &str> {
    let image = container.mesos.as_ref().and_then(|mesos| mesos.image.as_ref()?.docker.as_ref());
    image.map(|image| &*image.name).into_iter().chain(container.docker.iter().map(|docker| &*docker.image))
}

#[cfg(test)]
mod tests;
