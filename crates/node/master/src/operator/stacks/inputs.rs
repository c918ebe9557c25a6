//! The inputs of a stack in the cluster: stored secrets, links, volumes and privileges.
//!
//! A deployment is checked with the permissions of the caller, but gives the stack's team access to the
//! inputs. The caller may not have written the file. A secret, link or volume that crosses the border of a
//! team therefore needs the caller's explicit consent (`--allow`). The stack keeps that consent for as long
//! as it keeps the input.
//!
//! A service with a privilege that its team lacks needs a consent for each change. What a privilege allows
//! depends on the whole service, such as its image and the options of its volumes.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_mesos_api::{
    command_line::command_line,
    privileges::{is_privileged, privileged_values, uses_agent_network},
    secrets::{commands, files},
    team,
};
use mesarch_services_core::template_task;
use mesarch_state::{
    State,
    model::stack::{Consent, Revision, ServiceSpec, Stack},
};
use mesarch_types::{
    Role,
    data::VolumeId,
    team::{Team, team_of_secret},
};

use crate::security::{authorization::has_compose_label, stacks::publications};

/// The user of a stack outside of teams.
const USER_DEFAULT: &str = "nobody";

/// Something in the cluster to which a revision gets access.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Input<'a> {
    kind: &'static str,
    name: String,
    /// The first part of its role or name, which may be that of a team.
    owner: &'a str,
}

fn inputs<'a>(state: &'a State, stack: &str, revision: &'a Revision) -> BTreeSet<Input<'a>> {
    let mut inputs = BTreeSet::new();
    for name in &revision.secrets {
        inputs.insert(Input {
            kind: "secret",
            name: name.clone(),
            owner: team_of_secret(name).unwrap_or_default(),
        });
    }

    for spec in revision.services.values() {
        for link in spec.template.links.values() {
            inputs.insert(Input { kind: "link", name: link.service.clone(), owner: link.role.top_level() });
        }

        for source in spec.template.volumes.keys() {
            let id = VolumeId::of_source(stack, source);
            let recorded = state.volume(&id).map(|volume| volume.role.top_level());
            // The volumes of global services and of frameworks have no record, so their name decides the
            // owner.
            let by_name = || team::of_volume(source).filter(|team| state.security().is_or_was_team(team));
            if let Some(owner) = recorded.or_else(by_name) {
                inputs.insert(Input { kind: "volume", name: id.to_string(), owner });
            }
        }
    }
    inputs
}

/// Returns the consents that a revision needs in the stack with this name, role and Unix user.
pub(super) fn consents(
    state: &State,
    stack: &str,
    (role, user): (&Role, &str),
    revision: &Revision,
) -> Vec<Consent> {
    let security = state.security();
    let is_of_team = security.is_or_was_team(role.top_level());
    let present = state.stack(stack).map(|stack| present_revisions(stack)).unwrap_or_default();

    let mut consents = Vec::new();
    let taken: BTreeSet<_> = present.iter().flat_map(|old| inputs(state, stack, old)).collect();
    for Input { kind, name, owner } in inputs(state, stack, revision).difference(&taken) {
        if *owner != role.top_level() && (is_of_team || security.is_or_was_team(owner)) {
            let reason = format!("the {kind} {name} does not belong to the stack's role {role}");
            consents.push(Consent { name: format!("{kind}:{name}"), reason });
        }
    }

    let Some(team) = security.teams.get(role.top_level()) else { return consents };
    for (service, spec) in &revision.services {
        let mut present_specs = present.iter().filter_map(|old| old.services.get(service));
        let is_unchanged = present_specs.any(|old| is_equal_except_scale(old, spec));
        if !is_unchanged && !lacking_privileges(team, user, spec).is_empty() {
            let reason = format!(
                "{service} is new or has changed, and has privileges that the team {} lacks, which the plan lists",
                team.name
            );
            consents.push(Consent { name: format!("privileged:{service}"), reason });
        }
    }
    consents
}

fn is_equal_except_scale(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let mut scaled = ServiceSpec { template: new.template.clone(), replicas: new.replicas, ..old.clone() };
    // The default order of an update depends on the number of replicas.
    scaled.update.stop_first = new.update.stop_first;

    scaled == *new && old.template.runs_like(&new.template)
}

/// The newest revision, and those to which failed updates have returned.
fn present_revisions(stack: &Stack) -> Vec<&Revision> {
    let failed = stack.services.values().filter(|service| service.rollout.failure.is_some());
    let numbers: BTreeSet<_> =
        failed.filter_map(|service| service.revision).chain([stack.revision()]).collect();
    numbers.iter().filter_map(|number| stack.revisions.get(number)).map(|revision| &**revision).collect()
}

/// Describes the privileges of a service that membership in a team does not give.
fn lacking_privileges(team: &Team, stack_user: &str, spec: &ServiceSpec) -> BTreeSet<String> {
    let task = template_task(&spec.template);
    let mut privileges = privileged_values(&task);
    if is_privileged(&task) && task.container.as_ref().is_some_and(|container| container.docker.is_some()) {
        privileges.insert("Docker without the confinement of teams".to_owned());
    }

    if !team.may_publish {
        privileges.extend(publications(spec));
    }
    if !team.may_use_agent_network && uses_agent_network(&task) {
        privileges.insert("agent network".to_owned());
    }
    if has_compose_label(&task) {
        privileges.insert("labels of Compose".to_owned());
    }

    for user in commands(&task).map(|command| command.user()).chain([stack_user]) {
        if !user.is_empty() && user != team.unix_user {
            privileges.insert(format!("user ({user})"));
        }
    }
    privileges
}

/// The Unix user of a stack whose definition names none.
pub(super) fn default_user<'a>(state: &'a State, role: &Role) -> &'a str {
    state.security().teams.get(role.top_level()).map_or(USER_DEFAULT, |team| &team.unix_user)
}

/// Returns the lines of a plan that list inputs and privileges. `state` and `stack` must already contain
/// `revision`.
pub(super) fn describe(state: &State, stack: &Stack, revision: &Revision) -> Vec<String> {
    let inputs = inputs(state, &stack.name, revision);
    let mut lines: Vec<_> = inputs.iter().map(|input| format!("{} {}", input.kind, input.name)).collect();

    let default_user = default_user(state, &stack.role);
    let user = state.framework(&stack.framework).map_or(default_user, |framework| &framework.spec.user);
    if user != default_user {
        lines.push(format!("privilege x-mesarch.user ({user})"));
    }

    let team = state.security().teams.get(stack.role.top_level());
    let mut holders = BTreeMap::<String, Vec<&str>>::new();
    for (name, spec) in &revision.services {
        let mut privileges = team.map(|team| lacking_privileges(team, user, spec)).unwrap_or_default();
        if let Some(team) = team
            && !privileges.is_empty()
        {
            lines.push(format!("privileged service {name}: {}", describe_program(team, spec)));
        }

        privileges.extend(privileged_values(&template_task(&spec.template)));
        privileges.extend(publications(spec));
        for privilege in privileges {
            holders.entry(privilege).or_default().push(name);
        }
    }

    for (privilege, services) in holders {
        lines.push(format!("privilege {privilege}, for {}", services.join(", ")));
    }
    lines
}

/// Describes what decides the program of a service. The rest of a plan shows only differences, and a member
/// may have deployed all this before the service got its privileges.
fn describe_program(team: &Team, spec: &ServiceSpec) -> String {
    let task = template_task(&spec.template);
    let mut parts: Vec<_> = spec.template.image().iter().map(|image| format!("image {image}")).collect();

    let command = task.command.clone().unwrap_or_default();
    let line = command_line(&command, task.container.as_ref());
    if !line.is_empty() {
        parts.push(format!("command `{line}`"));
    }
    if let Some(check) = task.health_check.as_ref().and_then(|check| check.command.as_ref()) {
        parts.push(format!("health check `{}`", command_line(check, None)));
    }

    // The values and contents may be secret.
    let variables = command.environment.iter().flat_map(|environment| &environment.variables);
    let names = variables.map(|variable| &variable.name).filter(|name| *name != team::TEAM_VARIABLE);
    parts.extend(names.map(|name| format!("variable {name}")));
    parts.extend(files(&task).map(|(path, _)| format!("file {path}")));

    for mount in task.container.iter().flat_map(|container| &container.volumes) {
        let named = mount.source.as_ref().and_then(|source| source.docker_volume.as_ref());
        if let Some(volume) = named.filter(|volume| team::of_volume(&volume.name) == Some(&team.name)) {
            parts.push(format!("volume {} at {} (members can change it)", volume.name, mount.container_path));
        }
    }
    parts.join(", ")
}
