//! `mesarch get`: lists the objects of a cluster as a table or as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::ValueEnum;
use futures::StreamExt;
use mesarch_client::{Access, MachineRole};
use mesarch_proto::admin::{Member, MemberHealth, StatusReply, StatusRequest, admin_client::AdminClient};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::commands::admin_request::{Output, Target, ask_master};
use crate::commands::members::members_of_any_master;
use crate::commands::{command_logs, command_runtime, eprint, print};

const EXAMPLES: &str = "\
Examples:
  mesarch get agents                      list the agents with their used and total resources
  mesarch get tasks -o json | jq '.[].id'
  mesarch get masters --master m1,m2,m3   also works without a leader

LIMITS says whether an agent limits what its tasks use. If not, the log of the agent has the reason.
The CPU time and the used memory of a task are those of its executor, with all tasks that the executor runs.
Finished tasks and removed frameworks are not shown; they are in the masters' /state.";

/// Maximum time to ask the agents for the use of resources, and number of agents that are asked at once.
const USAGE_WITHIN: Duration = Duration::from_secs(2);
const AGENTS_AT_ONCE: usize = 64;
/// Maximum time to ask a master for its version.
const MASTER_WITHIN: Duration = Duration::from_secs(3);
/// Difference between two clocks that is reported.
const CLOCK_DIFFERENCE_SECONDS: i64 = 5;

/// Lists masters, agents, frameworks, tasks, offers or roles
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Kind of objects to list
    kind: Kind,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Kinds of objects that can be listed.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Kind {
    Masters,
    Agents,
    Frameworks,
    Tasks,
    Offers,
    Roles,
}

/// A table column: its title and a function that formats its content.
struct Column {
    title: &'static str,
    content: fn(&Value) -> String,
    number: bool,
}

pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    let runtime = command_runtime()?;
    let rows = runtime.block_on(fetch(arguments.kind, &arguments.target))?;
    print(&shown(arguments.kind, arguments.output, &rows)?)?;
    if matches!(arguments.kind, Kind::Agents) {
        // Without the metrics, the list is still useful.
        let operator = arguments.target.masters()?.operator();
        let metrics = runtime.block_on(operator.get("/metrics")).unwrap_or_default();
        held_removals(&String::from_utf8_lossy(&metrics)).iter().for_each(|note| eprint(note));
    }
    if matches!(arguments.kind, Kind::Masters) {
        rows.iter().flat_map(troubles).for_each(|trouble| eprint(&trouble));
        rows.iter()
            .find_map(|master| crate::security_flags::warning(master["security"].as_str()?))
            .inspect(|warning| eprint(warning));
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats the rows for output.
pub(super) fn shown(kind: Kind, output: Output, rows: &[Value]) -> Result<String> {
    Ok(match output {
        Output::Json => format!("{}\n", serde_json::to_string_pretty(rows)?),
        Output::Table => table(columns(kind), rows),
    })
}

async fn fetch(kind: Kind, target: &Target) -> Result<Vec<Value>> {
    let operator = target.masters()?.operator();
    match kind {
        Kind::Masters => fetch_masters(target).await,
        Kind::Roles => rows_of(kind, &mut operator.get_json("/roles").await?),
        Kind::Tasks => {
            let mut state = operator.state().await?;
            let agents = agent_addresses(&state);
            let mut tasks = rows_of(kind, &mut state)?;
            add_usage(operator.access(), &mut tasks, &agents).await;
            Ok(tasks)
        }
        Kind::Agents => {
            let mut agents = rows_of(kind, &mut operator.state().await?)?;
            agents.extend(unreachable_agents(&operator.get_json("/registrar(1)/registry").await?));
            Ok(agents)
        }
        _ => rows_of(kind, &mut operator.state().await?),
    }
}

/// Returns the unreachable agents, which `/state` does not list.
fn unreachable_agents(registry: &Value) -> Vec<Value> {
    let agents = registry["unreachable"]["slaves"].as_array().into_iter().flatten();
    let row = |agent: &Value| {
        json!({
            "id": agent["id"]["value"],
            "hostname": agent["hostname"],
            "condition": "unreachable",
            "unreachable_time": agent["timestamp"],
        })
    };
    agents.map(row).collect()
}

/// Says what an agent can currently be used for.
fn condition(agent: &Value) -> &'static str {
    match agent["drain_info"]["state"].as_str() {
        Some("DRAINING") => "draining",
        Some("DRAINED") => "drained",
        _ if agent["deactivated"] == true => "deactivated",
        _ if agent["active"] == true => "active",
        _ => "disconnected",
    }
}

/// Problems of a master that the table does not show.
fn troubles(master: &Value) -> Vec<String> {
    let address = show(&master["address"]);
    let obstacle = master["obstacle"].as_str().map(|obstacle| format!("{address} cannot join: {obstacle}"));
    let ahead = master["clock_ahead_seconds"].as_i64().unwrap_or(0);
    let direction = if ahead > 0 { "ahead of" } else { "behind" };
    let clock = (ahead.abs() >= CLOCK_DIFFERENCE_SECONDS)
        .then(|| format!("the clock of {address} is {} s {direction} the one of this machine", ahead.abs()));
    obstacle.into_iter().chain(clock).collect()
}

/// Says how many lost agents are still listed, according to the metrics of the leader; `None` if there are none.
fn held_removals(metrics: &str) -> Option<String> {
    let held = metrics.lines().find_map(|line| line.strip_prefix("mesarch_agent_removals_held "))?;
    (held != "0").then(|| {
        format!(
            "{held} of these agents are lost but not marked unreachable, so their tasks seem to run: too many agents are \
             disconnected at once (--agent-removal-limit-percent)"
        )
    })
}

/// Addresses of the agents by id.
fn agent_addresses(state: &Value) -> BTreeMap<String, String> {
    let agents = state["slaves"].as_array().into_iter().flatten();
    let address = |agent: &Value| {
        let (_, address) = agent["pid"].as_str()?.split_once('@')?;
        Some((agent["id"].as_str()?.to_owned(), address.to_owned()))
    };
    agents.filter_map(address).collect()
}

/// Asks the agents of these tasks for the use of CPU time and memory, and adds it to each task as `statistics`. Tasks on
/// agents that do not answer in time get none.
async fn add_usage(access: &Access, tasks: &mut [Value], agents: &BTreeMap<String, String>) {
    let wanted: BTreeSet<&str> = tasks.iter().filter_map(|task| task["slave_id"].as_str()).collect();
    let asked = wanted.into_iter().filter_map(|id| agents.get(id)).map(async |address| {
        let reply = access.get(MachineRole::Agent, address, "/containers").await.ok()?;
        serde_json::from_slice::<Vec<Value>>(&reply.body).ok()
    });
    let answers = futures::stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(AGENTS_AT_ONCE);
    let containers: Vec<Vec<Value>> =
        answers.take_until(sleep(USAGE_WITHIN)).filter_map(async |answer| answer).collect().await;
    let key = |value: &Value, executor: &Value| {
        Some((value["framework_id"].as_str()?.to_owned(), executor.as_str()?.to_owned()))
    };
    let usage: BTreeMap<_, Value> = containers
        .into_iter()
        .flatten()
        .filter_map(|mut container| {
            let key = key(&container, &container["executor_id"])?;
            Some((key, container["statistics"].take()))
        })
        .collect();
    for task in tasks {
        // The executor of a command task has the id of the task.
        let executor = if task["executor_id"] == "" { &task["id"] } else { &task["executor_id"] };
        if let Some(statistics) = key(task, executor).and_then(|key| usage.get(&key)) {
            task["statistics"] = statistics.clone();
        }
    }
}

/// Says whether an agent limits the resources of its tasks.
fn limits(agent: &Value) -> String {
    if agent["capabilities"].is_null() {
        return "-".to_owned();
    }
    let capabilities = agent["capabilities"].as_array().into_iter().flatten();
    let has_limits = capabilities.into_iter().any(|capability| capability == "TASK_RESOURCE_LIMITS");
    if has_limits { "yes" } else { "no" }.to_owned()
}

/// CPU time of a task in seconds.
fn cpu_time(task: &Value) -> String {
    let part = |name: &str| task["statistics"][name].as_f64();
    let sum =
        part("cpus_user_time_secs").zip(part("cpus_system_time_secs")).map(|(user, system)| user + system);
    sum.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1}s"))
}

/// Memory of a task in MB: used and requested.
fn memory(task: &Value) -> String {
    let used = task["statistics"]["mem_rss_bytes"].as_f64().map(|bytes| (bytes / 1_048_576.0).ceil());
    format!("{} of {}", show(&json!(used)), show(&task["resources"]["mem"]))
}

/// Extracts the rows from a master's `/state` response. The response does not list masters.
pub(super) fn rows_of(kind: Kind, state: &mut Value) -> Result<Vec<Value>> {
    match kind {
        Kind::Masters => Ok(Vec::new()),
        Kind::Roles => take_array(state, "roles"),
        Kind::Agents => {
            let frameworks = take_array(state, "frameworks")?;
            let mut agents = take_array(state, "slaves")?;
            for agent in &mut agents {
                count_tasks(agent, &frameworks);
                agent["condition"] = json!(condition(agent));
            }
            Ok(agents)
        }
        Kind::Frameworks => take_array(state, "frameworks"),
        Kind::Tasks => from_frameworks(state, "tasks"),
        Kind::Offers => from_frameworks(state, "offers"),
    }
}

fn take_array(value: &mut Value, key: &str) -> Result<Vec<Value>> {
    match value.get_mut(key).map(Value::take) {
        Some(Value::Array(items)) => Ok(items),
        _ => anyhow::bail!("the leader's response has no list {key:?}; check that it is a Mesarch master"),
    }
}

/// Collects the items of one list from all frameworks, and adds the framework's name to each item.
fn from_frameworks(state: &mut Value, key: &str) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for mut framework in take_array(state, "frameworks")? {
        let name = framework["name"].clone();
        for mut item in take_array(&mut framework, key).with_context(|| format!("framework {name}"))? {
            item["framework_name"] = name.clone();
            all.push(item);
        }
    }
    Ok(all)
}

fn count_tasks(agent: &mut Value, frameworks: &[Value]) {
    let tasks = frameworks.iter().filter_map(|framework| framework["tasks"].as_array()).flatten();
    let count = tasks.filter(|task| task["slave_id"] == agent["id"]).count();
    agent["tasks"] = json!(count);
}

/// Lists the members of the cluster. Works without a leader, but fails if no master answers.
async fn fetch_masters(target: &Target) -> Result<Vec<Value>> {
    let (reply, access) = (members_of_any_master(target).await?, target.masters()?.access);
    let rows = reply.members.iter().filter_map(|it| Some((it, it.member.as_ref()?)));
    let rows = rows.map(async |(health, member)| {
        let status = async |mut client: AdminClient<_>| client.status(StatusRequest {}).await;
        let (version, status) = tokio::join!(
            timeout(MASTER_WITHIN, access.get(MachineRole::Master, &member.client, "/version")),
            ask_master(&access, &member.client, status)
        );
        let version = version.ok().and_then(Result::ok);
        let StatusReply { obstacle, wall_ms, security, .. } = status.unwrap_or_default();
        let role = match obstacle.is_empty() {
            true => role(reply.leader, health, member, version.is_some()),
            false => "refused",
        };
        json!({
            "address": member.client,
            "role": role,
            "version": version.and_then(|reply| serde_json::from_slice::<Value>(&reply.body).ok()),
            "security": (!security.is_empty()).then_some(security),
            "obstacle": (!obstacle.is_empty()).then_some(obstacle),
            "clock_ahead_seconds": (wall_ms > 0).then(|| seconds_ahead(wall_ms)),
        })
    });
    Ok(futures::future::join_all(rows).await)
}

/// Returns the difference between another machine's clock and the own one in seconds.
fn seconds_ahead(wall_ms: u64) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    (wall_ms / 1000).cast_signed() - now.cast_signed()
}

/// Describes a master. `leader` is the leader's number, or 0. Only a master that the leader knows to be up to date is
/// called a follower, so that a rolling restart can wait for it.
fn role(leader: u64, health: &MemberHealth, member: &Member, answers: bool) -> &'static str {
    match health.healthy {
        _ if !answers => "unreachable",
        _ if leader == 0 => "no leader",
        _ if leader == member.node => "leader",
        Some(false) => "catching up",
        None => "unknown",
        _ if !member.voter => "learner",
        _ => "follower",
    }
}

fn columns(kind: Kind) -> &'static [Column] {
    const fn text(title: &'static str, content: fn(&Value) -> String) -> Column {
        Column { title, content, number: false }
    }
    const fn number(title: &'static str, content: fn(&Value) -> String) -> Column {
        Column { title, content, number: true }
    }
    match kind {
        Kind::Masters => {
            const { &[text("ADDRESS", |v| show(&v["address"])), text("ROLE", |v| show(&v["role"]))] }
        }
        Kind::Agents => {
            const {
                &[
                    text("ID", |v| show(&v["id"])),
                    text("HOST", |v| show(&v["hostname"])),
                    text("STATE", |v| show(&v["condition"])),
                    text("CPUS", |v| of(v, "cpus")),
                    text("MEM", |v| of(v, "mem")),
                    text("DISK", |v| of(v, "disk")),
                    number("TASKS", |v| show(&v["tasks"])),
                    text("LIMITS", limits),
                ]
            }
        }
        Kind::Frameworks => {
            const {
                &[
                    text("ID", |v| show(&v["id"])),
                    text("NAME", |v| show(&v["name"])),
                    text(
                        "ROLES",
                        |v| {
                            if v["roles"].is_array() { show(&v["roles"]) } else { show(&v["role"]) }
                        },
                    ),
                    text("ACTIVE", |v| show(&v["active"])),
                    number("TASKS", |v| v["tasks"].as_array().map_or(0, Vec::len).to_string()),
                    number("CPUS", |v| show(&v["used_resources"]["cpus"])),
                    number("MEM", |v| show(&v["used_resources"]["mem"])),
                ]
            }
        }
        Kind::Tasks => {
            const {
                &[
                    text("ID", |v| show(&v["id"])),
                    text("NAME", |v| show(&v["name"])),
                    text("FRAMEWORK", |v| show(&v["framework_name"])),
                    text("STATE", |v| show(&v["state"])),
                    text("AGENT", |v| show(&v["slave_id"])),
                    number("CPUS", |v| show(&v["resources"]["cpus"])),
                    number("CPU TIME", cpu_time),
                    number("MEM", memory),
                ]
            }
        }
        Kind::Offers => {
            const {
                &[
                    text("ID", |v| show(&v["id"])),
                    text("FRAMEWORK", |v| show(&v["framework_name"])),
                    text("ROLE", |v| show(&v["allocation_info"]["role"])),
                    text("AGENT", |v| show(&v["slave_id"])),
                    number("CPUS", |v| show(&v["resources"]["cpus"])),
                    number("MEM", |v| show(&v["resources"]["mem"])),
                ]
            }
        }
        Kind::Roles => {
            const {
                &[
                    text("NAME", |v| show(&v["name"])),
                    number("WEIGHT", |v| show(&v["weight"])),
                    number("FRAMEWORKS", |v| v["frameworks"].as_array().map_or(0, Vec::len).to_string()),
                    number("CPUS", |v| show(&v["allocated"]["cpus"])),
                    number("MEM", |v| show(&v["allocated"]["mem"])),
                ]
            }
        }
    }
}

/// Formats an amount as "used of total".
fn of(agent: &Value, kind: &str) -> String {
    if agent["resources"].is_null() {
        return "-".to_owned();
    }
    format!("{} of {}", show(&agent["used_resources"][kind]), show(&agent["resources"][kind]))
}

fn show(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) => {
            number.as_f64().map_or_else(|| number.to_string(), |number| number.to_string())
        }
        Value::Array(items) => items.iter().map(show).collect::<Vec<_>>().join(","),
        Value::Object(_) => value.to_string(),
    }
}

fn table(columns: &[Column], rows: &[Value]) -> String {
    let titles: Vec<&str> = columns.iter().map(|column| column.title).collect();
    let numbers: Vec<usize> = (0..columns.len()).filter(|index| columns[*index].number).collect();
    let cells = |row| columns.iter().map(|column| (column.content)(row)).collect();
    super::admin_request::table(&titles, &numbers, &rows.iter().map(cells).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_and_offers_are_gathered_from_all_frameworks() {
        let mut state = json!({"frameworks": [
            {"name": "a", "tasks": [{"id": "1"}, {"id": "2"}], "offers": []},
            {"name": "b", "tasks": [{"id": "3"}], "offers": [{"id": "O1"}]},
        ]});
        let tasks = from_frameworks(&mut state.clone(), "tasks").unwrap();
        let seen: Vec<_> = tasks
            .iter()
            .map(|task| format!("{}{}", show(&task["framework_name"]), show(&task["id"])))
            .collect();
        assert_eq!(seen, ["a1", "a2", "b3"]);
        assert_eq!(from_frameworks(&mut state, "offers").unwrap().len(), 1);
        assert!(take_array(&mut json!({}), "frameworks").is_err());
    }

    #[test]
    fn lost_agents_that_are_not_marked_unreachable_are_reported() {
        let page =
            |held| format!("# TYPE mesarch_agent_removals_held gauge\nmesarch_agent_removals_held {held}\n");
        assert_eq!(held_removals(&page(0)), None);
        assert!(held_removals(&page(12)).is_some_and(|note| note.starts_with("12 of these agents are lost")));
    }

    #[test]
    fn agents_are_listed_with_what_they_can_be_used_for() {
        for (agent, expect) in [
            (json!({"active": true, "deactivated": false}), "active"),
            (json!({"active": false, "deactivated": false}), "disconnected"),
            (json!({"active": false, "deactivated": true}), "deactivated"),
            (json!({"active": false, "deactivated": true, "drain_info": {"state": "DRAINING"}}), "draining"),
            (json!({"active": false, "deactivated": true, "drain_info": {"state": "DRAINED"}}), "drained"),
        ] {
            assert_eq!(condition(&agent), expect, "{agent}");
        }
        let registry = json!({"unreachable": {"slaves": [{"id": {"value": "S1"}, "hostname": "h"}]}});
        let text = table(columns(Kind::Agents), &unreachable_agents(&registry));
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["S1", "h", "unreachable", "-", "-", "-", "-", "-"]);
    }

    #[test]
    fn troubles_of_masters_are_named() {
        let master = json!({"address": "m2:5050", "obstacle": "another disk", "clock_ahead_seconds": -3600});
        let expect = [
            "m2:5050 cannot join: another disk",
            "the clock of m2:5050 is 3600 s behind the one of this machine",
        ];
        assert_eq!(troubles(&master), expect);
        assert!(troubles(&json!({"address": "m2:5050", "clock_ahead_seconds": 2})).is_empty());
    }

    #[test]
    fn the_use_of_a_task_is_shown_next_to_its_request() {
        let statistics =
            json!({"cpus_user_time_secs": 1.25, "cpus_system_time_secs": 0.5, "mem_rss_bytes": 3_145_000});
        let task = json!({"resources": {"mem": 64}, "statistics": statistics});
        assert_eq!((cpu_time(&task), memory(&task)), ("1.8s".to_owned(), "3 of 64".to_owned()));
        let silent = json!({"resources": {"mem": 64}});
        assert_eq!((cpu_time(&silent), memory(&silent)), ("-".to_owned(), "- of 64".to_owned()));
    }

    #[test]
    fn only_masters_that_are_up_to_date_are_followers() {
        let role = |node, healthy, voter, leader, answers| {
            let member = Member { node, voter, ..Member::default() };
            role(leader, &MemberHealth { healthy, ..MemberHealth::default() }, &member, answers)
        };
        assert_eq!(role(1, Some(true), true, 1, true), "leader");
        assert_eq!(role(2, Some(true), true, 1, true), "follower");
        assert_eq!(role(2, Some(false), true, 1, true), "catching up");
        assert_eq!(role(2, None, true, 1, true), "unknown", "only the leader knows");
        assert_eq!(role(2, Some(true), true, 1, false), "unreachable");
        assert_eq!(role(4, Some(true), false, 1, true), "learner");
        assert_eq!(role(2, None, true, 0, true), "no leader");
    }

    #[test]
    fn a_table_is_plain_text_in_columns() {
        let rows = [
            json!({"address": "127.0.0.1:5050", "role": "leader"}),
            json!({"address": "m2:5050", "role": null}),
        ];
        let text = table(columns(Kind::Masters), &rows);
        assert_eq!(text, "ADDRESS         ROLE\n127.0.0.1:5050  leader\nm2:5050         -\n");
    }
}
