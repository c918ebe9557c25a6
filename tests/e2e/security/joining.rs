//! Masters that join with a token: replacements, and joins that an operator cancels.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use serde_json::Value;

use super::{administer, run_as, secure};
use crate::support::command::run;

/// Waits until exactly these masters are members, and all of them are healthy voters.
async fn wait_for_voters(cluster: &Cluster, expected: &[u64]) -> Result<()> {
    wait_for(&format!("the voters {expected:?}"), async || {
        let report = cluster.operator().get_json("/v1/members").await.ok()?;
        let members = report["members"].as_array()?;
        let votes = |member: &Value| member["role"] != "learner" && member["healthy"] == true;
        let nodes: Vec<u64> = members.iter().filter_map(|member| member["node"].as_u64()).collect();
        (nodes == expected && members.iter().all(votes)).then_some(())
    })
    .await
}

async fn give_token(cluster: &mut Cluster, index: usize) -> Result<()> {
    let token = administer(cluster, &["join-token", "create", "master"]).await?;
    cluster.masters[index].add_environment([("MESARCH_JOIN".to_owned(), token)]);
    Ok(())
}

async fn exits_with(node: &mut Node, code: i32, reason: &str) -> Result<()> {
    let status = wait_for("the master to exit", async || node.newly_ended()).await?;
    let log = node.log_tail();
    ensure!(
        status.code() == Some(code) && log.lines().last().is_some_and(|it| it.contains(reason)),
        "{status}: {log}"
    );
    Ok(())
}

/// Starts a master that is admitted, but cannot become a member, and kills it. Its next start can. Returns
/// its index.
async fn interrupted_join(cluster: &mut Cluster) -> Result<usize> {
    let token = administer(cluster, &["join-token", "create", "master"]).await?;
    // The leader cannot reach it at this address.
    let index = cluster.add_master(&[format!("--join={token}"), "--advertise=127.0.0.2".to_owned()])?;
    let master = &mut cluster.masters[index];
    wait_for("the admission", async || master.log().contains("this master serves").then_some(())).await?;
    master.kill()?;
    master.forget_flag("--advertise");
    Ok(index)
}

async fn removed_while_joining() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let new = interrupted_join(&mut cluster).await?;
    // Without its file, the master does not promote itself.
    let file = cluster.data_dir(new).join("security/joining");
    let hidden = cluster.dir().join("joining");
    std::fs::rename(&file, &hidden)?;
    cluster.masters[new].start()?;
    // The leader refuses a master that does not answer yet.
    wait_for("the master to be added", async || {
        administer(&cluster, &["members", "add", &cluster.member(new)]).await.ok()
    })
    .await?;
    cluster.masters[new].kill()?;
    std::fs::rename(&hidden, &file)?;

    administer(&cluster, &["members", "remove", "2"]).await?;
    cluster.masters[new].start()?;
    let status = wait_for("the master to exit", async || cluster.masters[new].newly_ended()).await?;
    // One start can learn of the removal from Raft, and then exits with status 1. As under systemd, only that
    // status leads to another start.
    if status.code() == Some(1) {
        cluster.masters[new].start()?;
        exits_with(&mut cluster.masters[new], 3, "removed").await?;
    } else {
        let log = cluster.masters[new].log_tail();
        ensure!(status.code() == Some(3) && log.contains("was removed"), "{status}: {log}");
    }
    std::fs::remove_dir_all(cluster.data_dir(new))?;
    cluster.masters[new].forget_flag("--join");
    give_token(&mut cluster, new).await?;
    cluster.masters[new].start()?;
    exits_with(&mut cluster.masters[new], 1, "such as --node-id 3").await?;
    wait_for_voters(&cluster, &[1]).await
}

async fn removed_after_admission() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let new = interrupted_join(&mut cluster).await?;
    administer(&cluster, &["members", "remove", "2"]).await?;
    cluster.masters[new].start()?;
    exits_with(&mut cluster.masters[new], 3, "was removed").await?;
    wait_for_voters(&cluster, &[1]).await
}

async fn wiped_after_admission() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let new = interrupted_join(&mut cluster).await?;
    std::fs::remove_dir_all(cluster.data_dir(new))?;
    cluster.masters[new].forget_flag("--join");
    give_token(&mut cluster, new).await?;
    cluster.masters[new].start()?;
    exits_with(&mut cluster.masters[new], 1, "such as --node-id 3").await
}

async fn token_removed() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let new = interrupted_join(&mut cluster).await?;
    let tokens: Value =
        serde_json::from_str(&administer(&cluster, &["join-token", "list", "-o", "json"]).await?)?;
    administer(&cluster, &["join-token", "remove", tokens[0]["id"].as_str().context("the token is listed")?])
        .await?;
    cluster.masters[new].start()?;
    exits_with(&mut cluster.masters[new], 1, "join token").await?;
    wait_for_voters(&cluster, &[1]).await?;

    cluster.masters[new].forget_flag("--join");
    give_token(&mut cluster, new).await?;
    cluster.masters[new].start()?;
    wait_for_voters(&cluster, &[1, 2]).await
}

async fn new_disk() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, secure()).await?;
    give_token(&mut cluster, 1).await?;
    cluster.masters[1].kill()?;
    cluster.replace_master(1, &[])?;
    wait_for_voters(&cluster, &[1, 3, 4]).await?;
    administer(&cluster, &["members", "remove", "2"]).await?;
    let reused = run_as(&cluster, None, &["members", "add", "2=127.0.0.1:9/8"]).await?;
    ensure!(reused.status == 1 && reused.err.contains("needs a new node id"), "{reused:?}");
    Ok(())
}

/// Without security there is no token, so the operator adds the master.
async fn new_disk_without_token() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
    let masters = cluster.addresses().join(",");
    let taken = run(&masters, &["members", "add", &cluster.member(1).replacen('2', "4", 1)]).await?;
    ensure!(taken.status == 1 && taken.err.contains("rule \"address\""), "a running member stays: {taken:?}");
    cluster.masters[1].kill()?;
    cluster.replace_master(1, &[])?;
    wait_for("the status to name the new master", async || {
        let status = run(&masters, &["status"]).await.ok()?;
        (status.out + &status.err).contains("instead of master 2").then_some(())
    })
    .await?;
    for command in [["members", "add", &cluster.member(1)], ["members", "promote", "4"]] {
        let ended = run(&masters, &command).await?;
        ensure!(ended.status == 0, "{ended:?}");
    }
    wait_for_voters(&cluster, &[1, 3, 4]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_removed_learner_does_not_add_itself_again() {
    removed_while_joining().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_admitted_master_can_be_removed_before_it_is_a_member() {
    removed_after_admission().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_admitted_node_id_is_refused_for_another_data_directory() {
    wiped_after_admission().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_admitted_master_joins_only_while_its_token_is_valid() {
    token_removed().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_new_master_replaces_the_member_at_its_address() {
    new_disk().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_added_master_replaces_the_member_at_its_address_unless_that_runs() {
    new_disk_without_token().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn machines_that_are_replaced_without_a_removal_never_cost_the_quorum() -> Result<()> {
    let mut cluster = Cluster::start(3, 0, secure()).await?;

    // Like an autoscaling group, start each new machine before the old one is shut down.
    for old in 0..3 {
        let token = administer(&cluster, &["join-token", "create", "master"]).await?;
        let new = cluster.add_master(&[format!("--join={token}")])?;
        wait_for("the vote of the new master", async || {
            let report = cluster.operator().get_json("/v1/members").await.ok()?;
            let member = &report["members"][new];
            (member["role"] == "voter" || member["role"] == "leader").then_some(())
        })
        .await?;

        // The record follows the change, and the old master may be the leader that writes it.
        wait_for("a record for each vote that was passed", async || {
            let audit = administer(&cluster, &["audit", "demote_member"]).await.ok()?;
            (1..=old).all(|node| audit.contains(&format!("master {node}"))).then_some(())
        })
        .await?;
        cluster.masters[old].kill()?;
    }

    wait_for("a change", async || administer(&cluster, &["weights", "set", "eng=2"]).await.ok()).await?;
    let status = run_as(&cluster, None, &["status"]).await?.out;
    ensure!(status.matches("does not vote").count() == 2 && status.contains("members remove 1"), "{status}");
    let doctor = run_as(&cluster, None, &["doctor"]).await?.out;
    ensure!(doctor.contains("4 voters survive no more failures than 3"), "{doctor}");
    Ok(())
}

/// Prepares a master that has a token and no node id. Returns its index.
async fn master_without_id(cluster: &mut Cluster) -> Result<usize> {
    let token = administer(cluster, &["join-token", "create", "master"]).await?;
    let index = cluster.prepare_master(&[format!("--join={token}")])?;
    cluster.masters[index].forget_flag("--node-id");
    Ok(index)
}

async fn simultaneous_joins() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    for _ in 0..4 {
        master_without_id(&mut cluster).await?;
    }
    cluster.masters[1..].iter_mut().try_for_each(Node::start)?;
    wait_for_voters(&cluster, &[1, 2, 3, 4, 5]).await?;

    cluster.masters.iter_mut().try_for_each(Node::kill)?;
    for master in &mut cluster.masters {
        for flag in ["--join", "--node-id", "--listen", "--raft-listen"] {
            master.forget_flag(flag);
        }
        master.start()?;
    }
    wait_for_voters(&cluster, &[1, 2, 3, 4, 5]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn masters_that_join_at_once_get_different_ids_and_restart_without_flags() {
    simultaneous_joins().await.unwrap();
}

async fn lost_admission() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let new = master_without_id(&mut cluster).await?;
    let dir = cluster.data_dir(new);

    // A folder in the place of a temporary file ends the start at that write.
    for (obstacle, file) in [
        ("security/cluster.key.new", "cluster.key"),
        ("identity.tmp", "identity"),
        ("security/joining.new", "joining"),
        ("addresses.tmp", "addresses"),
    ] {
        std::fs::create_dir_all(dir.join(obstacle))?;
        cluster.masters[new].start()?;
        wait_for("the master to exit", async || cluster.masters[new].newly_ended()).await?;
        let log = cluster.masters[new].log_tail();
        ensure!(log.contains(&format!("/{file}")), "{log}");
        std::fs::remove_dir(dir.join(obstacle))?;
    }

    cluster.masters[new].start()?;
    wait_for_voters(&cluster, &[1, 2]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_join_that_is_interrupted_at_each_step_keeps_its_id() {
    lost_admission().await.unwrap();
}

async fn join_after_restore() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let backup = cluster.dir().join("backup");
    administer(&cluster, &["snapshot", "save", &backup.display().to_string()]).await?;
    cluster.masters[0].kill()?;
    let key = cluster.data_dir(0).join("security/cluster.key");
    cluster.restore_master_with(0, &backup, &[format!("--cluster-key={}", key.display())])?;
    wait_for_voters(&cluster, &[2]).await?;

    let new = master_without_id(&mut cluster).await?;
    cluster.masters[new].start()?;
    let node = wait_for("a second member", async || {
        cluster.operator().get_json("/v1/members").await.ok()?["members"][1]["node"].as_u64()
    })
    .await?;
    ensure!(node > 10_000, "the old cluster may have assigned {node} after the backup");
    wait_for_voters(&cluster, &[2, node]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restored_cluster_skips_the_ids_that_its_backup_cannot_know() {
    join_after_restore().await.unwrap();
}
