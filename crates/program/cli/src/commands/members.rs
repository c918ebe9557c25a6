//! `mesarch members`: lists and changes the masters of a cluster.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use mesarch_client::master_discovery::parse_members;
use mesarch_proto::admin::{
    AddMemberRequest, Member, MemberHealth, MembersReply, MembersRequest, PromoteMemberRequest,
    RemoveMemberRequest, TransferLeaderRequest, admin_client::AdminClient,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::admin_request::{Output, Target, ask, ask_any_master, ask_within, change, table};
use crate::duration::Span;
use crate::exit_status::{causes, usage};
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch members list                              list the masters with their role, health and lag
  mesarch members add 4=10.0.0.4:5052/5050          add a master that runs with --node-id 4 and a new data directory
  mesarch members promote 4                         make it a voter, after it has caught up
  mesarch members update 3=10.0.1.3:5052/5050       master 3 runs at a new address, with its old disk
  mesarch members remove 2                          remove it permanently; its number cannot be used again
  mesarch members transfer --to 3                   make master 3 the leader

Changes that would endanger the quorum are rejected with a reason. To replace a master that lost its disk, start a
master with a new number and a join token. At the old address, it also removes the old one; otherwise remove that yourself.";

/// Time to search for a leader before the members are read from another master.
const LEADER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum time from a transfer until the successor is ready to lead.
const SUCCESSOR_WITHIN: Duration = Duration::from_secs(30);
/// Polling interval for a master that is catching up or taking over.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two progress messages.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Time, in ms, for which a new member must be healthy before it counts as caught up.
const HEALTHY_FOR_MS: u64 = 1_000;

/// Lists and changes the masters of a cluster
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Lists all members, as seen by the leader, or by any master if there is no leader
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Adds a running master as a learner, which receives the log but does not vote; returns when it has
    /// caught up. Removes the member whose Raft address the new master has taken over
    Add {
        /// The new master, as number=host:raftport/clientport
        #[arg(id = "new", value_name = "MASTER")]
        master: String,
        /// Maximum time to wait until the master has caught up
        #[arg(long, default_value_t = Span::from_ms(600_000), value_name = "TIME")]
        timeout: Span,
    },
    /// Changes the addresses of a master that has moved with its disk. If a majority has moved, see
    /// `mesarch master --moved-masters`
    Update {
        /// The master, as number=host:raftport/clientport
        #[arg(id = "moved", value_name = "MASTER")]
        master: String,
    },
    /// Turns a learner that has caught up into a voter
    Promote {
        /// Number of the master
        node: u64,
    },
    /// Removes a master permanently; a leader first transfers its leadership
    #[command(alias = "rm")]
    Remove {
        /// Number of the master
        node: u64,
    },
    /// Transfers the leadership to another master
    Transfer {
        /// Number of the new leader [default: chosen by the current leader]
        #[arg(long, value_name = "NUMBER")]
        to: Option<u64>,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        let target = &arguments.target;
        match &arguments.action {
            Action::List { output } => list(target, *output).await,
            Action::Add { master, timeout } => add(target, master, *timeout).await,
            Action::Update { master } => update(target, master).await,
            Action::Promote { node } => promote(target, *node).await,
            Action::Remove { node } => remove(target, *node).await,
            Action::Transfer { to } => transfer(target, *to).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn list(target: &Target, output: Output) -> Result<()> {
    print(&shown(&members_of_any_master(target).await?, output)?)
}

/// Asks the leader. If there is none, asks the other masters, and prints that the result may be out of date.
pub(super) async fn members_of_any_master(target: &Target) -> Result<MembersReply> {
    let request = async |mut client: AdminClient<_>| client.members(MembersRequest {}).await;
    match ask_within(target, LEADER_WITHIN, request).await {
        Ok(reply) => Ok(reply),
        Err(error) => {
            let of_member = async |client| match request(client).await? {
                reply if reply.get_ref().members.is_empty() => {
                    Err(tonic::Status::unavailable("not in a cluster"))
                }
                reply => Ok(reply),
            };
            let Ok(Ok(reply)) = tokio::time::timeout(LEADER_WITHIN, ask_any_master(target, of_member)).await
            else {
                return Err(error);
            };
            eprint(&format!(
                "{}; this list comes from a master that is not the leader and may be out of date",
                causes(&error)
            ));
            Ok(reply)
        }
    }
}

async fn members(target: &Target) -> Result<MembersReply> {
    ask(target, async |mut client| client.members(MembersRequest {}).await).await
}

async fn add(target: &Target, text: &str, timeout: Span) -> Result<()> {
    let member = parse(text, "master")?;
    let node = member.node;
    let request = AddMemberRequest { member: Some(member) };
    change(target, async |mut client| client.add_member(request.clone()).await).await?;

    let deadline = Instant::now() + Duration::from_millis(timeout.as_ms());
    let mut report_at = Instant::now() + REPORT_EVERY;
    loop {
        let progress = progress(target, node).await;
        if progress == Progress::Votes {
            return print(&format!("master {node} {progress}\n"));
        }
        if progress == Progress::CaughtUp {
            return print(&format!(
                "master {node} is a learner and has caught up; next: mesarch members promote {node}\n"
            ));
        }

        if Instant::now() >= deadline {
            bail!(
                "master {node} is a learner and {progress}; it continues to catch up, see `mesarch members list`"
            );
        }
        if Instant::now() >= report_at {
            eprint(&format!("master {node} {progress}"));
            report_at = Instant::now() + REPORT_EVERY;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Replication progress of a new member.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Votes,
    CaughtUp,
    /// The leader is sending a snapshot of `bytes` bytes.
    Receives {
        sent: u64,
        bytes: u64,
    },
    Lags(u64),
    Unknown(String),
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Votes => f.write_str("is already a voter"),
            Self::CaughtUp => f.write_str("has caught up"),
            Self::Receives { sent, bytes } => {
                let mb = |bytes: &u64| *bytes as f64 / 1e6;
                write!(f, "was sent {:.1} of {:.1} MB of a snapshot", mb(sent), mb(bytes))
            }
            Self::Lags(lag) => write!(f, "lags by {lag} entries"),
            Self::Unknown(why) => write!(f, "may not have caught up: {why}"),
        }
    }
}

async fn progress(target: &Target, node: u64) -> Progress {
    match members(target).await {
        Ok(reply) => progress_in(&reply, node),
        Err(error) => Progress::Unknown(causes(&error)),
    }
}

fn progress_in(reply: &MembersReply, node: u64) -> Progress {
    let named = |health: &&MemberHealth| health.member.as_ref().is_some_and(|member| member.node == node);
    match reply.members.iter().find(named) {
        Some(MemberHealth { member: Some(Member { voter: true, .. }), .. }) => Progress::Votes,
        Some(health) if health.healthy == Some(true) && health.healthy_ms >= HEALTHY_FOR_MS => {
            Progress::CaughtUp
        }
        Some(MemberHealth { snapshot_sent: Some(sent), snapshot_bytes: Some(bytes), .. }) => {
            Progress::Receives { sent: *sent, bytes: *bytes }
        }
        Some(MemberHealth { lag: Some(lag), silent_ms: Some(_), .. }) => Progress::Lags(*lag),
        Some(_) => Progress::Unknown("it has not answered the leader yet".to_owned()),
        None => Progress::Unknown("the leader does not list it as a member".to_owned()),
    }
}

async fn update(target: &Target, text: &str) -> Result<()> {
    let member = parse(text, "master")?;
    let result = format!(
        "master {} has the address {}; agents and clients learn it by themselves\n",
        member.node, member.client
    );
    let request = AddMemberRequest { member: Some(member) };
    change(target, async |mut client| client.update_member(request.clone()).await).await?;
    print(&result)
}

async fn promote(target: &Target, node: u64) -> Result<()> {
    change(target, async |mut client| client.promote_member(PromoteMemberRequest { node }).await).await?;
    print(&format!("master {node} is a voter\n"))
}

async fn remove(target: &Target, node: u64) -> Result<()> {
    change(target, async |mut client| client.remove_member(RemoveMemberRequest { node }).await).await?;
    print(&format!(
        "master {node} is removed; its process stops within seconds, and its data directory is no longer needed\n\
         wipe its disk; if others may have read it, run `mesarch ca rotate --replace-cluster-key`\n"
    ))
}

async fn transfer(target: &Target, to: Option<u64>) -> Result<()> {
    let request = TransferLeaderRequest { to: to.unwrap_or(0) };
    change(target, async |mut client| client.transfer_leader(request).await).await?;

    let leader = wait_for_leader(target).await?;
    if let Some(to) = to.filter(|to| *to != leader) {
        bail!("master {leader} won the election, not master {to}; try again when master {to} is healthy");
    }
    print(&format!("master {leader} is the leader\n"))
}

/// Returns the node id of the leader. The masters name the winner of an election only when it can work.
async fn wait_for_leader(target: &Target) -> Result<u64> {
    let deadline = Instant::now() + SUCCESSOR_WITHIN;
    while Instant::now() < deadline {
        let leader = members(target).await?.leader;
        if leader != 0 {
            return Ok(leader);
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the leader has handed over, but no master leads yet; see `mesarch status`")
}

/// Parses one master as `number=host:raftport/clientport`. `flag` is the argument's name for errors.
pub fn parse(text: &str, flag: &str) -> Result<Member> {
    let mut masters = parse_members(text).map_err(|error| usage(format!("{flag}: {error}")))?.into_iter();
    match (masters.next(), masters.next()) {
        (Some((node, address)), None) if node > 0 => {
            Ok(Member { node, raft: address.raft, client: address.client, voter: false })
        }
        _ => Err(usage(format!(
            "{flag}: {text:?} is not number=host:raftport/clientport with a number above zero"
        ))),
    }
}

fn role(reply: &MembersReply, member: &Member) -> &'static str {
    if reply.leader == member.node {
        "leader"
    } else if member.voter {
        "voter"
    } else {
        "learner"
    }
}

fn yes_or_no(is_true: bool) -> &'static str {
    if is_true { "yes" } else { "no" }
}

fn shown(reply: &MembersReply, output: Output) -> Result<String> {
    let known = reply.members.iter().filter_map(|health| Some((health, health.member.as_ref()?)));
    if matches!(output, Output::Json) {
        let rows: Vec<Value> = known.map(|(health, member)| row(reply, health, member)).collect();
        let all = json!({
            "term": reply.term, "leader": (reply.leader > 0).then_some(reply.leader),
            "failures_tolerated": reply.failures_tolerated, "members": rows,
        });
        return Ok(format!("{}\n", serde_json::to_string_pretty(&all)?));
    }

    let text = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let ms = |number: Option<u64>| {
        number.map_or_else(|| "-".to_owned(), |ms| format!("{}.{}s", ms / 1000, ms % 1000 / 100))
    };
    let rows = known.map(|(health, member)| {
        let healthy = health.healthy.map_or("-", yes_or_no);
        let since = health.healthy.map(|_| health.healthy_ms);
        vec![
            member.node.to_string(),
            health.state().to_string().replace('_', " "),
            yes_or_no(member.voter).to_owned(),
            healthy.to_owned(),
            ms(since),
            ms(health.silent_ms),
            text(health.lag),
            member.client.clone(),
            member.raft.clone(),
            if health.hostname.is_empty() { "-".to_owned() } else { health.hostname.clone() },
        ]
    });
    let titles = ["NODE", "ROLE", "VOTES", "HEALTHY", "FOR", "CONTACT", "LAG", "CLIENT", "RAFT", "HOST"];
    let mut page = table(&titles, &[0, 4, 5, 6], &rows.collect::<Vec<_>>());

    for member in reply.members.iter().filter_map(|health| health.member.as_ref()) {
        let progress = progress_in(reply, member.node);
        if matches!(progress, Progress::Receives { .. }) {
            page += &format!("Master {} {progress}.\n", member.node);
        }
    }
    if let Some(tolerated) = reply.failures_tolerated {
        page += &format!("Tolerated failures: {tolerated}.\n");
    }
    Ok(page)
}

fn row(reply: &MembersReply, health: &MemberHealth, member: &Member) -> Value {
    json!({
        "node": member.node, "role": role(reply, member), "client": member.client, "raft": member.raft,
        "state": health.state().to_string(), "hostname": health.hostname,
        "healthy": health.healthy, "healthy_ms": health.healthy.map(|_| health.healthy_ms),
        "silent_ms": health.silent_ms, "lag_entries": health.lag,
        "snapshot_sent_bytes": health.snapshot_sent, "snapshot_bytes": health.snapshot_bytes,
    })
}

#[cfg(test)]
mod tests {
    use mesarch_proto::cluster::master::State;

    use super::*;

    fn member(node: u64, voter: bool) -> Option<Member> {
        Some(Member { node, raft: format!("m{node}:2"), client: format!("m{node}:1"), voter })
    }

    #[test]
    fn a_master_is_a_number_with_two_addresses() {
        let found = parse("4=10.0.0.4:5052/5050", "master").unwrap();
        assert_eq!((found.node, &*found.raft, &*found.client), (4, "10.0.0.4:5052", "10.0.0.4:5050"));
        for wrong in ["", "4", "0=h:1/2", "4=h:1/2,5=h:3/4", "4=h:1"] {
            assert!(parse(wrong, "--member").unwrap_err().to_string().starts_with("--member: "), "{wrong}");
        }
    }

    #[test]
    fn a_learner_has_caught_up_once_it_was_healthy_for_a_while() {
        let of = |healthy, healthy_ms, silent_ms, lag| {
            let it = MemberHealth {
                member: member(4, false),
                healthy,
                healthy_ms,
                silent_ms,
                lag,
                ..MemberHealth::default()
            };
            progress_in(&MembersReply { members: vec![it], ..MembersReply::default() }, 4)
        };
        assert_eq!(of(Some(true), 1_000, Some(1), Some(0)), Progress::CaughtUp);
        assert_eq!(of(Some(true), 999, Some(1), Some(3)), Progress::Lags(3));
        assert_eq!(of(Some(false), 9_000, Some(1), Some(7_000)), Progress::Lags(7_000));
        assert!(matches!(of(Some(false), 9_000, None, None), Progress::Unknown(_)));
        let voter = MemberHealth { member: member(4, true), ..MemberHealth::default() };
        assert_eq!(
            progress_in(&MembersReply { members: vec![voter], ..MembersReply::default() }, 4),
            Progress::Votes
        );
        assert!(matches!(progress_in(&MembersReply::default(), 4), Progress::Unknown(_)));
    }

    #[test]
    fn members_are_shown_with_their_health_or_without() {
        let well = MemberHealth {
            member: member(1, true),
            state: State::Leader.into(),
            healthy: Some(true),
            healthy_ms: 61_250,
            silent_ms: Some(0),
            lag: Some(0),
            ..MemberHealth::default()
        };
        let unknown = MemberHealth {
            member: member(2, false),
            state: State::Unreachable.into(),
            ..MemberHealth::default()
        };
        let new = MemberHealth {
            member: member(3, false),
            healthy: Some(false),
            lag: Some(7_000),
            snapshot_sent: Some(45_000_000),
            snapshot_bytes: Some(120_000_000),
            ..MemberHealth::default()
        };
        let reply = MembersReply {
            members: vec![well, unknown, new],
            term: 3,
            leader: 1,
            failures_tolerated: Some(0),
            ..MembersReply::default()
        };
        let text = shown(&reply, Output::Table).unwrap();
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["1", "leader", "yes", "yes", "61.2s", "0.0s", "0", "m1:1", "m1:2", "-"]);
        assert_eq!(lines[2], ["2", "unreachable", "no", "-", "-", "-", "-", "m2:1", "m2:2", "-"]);
        assert_eq!(lines[4].join(" "), "Master 3 was sent 45.0 of 120.0 MB of a snapshot.");
        assert_eq!(lines[5].join(" "), "Tolerated failures: 0.");
        let json: Value = serde_json::from_str(&shown(&reply, Output::Json).unwrap()).unwrap();
        assert_eq!(
            (&json["members"][0]["role"], &json["members"][1]["healthy"]),
            (&json!("leader"), &Value::Null)
        );
    }
}
