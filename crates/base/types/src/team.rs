//! Teams and read-only access: the rights that a user has without an ACL rule.
//!
//! These rights only allow. An ACL rule that matches a request decides before them; see [`crate::acl`].

use std::ops::RangeInclusive;

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{
    acl::{Acls, Action, Entity},
    role::is_preemptible,
};

/// The user and group ids that are reserved for teams. Agents need no account for them.
pub const TEAM_USER_IDS: RangeInclusive<u32> = 2_000_000_001..=2_100_000_000;
/// Maximum length of the name of a team, in bytes.
pub const TEAM_NAME_BYTES_MAX: usize = 63;

/// A group of users who share a role, a Unix user and secrets.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize)]
pub struct Team {
    /// Name of the team, which is also its role and the first part of the names of its secrets.
    #[n(0)]
    pub name: String,
    /// The user of its tasks: a number from [`TEAM_USER_IDS`], or the name of an account on the agents.
    #[n(1)]
    pub unix_user: String,
    /// True if members may publish ports, and set labels for Traefik.
    #[cbor(n(2), default, skip_if = "crate::cbor::is_default")]
    pub may_publish: bool,
    /// True if members may run tasks on the network of an agent, with which the team is then trusted.
    #[cbor(n(3), default, skip_if = "crate::cbor::is_default")]
    pub may_use_agent_network: bool,
    /// True if members may use preemptible roles, in which the team's quota does not count.
    #[cbor(n(4), default, skip_if = "crate::cbor::is_default")]
    pub may_borrow: bool,
}

/// Access to the whole cluster for a user who changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize)]
pub enum ReadAccess {
    /// Metrics, the list of machines that have them, and the discovery of instances.
    #[n(0)]
    Metrics,
    /// Also all frameworks, tasks, roles and maintenance, but no sandboxes and no variables of tasks.
    #[n(1)]
    Cluster,
}

/// Everything that a user may do without an ACL rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Rights {
    /// The teams of the user.
    #[n(0)]
    pub teams: Vec<Team>,
    /// `None` unless the user is read-only.
    #[n(1)]
    pub read_access: Option<ReadAccess>,
    /// The user's own account on the agents. No other user has a right to it.
    #[n(2)]
    pub unix_user: Option<String>,
}

/// Returns true if a team may have this name. It is then also a valid role and a valid part of the name of a
/// secret.
pub fn is_team_name(name: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    name.len() <= TEAM_NAME_BYTES_MAX
        && name.starts_with(is_plain)
        && !is_preemptible(name)
        && name.chars().all(|letter| is_plain(letter) || matches!(letter, '-' | '_'))
}

/// Returns the id that the name of a Unix user stands for, if it is one of [`TEAM_USER_IDS`].
pub fn team_user_id(user: &str) -> Option<u32> {
    user.parse().ok().filter(|id| TEAM_USER_IDS.contains(id) && id.to_string() == user)
}

/// Returns all of [`TEAM_USER_IDS`], in the order in which the team with this name takes the first free one.
///
/// The order depends only on the name, because files and processes outlast the masters' record of a team.
/// After a restore, a counter would give the id of a forgotten team to the next new one.
pub fn unix_users_for(team: &str) -> impl Iterator<Item = String> + use<> {
    let first = u64::from(*TEAM_USER_IDS.start());
    let last = u64::from(*TEAM_USER_IDS.end());
    let preferred = first + xxhash_rust::xxh3::xxh3_64(team.as_bytes()) % (last - first + 1);
    (preferred..=last).chain(first..preferred).map(|id| id.to_string())
}

/// Returns the name of the team to which a secret would belong.
pub fn team_of_secret(secret: &str) -> Option<&str> {
    secret.split_once('/').map(|(team, _)| team)
}

/// Returns true if an action starts or controls a process of the Unix user that it names.
fn acts_as_unix_user(action: Action) -> bool {
    use Action::*;
    matches!(
        action,
        RunTask
            | LaunchNestedAsUser
            | LaunchNestedUnderParent
            | LaunchSessionAsUser
            | LaunchSessionUnderParent
            | KillNested
            | WaitNested
            | RemoveNested
            | AttachInput
            | AttachOutput
    )
}

impl Team {
    /// Returns true for the role of the team, and for all roles below it.
    pub fn has_role(&self, role: &str) -> bool {
        role.split('/').next() == Some(&self.name)
    }

    /// Returns true if members may do this. `role` is the role of the task, framework or resources in
    /// question.
    pub fn allows(&self, action: Action, object: Option<&str>, role: Option<&str>) -> bool {
        use Action::*;
        let is_inside = role.is_some_and(|role| self.has_role(role));
        let names_own_role = object.is_some_and(|object| self.has_role(object));
        match action {
            RegisterFramework if object.is_some_and(is_preemptible) => self.may_borrow && names_own_role,
            RegisterFramework | ManageStack | ViewRole | GetQuota | CreateVolume | ResizeVolume => {
                names_own_role
            }
            PublishService => self.may_publish && names_own_role,
            // Only offers have a role, and only they are within the quota.
            Reserve => is_inside && names_own_role,
            ViewFramework | ViewTask | ViewExecutor | ViewContainer | AccessSandbox | TeardownFramework
            | Unreserve | DestroyVolume | UseImage => is_inside,
            UseSecret => is_inside && object.and_then(team_of_secret) == Some(&self.name),
            // An administrator may run a task of the team as root.
            _ => acts_as_unix_user(action) && is_inside && object == Some(&self.unix_user),
        }
    }

    /// Returns a sentence for each list of the ACLs that takes a right from a member, or opens the team to
    /// another user. `is_outsider` is false for members, administrators and names without a user.
    pub fn conflicts(
        &self,
        acls: &Acls,
        members: &[&str],
        is_outsider: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        if acls.permissive {
            return vec![
                "the ACLs are permissive, so every user may enter the team; set \"permissive\": false"
                    .to_owned(),
            ];
        }
        let mut conflicts = Vec::new();
        for (list, rules) in &acls.lists {
            let Some(action) = Action::of_list(list) else { continue };
            let deciding = |principal, object, allows| {
                acls.deciding_rule(principal, action, object)
                    .filter(|index| rules[*index].allows() == allows)
                    .map(|index| index + 1)
            };
            let secret = format!("{}/any", self.name);
            let object = match action.objects() {
                "roles" => Some(self.name.as_str()),
                "users" => Some(self.unix_user.as_str()),
                "secrets" => Some(secret.as_str()),
                _ => members.first().copied().filter(|_| action.names_objects()),
            };
            let is_right = self.allows(action, object, Some(&self.name));
            let denied = members
                .iter()
                .filter(|_| is_right)
                .find_map(|member| Some((deciding(Some(*member), object, false)?, member)));
            conflicts.extend(denied.map(|(rule, member)| {
                format!("rule {rule} of {list} takes a right from the member {member}")
            }));

            let named = rules.iter().filter_map(|rule| {
                if let Entity::Some(names) = &rule.principals { Some(names) } else { None }
            });
            // `None` stands for the users that no rule names.
            let outsiders =
                named.flatten().map(String::as_str).filter(|name| is_outsider(name)).map(Some).chain([None]);
            let opening_objects = match action {
                Action::RunTask => vec![object, Some("root")],
                Action::RunPrivileged => vec![None],
                _ if is_right && !matches!(action, Action::UseImage | Action::PublishService) => vec![object],
                _ => continue,
            };
            let opened = outsiders.into_iter().find_map(|outsider| {
                let rule = opening_objects.iter().find_map(|object| deciding(outsider, *object, true))?;
                Some(format!("rule {rule} of {list} opens the team to {}", outsider.unwrap_or("every user")))
            });
            conflicts.extend(opened);
        }
        conflicts
    }
}

impl ReadAccess {
    /// Returns true if the access includes this request. Without an object, it must include all objects.
    pub fn allows(self, action: Action, object: Option<&str>) -> bool {
        use Action::*;
        match action {
            GetEndpoint => matches!(object, Some("/metrics" | "/metrics/snapshot")),
            ViewFramework | ViewTask | ViewExecutor | ViewRole | GetQuota | GetSchedule
            | GetMaintenanceStatus => self == Self::Cluster,
            _ => false,
        }
    }
}

impl Rights {
    /// Returns true if a team, the read access or the user's own account allows the request; see
    /// [`Team::allows`].
    pub fn allows(&self, action: Action, object: Option<&str>, role: Option<&str>) -> bool {
        let is_own_account = object.is_some() && object == self.unix_user.as_deref();
        (is_own_account && (acts_as_unix_user(action) || action == Action::AccessSandbox))
            || self.read_access.is_some_and(|access| access.allows(action, object))
            || self.teams.iter().any(|team| team.allows(action, object, role))
    }

    /// Returns the user's team that has this role.
    pub fn team_with(&self, role: &str) -> Option<&Team> {
        self.teams.iter().find(|team| team.has_role(role))
    }
}
