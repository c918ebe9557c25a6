//! Access control lists (ACLs) with the semantics of Mesos.
//!
//! There is one list of rules per [`Action`]. The first rule whose principals and objects both match a
//! request decides. If no rule matches, the user's [`Rights`] may allow the request. Otherwise
//! [`Acls::permissive`] decides. [`Acls::permissions_with`] combines all three for one principal.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, LazyLock},
};

use minicbor::{Decode, Encode};
use serde::{Serialize, Serializer, ser::SerializeMap};

use crate::{
    role::is_preemptible,
    team::{ReadAccess, Rights},
};

/// The user of a task whose framework names none. Such a task runs as the user of the agent.
const USER_DEFAULT: &str = "root";

macro_rules! actions {
    ($($action:ident $list:literal $objects:literal,)+) => {
        /// A kind of request that has a list of rules.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Action {
            $(#[doc = concat!("The list `", $list, "`. Its objects are `", $objects, "`.")] $action,)+
        }

        impl Action {
            /// All actions.
            pub const ALL: &[Self] = &[$(Self::$action,)+];

            /// Name of the action's list in an ACL file.
            pub const fn list(self) -> &'static str {
                match self { $(Self::$action => $list,)+ }
            }

            /// Name of the field with the objects in a rule of this list.
            pub const fn objects(self) -> &'static str {
                match self { $(Self::$action => $objects,)+ }
            }
        }
    };
}

actions! {
    RegisterFramework "register_frameworks" "roles",
    RunTask "run_tasks" "users",
    TeardownFramework "teardown_frameworks" "framework_principals",
    Reserve "reserve_resources" "roles",
    Unreserve "unreserve_resources" "reserver_principals",
    CreateVolume "create_volumes" "roles",
    DestroyVolume "destroy_volumes" "creator_principals",
    ResizeVolume "resize_volumes" "roles",
    // Lists about resource providers and their disks have no effect. They exist so that the files of Mesos
    // can be imported.
    CreateBlockDisk "create_block_disks" "roles",
    DestroyBlockDisk "destroy_block_disks" "roles",
    CreateMountDisk "create_mount_disks" "roles",
    DestroyMountDisk "destroy_mount_disks" "roles",
    DestroyRawDisk "destroy_raw_disks" "roles",
    GetEndpoint "get_endpoints" "paths",
    ViewRole "view_roles" "roles",
    UpdateWeight "update_weights" "roles",
    GetQuota "get_quotas" "roles",
    UpdateQuota "update_quotas" "roles",
    ViewFramework "view_frameworks" "users",
    ViewTask "view_tasks" "users",
    ViewExecutor "view_executors" "users",
    AccessSandbox "access_sandboxes" "users",
    AccessLog "access_mesos_logs" "logs",
    ViewFlags "view_flags" "flags",
    LaunchNestedAsUser "launch_nested_containers_as_user" "users",
    LaunchNestedUnderParent "launch_nested_containers_under_parent_with_user" "users",
    KillNested "kill_nested_containers" "users",
    WaitNested "wait_nested_containers" "users",
    RemoveNested "remove_nested_containers" "users",
    LaunchSessionAsUser "launch_nested_container_sessions_as_user" "users",
    LaunchSessionUnderParent "launch_nested_container_sessions_under_parent_with_user" "users",
    AttachInput "attach_containers_input" "users",
    AttachOutput "attach_containers_output" "users",
    ViewContainer "view_containers" "users",
    SetLogLevel "set_log_level" "level",
    RegisterAgent "register_agents" "agents",
    UpdateSchedule "update_maintenance_schedules" "machines",
    GetSchedule "get_maintenance_schedules" "machines",
    StartMaintenance "start_maintenances" "machines",
    StopMaintenance "stop_maintenances" "machines",
    GetMaintenanceStatus "get_maintenance_statuses" "machines",
    DrainAgent "drain_agents" "agents",
    DeactivateAgent "deactivate_agents" "agents",
    ReactivateAgent "reactivate_agents" "agents",
    MarkAgentGone "mark_agents_gone" "agents",
    LaunchStandalone "launch_standalone_containers" "users",
    KillStandalone "kill_standalone_containers" "users",
    WaitStandalone "wait_standalone_containers" "users",
    RemoveStandalone "remove_standalone_containers" "users",
    ViewStandalone "view_standalone_containers" "users",
    ModifyProvider "modify_resource_provider_configs" "resource_providers",
    MarkProviderGone "mark_resource_providers_gone" "resource_providers",
    ViewProvider "view_resource_providers" "resource_providers",
    PruneImages "prune_images" "images",
    // Mesos does not have the following lists.
    UpdateAllocation "update_allocation" "settings",
    UseSecret "use_secrets" "secrets",
    UseImage "use_images" "names",
    RunPrivileged "run_privileged_containers" "containers",
    ManageStack "manage_stacks" "roles",
    PublishService "publish_services" "roles",
}

impl Action {
    /// Finds the action of a list.
    pub fn of_list(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|action| action.list() == name)
    }

    /// Returns true if requests name an object. Otherwise the objects of a rule are `ANY` or `NONE`.
    pub fn names_objects(self) -> bool {
        let kind = self.objects();
        matches!(kind, "roles" | "users" | "paths" | "secrets" | "names") || kind.ends_with("_principals")
    }

    /// Returns true if the action only shows the state of the cluster, and no files.
    fn is_diagnosis(self) -> bool {
        ["view_", "get_"].iter().any(|verb| self.list().starts_with(verb))
    }

    /// Returns true if the value `a/%` in a rule stands for everything below `a`.
    pub fn is_hierarchical(self) -> bool {
        matches!(self.objects(), "roles" | "secrets" | "names")
    }
}

/// The principals or the objects of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(tag = "type", content = "values", rename_all = "UPPERCASE")]
pub enum Entity {
    /// Matches and allows every request.
    #[n(0)]
    Any,
    /// Matches and denies every request.
    #[n(1)]
    None,
    /// Matches and allows requests with one of these values.
    #[n(2)]
    Some(#[n(0)] BTreeSet<String>),
}

/// One rule of a list.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rule {
    /// The callers that the rule is about.
    #[n(0)]
    pub principals: Entity,
    /// The objects that the rule is about.
    #[n(1)]
    pub objects: Entity,
}

/// All lists of a cluster. Serializes to the format of Mesos' ACL file. The default value allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Acls {
    /// Allows requests that no rule matches.
    #[n(0)]
    pub permissive: bool,
    /// Rules by [`Action::list`].
    #[n(1)]
    pub lists: BTreeMap<String, Vec<Rule>>,
}

impl Acls {
    /// Describes the ACLs for people, with one line for each rule.
    pub fn lines(&self) -> Vec<String> {
        let entity = |entity: &Entity| match entity {
            Entity::Any => "ANY".to_owned(),
            Entity::None => "NONE".to_owned(),
            Entity::Some(values) => {
                let quoted: Vec<_> =
                    values.iter().map(|value| format!("'{}'", value.escape_debug())).collect();
                quoted.join(", ")
            }
        };
        let mut lines = vec![format!("permissive: {}", self.permissive)];
        for (name, rules) in &self.lists {
            let field = Action::of_list(name).map_or("objects", Action::objects);
            for (number, Rule { principals, objects }) in (1..).zip(rules) {
                lines.push(format!(
                    "{name}, rule {number}: principals {}; {field} {}",
                    entity(principals),
                    entity(objects)
                ));
            }
        }
        lines
    }

    /// Returns the permissions of a principal without [`Rights`], or of an anonymous caller.
    pub fn permissions_of(&self, principal: Option<&str>) -> Permissions {
        self.permissions_with(principal, Rights::default())
    }

    /// Returns the permissions of a principal with these rights.
    pub fn permissions_with(&self, principal: Option<&str>, rights: Rights) -> Permissions {
        // If all requests without a rule get the same decision, rules with that decision can be dropped.
        let without_rule = (self.permissive || rights == Rights::default()).then_some(self.permissive);
        let lists = self
            .lists
            .iter()
            .map(|(name, rules)| (name.clone(), Decisions::of(rules, principal, without_rule)));
        let differs = |list: &Decisions| !list.exceptions.is_empty() || list.otherwise != without_rule;
        Permissions {
            permissive: self.permissive,
            lists: lists.filter(|(_, list)| differs(list)).collect(),
            rights,
            is_only_diagnosis: false,
        }
    }

    /// Returns the index of the rule that decides a request, or `None` if no rule matches.
    pub fn deciding_rule(
        &self,
        principal: Option<&str>,
        action: Action,
        object: Option<&str>,
    ) -> Option<usize> {
        self.lists.get(action.list())?.iter().position(|rule| {
            let has_object = match &rule.objects {
                Entity::Some(values) => {
                    object.is_some_and(|object| contains(values, rule.allows(), action, object))
                }
                Entity::Any | Entity::None => true,
            };
            has_object && rule.is_about(principal)
        })
    }
}

impl Rule {
    /// Returns true if the rule allows the requests that it matches.
    pub fn allows(&self) -> bool {
        self.principals != Entity::None && self.objects != Entity::None
    }

    fn is_about(&self, principal: Option<&str>) -> bool {
        match &self.principals {
            Entity::Some(names) => principal.is_some_and(|principal| names.contains(principal)),
            Entity::Any | Entity::None => true,
        }
    }
}

impl Serialize for Acls {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("permissive", &self.permissive)?;
        for (name, rules) in &self.lists {
            let objects = Action::of_list(name).map_or("objects", Action::objects);
            let rules: Vec<_> = rules.iter().map(|rule| NamedRule { rule, objects }).collect();
            map.serialize_entry(name, &rules)?;
        }
        map.end()
    }
}

/// A rule with the name of its field for objects.
struct NamedRule<'a> {
    rule: &'a Rule,
    objects: &'static str,
}

impl Serialize for NamedRule<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("principals", &self.rule.principals), (self.objects, &self.rule.objects)])
    }
}

/// The ACLs as they apply to one caller. Callers with equal permissions may see and do the same. The default
/// value allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Permissions {
    /// Decision for requests that neither a rule nor `rights` decide.
    #[n(0)]
    permissive: bool,
    /// Lists by name, so that an agent can ignore lists that only newer masters know.
    #[n(1)]
    lists: BTreeMap<String, Decisions>,
    #[n(2)]
    rights: Rights,
    /// True after [`Permissions::only_diagnosis`].
    #[n(3)]
    is_only_diagnosis: bool,
}

/// One list as it applies to one caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
struct Decisions {
    /// Objects with their decision. The first entry that contains an object counts.
    #[n(0)]
    exceptions: Vec<(BTreeSet<String>, bool)>,
    /// Decision for all other objects; `None` if no rule matches them.
    #[n(1)]
    otherwise: Option<bool>,
}

impl Decisions {
    fn of(rules: &[Rule], principal: Option<&str>, without_rule: Option<bool>) -> Self {
        let mut list = Self { exceptions: Vec::new(), otherwise: without_rule };
        for rule in rules.iter().filter(|rule| rule.is_about(principal)) {
            let allows = rule.allows();
            let Entity::Some(objects) = &rule.objects else {
                list.otherwise = Some(allows);
                break;
            };
            list.exceptions.push((objects.clone(), allows));
        }
        while list.exceptions.pop_if(|(_, allows)| Some(*allows) == list.otherwise).is_some() {}
        list
    }
}

/// Returns true if the objects of a rule include `object`. `allows` is the decision of that rule.
fn contains(values: &BTreeSet<String>, allows: bool, action: Action, object: &str) -> bool {
    // All other roles below `a` share its quota, so `a/%` must not open the way round it.
    if allows && is_borrowing(action, object) {
        return values.contains(object);
    }

    let is_below = |value: &String| {
        value.strip_suffix('%').is_some_and(|prefix| prefix.ends_with('/') && object.starts_with(prefix))
    };
    // A value with `%` is the only one of its entity.
    values.contains(object) || (action.is_hierarchical() && values.first().is_some_and(is_below))
}

fn is_borrowing(action: Action, object: &str) -> bool {
    action == Action::RegisterFramework && is_preemptible(object)
}

impl Permissions {
    /// The permissions of administrators, and of all callers while security is off.
    pub fn all() -> Arc<Self> {
        static ALL: LazyLock<Arc<Permissions>> =
            LazyLock::new(|| Arc::new(Permissions { permissive: true, ..Permissions::default() }));
        ALL.clone()
    }

    /// Reads what [`cbor::to_vec`](crate::cbor::to_vec) has written, also in a newer version.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        minicbor::decode(bytes).ok()
    }

    /// The teams and the read access of the caller.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Returns the decision of the first rule that matches.
    fn by_rule(&self, action: Action, object: Option<&str>) -> Option<bool> {
        let list = self.lists.get(action.list())?;
        let mut exceptions = list.exceptions.iter();
        let found = object
            .and_then(|object| exceptions.find(|(values, allows)| contains(values, *allows, action, object)));
        found.map(|(_, allows)| *allows).or(list.otherwise)
    }

    /// Decides a request that belongs to no role. `object` is `None` if the action has no objects, or if the
    /// object has no principal.
    pub fn allows(&self, action: Action, object: Option<&str>) -> bool {
        self.allows_in(action, object, std::iter::empty::<&str>())
    }

    /// Decides a request about a task, a framework or resources with these roles. Teams count only if they
    /// cover all of them.
    pub fn allows_in(
        &self,
        action: Action,
        object: Option<&str>,
        roles: impl IntoIterator<Item: AsRef<str>>,
    ) -> bool {
        let has_right = || {
            let mut roles = roles.into_iter();
            let allows = |role: Option<&str>| self.rights.allows(action, object, role);
            allows(roles.next().as_ref().map(AsRef::as_ref)) && roles.all(|role| allows(Some(role.as_ref())))
        };
        self.by_rule(action, object).unwrap_or_else(|| self.permissive || has_right())
    }

    /// Returns true if the action is allowed for all objects.
    pub fn allows_all(&self, action: Action) -> bool {
        let exceptions = self.lists.get(action.list()).into_iter().flat_map(|list| &list.exceptions);
        self.allows(action, None) && exceptions.into_iter().all(|(_, allows)| *allows)
    }

    /// Like [`Permissions::allows`], with an error that names the list and the object.
    pub fn check(&self, action: Action, object: Option<&str>) -> Result<(), Denied> {
        self.check_in(action, object, std::iter::empty::<&str>())
    }

    /// Like [`Permissions::allows_in`], with an error that names the list and the object.
    pub fn check_in(
        &self,
        action: Action,
        object: Option<&str>,
        roles: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<(), Denied> {
        if self.allows_in(action, object, roles) {
            return Ok(());
        }
        Err(Denied { action, object: object.map(|object| object.chars().take(255).collect()) })
    }

    /// Returns true if requests are allowed unless a rule denies them.
    pub fn is_permissive(&self) -> bool {
        self.permissive
    }

    /// Describes the rules that make a difference for the caller, one per item, such as
    /// `run_tasks: allows nobody`.
    pub fn describe_rules(&self) -> Vec<String> {
        let verb = |allows: bool| if allows { "allows" } else { "denies" };
        let mut rules = Vec::new();
        for (name, list) in &self.lists {
            for (objects, allows) in &list.exceptions {
                rules.push(format!(
                    "{name}: {} {}",
                    verb(*allows),
                    objects.iter().cloned().collect::<Vec<_>>().join(", ")
                ));
            }
            let rest = if list.exceptions.is_empty() { "all" } else { "all others" };
            let otherwise =
                list.otherwise.filter(|allows| *allows != self.permissive || !self.rights.teams.is_empty());
            rules.extend(otherwise.map(|allows| format!("{name}: {} {rest}", verb(allows))));
        }
        rules
    }

    /// Returns true if the caller sees tasks and executors without their variables.
    pub fn hides_variables(&self) -> bool {
        self.rights.read_access == Some(ReadAccess::Cluster)
    }

    /// Returns the permissions at an agent. Agents cannot hide variables, so read-only users get only their
    /// metrics.
    pub fn at_agent(&self) -> Self {
        let mut permissions = self.clone();
        permissions.rights.read_access = self.rights.read_access.map(|_| ReadAccess::Metrics);
        permissions
    }

    /// Returns the permissions without the right to the user's own account.
    pub fn without_unix_user(&self) -> Self {
        let mut permissions = self.clone();
        permissions.rights.unix_user = None;
        permissions
    }

    /// Returns true if these permissions differ from `earlier` at most by further teams, or a first account.
    pub fn extends(&self, earlier: &Self) -> bool {
        self.permissive == earlier.permissive
            && self.lists == earlier.lists
            && self.rights.read_access == earlier.rights.read_access
            && (earlier.rights.unix_user.is_none() || earlier.rights.unix_user == self.rights.unix_user)
            && earlier.rights.teams.iter().all(|team| self.rights.teams.contains(team))
    }

    /// Returns true for the result of [`Permissions::only_diagnosis`].
    pub fn is_only_diagnosis(&self) -> bool {
        self.is_only_diagnosis
    }

    /// Returns the permissions without all actions that change or start something, or that read files.
    pub fn only_diagnosis(mut self) -> Self {
        self.is_only_diagnosis = true;
        for action in Action::ALL.iter().filter(|action| !action.is_diagnosis()) {
            self.lists.insert(
                action.list().to_owned(),
                Decisions { exceptions: Vec::new(), otherwise: Some(false) },
            );
        }
        self
    }
}

/// Returns the name under which ACLs know the user of a framework, executor or task.
pub fn effective_user(user: &str) -> &str {
    if user.is_empty() { USER_DEFAULT } else { user }
}

/// A request that the ACLs do not allow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Denied {
    /// The denied action.
    pub action: Action,
    /// The beginning of its object.
    pub object: Option<String>,
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Not authorized: the ACL '{}' does not allow this", self.action.list())?;
        if let Some(object) = &self.object {
            write!(f, " ({}: '{}')", self.action.objects(), object.escape_debug())?;
        }
        if self.object.as_deref().is_some_and(|object| is_borrowing(self.action, object)) {
            return f.write_str(
                "; an administrator allows preemptible work with `mesarch team add TEAM --preemptible`, or \
                 with a rule that names this role",
            );
        }
        f.write_str(", and neither does a team of yours; an administrator can change both, and `mesarch whoami` shows your rights")
    }
}
