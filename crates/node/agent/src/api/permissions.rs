//! Decides what a caller may do with the containers of this agent. `authorization` finds the facts for these
//! decisions.

use mesarch_http_server::{Caller, CallerKind};
use mesarch_proto::mesos::v1::{
    self,
    agent::{Call, call::Type},
};
use mesarch_types::{
    ContainerId,
    acl::{Action, Denied, effective_user},
};

use crate::executors::sessions::SessionRights;

/// Reason why a caller may not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Forbidden {
    #[error(transparent)]
    Acl(#[from] Denied),
    #[error("Not authorized: an executor may only manage its nested containers")]
    ExecutorCall,
    #[error("Not authorized: an executor may not attach to sessions")]
    ExecutorAttach,
    #[error("Not authorized: an executor may only use its own container and user")]
    ExecutorLaunch,
    #[error("Not authorized: the container is unknown, and the ACL '{}' does not allow all users", .0.list())]
    UnknownContainer(Action),
    #[error(
        "Not authorized: the masters that this agent reaches have had no quorum for a minute, so it shows only its state"
    )]
    NoQuorum,
    #[error(
        "Not authorized: the container is privileged, so entering it needs the ACL 'run_privileged_containers', like starting it; ask an administrator"
    )]
    Privileged,
}

/// The container in which a caller wants to start a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaunchTarget<'a> {
    /// The container of the executor.
    pub(crate) container: &'a ContainerId,
    pub(crate) executor_user: &'a str,
    pub(crate) task_user: &'a str,
    /// The roles of the executor.
    pub(crate) roles: &'a [String],
    pub(crate) is_privileged: bool,
}

/// The Unix user and the roles of an executor, which decide who may access it.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    pub(crate) user: String,
    pub(crate) roles: Vec<String>,
}

/// The permission that a call of the operator API needs.
#[derive(Debug, PartialEq)]
pub(crate) enum Requirement {
    /// The call is open, its response is filtered, or [`check_launch`] decides.
    Nothing,
    Acl(Action, Option<&'static str>),
    /// Access to the sandbox with this path.
    Sandbox(String),
    Container(Action, v1::ContainerId),
}

/// Returns the permission that a valid call needs. Rejects executors, except for calls about nested
/// containers.
pub(crate) fn requirement(caller: &Caller, call: &Call, kind: Type) -> Result<Requirement, Forbidden> {
    let container = |action, id: Option<&v1::ContainerId>| {
        Requirement::Container(action, id.cloned().unwrap_or_default())
    };
    let requirement = match kind {
        Type::WaitContainer => {
            return Ok(container(
                Action::WaitNested,
                call.wait_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::WaitNestedContainer => {
            return Ok(container(
                Action::WaitNested,
                call.wait_nested_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::KillContainer => {
            return Ok(container(
                Action::KillNested,
                call.kill_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::KillNestedContainer => {
            return Ok(container(
                Action::KillNested,
                call.kill_nested_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::RemoveContainer => {
            return Ok(container(
                Action::RemoveNested,
                call.remove_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::RemoveNestedContainer => {
            return Ok(container(
                Action::RemoveNested,
                call.remove_nested_container.as_ref().map(|call| &call.container_id),
            ));
        }
        Type::LaunchNestedContainer => return Ok(Requirement::Nothing),
        Type::GetFlags => Requirement::Acl(Action::ViewFlags, None),
        Type::GetMetrics => Requirement::Acl(Action::GetEndpoint, Some("/metrics/snapshot")),
        Type::SetLoggingLevel => Requirement::Acl(Action::SetLogLevel, None),
        Type::PruneImages => Requirement::Acl(Action::PruneImages, None),
        Type::ListFiles => Requirement::Sandbox(call.list_files.clone().unwrap_or_default().path),
        Type::ReadFile => Requirement::Sandbox(call.read_file.clone().unwrap_or_default().path),
        _ => Requirement::Nothing,
    };

    check_not_executor(caller)?;
    Ok(requirement)
}

/// Rejects executors. Their tokens are only for calls about their own containers.
pub(crate) fn check_not_executor(caller: &Caller) -> Result<(), Forbidden> {
    match caller.kind {
        CallerKind::Executor(_) => Err(Forbidden::ExecutorCall),
        _ => Ok(()),
    }
}

/// Returns true if the caller is the executor in the container `root`, and therefore needs no ACL for
/// `action`.
pub(crate) fn is_own_container(caller: &Caller, action: Action, root: &str) -> Result<bool, Forbidden> {
    let CallerKind::Executor(own) = &caller.kind else { return Ok(false) };
    // The session may belong to an operator and run as another user.
    if matches!(action, Action::AttachInput | Action::AttachOutput) {
        return Err(Forbidden::ExecutorAttach);
    }
    Ok(own.as_str() == root)
}

/// Names the cause if the caller may only diagnose. The ACLs would refuse the request too.
pub(crate) fn check_quorum(caller: &Caller) -> Result<(), Forbidden> {
    if caller.permissions.is_only_diagnosis() { Err(Forbidden::NoQuorum) } else { Ok(()) }
}

/// Checks an action for the owners of all runs that a request means. Fails if there is no such run.
pub(crate) fn check_owners(caller: &Caller, action: Action, owners: &[Owner]) -> Result<(), Forbidden> {
    check_quorum(caller)?;
    if owners.is_empty() {
        return Err(Forbidden::UnknownContainer(action));
    }

    for owner in owners {
        caller.permissions.check_in(action, Some(&owner.user), &owner.roles)?;
    }
    Ok(())
}

/// Checks the start of a command, and returns the user as which it runs. The actions are the lists for the
/// users of the target, and for the user of the command.
pub(crate) fn check_launch<'a>(
    caller: &Caller,
    [under_parent, as_user]: [Action; 2],
    target: &LaunchTarget<'a>,
    requested_user: Option<&'a str>,
) -> Result<&'a str, Forbidden> {
    let user = requested_user.filter(|user| !user.is_empty()).unwrap_or(target.task_user);
    let [executor, task, user] = [target.executor_user, target.task_user, user].map(effective_user);
    if let CallerKind::Executor(own) = &caller.kind {
        let is_allowed = own == target.container && user == executor && task == executor;
        return if is_allowed { Ok(user) } else { Err(Forbidden::ExecutorLaunch) };
    }

    check_quorum(caller)?;
    caller.permissions.check_in(under_parent, Some(executor), target.roles)?;
    caller.permissions.check_in(under_parent, Some(task), target.roles)?;
    caller.permissions.check_in(as_user, Some(user), target.roles)?;
    check_privileges(caller, target.is_privileged)?;
    Ok(user)
}

/// Checks the access to the input or output of a session. Somebody with more rights may have started it.
pub(crate) fn check_attach(
    caller: &Caller,
    action: Action,
    session: &SessionRights,
) -> Result<(), Forbidden> {
    caller.permissions.check_in(action, Some(&session.user), &session.roles)?;
    check_privileges(caller, session.is_privileged)
}

/// The user of a task says nothing about a privileged container: a command in it may be root, and has its
/// mounts and devices.
fn check_privileges(caller: &Caller, is_privileged: bool) -> Result<(), Forbidden> {
    if is_privileged && !caller.permissions.allows(Action::RunPrivileged, None) {
        return Err(Forbidden::Privileged);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_types::acl::{Acls, Entity, Permissions, Rule};

    use super::{Forbidden::*, *};

    const UNDER_PARENT: Action = Action::LaunchNestedUnderParent;
    const AS_USER: Action = Action::LaunchNestedAsUser;

    fn executor(container: &str) -> Caller {
        Caller::new(CallerKind::Executor(container.into()), Arc::default())
    }

    /// Returns a user who may do everything except this action for this Unix user.
    fn user_without(action: Action, user: &str) -> Caller {
        let rule = Rule { principals: Entity::None, objects: Entity::Some([user.to_owned()].into()) };
        let acls = Acls { permissive: true, lists: [(action.list().to_owned(), vec![rule])].into() };
        Caller::new(CallerKind::User("ann".into()), Arc::new(acls.permissions_of(Some("ann"))))
    }

    fn denied(action: Action, user: &str) -> Forbidden {
        Denied { action, object: Some(user.to_owned()) }.into()
    }

    /// Starts a command in the container `c1`, with the users of the executor, the task and the command.
    fn launch(caller: &Caller, [executor_user, task_user, user]: [&str; 3]) -> Result<String, Forbidden> {
        let target = LaunchTarget {
            container: &"c1".into(),
            executor_user,
            task_user,
            roles: &[],
            is_privileged: false,
        };
        check_launch(caller, [UNDER_PARENT, AS_USER], &target, Some(user)).map(str::to_owned)
    }

    #[test]
    fn an_executor_manages_only_its_own_containers_and_attaches_to_none() {
        let user = user_without(AS_USER, "root");
        assert_eq!(
            (check_not_executor(&user), check_not_executor(&executor("c1"))),
            (Ok(()), Err(ExecutorCall))
        );
        assert_eq!(is_own_container(&executor("c1"), Action::KillNested, "c1"), Ok(true));
        assert_eq!(is_own_container(&executor("c2"), Action::KillNested, "c1"), Ok(false));
        for action in [Action::AttachInput, Action::AttachOutput] {
            assert_eq!(is_own_container(&executor("c1"), action, "c1"), Err(ExecutorAttach));
            assert_eq!(is_own_container(&user, action, "c1"), Ok(false));
        }
    }

    #[test]
    fn each_call_needs_its_permission_and_executors_only_reach_containers() {
        let container = |action| Requirement::Container(action, v1::ContainerId::default());
        for (kind, expected, admits_executors) in [
            (Type::WaitContainer, container(Action::WaitNested), true),
            (Type::WaitNestedContainer, container(Action::WaitNested), true),
            (Type::KillContainer, container(Action::KillNested), true),
            (Type::KillNestedContainer, container(Action::KillNested), true),
            (Type::RemoveContainer, container(Action::RemoveNested), true),
            (Type::RemoveNestedContainer, container(Action::RemoveNested), true),
            (Type::LaunchNestedContainer, Requirement::Nothing, true),
            (Type::GetFlags, Requirement::Acl(Action::ViewFlags, None), false),
            (Type::GetMetrics, Requirement::Acl(Action::GetEndpoint, Some("/metrics/snapshot")), false),
            (Type::SetLoggingLevel, Requirement::Acl(Action::SetLogLevel, None), false),
            (Type::PruneImages, Requirement::Acl(Action::PruneImages, None), false),
            (Type::ListFiles, Requirement::Sandbox(String::new()), false),
            (Type::ReadFile, Requirement::Sandbox(String::new()), false),
            (Type::GetState, Requirement::Nothing, false),
        ] {
            let of = |caller| requirement(&caller, &Call::default(), kind);
            assert_eq!(of(user_without(AS_USER, "root")), Ok(expected), "{kind:?}");
            assert_eq!(of(executor("c1")).err(), (!admits_executors).then_some(ExecutorCall), "{kind:?}");
        }
    }

    #[test]
    fn a_user_needs_the_acl_for_each_run_and_at_least_one_run() {
        let action = Action::AccessSandbox;
        let users = ["web", "db"].map(|user| Owner { user: user.to_owned(), roles: Vec::new() });
        assert_eq!(check_owners(&user_without(action, "root"), action, &users), Ok(()));
        assert_eq!(check_owners(&user_without(action, "db"), action, &users), Err(denied(action, "db")));
        assert_eq!(check_owners(&user_without(action, "root"), action, &[]), Err(UnknownContainer(action)));
    }

    #[test]
    fn an_executor_launches_only_in_its_own_container_and_as_its_own_user() {
        assert_eq!(launch(&executor("c1"), ["web", "web", ""]), Ok("web".to_owned()));
        assert_eq!(launch(&executor("c2"), ["web", "web", ""]), Err(ExecutorLaunch));
        assert_eq!(launch(&executor("c1"), ["web", "web", "root"]), Err(ExecutorLaunch));
        assert_eq!(launch(&executor("c1"), ["web", "db", "web"]), Err(ExecutorLaunch));
    }

    #[test]
    fn a_launch_needs_the_acls_for_the_users_of_executor_task_and_command() {
        let users = ["executor", "task", "command"];
        assert_eq!(launch(&user_without(AS_USER, "task"), users), Ok("command".to_owned()));
        for (action, user, users) in [
            (UNDER_PARENT, "executor", users),
            (UNDER_PARENT, "task", users),
            (AS_USER, "command", users),
            (AS_USER, "task", ["executor", "task", ""]),
            (AS_USER, "root", ["", "", ""]),
        ] {
            assert_eq!(launch(&user_without(action, user), users), Err(denied(action, user)));
        }
    }

    #[test]
    fn entering_a_privileged_container_needs_the_right_to_start_it() {
        let rule = Rule { principals: Entity::None, objects: Entity::Any };
        let lists = [(Action::RunPrivileged.list().to_owned(), vec![rule])].into();
        let permissions = Acls { permissive: true, lists }.permissions_of(Some("ann"));
        let member = Caller::new(CallerKind::User("ann".into()), Arc::new(permissions));
        let trusted = user_without(AS_USER, "root");
        let container = ContainerId::from("c1");
        for (caller, is_privileged, expected) in
            [(&member, true, Some(Privileged)), (&member, false, None), (&trusted, true, None)]
        {
            let target = LaunchTarget {
                container: &container,
                executor_user: "web",
                task_user: "web",
                roles: &[],
                is_privileged,
            };
            assert_eq!(check_launch(caller, [UNDER_PARENT, AS_USER], &target, None).err(), expected);
            let session = SessionRights { user: "web".to_owned(), roles: Vec::new(), is_privileged };
            assert_eq!(check_attach(caller, Action::AttachInput, &session).err(), expected);
        }
    }

    #[test]
    fn attaching_needs_the_acl_for_the_user_of_the_session() {
        let action = Action::AttachInput;
        let session = SessionRights { user: "root".to_owned(), ..SessionRights::default() };
        assert_eq!(check_attach(&user_without(action, "web"), action, &session), Ok(()));
        assert_eq!(
            check_attach(&user_without(action, "root"), action, &session),
            Err(denied(action, "root"))
        );
    }

    #[test]
    fn a_launch_or_a_read_of_files_without_a_quorum_names_this_cause() {
        let permissions = Permissions::clone(&Permissions::all()).only_diagnosis();
        let caller = Caller::new(CallerKind::User("ann".into()), Arc::new(permissions));
        let owners = [Owner { user: "web".to_owned(), roles: Vec::new() }];
        assert_eq!(launch(&caller, ["web"; 3]), Err(NoQuorum));
        assert_eq!(check_owners(&caller, Action::AccessSandbox, &owners), Err(NoQuorum));
    }
}
