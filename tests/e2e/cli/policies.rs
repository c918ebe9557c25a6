//! An operator's own allocation policy on real masters. The allocator's tests have the other cases.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_client::{
    builders,
    scheduler::{Event, Options, Scheduler},
    v1::{FrameworkInfo, Label, Labels},
};
use mesarch_testkit::{Cluster, DEADLINE, Node, Settings};
use tokio::time::timeout;

use super::daily_work::Shell;
use crate::e2e::security::{administer, run_as, secure};

/// Subscribes a framework in the role `data`, with one label.
async fn subscribe(cluster: &Cluster, name: &str, key: &str, value: &str) -> Result<Scheduler> {
    let label = Label { key: key.to_owned(), value: Some(value.to_owned()) };
    let info = FrameworkInfo {
        roles: vec!["data".to_owned()],
        labels: Some(Labels { labels: vec![label] }),
        failover_timeout: Some(600.0),
        ..builders::framework(name)
    };
    Ok(Scheduler::connect(Options::new(cluster.addresses(), info)).await?)
}

/// Starts an agent in a rack, and returns it with the position of the scheduler that is offered it.
async fn offer_of_new_agent(
    cluster: &Cluster,
    name: &str,
    rack: &str,
    schedulers: &mut [Scheduler; 2],
) -> Result<(Node, usize)> {
    let mut agent = cluster.spare_agent(0, name)?;
    agent.add_flag(&format!("--attributes=rack:{rack}"));
    agent.forget_flag("--default-role");
    agent.start()?;

    let is_offered = async |scheduler: &mut Scheduler| loop {
        if let Event::Offers(offers) = scheduler.next().await?
            && offers
                .iter()
                .any(|offer| offer.url.iter().any(|url| url.address.port == i32::from(agent.address.port())))
        {
            return anyhow::Ok(());
        }
    };
    let [first, second] = schedulers;
    let position = timeout(DEADLINE, async {
        tokio::select! {
            offered = is_offered(first) => offered.map(|()| 0),
            offered = is_offered(second) => offered.map(|()| 1),
        }
    });
    let position = position.await.context("nobody is offered the agent")??;
    Ok((agent, position))
}

/// Stores a script with this body, and returns the command that sets it.
fn setting(cluster: &Cluster, body: &str) -> Result<String> {
    let path = cluster.dir().join("own.rhai");
    std::fs::write(&path, format!("const INTERFACE = 1;\n{body}\n"))?;
    Ok(format!("policy set --file {}", path.display()))
}

/// Starts a cluster whose first agent is reserved for another role, and whose offers do not expire.
async fn without_free_agents(masters: usize) -> Result<(Cluster, Shell)> {
    let settings = Settings {
        master_flags: vec!["--offer-timeout=0s".to_owned()],
        agent_flags: vec!["--default-role=idle".to_owned()],
        ..Settings::default()
    };
    let cluster = Cluster::start(masters, 1, settings).await?;
    let shell = Shell::of(&cluster);
    Ok((cluster, shell))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_next_leader_follows_a_script() -> Result<()> {
    let (mut cluster, shell) = without_free_agents(3).await?;
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/examples/policies/near-data.rhai");
    shell.out(&format!("policy set --file {}", example.display())).await?;

    let leader = cluster.wait_for_leader().await?;
    cluster.masters[leader].kill()?;
    shell.shows("policy get", &["near-data.rhai (in force)", "contender.has_label(\"data_rack\""]).await?;

    // DRF would offer the first agent to the older framework, and the second one to the other.
    let mut schedulers = [
        subscribe(&cluster, "etl", "data_rack", "r1").await?,
        subscribe(&cluster, "logs", "data_rack", "r2").await?,
    ];
    let mut agents = Vec::new();
    for (name, rack, expected) in [("n1", "r2", 1), ("n2", "r2", 1), ("n3", "r1", 0)] {
        let (agent, position) = offer_of_new_agent(&cluster, name, rack, &mut schedulers).await?;
        ensure!(position == expected, "{name} went to framework {position}");
        agents.push(agent);
    }

    shell.shows("allocator explain --framework etl", &["the allocation policy is near-data.rhai"]).await?;
    shell.shows("events", &["set_policy", "drf -> near-data.rhai (checksum "]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_bad_script_is_refused_or_reported_and_offers_go_on() -> Result<()> {
    let (cluster, shell) = without_free_agents(1).await?;
    for (body, expected) in [
        ("loop {}", "own.rhai: line 2, column 1: "),
        ("\"nonsense\"", "own.rhai: the last expression must be a rank"),
    ] {
        let refusal = shell.exits(2, &setting(&cluster, body)?, "").await?.err;
        ensure!(refusal.contains(expected), "{refusal}");
    }
    shell.shows("policy get", &["drf (in force)"]).await?;

    let fails_for_one_agent =
        r#"if contender.has_label("avoid", agent.attribute("rack")) { throw "no" } rank(0, 0)"#;
    shell.out(&setting(&cluster, fails_for_one_agent)?).await?;
    let mut schedulers =
        [subscribe(&cluster, "etl", "avoid", "r1").await?, subscribe(&cluster, "logs", "avoid", "r2").await?];
    let (_agent, position) = offer_of_new_agent(&cluster, "new", "r1", &mut schedulers).await?;
    ensure!(position == 1, "the framework whose call fails must come last");

    shell.shows("status", &["The allocation policy own.rhai fails"]).await?;
    shell.shows("events", &["failing", "line 2"]).await?;
    shell.shows("policy get", &["continues: line 2, column", "the framework \"etl\""]).await?;

    shell.out("policy set drf").await?;
    shell.shows("status", &["No problems"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_of_a_team_can_neither_run_nor_read_a_script() -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    administer(&cluster, &["team", "add", "shop"]).await?;
    let alice = administer(&cluster, &["user", "add", "alice", "--team", "shop"]).await?;

    // The error of this script would show that the leader has run it.
    let set = setting(&cluster, "throw \"ran\"")?;
    let refusal = run_as(&cluster, Some(&alice), &set.split(' ').collect::<Vec<_>>()).await?;
    ensure!(refusal.err.contains("administrator") && !refusal.err.contains("error: ran"), "{refusal:?}");

    let shell = Shell::of(&cluster);
    shell.out(&setting(&cluster, r#"if contender.name == "secret" { throw 1 } rank(0, 0)"#)?).await?;
    for role in ["secret", "other"] {
        shell.out(&format!("run --detach --role {role} sleep 600")).await?;
    }
    shell.shows("policy get", &["Author:  admin", "the role \"secret\""]).await?;

    for command in [&["policy", "get"][..], &["events"], &["status"]] {
        let seen = run_as(&cluster, Some(&alice), command).await?.out;
        ensure!(seen.contains("own.rhai") && !seen.contains("secret"), "{command:?}: {seen}");
    }
    Ok(())
}
