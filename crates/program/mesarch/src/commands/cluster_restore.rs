//! Shared code of `snapshot restore` and `recover`: creates the data directory of a new cluster with one
//! master.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use mesarch_client::route::source_ip;
use mesarch_master::{CLIENT_PORT, CLUSTER_KEY_FILE, RAFT_PORT, SecurityError, check_cluster_key};
use mesarch_state::{
    DroppedRequests, State,
    command::Window,
    model::{MachineId, Origin},
    snapshot,
};
use mesarch_storage::restore::{RestoreImage, SeedError, first_node_id, write};
use mesarch_storage::types::LogId;
use mesarch_types::{NodeId, WallMillis};
use serde_json::{Value, json};

use crate::settings::host_name;
use mesarch_cli::commands::members;
use mesarch_cli::exit_status::usage;
use mesarch_cli::format::utc;
use mesarch_cli::messages::eprint;
use mesarch_cli::process::print;
use mesarch_storage::{NodeInfo, SECURITY_FOLDER};

const NS_PER_SECOND: u64 = 1_000_000_000;

/// Flags for the directory to create and the master that will use it.
#[derive(clap::Args)]
pub(super) struct Target {
    /// Data directory to create; it must be missing or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Your copy of cluster.key, which is checked before anything is written. A cluster with security needs
    /// it
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// The first master of the new cluster, as host:raftport/clientport, or with an unused node id as
    /// number=host:raftport/clientport [default: ports 5052 and 5050 on the route to the old masters]
    #[arg(long, value_name = "MASTER")]
    member: Option<String>,
    /// Incarnation of the new cluster; it must be higher than all earlier ones
    /// [default: milliseconds since 1970]
    #[arg(long, value_name = "N")]
    incarnation: Option<u64>,
}

/// The state to continue from, with the id of its last log entry.
pub(super) struct RestorePoint {
    /// The backup or the data directory.
    pub(super) source: PathBuf,
    pub(super) state: State,
    pub(super) last: LogId,
    /// Node ids of the old masters.
    pub(super) members: Vec<u64>,
    /// Client addresses of old masters, as far as they are known.
    pub(super) addresses: Vec<String>,
}

/// Checks that a file has the cluster key of a state.
pub(super) fn check_key(state: &State, file: &Path) -> Result<()> {
    match check_cluster_key(state.security(), file) {
        Err(SecurityError::NoKey(_)) => {
            Err(usage(format!("--cluster-key: {} does not exist", file.display())))
        }
        Err(SecurityError::WrongKey(_)) => bail!(
            "{} does not open this state. It belongs to another cluster, or was copied before `mesarch ca rotate \
             --replace-cluster-key`; each master has the newest version in {SECURITY_FOLDER}/{CLUSTER_KEY_FILE}",
            file.display()
        ),
        result => Ok(result?),
    }
}

/// Returns the file with the key that opens a state; `None` if the state needs none.
fn checked_key(target: &Target, point: &RestorePoint) -> Result<Option<PathBuf>> {
    if point.state.security().authority.is_none() {
        return Ok(None);
    }

    let in_data_dir =
        Some(point.source.join(SECURITY_FOLDER).join(CLUSTER_KEY_FILE)).filter(|file| file.exists());
    let Some(file) = target.cluster_key.clone().or(in_data_dir) else {
        return Err(usage(
            "the new master cannot start without the cluster key; name your copy with --cluster-key",
        ));
    };
    check_key(&point.state, &file)?;
    Ok(Some(file))
}

/// Creates the data directory and prints the next steps.
pub(super) fn create_data_dir(target: &Target, point: RestorePoint) -> Result<()> {
    let key_file = checked_key(target, &point)?;
    let RestorePoint { source, mut state, last, members: old_members, addresses } = point;
    state.retire_node_ids(old_members);
    let highest = state.security().node_ids.keys().max().copied().unwrap_or(0);
    let assigned = first_node_id(highest, now_ms());

    let member =
        members::parse(&complete_member(target.member.as_deref(), assigned, &addresses)?, "--member")?;
    if state.security().is_retired(member.node) {
        return Err(usage(format!(
            "--member: this cluster has used the node id {}; leave out the number to get a new one",
            member.node
        )));
    }
    // Masters that join get ids above all known ones, and must skip those that the backup lacks.
    if member.node != assigned {
        state.retire_node_ids([assigned]);
    }

    let cluster = state.cluster().context("the state has no cluster id, so there is nothing to restore")?;
    let incarnation = incarnation(target.incarnation, state.incarnation())?;
    let seed = RestoreImage {
        node: NodeId(member.node),
        info: NodeInfo { raft: member.raft.clone(), client: member.client.clone() },
        cluster,
        incarnation,
        last,
    };

    let origin = Origin { principal: "(master)".to_owned(), address: host_name(), request: String::new() };
    let content = format!("the state of {}, up to entry {}", utc(state.wall().0), last.index);
    state.audit_restore(last.index, WallMillis(now_ms()), origin, source.display().to_string(), content);

    state.forget_streams();
    let dropped = state.drop_outdated_requests();
    let written = write(&target.data_dir, &seed, |out| snapshot::encode(&state, out));
    let index = written.map_err(|error| match error {
        SeedError::NotEmpty { .. } => usage(format!("--data-dir: {error}")),
        SeedError::Disk(_) | SeedError::Member(_) => error.into(),
    })?;

    let counts = state.counts();
    print(&format!(
        "{}: cluster {cluster}, incarnation {incarnation}, entry {} restored as entry {index}: {} agents, {} frameworks, {} tasks\n",
        target.data_dir.display(),
        last.index,
        counts.agents,
        counts.frameworks,
        counts.tasks
    ))?;

    print_dropped(&dropped, &member.client, key_file.is_some());
    eprint(
        "start all agents before you deploy a stack: otherwise it may start without the data of an agent that the backup lacks",
    );

    let (key, others) = if let Some(key_file) = key_file {
        eprint(
            "users, ACLs, secrets and the CA are as they were at that entry: remove users again that were removed later. If the \
             CA was replaced later, see \"Restore a backup\" in the runbook",
        );
        let key = target.data_dir.join(SECURITY_FOLDER).join(CLUSTER_KEY_FILE);
        (format!("copy {} to {}; ", key_file.display(), key.display()), "--join")
    } else {
        (String::new(), "`mesarch members add`")
    };
    let flags = if seed.listen_addresses().is_some() { "" } else { ", --listen and --advertise" };
    eprint(&format!(
        "this is master {} at {}; next steps: make sure that no old master starts again; {key}start this master with \
         --data-dir={}{flags}, and without an old --node-id; add other masters with {others}",
        member.node,
        member.client,
        target.data_dir.display()
    ));
    Ok(())
}

/// Adds the node id and the addresses that the value of `--member` lacks.
fn complete_member(given: Option<&str>, node: u64, old_masters: &[String]) -> Result<String> {
    match given {
        Some(member) if member.contains('=') => Ok(member.to_owned()),
        Some(addresses) => Ok(format!("{node}={addresses}")),
        None => {
            let ip = source_ip(old_masters).context("cannot choose an address; set --member")?;
            Ok(format!("{node}={}/{CLIENT_PORT}", SocketAddr::new(ip, RAFT_PORT)))
        }
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Lists the operator requests that the new cluster drops, each with the command that repeats it.
fn print_dropped(dropped: &DroppedRequests, master: &str, is_secure: bool) {
    let commands = repeat_commands(dropped);
    if commands.is_empty() {
        return;
    }

    let header = "Content-Type: application/json";
    let target = if is_secure { "--cacert CA_FILE --user NAME:TOKEN https" } else { "http" };
    let lines = commands.iter().map(|(what, call)| {
        format!("\n  # {what}:\n  curl --location-trusted --header '{header}' --data '{call}' {target}://{master}/api/v1")
    });
    eprint(&format!(
        "a restore drops drains, deactivations and maintenance. After the new master has started, repeat the requests that you still need:{}",
        lines.collect::<String>()
    ));
}

/// Returns a description and an operator API call for each dropped request, in the order in which they must
/// be sent.
fn repeat_commands(dropped: &DroppedRequests) -> Vec<(String, Value)> {
    let agents = dropped.agents.iter().map(|(id, hostname, administration)| {
        let agent = json!({ "value": id.as_str() });
        match administration.drain {
            None => (
                format!("agent {id} on {hostname} was deactivated"),
                json!({ "type": "DEACTIVATE_AGENT", "deactivate_agent": { "agent_id": agent } }),
            ),
            Some(drain) => {
                let mut requested = json!({ "agent_id": agent, "mark_gone": drain.mark_gone });
                if let Some(ns) = drain.max_grace_ns {
                    requested["max_grace_period"] =
                        json!({ "seconds": ns / NS_PER_SECOND, "nanos": ns % NS_PER_SECOND });
                }
                (
                    format!("agent {id} on {hostname} was drained"),
                    json!({ "type": "DRAIN_AGENT", "drain_agent": requested }),
                )
            }
        }
    });
    let mut commands: Vec<(String, Value)> = agents.collect();

    if !dropped.windows.is_empty() {
        let windows: Vec<Value> = dropped.windows.iter().map(window_json).collect();
        let schedule = json!({ "schedule": { "windows": windows } });
        let call = json!({ "type": "UPDATE_MAINTENANCE_SCHEDULE", "update_maintenance_schedule": schedule });
        commands.push(("maintenance was scheduled".to_owned(), call));
    }
    if !dropped.down.is_empty() {
        let machines = machines_json(&dropped.down);
        let call = json!({ "type": "START_MAINTENANCE", "start_maintenance": { "machines": machines } });
        commands.push(("machines were down for maintenance".to_owned(), call));
    }
    commands
}

fn machines_json(machines: &[MachineId]) -> Vec<Value> {
    machines.iter().map(|machine| json!({ "hostname": &*machine.hostname, "ip": &*machine.ip })).collect()
}

fn window_json(window: &Window) -> Value {
    let mut unavailability = json!({ "start": { "nanoseconds": window.unavailability.start_ns } });
    if let Some(ns) = window.unavailability.duration_ns {
        unavailability["duration"] = json!({ "nanoseconds": ns });
    }
    json!({ "machine_ids": machines_json(&window.machines), "unavailability": unavailability })
}

/// Chooses an incarnation above all earlier ones.
///
/// The default is the current time: if two restores of one backup had the same incarnation, agents would
/// accept both clusters.
fn incarnation(requested: Option<u64>, previous: u64) -> Result<u64> {
    match requested {
        Some(requested) if requested <= previous => Err(usage(format!(
            "--incarnation {requested}: must be higher than the previous incarnation {previous}"
        ))),
        Some(requested) => Ok(requested),
        None => Ok(now_ms().max(previous + 1)),
    }
}

#[cfg(test)]
mod tests {
    use mesarch_state::model::{Administration, Drain, DrainState};
    use mesarch_types::{Unavailability, WallMillis};

    use super::*;

    #[test]
    fn the_node_id_and_the_addresses_of_the_member_are_optional() {
        let complete = |given| complete_member(given, 70, &["127.0.0.1:9".to_owned()]).unwrap();
        assert_eq!(complete(None), "70=127.0.0.1:5052/5050");
        assert_eq!(complete(Some("m1:2/1")), "70=m1:2/1");
        assert_eq!(complete(Some("4=m1:2/1")), "4=m1:2/1");
    }

    #[test]
    fn dropped_requests_are_listed_as_api_calls() {
        let drain = Drain {
            deadline: Default::default(),
            max_grace_ns: Some(2_500_000_000),
            mark_gone: true,
            state: DrainState::Drained,
            since: WallMillis(0),
        };
        let machine = MachineId { hostname: "h3".into(), ip: "".into() };
        let unavailability = Unavailability { start_ns: 7, duration_ns: Some(8) };
        let dropped = DroppedRequests {
            agents: vec![
                ("S1".into(), "h1".into(), Administration { deactivated: true, drain: None }),
                ("S2".into(), "h2".into(), Administration { deactivated: true, drain: Some(drain) }),
            ],
            windows: vec![Window { machines: vec![machine.clone()], unavailability }],
            down: vec![machine],
        };
        let calls: Vec<String> = repeat_commands(&dropped).iter().map(|(_, call)| call.to_string()).collect();
        let expect = [
            json!({"type": "DEACTIVATE_AGENT", "deactivate_agent": {"agent_id": {"value": "S1"}}}),
            json!({"type": "DRAIN_AGENT", "drain_agent": {"agent_id": {"value": "S2"}, "mark_gone": true,
                "max_grace_period": {"seconds": 2, "nanos": 500_000_000}}}),
            json!({"type": "UPDATE_MAINTENANCE_SCHEDULE", "update_maintenance_schedule": {"schedule": {"windows": [
                {"machine_ids": [{"hostname": "h3", "ip": ""}],
                "unavailability": {"start": {"nanoseconds": 7}, "duration": {"nanoseconds": 8}}}]}}}),
            json!({"type": "START_MAINTENANCE", "start_maintenance": {"machines": [{"hostname": "h3", "ip": ""}]}}),
        ];
        assert_eq!(calls, expect.map(|call| call.to_string()));
        assert_eq!(repeat_commands(&DroppedRequests::default()), []);
    }

    #[test]
    fn a_new_incarnation_exceeds_the_previous_one() {
        assert!(incarnation(None, 1).unwrap() > 1_700_000_000_000);
        assert_eq!(incarnation(None, u64::MAX - 1).unwrap(), u64::MAX);
        assert_eq!(incarnation(Some(3), 2).unwrap(), 3);
        assert!(incarnation(Some(2), 2).unwrap_err().to_string().contains("previous incarnation 2"));
    }
}
