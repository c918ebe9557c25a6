//! The implemented calls and endpoints in `conformance/surface/`, from every kind of caller, in every
//! protocol.
//!
//! A request that needs a list of the ACLs is sent by a stranger, with a wrong token, by a user with all
//! lists but this one, by a user with only this list, and by an administrator. Any other request must show
//! nothing of a running task to a user without permissions. A member of another team than that of the task
//! gets the same decisions as that user.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::framework;
use mesarch_client::scheduler::{Options, Scheduler};
use mesarch_client::{ContentType, MachineRole};
use mesarch_mesos_api::codec;
use mesarch_proto::mesos::v1::{agent, executor, master, scheduler};
use mesarch_proto::{admin, security};
use mesarch_testkit::Cluster;
use mesarch_types::acl::Action;
use prost::Message;
use serde_json::{Value, json};

use super::matrix::{Case, Decision, Matrix, NOBODY, OUTSIDER, Protocol};
use super::{access_with, administer, administer_with, agent_id, secure};
use crate::conformance::surface::rows;
use crate::support::long_running_task::LongRunningTask;

/// Name of the framework. The id of its task begins with it.
const HIDDEN: &str = "hidden-work";

const JSON: Protocol = Protocol::Http("application/json");
const PROTOBUF: Protocol = Protocol::Http("application/x-protobuf");

/// Requests that need no credential.
const OPEN: &str = "/nothing /health /redirect /redirect/more /version /help /system/stats.json";

/// Requests that every user may send. The response is filtered, or contains nothing about frameworks.
const OF_EVERY_USER: &str = "\
    UNKNOWN GET_HEALTH GET_VERSION GET_LOGGING_LEVEL GET_STATE GET_AGENTS GET_AGENT GET_FRAMEWORKS GET_EXECUTORS GET_OPERATIONS \
    GET_TASKS GET_ROLES GET_MASTER GET_WEIGHTS GET_QUOTA GET_CONTAINERS GET_RESOURCE_PROVIDERS SUBSCRIBE \
    /state /state-summary /frameworks /slaves /tasks /roles /quota /weights /v1/members /registrar(1)/registry \
    /v1/discovery/traefik /v1/discovery/prometheus \
    master:/ master:LIST_FILES master:READ_FILE master:/files/browse master:/files/read master:/files/download";

/// The list of the ACLs that each of the other requests needs.
const LISTS: &[(&str, &str)] = &[
    ("view_flags", "GET_FLAGS /flags"),
    ("get_endpoints", "GET_METRICS /metrics /metrics/snapshot /logging/toggle /files/debug"),
    ("get_endpoints", "/containers /monitor/statistics /containerizer/debug /v1/discovery/machines"),
    ("set_log_level", "SET_LOGGING_LEVEL"),
    ("access_sandboxes", "LIST_FILES READ_FILE /files/browse /files/read /files/download"),
    ("update_weights", "UPDATE_WEIGHTS PUT/weights"),
    ("update_quotas", "UPDATE_QUOTA SET_QUOTA REMOVE_QUOTA POST/quota DELETE/quota/surface"),
    ("reserve_resources", "RESERVE_RESOURCES POST/reserve"),
    ("unreserve_resources", "UNRESERVE_RESOURCES POST/unreserve"),
    ("create_volumes", "CREATE_VOLUMES POST/create-volumes"),
    ("destroy_volumes", "DESTROY_VOLUMES POST/destroy-volumes"),
    ("resize_volumes", "GROW_VOLUME SHRINK_VOLUME"),
    ("get_maintenance_schedules", "GET_MAINTENANCE_SCHEDULE /maintenance/schedule"),
    ("get_maintenance_statuses", "GET_MAINTENANCE_STATUS /maintenance/status"),
    ("update_maintenance_schedules", "UPDATE_MAINTENANCE_SCHEDULE POST/maintenance/schedule"),
    ("start_maintenances", "START_MAINTENANCE POST/machine/down"),
    ("stop_maintenances", "STOP_MAINTENANCE POST/machine/up"),
    ("deactivate_agents", "DEACTIVATE_AGENT"),
    ("reactivate_agents", "REACTIVATE_AGENT"),
    ("drain_agents", "DRAIN_AGENT"),
    ("mark_agents_gone", "MARK_AGENT_GONE"),
    ("teardown_frameworks", "TEARDOWN POST/teardown"),
    (
        "launch_nested_containers_as_user launch_nested_containers_under_parent_with_user",
        "LAUNCH_NESTED_CONTAINER",
    ),
    (
        "launch_nested_container_sessions_as_user launch_nested_container_sessions_under_parent_with_user",
        "LAUNCH_NESTED_CONTAINER_SESSION",
    ),
    ("kill_nested_containers", "KILL_NESTED_CONTAINER KILL_CONTAINER"),
    ("wait_nested_containers", "WAIT_NESTED_CONTAINER WAIT_CONTAINER"),
    ("remove_nested_containers", "REMOVE_NESTED_CONTAINER REMOVE_CONTAINER"),
    ("attach_containers_output", "ATTACH_CONTAINER_OUTPUT"),
    ("attach_containers_input", "ATTACH_CONTAINER_INPUT"),
    ("prune_images", "PRUNE_IMAGES"),
];

impl Matrix {
    /// Adds the users `only-LISTS` and `without-LIST`, and their ACLs.
    async fn new(cluster: Cluster, framework: &str) -> Result<Self> {
        let mut users = BTreeMap::from([(NOBODY.to_owned(), Vec::new())]);
        for (lists, _) in LISTS {
            users.insert(only(lists), lists.split(' ').collect());
            for missing in lists.split(' ') {
                let others = Action::ALL.iter().map(|action| action.list()).filter(|list| *list != missing);
                users.insert(format!("without-{missing}"), others.collect());
            }
        }
        let mut acls = json!({"permissive": false});
        for action in Action::ALL {
            let allowed = users.iter().filter(|(_, lists)| lists.contains(&action.list()));
            let allowed: Vec<_> = allowed.map(|(user, _)| user).collect();
            acls[action.list()] =
                json!([{"principals": {"values": allowed}, action.objects(): {"type": "ANY"}}]);
        }
        administer_with(&cluster, &["acl", "set"], &acls.to_string()).await?;
        let mut tokens = BTreeMap::new();
        for user in users.into_keys() {
            tokens.insert(user.clone(), administer(&cluster, &["user", "add", &user]).await?);
        }
        tokens.insert("root".to_owned(), administer(&cluster, &["user", "add", "root", "--admin"]).await?);
        administer(&cluster, &["team", "add", "others", "--agent-network"]).await?;
        tokens.insert(
            OUTSIDER.to_owned(),
            administer(&cluster, &["user", "add", OUTSIDER, "--team", "others"]).await?,
        );
        // A token of an existing user with another secret. Each use counts as a failed login.
        tokens.insert("forger".to_owned(), format!("{}A", tokens["root"]));
        Ok(Self { cluster, tokens, hidden: [HIDDEN.to_owned(), framework.to_owned()] })
    }
}

fn only(lists: &str) -> String {
    format!("only-{}", lists.replace(' ', "+"))
}

/// Returns the callers of a request, and their decisions. The administrator comes before the user without
/// permissions, so that the response is in the cache.
fn callers(needed: Option<&str>, is_for_users: bool) -> Vec<(Option<String>, Decision)> {
    use Decision::{Allowed, Forbidden, Unauthenticated};
    let user = |name: &str, decision| (Some(name.to_owned()), decision);
    let mut callers = vec![(None, Unauthenticated), user("forger", Unauthenticated)];
    for list in needed.iter().flat_map(|lists| lists.split(' ')) {
        callers.push(user(&format!("without-{list}"), Forbidden));
    }
    callers.extend(needed.map(|lists| user(&only(lists), Allowed)));
    callers.push(user("root", Allowed));
    callers.extend(needed.is_none().then(|| user(NOBODY, if is_for_users { Allowed } else { Forbidden })));
    callers.push(user(OUTSIDER, if is_for_users { Allowed } else { Forbidden }));
    callers
}

/// The first valid example of each operator call, in all protocols. `fill` replaces the placeholders of the
/// table.
fn calls(fill: &impl Fn(&str) -> String) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    let mut seen = BTreeSet::new();
    for row in rows("calls.tsv") {
        let name = &row["call"];
        let is_for_agent = row["api"] == "agent";
        let is_served = name == "UNKNOWN" || !["501", "415"].contains(&row["status"].as_str());
        if !(is_for_agent || row["api"] == "master")
            || !is_served
            || !seen.insert((is_for_agent, name.clone()))
        {
            continue;
        }
        let mut call: Value = serde_json::from_str(&fill(&row["body"]))?;
        call["type"] = name.as_str().into();
        let json = call.to_string().into_bytes();
        let protobuf = if is_for_agent {
            to_protobuf::<agent::Call>(&json)
        } else {
            to_protobuf::<master::Call>(&json)
        }?;
        let method = match (is_for_agent, name.as_str()) {
            (true, "LAUNCH_NESTED_CONTAINER_SESSION" | "ATTACH_CONTAINER_OUTPUT") => None,
            (true, _) => Some("/mesarch.v1.api.AgentOperator/Submit"),
            (false, "SUBSCRIBE") => Some("/mesarch.v1.api.Operator/Subscribe"),
            (false, _) => Some("/mesarch.v1.api.Operator/Submit"),
        };
        let mut add = |protocol, path: &str, body: &[u8]| {
            cases.push(Case::post(name, is_for_agent, protocol, path, body));
        };
        add(JSON, "/api/v1", &json);
        add(PROTOBUF, "/api/v1", &protobuf);
        if let Some(method) = method {
            add(Protocol::Grpc, method, &protobuf);
        }
    }
    Ok(cases)
}

fn to_protobuf<T: mesarch_mesos_api::ApiMessage>(json: &[u8]) -> Result<Vec<u8>> {
    Ok(codec::encode(ContentType::Protobuf, &codec::decode::<T>(ContentType::Json, json)?).to_vec())
}

/// ATTACH_CONTAINER_INPUT, whose body is a stream.
fn attach_input() -> Case {
    let input = json!({"type": "CONTAINER_ID", "container_id": {"value": "inner"}});
    let record = json!({"type": "ATTACH_CONTAINER_INPUT", "attach_container_input": input}).to_string();
    let protocol = Protocol::Http("application/recordio");
    let body = format!("{}\n{record}", record.len());
    Case {
        header: Some(("message-content-type", "application/json".to_owned())),
        ..Case::post("ATTACH_CONTAINER_INPUT", true, protocol, "/api/v1", body.as_bytes())
    }
}

/// The first example of each endpoint of the v0 API.
fn endpoints(fill: &impl Fn(&str) -> String) -> Vec<Case> {
    let mut cases = Vec::new();
    let mut seen = BTreeSet::new();
    for row in rows("endpoints.tsv").into_iter().filter(|row| !row["path"].contains("/api/v1")) {
        let method = &row["method"];
        let path = &row["path"];
        let is_for_agent = row["where"] == "agent";
        let short =
            ["/master", "/slave(1)"].iter().find_map(|process| path.strip_prefix(process)).unwrap_or(path);
        let is_read = method == "GET" || OPEN.split(' ').any(|open| open == short);
        let name = if is_read { short.to_owned() } else { format!("{method}{short}") };
        if ["501", "405"].contains(&row["status"].as_str()) || !seen.insert((is_for_agent, name.clone())) {
            continue;
        }
        let [query, body] =
            ["query", "body"].map(|cell| if row[cell] == "-" { String::new() } else { fill(&row[cell]) });
        let protocol = Protocol::Http("application/x-www-form-urlencoded");
        cases.push(Case {
            name,
            is_for_agent,
            protocol,
            method: method.clone(),
            path: format!("{path}?{query}"),
            body: body.into(),
            header: None,
        });
    }
    cases
}

async fn mesos_api() -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    let task = LongRunningTask::start_in(&cluster, HIDDEN, 60.0).await?;
    let agent = cluster.agents[0].address.to_string();
    let state: Value =
        serde_json::from_slice(&cluster.access().get(MachineRole::Agent, &agent, "/state").await?.body)?;
    let executor = |key: &str| state["frameworks"][0]["executors"][0][key].as_str().context("the task runs");
    // The ids of other agents and frameworks do not exist, so that the task survives.
    let values = [
        ("{agent}", &*agent_id(&cluster, 0).await?),
        ("{other}", "missing"),
        ("{framework}", "missing"),
        ("{container}", executor("container")?),
        ("{sandbox}", executor("directory")?),
        ("exec sleep 1000", "true"),
        // Only administrators may name another principal.
        (",\"principal\":\"op\"", ""),
    ]
    .map(|(name, value)| (name, value.to_owned()));
    let fill =
        |text: &str| values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
    let matrix = Matrix::new(cluster, &task.id).await?;
    let mut wrong = Vec::new();
    let cases: Vec<Case> =
        calls(&fill)?.into_iter().chain(endpoints(&fill)).chain([attach_input()]).collect();
    ensure!(cases.len() > 200, "{} cases", cases.len());
    for case in &cases {
        let callers = match LISTS.iter().find(|(_, names)| case.is_in(names)) {
            _ if case.is_in(OPEN) => vec![(None, Decision::Allowed)],
            _ if case.is_in(OF_EVERY_USER) => callers(None, true),
            Some((lists, _)) => callers(Some(lists), false),
            None => callers(None, false),
        };
        wrong.extend(matrix.check(case, &callers).await?);
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    // The search for the hidden texts would pass on empty responses too.
    for case in cases.iter().filter(|case| case.is_in("GET_TASKS GET_STATE /state /tasks SUBSCRIBE")) {
        ensure!(
            String::from_utf8_lossy(&matrix.send(case, Some("root")).await?.1).contains(HIDDEN),
            "{case:?}"
        );
    }
    task.check_runs().await
}

/// The first example of each call of the scheduler or the executor API, in all protocols.
fn framework_calls(api: &str, fill: &impl Fn(&str) -> String) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    let mut seen = BTreeSet::new();
    let is_for_agent = api == "executor";
    for row in rows("calls.tsv").into_iter().filter(|row| row["api"] == api && row["call"] != "UNKNOWN") {
        let name = &row["call"];
        if !seen.insert(name.clone()) {
            continue;
        }
        let mut call: Value = serde_json::from_str(&fill(&row["body"]))?;
        call["type"] = name.as_str().into();
        let json = call.to_string().into_bytes();
        let (service, protobuf) = if is_for_agent {
            ("Executor", to_protobuf::<executor::Call>(&json)?)
        } else {
            ("Scheduler", to_protobuf::<scheduler::Call>(&json)?)
        };
        let method =
            format!("/mesarch.v1.api.{service}/{}", if name == "SUBSCRIBE" { "Subscribe" } else { "Submit" });
        let path = format!("/api/v1/{api}");
        for (protocol, path, body) in
            [(JSON, &path, &json), (PROTOBUF, &path, &protobuf), (Protocol::Grpc, &method, &protobuf)]
        {
            cases.push(Case::post(name, is_for_agent, protocol, path, body));
        }
    }
    Ok(cases)
}

/// Only its own user may act as a framework, even if another user knows the stream id. No user may act as an
/// executor.
async fn framework_apis() -> Result<()> {
    use Decision::{Allowed, Forbidden, Unauthenticated};
    let cluster = Cluster::start(1, 1, secure()).await?;
    let mut tokens = BTreeMap::new();
    for (user, flags) in [("owner", &[][..]), (NOBODY, &[]), ("root", &["--admin"])] {
        tokens
            .insert(user.to_owned(), administer(&cluster, &[&["user", "add", user], flags].concat()).await?);
    }
    tokens.insert("forger".to_owned(), format!("{}A", tokens["owner"]));
    let acls = json!({"permissive": false,
        "register_frameworks": [{"principals": {"values": ["owner"]}, "roles": {"type": "ANY"}}]});
    administer_with(&cluster, &["acl", "set"], &acls.to_string()).await?;
    let access = access_with(&cluster, Some(&tokens["owner"]))?;
    let scheduler =
        Scheduler::connect(Options { access, ..Options::new(cluster.addresses(), framework("owned")) })
            .await?;
    let (id, stream) = scheduler.subscription().context("subscribed")?;
    let agent = agent_id(&cluster, 0).await?;
    let fill = |text: &str| {
        text.replace("{own}", &id.value).replace("{framework}", &id.value).replace("{agent}", &agent)
    };
    let matrix = Matrix { cluster, tokens, hidden: [HIDDEN; 2].map(str::to_owned) };
    let mut wrong = Vec::new();
    let user = |name: &str, decision| (Some(name.to_owned()), decision);
    let strangers = [(None, Unauthenticated), user("forger", Unauthenticated)];

    for case in framework_calls("executor", &fill)? {
        wrong
            .extend(matrix.check(&case, &[&strangers[..], &[user("root", Unauthenticated)]].concat()).await?);
    }
    let mut cases = framework_calls("scheduler", &fill)?;
    ensure!(cases.len() >= 48, "{} cases", cases.len());
    for case in &mut cases {
        if case.name == "SUBSCRIBE" {
            wrong.extend(matrix.check(case, &strangers).await?);
            // As in Mesos, the refusal is an event.
            let (decision, body) = matrix.send(case, Some(NOBODY)).await?;
            let is_refused =
                decision == Forbidden || String::from_utf8_lossy(&body).contains("register_frameworks");
            wrong.extend((!is_refused).then(|| format!("{case:?}")));
            continue;
        }
        case.header = Some(("mesos-stream-id", stream.clone()));
        wrong.extend(matrix.check(case, &strangers).await?);
        // As in Mesos, another principal gets the status 400.
        for (other, is_refused) in [(NOBODY, true), ("root", true), ("owner", false)] {
            if other != "owner" || case.name != "TEARDOWN" {
                let (decision, body) = matrix.send(case, Some(other)).await?;
                let body = String::from_utf8_lossy(&body);
                let is_wrong = decision != Allowed || body.contains("principal 'owner'") != is_refused;
                wrong.extend(
                    is_wrong
                        .then(|| format!("{} {:?} {other}: {decision:?} {body}", case.name, case.protocol)),
                );
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    ensure!(scheduler.subscription() == Some((id, stream)), "the framework has lost its stream");
    Ok(())
}

/// Methods of our own services that every user may call.
const METHODS_OF_EVERY_USER: &str = "Status Members GetWeights GetQuota GetPriorities GetPolicy GetWhitelist GetAuthority GetCaller Summarize GetQueue List Get Resolve Complete ListEvents GetRevision GetRun ListVolumes";
/// Methods whose ACLs depend on their arguments. `mesos_api` covers their operations.
const METHODS_WITH_OBJECTS: &str = "SetWeights SetQuota Reserve Unreserve CreateVolumes DestroyVolumes Explain KillTasks RemoveFramework Change Plan RemoveVolume";

/// Returns a request that passes the validation of a method, which comes before the check of the caller.
fn valid_request(method: &str) -> Vec<u8> {
    let member = admin::Member { node: 9, raft: "h:1".to_owned(), client: "h:2".to_owned(), voter: false };
    let roles = vec![admin::RolePriority { role: "r".to_owned(), ..Default::default() }];
    match method {
        "AddMember" | "UpdateMember" => admin::AddMemberRequest { member: Some(member) }.encode_to_vec(),
        "PromoteMember" | "RemoveMember" => admin::RemoveMemberRequest { node: 1 }.encode_to_vec(),
        "SetPriorities" => admin::SetPrioritiesRequest { roles, ..Default::default() }.encode_to_vec(),
        "SetMember" => {
            security::SetMemberRequest { team: "t".to_owned(), user: NOBODY.to_owned(), is_member: true }
                .encode_to_vec()
        }
        "SetUnixUser" => security::SetUnixUserRequest { user: NOBODY.to_owned(), unix_user: "u".to_owned() }
            .encode_to_vec(),
        // The first field of these requests is a name.
        "SetPolicy" | "AddUser" | "ResetUser" | "RemoveUser" | "SetSecret" | "RemoveSecret"
        | "AddUserToken" | "RemoveUserToken" | "RemoveTeam" | "DrainAgent" | "MarkAgentGone" => {
            security::Name { name: "drf".to_owned() }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}

async fn own_services() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let tokens = BTreeMap::from([(NOBODY.to_owned(), administer(&cluster, &["user", "add", NOBODY]).await?)]);
    let matrix = Matrix { cluster, tokens, hidden: ["admin.toml", "PRIVATE KEY"].map(str::to_owned) };
    let services = [
        ("mesarch.admin.Admin", include_str!("../../../proto/mesarch/admin.proto")),
        ("mesarch.v1.cluster.Cluster", include_str!("../../../proto/mesarch/cluster.proto")),
        ("mesarch.security.Security", include_str!("../../../proto/mesarch/security.proto")),
        ("mesarch.v1.stack.Stacks", include_str!("../../../proto/mesarch/stack.proto")),
    ];
    let mut wrong = Vec::new();
    let mut count = 0;
    for (service, schema) in services {
        let lines = schema.lines().take_while(|line| *line != "}");
        for name in lines.filter_map(|line| Some(line.strip_prefix("  rpc ")?.split_once('(')?.0)) {
            let case =
                Case::post(name, false, Protocol::Grpc, &format!("/{service}/{name}"), &valid_request(name));
            let decision =
                if case.is_in(METHODS_OF_EVERY_USER) { Decision::Allowed } else { Decision::Forbidden };
            let mut callers = vec![(None, Decision::Unauthenticated)];
            callers.extend((!case.is_in(METHODS_WITH_OBJECTS)).then(|| (Some(NOBODY.to_owned()), decision)));
            wrong.extend(matrix.check(&case, &callers).await?);
            count += 1;
        }
    }
    ensure!(count >= 47 && wrong.is_empty(), "{count} methods: {}", wrong.join("\n"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn each_call_of_mesos_needs_its_acl_in_every_protocol() {
    mesos_api().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_administrators_manage_masters_backups_and_users() {
    own_services().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_its_own_user_acts_as_a_framework_and_no_user_as_an_executor() {
    framework_apis().await.unwrap();
}
