//! Permissions for the changes of stacks. The leader launches instances without a further check, so
//! each caller must be allowed to launch everything that the change can start.

use std::collections::BTreeSet;

use mesarch_mesos_api::team;
use mesarch_services_core::{template_task, traefik};
use mesarch_state::{
    State, Viewer,
    command::StackChange,
    model::stack::{ServiceSpec, Stack, Template},
};
use mesarch_types::{
    Role,
    acl::{Action, Denied, Permissions, effective_user},
    data::{VolumeId, VolumeKind},
    team::ReadAccess,
    text::port_ranges,
};

use super::authorization::{Forbidden, check_task};

/// Checks that the user `caller` may change the stacks of a role. The stack of `mesarch run --detach` has a
/// `run_creator`, and the same permissions as the framework of an attached run.
pub(crate) fn check_may_manage(
    permissions: &Permissions,
    caller: &str,
    role: &Role,
    run_creator: Option<&str>,
) -> Result<(), Denied> {
    // The creator can still stop a run after its team has lost the permission to borrow.
    let team = permissions.rights().team_with(role.as_str());
    let has_lost_role = role.is_preemptible() && team.is_some_and(|team| !team.may_borrow);

    match run_creator {
        None => permissions.check(Action::ManageStack, Some(role.as_str())),
        Some(creator) if creator == caller && !has_lost_role => {
            permissions.check(Action::RegisterFramework, Some(role.as_str()))
        }
        Some(creator) => permissions.check_in(Action::TeardownFramework, Some(creator), [role.as_str()]),
    }
}

/// Checks a change of a stack with this name, role and Unix user. `stack` is `None` if the change creates it.
pub(crate) fn check_stack_change(
    permissions: &Permissions,
    state: &State,
    stack_name: &str,
    stack: Option<&Stack>,
    owner: (&Role, &str),
    change: &StackChange,
) -> Result<(), Forbidden> {
    if matches!(
        change,
        StackChange::Pause(_) | StackChange::Remove | StackChange::Stop(_) | StackChange::StopRuns(..)
    ) {
        return Ok(());
    }
    // Also for administrators, because the scheduler would start nothing.
    if state.security().forbids_borrowing(owner.0) {
        return Err(Forbidden::Borrowing(owner.0.top_level().to_owned()));
    }

    let check = |template: &Template| check_template(permissions, state, stack_name, owner, template);
    let new = change.revision();
    Forbidden::check_all(new.iter().flat_map(|revision| &revision.services).map(|(name, spec)| {
        check_network(permissions, owner.0, spec).map_err(|forbidden| forbidden.in_service(name))?;
        check(&spec.template).map_err(|forbidden| forbidden.in_service(name))
    }))?;
    // Older revisions can start too: in repairs, and in all slots after an update has failed.
    let Some(stack) = stack else { return Ok(()) };
    check_may_enter(permissions, stack, owner, change)?;
    for (name, service) in
        stack.services.iter().filter(|(name, _)| new.is_none_or(|new| new.services.contains_key(*name)))
    {
        let resumed = (*change == StackChange::Resume).then(|| stack.revision());
        let in_use = service.revisions_in_use().chain(resumed).collect::<BTreeSet<_>>().into_iter();
        for spec in in_use.filter_map(|revision| stack.spec(name, revision)) {
            if let Err(cause) = check(&spec.template) {
                let cause =
                    if new.is_some() { Forbidden::InDeployedRevision(Box::new(cause)) } else { cause };
                return Err(cause.in_service(name));
            }
        }
    }
    Ok(())
}

/// Checks that the caller may enter the instances for which it chooses the command or variables. Such a run
/// can print secrets that the caller could not deploy.
fn check_may_enter(
    permissions: &Permissions,
    stack: &Stack,
    (role, default_user): (&Role, &str),
    change: &StackChange,
) -> Result<(), Forbidden> {
    let (StackChange::RunJob(request) | StackChange::RunOnce(request)) = change else { return Ok(()) };
    let record = stack.services.get(&request.service).filter(|_| request.changes_task());
    // The next revision may come into force before the change applies.
    let revisions = record.into_iter().flat_map(|record| [record.revision, record.next]).flatten();
    for spec in revisions.filter_map(|revision| stack.spec(&request.service, revision)) {
        let user = template_task(&spec.template).command.and_then(|command| command.user);
        let user = effective_user(user.as_deref().filter(|user| !user.is_empty()).unwrap_or(default_user));
        for action in [Action::LaunchSessionAsUser, Action::LaunchSessionUnderParent] {
            permissions.check_in(action, Some(user), [role.as_str()])?;
        }
    }
    Ok(())
}

/// Checks that the caller may publish the service, and may change the stacks to which it links.
fn check_network(permissions: &Permissions, role: &Role, spec: &ServiceSpec) -> Result<(), Forbidden> {
    if !publications(spec).is_empty() {
        permissions
            .check(Action::PublishService, Some(role.as_str()))
            .map_err(|_| Forbidden::Publishing(role.clone()))?;
    }
    // The creator of a run needs no right to change stacks, and a network leads to any stack of the role.
    if !spec.template.networks.is_empty() && !permissions.allows(Action::ManageStack, Some(role.as_str())) {
        return Err(Forbidden::Network(role.clone()));
    }
    spec.template.links.values().try_for_each(|link| check_link(permissions, &link.service, Some(&link.role)))
}

/// Describes the parts of a service that need the permission to publish.
pub(crate) fn publications(spec: &ServiceSpec) -> Vec<String> {
    let published = port_ranges(spec.published.keys().copied());
    let mut found: Vec<_> = published.iter().map(|ports| format!("published port {ports}")).collect();
    let on_host = || spec.template.agent_ports().filter(|port| port.address.is_some());
    let fixed = port_ranges(on_host().filter_map(|port| port.host));
    found.extend(fixed.iter().map(|ports| format!("host port {ports}")));
    found.extend(on_host().any(|port| port.host.is_none()).then(|| "any host port".to_owned()));
    if traefik::has_objects(spec) {
        found.push("labels for Traefik".to_owned());
        // Other labels may have the hashes of passwords.
        let is_rule =
            |key: &str| key.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("rule"));
        let rules = spec.labels.iter().filter(|(key, _)| traefik::is_label(key) && is_rule(key));
        found.extend(rules.map(|(_, rule)| format!("route {rule}")));
    }
    found
}

/// `role` is that of the link's stack; `None` if it does not exist. The error does not reveal which it is.
pub(crate) fn check_link(
    permissions: &Permissions,
    service: &str,
    role: Option<&Role>,
) -> Result<(), Forbidden> {
    let is_allowed = role.is_some_and(|role| permissions.allows(Action::ManageStack, Some(role.as_str())));
    if is_allowed { Ok(()) } else { Err(Forbidden::Link(service.to_owned())) }
}

/// Returns true if the caller gets the addresses of a stack's instances.
pub(crate) fn may_discover(permissions: &Permissions, state: &State, stack: &Stack) -> bool {
    let sees_instances = state.framework(&stack.framework).is_some_and(|framework| {
        let user = Some(effective_user(&framework.spec.user));
        Viewer(permissions).sees_framework(framework)
            && permissions.allows_in(Action::ViewTask, user, [stack.role.as_str()])
    });
    sees_instances || permissions.rights().read_access == Some(ReadAccess::Metrics)
}

fn check_template(
    permissions: &Permissions,
    state: &State,
    stack_name: &str,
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
    let mut volumes = template.volumes.keys().map(|source| VolumeId::of_source(stack_name, source));
    volumes.try_for_each(|id| check_volume(permissions, state, &id))
}

/// Checks that a volume is new, or that the caller may manage the stack that has used it first.
pub(crate) fn check_volume(permissions: &Permissions, state: &State, id: &VolumeId) -> Result<(), Forbidden> {
    let is_allowed = state
        .volume(id)
        .is_none_or(|volume| permissions.allows(Action::ManageStack, Some(volume.role.as_str())));
    if is_allowed { Ok(()) } else { Err(Forbidden::VolumeOfOthers(id.to_string())) }
}

/// Checks that the caller may delete a volume of this role. It needs the permission to mount the volume,
/// because an administrator may have deployed the stack.
pub(crate) fn check_may_delete(
    permissions: &Permissions,
    id: &VolumeId,
    role: &Role,
) -> Result<(), Forbidden> {
    permissions.check(Action::ManageStack, Some(role.as_str()))?;
    let is_own = match id.kind() {
        VolumeKind::Named(name) => team::of_volume(name) == Some(role.top_level()),
        VolumeKind::Path(_) => false,
        VolumeKind::Slot => true,
    };
    if !is_own {
        permissions.check(Action::RunPrivileged, None)?;
    }
    Ok(())
}
