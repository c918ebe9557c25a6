//! Permissions for the changes of stacks. The leader launches instances without a further check, so
//! each caller must be allowed to launch everything that the change can start.

use std::collections::BTreeSet;

use mesarch_mesos_api::team;
use mesarch_services_core::template_task;
use mesarch_state::{
    State,
    command::StackChange,
    model::stack::{Stack, Template},
};
use mesarch_types::{
    Role,
    acl::{Action, Denied, Permissions},
};

use super::authorization::{Forbidden, check_task};

/// Checks that the user `caller` may change the stacks of a role. The stack of `mesarch run --detach` has a `run_creator`, and the
/// same permissions as the framework of an attached run.
pub(crate) fn check_may_manage(
    permissions: &Permissions,
    caller: &str,
    role: &Role,
    run_creator: Option<&str>,
) -> Result<(), Denied> {
    match run_creator {
        None => permissions.check(Action::ManageStack, Some(role.as_str())),
        Some(creator) if creator == caller => {
            permissions.check(Action::RegisterFramework, Some(role.as_str()))
        }
        Some(creator) => permissions.check_in(Action::TeardownFramework, Some(creator), [role.as_str()]),
    }
}

/// Checks a change of a stack with this role and Unix user. `stack` is `None` if the change creates it.
pub(crate) fn check_stack_change(
    permissions: &Permissions,
    state: &State,
    stack: Option<&Stack>,
    owner: (&Role, &str),
    change: &StackChange,
) -> Result<(), Forbidden> {
    if matches!(change, StackChange::Pause(_) | StackChange::Remove | StackChange::StopRuns(..)) {
        return Ok(());
    }
    let check = |name: &str, template| {
        check_template(permissions, state, owner, template).map_err(|forbidden| forbidden.in_service(name))
    };
    let new = change.revision();
    new.iter()
        .flat_map(|revision| &revision.services)
        .try_for_each(|(name, spec)| check(name, &spec.template))?;
    // Older revisions can start too: in repairs, and in all slots after an update has failed.
    let Some(stack) = stack else { return Ok(()) };
    for (name, service) in
        stack.services.iter().filter(|(name, _)| new.is_none_or(|new| new.services.contains_key(*name)))
    {
        let resumed = (*change == StackChange::Resume).then(|| stack.revision());
        let in_use = service.revisions_in_use().chain(resumed).collect::<BTreeSet<_>>().into_iter();
        in_use
            .filter_map(|revision| stack.spec(name, revision))
            .try_for_each(|spec| check(name, &spec.template))?;
    }
    Ok(())
}

fn check_template(
    permissions: &Permissions,
    state: &State,
    (role, user): (&Role, &str),
    template: &Template,
) -> Result<(), Forbidden> {
    let task = template_task(template);
    check_task(permissions, user, role, &task)?;
    // A revision from before its role became a team lacks the mark that confines its container.
    if permissions.rights().team_with(role.as_str()).is_some()
        && !task.command.as_ref().is_some_and(team::is_marked)
    {
        permissions.check(Action::RunPrivileged, None)?;
    }
    template.volumes.iter().try_for_each(|volume| check_volume(permissions, state, volume))
}

/// Checks that a volume is new, or that the caller may manage the stack that has used it first.
pub(crate) fn check_volume(permissions: &Permissions, state: &State, volume: &str) -> Result<(), Forbidden> {
    let is_allowed = state
        .volume_pin(volume)
        .is_none_or(|pin| permissions.allows(Action::ManageStack, Some(pin.role.as_str())));
    if is_allowed { Ok(()) } else { Err(Forbidden::VolumeOfOthers(volume.to_owned())) }
}
