//! The inputs of a stack in the cluster: stored secrets, links, volumes and privileges.
//!
//! Permissions are those of the caller, but the stack's team gets the result. An input of another owner therefore needs the explicit
//! consent of the caller, who may not have written the file.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_mesos_api::{privileges::privileged_values, team};
use mesarch_services_core::template_task;
use mesarch_state::{
    State,
    model::stack::{Revision, Stack},
};
use mesarch_types::{Role, data::VolumeId, team::team_of_secret, text::first_few};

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
            // The volumes of global services and of frameworks have no record.
            let by_name = || team::of_volume(source).filter(|team| state.security().is_or_was_team(team));
            inputs.extend(recorded.or_else(by_name).map(|owner| Input {
                kind: "volume",
                name: id.to_string(),
                owner,
            }));
        }
    }
    inputs
}

/// Returns an error for each input that crosses the border of a team, unless `allowed` names it.
pub(super) fn refusals(
    state: &State,
    stack: &str,
    role: &Role,
    revision: &Revision,
    allowed: &[String],
) -> Vec<String> {
    let security = state.security();
    let is_of_team = security.is_or_was_team(role.top_level());
    let allowed = BTreeSet::from_iter(allowed);
    let mut errors = Vec::new();
    for Input { kind, name, owner } in inputs(state, stack, revision) {
        let is_foreign = owner != role.top_level() && (is_of_team || security.is_or_was_team(owner));
        let item = format!("{kind}:{name}");
        if is_foreign && !allowed.contains(&item) {
            errors.push(format!("a {kind} does not belong to the stack's role {role}; if the stack may have it, add --allow {item}"));
        }
    }
    errors
}

/// The Unix user of a stack whose definition names none.
pub(super) fn default_user<'a>(state: &'a State, role: &Role) -> &'a str {
    state.security().teams.get(role.top_level()).map_or(USER_DEFAULT, |team| &team.unix_user)
}

/// Returns the lines of a plan. `state` and `stack` have the change that adds `revision`.
pub(super) fn describe(state: &State, stack: &Stack, revision: &Revision) -> Vec<String> {
    let inputs = inputs(state, &stack.name, revision);
    let mut lines = Vec::from_iter(inputs.iter().map(|input| format!("{} {}", input.kind, input.name)));
    let user = state.framework(&stack.framework).map(|framework| &*framework.spec.user);
    if let Some(user) = user.filter(|user| *user != default_user(state, &stack.role)) {
        lines.push(format!("privilege x-mesarch.user ({user})"));
    }
    let mut privileges = BTreeMap::<String, Vec<&String>>::new();
    for (name, spec) in &revision.services {
        for privilege in privileged_values(&template_task(&spec.template)) {
            privileges.entry(privilege).or_default().push(name);
        }
    }
    for (privilege, services) in privileges {
        lines.push(format!("privilege {privilege}, for {}", first_few(services)));
    }
    lines
}
