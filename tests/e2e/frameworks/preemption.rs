//! A regular task takes all CPUs of an agent back from a borrower.

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};
use serde_json::{Value, json};

use super::task_lifecycle::{accept, follow, framework_info, subscribe};
use crate::support::{
    admin::metric,
    command::run,
    curl::{Subscription, call},
};

/// Subscribes in a role, and launches the task `t` with all CPUs and memory of the first offer.
async fn take_agent(master: &str, role: &str, command: &str) -> Result<(Subscription, Value)> {
    let mut info = framework_info();
    info["roles"] = json!([role]);
    let (mut stream, framework) = subscribe(master, &info).await?;

    let offers = stream.next_of("OFFERS").await?;
    let offer = &offers["offers"]["offers"][0];
    let mut resources = offer["resources"].as_array().context("an offer has resources")?.clone();
    resources.retain(|resource| resource["name"] == "cpus" || resource["name"] == "mem");

    let mut launch = accept(&framework, offer, "t", command);
    let task = &mut launch["accept"]["operations"][0]["launch"]["task_infos"][0];
    task["resources"] = resources.into();
    task["kill_policy"] = json!({"grace_period": {"nanoseconds": 600_000_000_000_u64}});
    let (code, body) = call(master, &stream.stream_id, &launch).await?;
    ensure!(code == 202, "ACCEPT was answered with {code}: {body}");
    Ok((stream, framework))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_regular_task_starts_after_its_victim_has_used_its_grace_period() {
    let cluster = Cluster::start(1, 1, Settings::default()).await.unwrap();
    let leader = cluster.wait_for_leader().await.unwrap();
    let master = cluster.masters[leader].address.to_string();

    // The file exists for as long as the borrower runs.
    let in_use = cluster.dir().join("in-use");
    let file = in_use.display();
    let command =
        format!("trap 'sleep 2; rm {file}; exit 0' TERM; touch {file}; while true; do sleep 0.1; done");
    let (mut borrower, borrower_id) = take_agent(&master, "lab/preemptible", &command).await.unwrap();
    wait_for("the borrower to run", async || in_use.exists().then_some(())).await.unwrap();

    let (mut regular, regular_id) = take_agent(&master, "web", &format!("test ! -e {file}")).await.unwrap();
    let states = follow(&mut regular, &master, &regular_id, "t").await.unwrap();
    assert_eq!(states.last().map(String::as_str), Some("TASK_FINISHED"), "{states:?}");

    let end = loop {
        let status = borrower.next_of("UPDATE").await.unwrap()["update"]["status"].clone();
        if status["state"] != "TASK_STARTING" && status["state"] != "TASK_RUNNING" {
            break status;
        }
        let update =
            json!({"agent_id": status["agent_id"], "task_id": status["task_id"], "uuid": status["uuid"]});
        let acknowledge = json!({"framework_id": borrower_id, "type": "ACKNOWLEDGE", "acknowledge": update});
        call(&master, &borrower.stream_id, &acknowledge).await.unwrap();
    };
    assert_eq!(end["state"], "TASK_LOST", "{end}");
    assert_eq!(end["reason"], "REASON_CONTAINER_PREEMPTED");
    assert_eq!(end["message"], "Preempted to make room for 'one-thread' in the role web");

    let address = cluster.masters[leader].address;
    wait_for("the counter", async || {
        metric(address, "mesarch_task_preemptions_total").await.ok().filter(|count| *count > 0.0)
    })
    .await
    .unwrap();
    assert!(metric(address, r#"mesarch_task_outcomes_total{state="TASK_LOST"}"#).await.unwrap() < 1.0);

    wait_for("the event", async || {
        run(&master, &["events"]).await.ok().filter(|ended| ended.out.contains(" preempted "))
    })
    .await
    .unwrap();
}
