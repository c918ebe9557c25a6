//! Records the changes of operators in the audit trail.
//!
//! The texts are part of the replicated state, so a change of their wording needs a new feature level.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
};

use mesarch_types::{
    AgentId, Conversion, Quantities, Role,
    data::VolumeId,
    issuer::{Grant, Rule},
    team::ReadAccess,
    text::service_of_one_off,
};

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{AuditSubject, Audited, ChangeStack, Command, SecurityChange, StackChange},
    machine::State,
    model::{
        AUDIT_RECORDS_MAX, AUDIT_RECORDS_OF_USERS_MAX, AUDIT_RECORDS_PER_USER_MAX, AuditRecord, DrainState,
        EXEC_ACTION, EXEC_RECORDS_MAX, MachineId, MachineMode, Origin, Security, User, Verifier,
    },
    outcome::{CommandRejection, Outcome},
};

/// Maximum length of each text of a record, in bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// The value of something that does not exist.
const NONE: &str = "none";

impl ApplyContext<'_> {
    pub(crate) fn audited(&mut self, c: Audited) -> Result<Outcome, CommandRejection> {
        let is_limited = self.state.security.is_limited(&c.origin.principal);
        let (action, object, (before, after), outcome) = match c.subject {
            AuditSubject::Note { action, object, values } => (action, object, values, Outcome::Done),
            AuditSubject::Once(command) if is_recorded(self.state, &c.origin, &command) => {
                return Ok(Outcome::Done);
            }
            AuditSubject::Command(command) | AuditSubject::Once(command) => {
                let before = describe(self.state, &command);
                let outcome = self.dispatch(Command::clone(&command))?;
                if matches!(outcome, Outcome::Denied(_) | Outcome::Refused(_)) {
                    return Ok(outcome);
                }
                let values = (before.value, describe(self.state, &command).value);
                (before.action.to_owned(), before.object, values, outcome)
            }
        };

        let is_of_user = is_limited && action != EXEC_ACTION;
        let [before, after] = from_first_difference(changed_lines([before, after]));
        let [object, before, after] = [object, before, after].map(shortened);
        let epoch = self.epoch();
        let at = self.at.wall;
        let record =
            Arc::new(AuditRecord { epoch, at, origin: c.origin, action, object, before, after, is_of_user });

        if let Some(position) = replaced_by(&self.state.audit, &record) {
            self.state.audit.remove(position);
        }
        self.state.audit.push_back(record.clone());
        self.change(Change::Audited(record));
        Ok(outcome)
    }
}

/// Returns the position of the record that must make room for a new one.
fn replaced_by(trail: &imbl::Vector<Arc<AuditRecord>>, new: &AuditRecord) -> Option<usize> {
    let within_share = if new.action == EXEC_ACTION {
        replaced_exec_record(trail, new)
    } else if new.is_of_user {
        replaced_user_record(trail, new)
    } else {
        None
    };
    if within_share.is_some() {
        return within_share;
    }

    if trail.len() >= AUDIT_RECORDS_MAX { Some(0) } else { None }
}

/// Applies the limit for the records of one user, then the limit for all users.
fn replaced_user_record(trail: &imbl::Vector<Arc<AuditRecord>>, new: &AuditRecord) -> Option<usize> {
    let is_own = |record: &AuditRecord| record.is_of_user && record.origin.principal == new.origin.principal;
    oldest_at_limit(trail, AUDIT_RECORDS_PER_USER_MAX, is_own)
        .or_else(|| oldest_at_limit(trail, AUDIT_RECORDS_OF_USERS_MAX, |record| record.is_of_user))
}

/// Applies the limits for the records of `mesarch exec`: per user on an agent, per agent, and in total.
fn replaced_exec_record(trail: &imbl::Vector<Arc<AuditRecord>>, new: &AuditRecord) -> Option<usize> {
    let [per_user_max, per_agent_max, total_max] = EXEC_RECORDS_MAX;
    let is_exec = |record: &AuditRecord| record.action == EXEC_ACTION;
    let is_on_agent = |record: &AuditRecord| is_exec(record) && exec_agent(record) == exec_agent(new);
    let is_own =
        |record: &AuditRecord| is_on_agent(record) && record.origin.principal == new.origin.principal;

    if let Some(position) = oldest_at_limit(trail, per_user_max, is_own) {
        return Some(position);
    }
    if let Some(position) = oldest_at_limit(trail, per_agent_max, is_on_agent) {
        return Some(position);
    }

    let is_full = oldest_at_limit(trail, total_max, is_exec).is_some();
    if is_full { oldest_of_busiest(trail) } else { None }
}

/// Returns the agent id in a record of `mesarch exec`, without the host name, which the agent can change.
fn exec_agent(record: &AuditRecord) -> Option<&str> {
    record.object.rsplit_once(' ').map(|(id, _)| id)
}

/// Returns the position of the oldest record that `counts`, if at least `limit` records do.
fn oldest_at_limit(
    trail: &imbl::Vector<Arc<AuditRecord>>,
    limit: usize,
    counts: impl Fn(&AuditRecord) -> bool,
) -> Option<usize> {
    let mut counted = trail.iter().enumerate().filter(|(_, record)| counts(record));
    let (oldest, _) = counted.next()?;
    let is_at_limit = counted.nth(limit - 2).is_some();
    if is_at_limit { Some(oldest) } else { None }
}

/// Returns the position of the oldest record of `mesarch exec` among those of the users who have the most.
fn oldest_of_busiest(trail: &imbl::Vector<Arc<AuditRecord>>) -> Option<usize> {
    let mut users = BTreeMap::new();
    for (position, record) in trail.iter().enumerate().filter(|(_, record)| record.action == EXEC_ACTION) {
        let (count, _) = users.entry(&record.origin.principal).or_insert((0_usize, position));
        *count += 1;
    }

    users
        .into_values()
        .max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest)))
        .map(|(_, oldest)| oldest)
}

fn is_recorded(state: &State, origin: &Origin, command: &Command) -> bool {
    let Description { action, object, .. } = describe(state, command);
    let object = shortened(object);
    state.audit.iter().any(|record| {
        let is_same_request =
            record.origin.request == origin.request && record.origin.principal == origin.principal;
        is_same_request && record.action == action && record.object == object
    })
}

/// Removes the lines that both values have, if one has several lines.
fn changed_lines(values: [String; 2]) -> [String; 2] {
    if !values.iter().any(|value| value.contains('\n')) {
        return values;
    }

    let [before, after] = &values;
    [lines_only_in(before, after), lines_only_in(after, before)]
}

fn lines_only_in(text: &str, other: &str) -> String {
    let other_lines: BTreeSet<_> = other.lines().collect();
    let lines: Vec<_> = text.lines().filter(|line| !other_lines.contains(line)).collect();
    lines.join("\n")
}

/// Removes the common beginning of two long values, so that their difference survives [`shortened`].
fn from_first_difference(values: [String; 2]) -> [String; 2] {
    /// Part of the common beginning that is kept, in bytes.
    const CONTEXT_BYTES: usize = TEXT_BYTES_MAX / 4;
    let common = values[0].bytes().zip(values[1].bytes()).take_while(|(one, other)| one == other).count();
    if common < TEXT_BYTES_MAX - CONTEXT_BYTES || values.iter().all(|value| value.len() <= TEXT_BYTES_MAX) {
        return values;
    }
    values.map(|value| format!("…{}", &value[value.floor_char_boundary(common - CONTEXT_BYTES)..]))
}

fn shortened(text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
    } else {
        text
    }
}

/// The objects of a command, and their value in one state.
struct Description {
    action: &'static str,
    object: String,
    value: String,
}

impl Description {
    fn new(action: &'static str, object: impl Display, value: impl Display) -> Self {
        Self { action, object: object.to_string(), value: value.to_string() }
    }

    /// Describes several objects. The values have the order of the objects.
    fn of_all<O: Display, V: Display>(action: &'static str, items: impl Iterator<Item = (O, V)>) -> Self {
        let (objects, values): (Vec<_>, Vec<_>) = items.take(TEXT_BYTES_MAX).unzip();
        Self::new(action, list(objects), list(values))
    }
}

/// Joins items, but not many more than fit into a record.
fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.into_iter().take(TEXT_BYTES_MAX).map(|item| item.to_string()).collect();
    if items.is_empty() { NONE.to_owned() } else { items.join(", ") }
}

fn describe(state: &State, command: &Command) -> Description {
    let of_agent = |action, id| Description::new(action, agent_name(state, id), agent_status(state, id));
    let of_machines = |action, machines: &[MachineId]| {
        Description::of_all(action, machines.iter().map(|machine| (machine, machine_mode(state, machine))))
    };

    match command {
        Command::DrainAgent(c) => of_agent("drain_agent", &c.agent),
        Command::DeactivateAgent(c) => of_agent("deactivate_agent", &c.agent),
        Command::ReactivateAgent(c) => of_agent("reactivate_agent", &c.agent),
        Command::MarkAgentGone(c) => of_agent("mark_agent_gone", &c.agent),
        Command::StartMaintenance(c) => of_machines("start_maintenance", &c.machines),
        Command::StopMaintenance(c) => of_machines("stop_maintenance", &c.machines),
        Command::SetSchedule(_) => {
            let scheduled = state.machines().map(|(machine, _)| machine);
            Description::new("update_maintenance_schedule", "schedule", list(scheduled))
        }
        Command::Teardown(c) => match state.framework(&c.framework) {
            Some(framework) => Description::new(
                "teardown",
                format!("{} ({})", framework.id, framework.spec.name),
                format!("{} tasks", framework.tasks.len()),
            ),
            None => Description::new("teardown", &c.framework, "removed"),
        },
        Command::KillTasks(c) => {
            let condition = |id| match state.task(&c.framework, id) {
                Some(task) if !task.state.is_terminal() && task.kill.is_some() => "killing",
                Some(task) if !task.state.is_terminal() => "live",
                _ => "ended",
            };
            let mut all = Description::of_all("kill_task", c.tasks.iter().map(|(id, _)| (id, condition(id))));
            all.object = format!("{} ({})", c.framework, all.object);
            all
        }
        Command::ConvertResources(c) => {
            let reserved = state
                .agent(&c.agent)
                .map(|agent| agent.total().filter(|resource| resource.reserved_role().is_some()));
            let value = reserved
                .filter(|reserved| !reserved.is_empty())
                .map_or(NONE.to_owned(), |reserved| reserved.to_string());
            Description::new(conversion_name(&c.conversion), agent_name(state, &c.agent), value)
        }
        Command::ChangeStack(c) => describe_stack(state, c),
        Command::ForgetVolume(c) => Description::new(
            "remove_volume",
            format!("{} on {}", c.volume, state.host_of(&c.agent)),
            agent_of_volume(state, &c.volume).as_deref().unwrap_or(NONE),
        ),
        Command::Secure(change) => describe_security(&state.security, change),
        _ => describe_allocation(state, command),
    }
}

fn describe_stack(state: &State, c: &ChangeStack) -> Description {
    if matches!(c.change, StackChange::Create { is_detached_run: true, .. })
        && state.level() >= crate::LEVEL_2
    {
        return Description::new("submit_job", &c.stack, "");
    }

    let Some(stack) = state.stack(&c.stack) else { return Description::new("deploy_stack", &c.stack, NONE) };
    let condition = if stack.is_removing {
        ", removing"
    } else if stack.pause.is_some() {
        ", paused"
    } else {
        ""
    };
    let whole = format!("revision {}{condition}", stack.revision());
    let of_part = |action, part: &str, value: Option<String>| {
        Description::new(action, format!("{}/{part}", c.stack), value.as_deref().unwrap_or(NONE))
    };
    let runs = |job| {
        stack.services.get(job).map(|job| list(job.active_runs().map(|run| format!("run {}", run.number))))
    };
    let activity = |name: &str| {
        stack
            .services
            .get(name)
            .map(|service| if service.is_stopped { "stopped" } else { "started" }.to_owned())
    };

    match &c.change {
        StackChange::Create { .. } | StackChange::Deploy(_) => {
            Description::new("deploy_stack", &c.stack, whole)
        }
        StackChange::Pause(_) => Description::new("pause_stack", &c.stack, whole),
        StackChange::Resume => Description::new("resume_stack", &c.stack, whole),
        StackChange::Remove => Description::new("remove_stack", &c.stack, whole),
        StackChange::Restart(name, _) => of_part("restart_service", name, Some(whole)),
        StackChange::Scale(name, _) => of_part(
            "scale_service",
            name,
            stack.services.get(name).map(|service| service.replicas.to_string()),
        ),
        StackChange::RunJob(request) => of_part("run_job", &request.summary(), runs(&request.service)),
        StackChange::RunOnce(request) => {
            let jobs = stack.services.keys().filter(|job| service_of_one_off(job) == Some(&request.service));
            of_part("run_command", &request.summary(), Some(list(jobs.cloned())))
        }
        StackChange::Stop(name) => of_part("stop_service", name, activity(name)),
        StackChange::Start(name) => of_part("start_service", name, activity(name)),
        StackChange::StopRuns(job, _) => of_part("stop_job", job, runs(job)),
        StackChange::AssignVolume(volume, _) => {
            of_part("assign_volume", volume.as_str(), agent_of_volume(state, volume))
        }
    }
}

fn agent_of_volume(state: &State, volume: &VolumeId) -> Option<String> {
    Some(agent_name(state, state.volume(volume)?.location.agent()?))
}

/// Names the policy. Two versions of a script usually have the same name, so a checksum follows it.
fn policy(state: &State) -> String {
    match state.policy_script() {
        Some(script) => {
            let checksum = xxhash_rust::xxh3::xxh3_64(script.source.as_bytes()) as u32;
            format!("{} (checksum {checksum:08x})", state.policy())
        }
        None => state.policy().to_owned(),
    }
}

fn describe_allocation(state: &State, command: &Command) -> Description {
    match command {
        Command::SetWeights(c) => {
            let weight = |role| thousandths(state.weight(role).thousandths().into());
            Description::of_all("update_weights", c.weights.iter().map(|(role, _)| (role, weight(role))))
        }
        Command::SetQuota(c) => Description::of_all(
            "update_quota",
            c.quotas.iter().map(|new| (new.role(), quota(state, new.role()))),
        ),
        Command::SetPriorities(c) => {
            let policy = &state.allocation_settings;
            let roles = c.roles.iter().map(|(role, _)| (role.as_str(), policy.role_priorities.get(role)));
            let frameworks =
                c.frameworks.iter().map(|(id, _)| (id.as_str(), policy.framework_priorities.get(id)));
            let all = roles
                .chain(frameworks)
                .map(|(name, priority)| (name, priority.map_or(0, |priority| priority.get())));
            Description::of_all("set_priorities", all)
        }
        Command::SetWhitelist(_) => Description::new(
            "set_whitelist",
            "whitelist",
            state.whitelist().map_or("all hosts".to_owned(), list),
        ),
        Command::SetPolicy(_) | Command::SetPolicyScript(_) => {
            Description::new("set_policy", "allocation policy", policy(state))
        }
        _ => Description::new("other", "", ""),
    }
}

fn describe_security(security: &Security, change: &SecurityChange) -> Description {
    let generation = security
        .authority
        .as_ref()
        .map_or(NONE.to_owned(), |authority| format!("generation {}", authority.generation));
    let user = |name: &String| security.users.get(name).map_or(NONE.to_owned(), |user| describe_user(user));
    let team = |name: &String| describe_team(security, name);
    let token = |id: &String| describe_join_token(security, id);
    let secret = |name: &String| describe_secret(security, name);
    let issuer = |name: &String| describe_issuer(security, name);
    let role = |is_master| if is_master { "master" } else { "agent" };

    match change {
        SecurityChange::Initialize { .. } => Description::new("create_ca", "CA", generation),
        SecurityChange::SetAuthority(new) if new.previous.is_some() => {
            Description::new("rotate_ca", "CA", generation)
        }
        SecurityChange::SetAuthority(_) => Description::new("retire_previous_ca", "CA", generation),
        SecurityChange::AddUsers(users) => {
            Description::of_all("add_user", users.iter().map(|(name, _)| (name, user(name))))
        }
        SecurityChange::AddInheritingUsers(users) => {
            Description::of_all("add_inheriting_user", users.iter().map(|(name, _)| (name, user(name))))
        }
        SecurityChange::ResetUser(name, _) => Description::new("reset_user", name, user(name)),
        SecurityChange::RemoveUser(name) => Description::new("remove_user", name, user(name)),
        SecurityChange::AddCredential(name, _) => Description::new("add_user_token", name, user(name)),
        SecurityChange::RemoveCredential(name, id) => {
            Description::new("remove_user_token", id, format!("{name}: {}", user(name)))
        }
        SecurityChange::AddIssuer(name, _) => Description::new("add_issuer", name, issuer(name)),
        SecurityChange::RemoveIssuer(name) => Description::new("remove_issuer", name, issuer(name)),
        SecurityChange::AddRule(name, rule) => {
            let mut rules = security.issuers.get(name).into_iter().flat_map(|issuer| issuer.rules.values());
            let value = rules.find(|known| *known == rule).map_or(NONE.to_owned(), describe_rule);
            Description::new("add_issuer_rule", name, value)
        }
        SecurityChange::RemoveRule(number) => {
            let value = security.rule(*number).map(|(name, rule)| format!("{name}: {}", describe_rule(rule)));
            Description::new("remove_issuer_rule", number, value.as_deref().unwrap_or(NONE))
        }
        SecurityChange::SignIn { user: name, sign_in, .. } => {
            Description::new("sign_in", format!("{} of {}", sign_in.subject, sign_in.issuer), user(name))
        }
        SecurityChange::PruneSignIns => Description::new("prune_sign_ins", "users", ""),
        SecurityChange::EndSessions(name) => Description::new("sign_out", name, ""),
        SecurityChange::AddTeam { name, .. } => Description::new("add_team", name, team(name)),
        SecurityChange::AddInheritingTeam { name, .. } => {
            Description::new("add_inheriting_team", name, team(name))
        }
        SecurityChange::SetPublishing(name, _)
        | SecurityChange::SetAgentNetwork(name, _)
        | SecurityChange::SetBorrowing(name, _) => Description::new("change_team", name, team(name)),
        SecurityChange::RemoveTeam(name) => Description::new("remove_team", name, team(name)),
        SecurityChange::SetMember { user: name, is_member, .. } => {
            Description::new(if *is_member { "join_team" } else { "leave_team" }, name, user(name))
        }
        SecurityChange::SetUnixUser(name, _) => {
            let account = security.unix_users.get(name).map_or(NONE, String::as_str);
            Description::new("set_unix_user", name, account)
        }
        SecurityChange::RevokeAgentKey(key) => {
            let key = security.agent_keys.get(key);
            let is_valid = key.is_some_and(|key| key.revocation.is_none());
            Description::new(
                "revoke_agent_key",
                key.map_or(NONE, |key| &key.host),
                if is_valid { "valid" } else { "revoked" },
            )
        }
        SecurityChange::SetAcls(_) => {
            let text = security.acls.as_ref().map(|acls| acls.lines().join("\n"));
            Description::new("set_acls", "ACLs", text.as_deref().unwrap_or(NONE))
        }
        SecurityChange::CreateJoinToken { id, is_for_masters, .. } => {
            Description::new("create_token", format!("{id} ({})", role(*is_for_masters)), token(id))
        }
        SecurityChange::RemoveJoinToken(id) => Description::new("remove_token", id, token(id)),
        SecurityChange::Join { token: id, nonce, name, .. } => {
            let value = id.as_ref().map_or("certificate from before a restore".to_owned(), token);
            Description::new("join", format!("{name} ({})", role(nonce.is_none())), value)
        }
        SecurityChange::BindMasterKey(node, _) => Description::new(
            "bind_master_key",
            node,
            if security.master_keys.contains_key(node) { "bound" } else { NONE },
        ),
        SecurityChange::RetireNodeId(node) => Description::new(
            "retire_node_id",
            node,
            if security.is_retired(*node) { "retired" } else { "usable" },
        ),
        SecurityChange::SetSecret(name, _) => Description::new("set_secret", name, secret(name)),
        SecurityChange::RemoveSecret(name) => Description::new("remove_secret", name, secret(name)),
    }
}

fn describe_team(security: &Security, name: &str) -> String {
    let Some(team) = security.teams.get(name) else { return NONE.to_owned() };
    let publishing = if team.may_publish { ", may publish" } else { "" };
    let network = if team.may_use_agent_network { ", may use the agent's network" } else { "" };
    let borrowing = if team.may_borrow { ", may borrow" } else { "" };
    format!("Unix user {}{publishing}{network}{borrowing}", team.unix_user)
}

fn describe_join_token(security: &Security, id: &str) -> String {
    match security.join_tokens.get(id) {
        Some(token) => format!("token {id}: {} uses left", token.uses_left),
        None => format!("token {id}: {NONE}"),
    }
}

fn describe_secret(security: &Security, name: &str) -> String {
    let Some(secret) = security.secrets.get(name) else { return NONE.to_owned() };
    format!("version {}", secret.version)
}

fn describe_issuer(security: &Security, name: &str) -> String {
    let Some(issuer) = security.issuers.get(name) else { return NONE.to_owned() };
    format!("{} for {}", issuer.url, issuer.audience)
}

fn describe_rule(rule: &Rule) -> String {
    let claims = list(rule.claims.iter().map(|(name, value)| format!("{name}={value}")));
    match &rule.grant {
        Grant::Team(team) => format!("member of {team} if {claims}"),
        Grant::ReadOnly => format!("read-only user if {claims}"),
        Grant::Admin => format!("administrator if {claims}"),
    }
}

fn describe_user(user: &User) -> String {
    let kind = match user.read_access {
        _ if user.is_admin => "administrator",
        Some(ReadAccess::Cluster) => "read-only user",
        Some(ReadAccess::Metrics) => "reader of metrics",
        None => "user",
    };
    let credentials = user.credentials.iter().map(|credential| match credential.verifier {
        Verifier::Token { .. } => format!("token {}", credential.id()),
        Verifier::Password(_) => "a password".to_owned(),
    });
    let teams = if user.teams.is_empty() { String::new() } else { format!(" of {}", list(&user.teams)) };
    format!("{kind}{teams} with {}", list(credentials))
}

fn agent_name(state: &State, id: &AgentId) -> String {
    let agent = state.remembered_agent(id);
    agent.map_or(id.to_string(), |agent| format!("{id} ({})", agent.spec.hostname))
}

fn agent_status(state: &State, id: &AgentId) -> &'static str {
    let Some(agent) = state.remembered_agent(id) else {
        return "gone";
    };
    match agent.administration.drain.map(|drain| drain.state) {
        Some(DrainState::Draining) => "draining",
        Some(DrainState::Drained) => "drained",
        None if agent.administration.deactivated => "deactivated",
        None if state.agent(id).is_none() => "unreachable",
        None => "active",
    }
}

fn machine_mode(state: &State, machine: &MachineId) -> &'static str {
    match state.maintenance.machines.get(machine).map(|machine| machine.mode) {
        Some(MachineMode::Draining) => "scheduled",
        Some(MachineMode::Down) => "down",
        None => "up",
    }
}

fn conversion_name(conversion: &Conversion) -> &'static str {
    match conversion {
        Conversion::Reserve(_) | Conversion::Rereserve { .. } => "reserve_resources",
        Conversion::Unreserve(_) => "unreserve_resources",
        Conversion::Create(_) => "create_volumes",
        Conversion::Destroy(_) => "destroy_volumes",
        Conversion::Grow { .. } => "grow_volume",
        Conversion::Shrink { .. } => "shrink_volume",
    }
}

fn quota(state: &State, role: &Role) -> String {
    let Some(quota) = state.quota(role) else { return NONE.to_owned() };
    format!("guarantees {} limits {}", amounts(quota.guarantees()), amounts(quota.limits()))
}

fn amounts(quantities: &Quantities) -> String {
    let items: Vec<_> = quantities.iter().map(|(name, amount)| format!("{name}:{amount}")).collect();
    if items.is_empty() { NONE.to_owned() } else { items.join(";") }
}

fn thousandths(amount: u128) -> String {
    format!("{}.{:03}", amount / 1000, amount % 1000).trim_end_matches('0').trim_end_matches('.').to_owned()
}
