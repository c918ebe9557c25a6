//! Masters are added, removed and replaced with the commands of the runbook, while frameworks and agents
//! continue.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use serde_json::Value;

use crate::support::admin::{metric, set_weight};
use crate::support::command::{Ended, run};
use crate::support::long_running_task::LongRunningTask;

const RUNBOOK: &str = include_str!("../../../ops/docs/how-to/runbook.md");

/// The commands in a section of the runbook, without comments.
pub(super) fn commands(section: &str) -> Result<Vec<String>> {
    let text = RUNBOOK.split(&format!("## {section}\n")).nth(1).context("the runbook has this section")?;
    let text = text.split("\n## ").next().unwrap_or_default();
    let commands = text.lines().filter_map(|line| line.trim().strip_prefix("mesarch "));
    Ok(commands.map(|command| command.split(" #").next().unwrap_or_default().trim().to_owned()).collect())
}

/// Runs a command of the runbook. `names` maps its placeholders to real values.
pub(super) async fn follow(masters: &str, command: &str, names: &[(&str, &str)]) -> Result<Ended> {
    let replace = |word: &str| {
        let names = names.iter().filter(|(name, _)| word.contains(name));
        names.fold(word.to_owned(), |word, (name, value)| word.replace(name, value))
    };
    let words: Vec<String> = command.split_whitespace().map(replace).collect();
    run(masters, &words.iter().map(String::as_str).collect::<Vec<_>>()).await
}

/// Runs all commands of a section. All must succeed.
async fn follow_all(masters: &str, section: &str, names: &[(&str, &str)]) -> Result<()> {
    for command in commands(section)? {
        let ended = follow(masters, &command, names).await?;
        ensure!(ended.status == 0, "{command}: {ended:?}");
    }
    Ok(())
}

async fn good(masters: &str, arguments: &[&str]) -> Result<String> {
    let ended = run(masters, arguments).await?;
    ensure!(ended.status == 0, "{arguments:?}: {ended:?}");
    Ok(ended.out)
}

async fn refused(masters: &str, arguments: &[&str], word: &str) -> Result<()> {
    let ended = run(masters, arguments).await?;
    ensure!(ended.status == 1 && ended.err.contains(word), "{arguments:?}, {word:?}: {ended:?}");
    Ok(())
}

/// Node ids of the voters, and true if all members are healthy.
async fn voters(masters: &str) -> Result<(Vec<u64>, bool)> {
    let list: Value = serde_json::from_str(&good(masters, &["members", "list", "-o", "json"]).await?)?;
    let members = list["members"].as_array().context("members")?;
    let votes = members.iter().filter(|member| member["role"] != "learner");
    let voters = votes.filter_map(|member| member["node"].as_u64()).collect();
    Ok((voters, members.iter().all(|member| member["healthy"] == true)))
}

async fn grow_and_shrink() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let first = cluster.addresses().join(",");
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    refused(&first, &["members", "add", "9=127.0.0.1:9/8"], "rule \"answers\"").await?;
    refused(&first, &["members", "promote", "9"], "rule \"member\"").await?;
    let fourth = cluster.add_master(&[])?;
    // It knows no members yet, which is not an empty list.
    refused(&cluster.addresses()[fourth], &["members", "list"], "master").await?;
    ensure!(
        cluster.masters[fourth].log().contains("belongs to no cluster"),
        "its log says what it waits for"
    );
    good(&first, &["members", "add", &cluster.member(fourth)]).await?;
    good(&first, &["members", "promote", "4"]).await?;
    ensure!(voters(&first).await? == (vec![1, 2, 3, 4], true), "four vote");

    let leader = cluster.wait_for_leader().await?;
    let number = (leader + 1).to_string();
    for _ in 0..2 {
        good(&first, &["members", "remove", &number]).await?;
    }
    refused(&first, &["members", "remove", "9"], "rule \"member\"").await?;
    let ended = wait_for("the removed master to stop", async || cluster.masters[leader].ended()).await?;
    ensure!(ended.code() == Some(1), "it ends with {ended}");
    ensure!(cluster.masters[leader].log().contains("removed this master from the cluster"), "it says why");
    cluster.masters[leader].kill()?;
    cluster.masters[leader].start()?;
    let again = wait_for("its end at the next start", async || cluster.masters[leader].ended()).await?;
    ensure!(again.code() == Some(3), "it does not come back: {again}");
    cluster.masters[leader].kill()?;

    let dead = cluster.kill_leader().await?;
    cluster.wait_until_ready().await?;
    long_task.check_runs().await?;
    long_task.check_known(&cluster.operator().state().await?)?;
    replace(&mut cluster, dead, &first).await?;
    long_task.check_runs().await?;
    long_task.check_known(&cluster.operator().state().await?)?;
    Ok(())
}

/// A lost master must not be accepted again with its old node id and an empty disk.
async fn refuse_lost(cluster: &mut Cluster, lost: usize, first: &str) -> Result<()> {
    cluster.masters[lost].start()?;
    refused(first, &["members", "add", &cluster.member(lost)], "needs a new node id").await?;
    cluster.masters[lost].kill()
}

/// Replaces a master whose machine and disk are lost.
async fn replace(cluster: &mut Cluster, dead: usize, first: &str) -> Result<()> {
    std::fs::remove_dir_all(cluster.data_dir(dead))?;
    let new = cluster.add_master(&[])?;
    let old = (dead + 1).to_string();
    let number = (new + 1).to_string();
    let member = cluster.member(new);
    let names = [("NEW=HOST:5052/5050", member.as_str()), ("NEW", number.as_str()), ("OLD", old.as_str())];
    follow_all(first, "When a master's machine is lost", &names).await?;
    let (voting, healthy) = voters(first).await?;
    ensure!(voting.len() == 3 && voting.contains(&5) && healthy, "{voting:?}");
    refuse_lost(cluster, dead, first).await?;
    // The agent and the framework know the new master only from the other masters, not from their flags.
    follow_all(first, "Before work on the leader's machine", &[("NUMBER", number.as_str())]).await?;
    cluster.wait_until_ready().await?;
    ensure!(cluster.leader().await == Some(new), "the new master leads");
    // The new master has never communicated with the lost one, but must refuse it too.
    refuse_lost(cluster, dead, first).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replacing_masters_does_not_affect_tasks() {
    grow_and_shrink().await.unwrap();
}

/// Stops a follower, and resets its data directory to a copy that lacks 20 confirmed changes.
async fn roll_back(cluster: &mut Cluster, leader: usize, follower: usize) -> Result<()> {
    let data_dir = cluster.data_dir(follower);
    let copy = cluster.dir().join("copy");
    cluster.masters[follower].terminate().await?;
    ensure!(std::process::Command::new("cp").arg("-a").args([&data_dir, &copy]).status()?.success());
    cluster.masters[follower].start()?;

    for number in 1..=20 {
        set_weight(cluster.masters[leader].address, "eng", number).await?;
    }
    let masters = cluster.masters[leader].address.to_string();
    wait_for("the follower to confirm the changes", async || {
        let list = good(&masters, &["members", "list", "-o", "json"]).await.ok()?;
        let list: Value = serde_json::from_str(&list).ok()?;
        list["members"].as_array()?.iter().all(|member| member["lag_entries"] == 0).then_some(())
    })
    .await?;

    cluster.masters[follower].kill()?;
    std::fs::remove_dir_all(&data_dir)?;
    Ok(std::fs::rename(copy, data_dir)?)
}

/// Starts a master that must report lost entries, and end with this status.
async fn reports_lost_entries(master: &mut Node, status: i32) -> Result<()> {
    let earlier = master.log().len();
    master.start()?;
    let ended = wait_for("the master to stop", async || master.newly_ended()).await?;

    let log = master.log().split_off(earlier);
    ensure!(ended.code() == Some(status), "it ends with {ended}: {log}");
    ensure!(log.contains("has lost log entries that it had confirmed"), "{log}");
    Ok(())
}

async fn replace_rolled_back() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    let leader = cluster.wait_for_leader().await?;
    let follower = (leader + 1) % 3;
    let address = cluster.masters[leader].address;
    roll_back(&mut cluster, leader, follower).await?;

    // The cluster is idle. The second start is that of systemd, which gives up at status 3.
    reports_lost_entries(&mut cluster.masters[follower], 1).await?;
    reports_lost_entries(&mut cluster.masters[follower], 3).await?;
    tolerating(&cluster, 0).await?;

    let masters = address.to_string();
    let old = cluster.node_id(follower).to_string();
    ensure!(cluster.masters[follower].log().contains(&format!("`mesarch members remove {old}`")));
    good(&masters, &["members", "remove", &old]).await?;
    cluster.replace_master(follower, &[])?;
    good(&masters, &["members", "add", &cluster.member(follower)]).await?;
    good(&masters, &["members", "promote", "4"]).await?;
    tolerating(&cluster, 1).await?;

    cluster.masters[(leader + 2) % 3].kill()?;
    set_weight(address, "eng", 21).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_master_on_an_older_copy_of_its_disk_stops_and_is_replaced() {
    replace_rolled_back().await.unwrap();
}

/// Number of commits while a master is away.
const MISSED: u64 = 5;

/// Waits until the cluster tolerates this number of failures, and returns the leader's `/v1/members`.
async fn tolerating(cluster: &Cluster, failures: u64) -> Result<Value> {
    wait_for(&format!("{failures} failures to be tolerated"), async || {
        let roster = cluster.operator().get_json("/v1/members").await.ok()?;
        (roster["failures_tolerated"] == failures).then_some(roster)
    })
    .await
}

/// A metric about one master from the leader's `/metrics`.
async fn gauge(cluster: &Cluster, master: usize, name: &str) -> Result<f64> {
    let leader = cluster.wait_for_leader().await?;
    let name = format!("mesarch_raft_member_{name}{{node=\"{}\"}}", master + 1);
    metric(cluster.masters[leader].address, &name).await
}

async fn shown(cluster: &Cluster, master: usize, healthy: f64) -> Result<()> {
    wait_for(&format!("{healthy} as the gauge of its health"), async || {
        (gauge(cluster, master, "healthy").await.ok()? == healthy).then_some(())
    })
    .await
}

/// Repeats a command until one line of its output has this text. Repeated spaces in the output count as one.
async fn prints(masters: &str, command: &str, text: &str) -> Result<()> {
    let mut last = String::new();
    let found = wait_for(&format!("`{command}` to print {text:?}"), async || {
        last = run(masters, &[command]).await.ok()?.out;
        let mut lines = last.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        lines.any(|line| line.contains(text)).then_some(())
    })
    .await;
    found.context(last)
}

/// Starts a master with another client port than the one that the cluster knows, and kills it when its log
/// and `status` say so.
async fn restart_on_wrong_port(master: &mut Node, masters: &str) -> Result<()> {
    let known = master.address;
    let free = std::net::TcpListener::bind((known.ip(), 0))?.local_addr()?;
    master.forget_flag("--listen");
    master.add_flag(&format!("--listen={free}"));
    master.start()?;
    let told = format!("client address {free}, but the cluster reaches it at {known}");
    wait_for("the wrong port in its log", async || master.log().contains(&told).then_some(())).await?;
    prints(masters, "status", &format!("{known}) runs at another address")).await?;
    master.kill()?;
    master.forget_flag("--listen");
    master.add_flag(&format!("--listen={known}"));
    Ok(())
}

async fn one_is_away() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    let away = (cluster.wait_for_leader().await? + 1) % 3;
    tolerating(&cluster, 1).await?;
    shown(&cluster, away, 1.0).await?;

    cluster.masters[away].kill()?;
    let leader = cluster.wait_for_leader().await?;
    for number in 1..=MISSED {
        set_weight(cluster.masters[leader].address, "missed", number * 1_000).await?;
    }
    let roster = tolerating(&cluster, 0).await?;
    let told = |field: &str| roster["members"][away][field].as_u64();
    ensure!(roster["members"][away]["healthy"] == false, "{roster}");
    ensure!(told("lag_entries") >= Some(MISSED), "what it lacks: {roster}");
    ensure!(told("healthy_ms").is_some() && told("healthy_ms") < told("silent_ms"), "since when: {roster}");
    shown(&cluster, away, 0.0).await?;
    ensure!(gauge(&cluster, away, "lag_entries").await? >= MISSED as f64, "its gauge of what it lacks");
    let stable = gauge(&cluster, away, "stable_seconds").await?;
    let silent = gauge(&cluster, away, "silent_seconds").await?;
    ensure!(stable < silent, "its gauges of time: {stable} and {silent} s");

    let masters = cluster.addresses().join(",");
    restart_on_wrong_port(&mut cluster.masters[away], &masters).await?;
    cluster.masters[away].start()?;
    let roster = tolerating(&cluster, 1).await?;
    ensure!(roster["members"][away]["healthy"] == true, "{roster}");
    shown(&cluster, away, 1.0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_unavailable_master_is_reported_with_silence_and_lag() {
    one_is_away().await.unwrap();
}

/// Repeats a command until the masters in the field `list` of its JSON have these states.
async fn lists_states(master: &str, command: &[&str], list: &str, expected: &[&str]) -> Result<()> {
    let mut last = String::new();
    let found = wait_for(&format!("{command:?} at {master} to show {expected:?}"), async || {
        last = run(master, command).await.ok()?.out;
        let answer: Value = serde_json::from_str(&last).ok()?;
        let states: Vec<&str> =
            answer[list].as_array()?.iter().filter_map(|row| row["state"].as_str()).collect();
        (states == expected).then_some(())
    })
    .await;
    found.context(last)
}

async fn lose_three_of_five() -> Result<()> {
    let cluster = Cluster::start(5, 0, Settings::default()).await?;
    tolerating(&cluster, 2).await?;
    let leader = cluster.wait_for_leader().await?;
    let follower = (leader + 1) % 5;
    shown(&cluster, follower, 1.0).await?;

    // Like a machine without power, a paused process refuses no connection.
    let mut expected = ["no_leader"; 5];
    for lost in (2..5).map(|offset| (leader + offset) % 5) {
        cluster.masters[lost].pause()?;
        expected[lost] = "unreachable";
    }

    let addresses = cluster.addresses();
    for master in [&addresses[leader], &addresses[follower]] {
        lists_states(master, &["status", "-o", "json"], "masters", &expected).await?;
        lists_states(master, &["members", "list", "-o", "json"], "members", &expected).await?;
    }

    let of_follower = format!("mesarch_raft_member_healthy{{node=\"{}\"}}", cluster.node_id(follower));
    for name in [of_follower.as_str(), "mesarch_raft_failures_tolerated"] {
        wait_for(&format!("{name} to be unknown"), async || {
            metric(cluster.masters[leader].address, name).await.ok().filter(|value| value.is_nan())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_a_quorum_each_master_tells_running_masters_from_lost_ones() {
    lose_three_of_five().await.unwrap();
}

/// A master that is cut off may lack a stack that the others have.
async fn ask_for_unknown_stack() -> Result<()> {
    let cluster = Cluster::start(3, 0, Settings::default()).await?;
    let leader = cluster.wait_for_leader().await?;
    let address = &cluster.addresses()[leader];
    let confirmed = run(address, &["stack", "status", "shop"]).await?.err;
    ensure!(confirmed.contains("there is no stack") && !confirmed.contains("old state"), "{confirmed}");

    for follower in (0..3).filter(|master| *master != leader) {
        cluster.masters[follower].pause()?;
    }
    let (read, change) = tokio::try_join!(
        run(address, &["stack", "status", "shop"]),
        run(address, &["stack", "rm", "shop", "--yes"])
    )?;
    ensure!(read.status != 0 && read.err.contains("may have an old state"), "{read:?}");
    ensure!(change.status != 0 && !change.err.contains("there is no stack"), "{change:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_a_confirmed_leader_is_believed_that_something_does_not_exist() {
    ask_for_unknown_stack().await.unwrap();
}

async fn lose_one_of_three_zones() -> Result<()> {
    let flags = (1..=3).map(|node| (format!("master-{node}"), format!("--domain=eu/z{node}")));
    let settings = Settings { node_flags: flags.collect(), ..Settings::default() };
    let mut cluster = Cluster::start(3, 0, settings).await?;
    let addresses = cluster.addresses();
    for master in &addresses {
        prints(master, "status", "eu/z1, 1 voter; the cluster survives its loss").await?;
    }

    cluster.masters[2].kill()?;
    let at_risk = "eu/z1, 1 voter; its loss stops the cluster. Repair or replace master 3";
    prints(&addresses[0], "status", at_risk).await?;
    prints(&addresses[1], "status", "eu/z3, 1 voter; the cluster survives its loss").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn status_says_whether_the_cluster_survives_the_loss_of_each_zone() {
    lose_one_of_three_zones().await.unwrap();
}

async fn elect_twice() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    let masters = cluster.addresses().join(",");
    tolerating(&cluster, 1).await?;
    let first = cluster.wait_for_leader().await?;
    let second = (first + 1) % 3;
    let [first_id, second_id] = [first, second].map(|master| cluster.node_id(master).to_string());
    good(&masters, &["members", "transfer", "--to", &second_id]).await?;

    // The leader records the host names soon after the start. From then on, all events show them.
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let [first_label, second_label] = [first_id, second_id].map(|id| format!("{id} ({host})"));
    let handover = format!("{second_label} elected after master {first_label}: it handed over on request");
    prints(&masters, "events", &handover).await?;

    cluster.masters[second].kill()?;
    prints(&masters, "events", &format!("elected after master {second_label}: it refused connections")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn events_say_who_was_elected_after_whom_and_why() {
    elect_twice().await.unwrap();
}
