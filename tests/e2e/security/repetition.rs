//! Administrative commands are safe to repeat, because an operator cannot always know whether the first one
//! took effect.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, wait_for};
use serde_json::Value;

use super::{administer, agent_id, run_as, secure};
use crate::support::long_running_task::LongRunningTask;

async fn twice(cluster: &Cluster, commands: &[&str]) -> Result<()> {
    for command in commands {
        let words: Vec<&str> = command.split(' ').collect();
        administer(cluster, &words).await?;
        administer(cluster, &words).await.context("the repetition")?;
    }
    Ok(())
}

async fn reserved_cpus(cluster: &Cluster, agent: &str) -> Result<Option<f64>> {
    let agents = cluster.operator().get_json("/slaves").await?;
    let found = agents["slaves"].as_array().into_iter().flatten().find(|it| it["id"] == agent);
    Ok(found.context("the agent is registered")?["reserved_resources"]["eng"]["cpus"].as_f64())
}

async fn repeat_all() -> Result<()> {
    let mut settings = secure();
    settings.agent_flags.push("--resources=cpus:8;mem:1024".to_owned());
    let cluster = Cluster::start(1, 2, settings).await?;
    let first = agent_id(&cluster, 0).await?;
    let second = agent_id(&cluster, 1).await?;
    let value = cluster.dir().join("value");
    let acls = cluster.dir().join("acls");
    std::fs::write(&value, "ann secret")?;
    std::fs::write(&acls, r#"{"permissive": false}"#)?;
    administer(&cluster, &["join-token", "create", "agent"]).await?;
    let tokens: Value =
        serde_json::from_str(&administer(&cluster, &["join-token", "list", "-o", "json"]).await?)?;
    let commands = [
        &format!("join-token remove {}", tokens[0]["id"].as_str().context("the token is listed")?),
        &format!("user import {}", value.display()),
        "team add shop --limit cpus:1",
        "team join shop ann",
        "team leave shop ann",
        "team remove shop --yes",
        "user reset ann",
        "user remove ann",
        &format!("secret set db {}", value.display()),
        "secret remove db",
        &format!("acl set {}", acls.display()),
        "quota set eng --limit=cpus:4",
        "quota remove eng",
        "weights set eng=2",
        "policy set priority",
        "priority set eng=5",
        "whitelist set elsewhere",
        "whitelist remove",
        &format!("members add {}", cluster.member(0)),
        "members promote 1",
        "members transfer --to=1",
        "maintenance schedule elsewhere",
        "maintenance cancel elsewhere",
        "maintenance schedule elsewhere",
        "maintenance down elsewhere --yes",
        "maintenance up elsewhere",
        "context remove staging",
        &format!("reserve --agent={first} cpus(eng,admin):2 --request-id=a"),
        &format!("reserve --agent={first} cpus(eng,admin):2 --request-id=b"),
        &format!("unreserve --agent={first} cpus(eng,admin):1 --request-id=a"),
        &format!("reserve --agent={first} cpus(eng,admin):1 --request-id=a"),
    ];
    twice(&cluster, &commands).await?;
    wait_for("4 reserved cpus", async || {
        (reserved_cpus(&cluster, &first).await.ok()? == Some(4.0)).then_some(())
    })
    .await?;

    let task = LongRunningTask::start_in(&cluster, "repeated", 600.0).await?;
    let state = cluster.operator().state().await?;
    let framework = state["frameworks"][0]["id"].as_str().context("the framework is subscribed")?;
    twice(&cluster, &[&format!("teardown {framework} --yes")]).await?;
    drop(task);
    let commands = [
        format!("deactivate {first}"),
        format!("reactivate {first}"),
        format!("drain {first} --wait --yes"),
        format!("gone {first} --yes"),
        format!("drain {second} --mark-gone --wait --yes"),
    ];
    twice(&cluster, &commands.each_ref().map(String::as_str)).await?;

    for typing_error in
        ["user remove an", "secret remove ann", "join-token remove 0123456789ab", "gone S9 --yes"]
    {
        let ended = run_as(&cluster, None, &typing_error.split(' ').collect::<Vec<_>>()).await?;
        ensure!(ended.status != 0 && ended.err.contains("there is no"), "{typing_error}: {ended:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn administrative_commands_succeed_twice_and_take_effect_once() {
    repeat_all().await.unwrap();
}

async fn frozen_leader() -> Result<()> {
    let cluster = Cluster::start(3, 0, secure()).await?;
    let frozen = cluster.wait_for_leader().await?;
    cluster.masters[frozen].pause()?;
    administer(&cluster, &["weights", "set", "eng=2"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_change_that_a_frozen_leader_has_not_received_goes_to_the_next_one() {
    frozen_leader().await.unwrap();
}
