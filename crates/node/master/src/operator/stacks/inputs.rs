//! The inputs of a stack in the cluster: stored secrets, links, volumes and privileges.
//!
//! A deployment is checked with the permissions of the caller, but gives the stack's team access to the
//! inputs. The caller may not have written the file. A secret, link or volume that crosses the border of a
//! team therefore needs the caller's explicit consent (`--allow`), and so does a privilege that the team
//! lacks. The stack keeps a consent for as long as it keeps the input. That for a privilege holds only for
//! the services that have it.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_mesos_api::{
    privileges::{privileged_values, uses_agent_network},
    secrets::commands,
    team,
};
use mesarch_proto::mesos::v1::{TaskInfo, volume::Mode};
use mesarch_services_core::template_task;
use mesarch_state::{
    State,
    model::stack::{Consent, Revision, Stack},
};
use mesarch_types::{
    Role,
    data::VolumeId,
    team::{Team, team_of_secret},
    text::first_few,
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

/// Returns the consents for the inputs and privileges that a revision adds to the stack with this name, role
/// and Unix user.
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
    let mut granted = BTreeMap::<String, BTreeSet<&String>>::new();
    for (name, services) in present.iter().flat_map(|old| lacking_privileges(team, user, old)) {
        granted.entry(name).or_default().extend(services);
    }
    for (name, mut services) in lacking_privileges(team, user, revision) {
        let writable = name.strip_suffix(":ro").unwrap_or(&name);
        for holders in granted.get(&name).into_iter().chain(granted.get(writable)) {
            services.retain(|service| !holders.contains(service));
        }
        if !services.is_empty() {
            let reason =
                format!("{} would get a privilege that the team {} lacks", first_few(services), team.name);
            consents.push(Consent { name: format!("privilege:{name}"), reason });
        }
    }
    consents
}

/// The newest revision, and those to which failed updates have returned.
fn present_revisions(stack: &Stack) -> Vec<&Revision> {
    let failed = stack.services.values().filter(|service| service.rollout.failure.is_some());
    let numbers: BTreeSet<_> =
        failed.filter_map(|service| service.revision).chain([stack.revision()]).collect();
    numbers.iter().filter_map(|number| stack.revisions.get(number)).map(|revision| &**revision).collect()
}

/// The names of the privileges in a revision that membership in a team does not give, each with its services.
fn lacking_privileges<'a>(
    team: &Team,
    stack_user: &str,
    revision: &'a Revision,
) -> BTreeMap<String, Vec<&'a String>> {
    let mut privileges = BTreeMap::<_, Vec<_>>::new();
    for (service, spec) in &revision.services {
        let task = template_task(&spec.template);
        let mut values = privileged_values(&task);
        if !team.may_publish {
            values.extend(publications(spec));
        }
        if !team.may_use_agent_network && uses_agent_network(&task) {
            values.insert("agent network".to_owned());
        }
        if has_compose_label(&task) {
            values.insert("labels of Compose".to_owned());
        }
        for user in commands(&task).map(|command| command.user()).chain([stack_user]) {
            if !user.is_empty() && user != team.unix_user {
                values.insert(format!("user ({user})"));
            }
        }

        for value in values {
            privileges.entry(privilege_name(&value, &task)).or_default().push(service);
        }
    }
    privileges
}

/// Turns a description such as `cap_add (MKNOD)` into the word `cap_add=MKNOD`. A mount that the task only
/// reads ends with `:ro`, so that writing needs a consent of its own.
fn privilege_name(description: &str, task: &TaskInfo) -> String {
    let Some((field, value)) = description.strip_suffix(')').and_then(|text| text.split_once(" (")) else {
        return description.replace(' ', "-");
    };

    let mut volumes = task.container.iter().flat_map(|container| &container.volumes);
    let is_written = volumes.any(|volume| {
        let named = volume.source.as_ref().and_then(|source| source.docker_volume.as_ref());
        volume.mode() != Mode::Ro && named.map_or(volume.host_path(), |named| named.name.as_str()) == value
    });
    let suffix = if field == "volumes" && !is_written { ":ro" } else { "" };
    format!("{field}={value}{suffix}")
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

    let user = state.framework(&stack.framework).map(|framework| &*framework.spec.user);
    if let Some(user) = user.filter(|user| *user != default_user(state, &stack.role)) {
        lines.push(format!("privilege x-mesarch.user ({user})"));
    }

    let mut privileges = BTreeMap::<String, Vec<&String>>::new();
    for (name, spec) in &revision.services {
        let mut values = privileged_values(&template_task(&spec.template));
        values.extend(publications(spec));
        for privilege in values {
            privileges.entry(privilege).or_default().push(name);
        }
    }
    for (privilege, services) in privileges {
        lines.push(format!("privilege {privilege}, for {}", first_few(services)));
    }
    lines
}
