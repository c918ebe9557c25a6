//! Merges the masters' records of volumes, the definitions of stacks and the reports of agents into one list.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_cluster_view::sees_volumes;
use mesarch_proto::{
    cluster::{VolumeCopy, volume_copy::State as CopyState},
    link::VolumeInfo,
};
use mesarch_state::{
    State,
    model::stack::{Location, Stack, VolumeUse},
};
use mesarch_types::{
    AgentId, Role,
    acl::Permissions,
    data::{DataUse, VolumeId},
};

use crate::leader::volume_requests::VolumeInfos;

/// A service whose current definition may use a volume.
pub(super) struct VolumeUser<'a> {
    stack: &'a Stack,
    service: &'a str,
    is_global: bool,
    /// `None` for anonymous volumes, which the image may not have.
    usage: Option<VolumeUse>,
}

impl VolumeUser<'_> {
    /// Returns true if the masters choose the agents on which this service finds the data.
    pub(super) fn needs_location(&self) -> bool {
        let is_refused =
            self.stack.services.get(self.service).is_some_and(|service| service.refused_by.is_some());
        !self.is_global && (is_refused || !self.declares_shared())
    }

    /// Returns true if the definition itself names a network file system or a driver.
    pub(super) fn declares_shared(&self) -> bool {
        self.usage == Some(VolumeUse::Shared)
    }

    /// Returns the name of the service, with its stack unless that is the `owner` of the volume.
    fn display_name(&self, owner: &str) -> String {
        if *self.stack.name == *owner {
            self.service.to_owned()
        } else {
            format!("{}/{}", self.stack.name, self.service)
        }
    }
}

/// Returns the users of each volume in these stacks.
pub(super) fn volume_users<'a>(
    stacks: impl IntoIterator<Item = &'a Stack>,
) -> BTreeMap<VolumeId, Vec<VolumeUser<'a>>> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for stack in stacks {
        for service in stack.services.keys() {
            let Some(spec) = stack.current_spec(service) else { continue };
            let mounted: BTreeMap<_, _> = stack.mounted_volumes(spec).collect();
            for id in stack.volumes_of(service, spec) {
                let usage = mounted.get(&id).copied();
                users.entry(id).or_default().push(VolumeUser {
                    stack,
                    service,
                    is_global: spec.is_global,
                    usage,
                });
            }
        }
    }
    users
}

/// Returns the uses since a restored backup whose volumes no definition of their stack has. This is the
/// newest data, although it looks abandoned.
pub(super) fn uses_without_definition<'a>(
    stacks: impl IntoIterator<Item = &'a Stack>,
) -> BTreeMap<&'a VolumeId, Vec<&'a DataUse>> {
    let mut uses = BTreeMap::<_, Vec<_>>::new();
    for stack in stacks.into_iter().filter(|stack| stack.since_backup.is_some() && !stack.is_removing) {
        let defined = volume_users([stack]);
        for used in stack.reported_uses().filter(|used| !defined.contains_key(&used.volume)) {
            uses.entry(&used.volume).or_default().push(used);
        }
    }
    uses
}

/// The stack and the role to which a copy belongs. The report of its agent counts only if the masters have no
/// record.
pub(super) fn owner_of(state: &State, id: &VolumeId, info: Option<&VolumeInfo>) -> Option<(String, Role)> {
    if let Some(volume) = state.volume(id) {
        return Some((volume.stack.clone(), volume.role.clone()));
    }
    info.map(|info| (info.stack.clone(), Role::parse(&info.role).unwrap_or_else(|_| Role::any())))
}

/// Returns the copies that the caller may see, by volume and agent. An empty `stack` means all stacks.
/// `reports` has a key for each agent that has answered.
pub(super) fn merge(
    state: &State,
    permissions: &Permissions,
    stack: &str,
    reports: &BTreeMap<AgentId, VolumeInfos>,
) -> Vec<VolumeCopy> {
    let stacks = state.stacks().map(|stack| &**stack).filter(|stack| sees_volumes(permissions, &stack.role));
    let stacks: Vec<_> = stacks.collect();
    let newer_uses = uses_without_definition(stacks.iter().copied());
    let users = volume_users(stacks);

    let mut copies = Vec::new();
    for (id, agent) in known_copies(state, &users, reports) {
        let info = agent.and_then(|agent| reports.get(agent)?.get(id));
        let all_users = users.get(id).map_or(&[][..], Vec::as_slice);
        let of_first_user =
            || all_users.first().map(|user| (user.stack.name.to_string(), user.stack.role.clone()));
        let Some((owner, role)) = owner_of(state, id, info).or_else(of_first_user) else { continue };
        let is_selected =
            stack.is_empty() || owner == stack || all_users.iter().any(|user| *user.stack.name == *stack);
        if !is_selected || !sees_volumes(permissions, &role) {
            continue;
        }

        let location = state.volume(id).map(|volume| &volume.location);
        // After a restore, the record may name the older copy.
        let is_elsewhere = matches!(location, Some(Location::Local(recorded)) if Some(recorded) != agent);
        let own_users: Vec<_> = all_users.iter().filter(|user| user.is_global || !is_elsewhere).collect();
        let is_shared = matches!(location, Some(Location::Shared(_)))
            || all_users.iter().any(VolumeUser::declares_shared);
        let is_old =
            state.volume(id).zip(agent).is_some_and(|(volume, agent)| volume.old_copies.contains(agent));
        let copy_state = match (agent, info) {
            (Some(agent), Some(info)) if is_conflict(state, id, agent, info, all_users) => {
                CopyState::Conflict
            }
            (_, Some(info)) if is_old && own_users.is_empty() && !info.is_in_use => CopyState::OldCopy,
            (_, Some(info)) => reported_state(info),
            (None, None) if is_shared => CopyState::Shared,
            (None, None) => CopyState::NotCreated,
            (Some(agent), None) if state.remembered_agent(agent).is_none() => CopyState::AgentGone,
            (Some(agent), None) if !reports.contains_key(agent) => CopyState::NoAnswer,
            (Some(_), None) if matches!(location, Some(Location::Planned(_))) => CopyState::NotCreated,
            (Some(_), None) => CopyState::Unused,
        };

        let mut users: Vec<_> = own_users.into_iter().map(|user| user.display_name(&owner)).collect();
        let newer = newer_uses.get(id).into_iter().flatten();
        let newer_users: BTreeSet<_> =
            newer.map(|used| format!("{}/{} (since the backup)", used.stack, used.service())).collect();
        users.extend(newer_users);

        copies.push(VolumeCopy {
            name: id.to_string(),
            stack: owner,
            agent_id: agent.map(AgentId::to_string).unwrap_or_default(),
            hostname: agent.map(|agent| state.host_of(agent).to_owned()).unwrap_or_default(),
            users,
            bytes: info.and_then(|info| info.bytes),
            state: copy_state.into(),
        });
    }
    copies
}

/// Returns true if the copy on an agent is one of several, and no assignment has decided about it.
fn is_conflict(
    state: &State,
    id: &VolumeId,
    agent: &AgentId,
    info: &VolumeInfo,
    users: &[VolumeUser<'_>],
) -> bool {
    if users.iter().any(|user| user.is_global) {
        return false;
    }

    match state.volume(id) {
        Some(volume) => volume.conflicts_with(agent) && !info.is_leftover,
        None => {
            users.iter().filter_map(|user| user.stack.unlocated.get(id)).any(|copies| copies.contains(agent))
        }
    }
}

/// Returns each volume with each agent that has reported it or is recorded for it, or else once without an
/// agent.
fn known_copies<'a>(
    state: &'a State,
    users: &'a BTreeMap<VolumeId, Vec<VolumeUser<'_>>>,
    reports: &'a BTreeMap<AgentId, VolumeInfos>,
) -> BTreeSet<(&'a VolumeId, Option<&'a AgentId>)> {
    let reported = reports.iter().flat_map(|(agent, infos)| infos.keys().map(move |id| (id, Some(agent))));
    let recorded = state.volumes().filter_map(|(id, volume)| Some((id, Some(volume.location.agent()?))));
    let mut copies: BTreeSet<_> = reported.chain(recorded).collect();

    let located: BTreeSet<&VolumeId> = copies.iter().map(|(id, _)| *id).collect();
    let has_data = |user: &VolumeUser<'_>| user.usage.is_some_and(|usage| usage != VolumeUse::Ephemeral);
    let mounted = users.iter().filter(|(_, users)| users.iter().any(has_data));
    let all = mounted.map(|(id, _)| id).chain(state.volumes().map(|(id, _)| id));
    copies.extend(all.filter(|id| !located.contains(id)).map(|id| (id, None)));
    copies
}

fn reported_state(info: &VolumeInfo) -> CopyState {
    if !info.error.is_empty() {
        CopyState::NoAnswer
    } else if info.had_files && !info.has_files {
        CopyState::Missing
    } else if info.is_replaced {
        CopyState::Replaced
    } else if info.is_shared {
        CopyState::Shared
    } else if info.is_in_use {
        CopyState::InUse
    } else {
        CopyState::Unused
    }
}
