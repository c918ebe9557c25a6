//! Tests for offer decisions: capabilities, offer filters and operator settings affect the allocator, and the
//! `explain` call reports them.

use std::{net::SocketAddr, time::Duration};

use mesarch_proto::{
    admin::{
        Hosts, RolePriority, SetPolicyRequest, SetPrioritiesRequest, SetWhitelistRequest, StatusRequest,
        admin_client::AdminClient,
    },
    mesos::v1,
};
use mesarch_types::FaultDomain;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::{
    agent::{FakeAgent, info},
    allocation_test::{admin, why},
    client::{Scheduler, framework_info},
    cluster::{Cluster, wait_for},
};

/// Waits until the given reason is reported.
async fn wait_for_reason(
    operator: &AdminClient<Channel>,
    framework: &str,
    agent: Option<&str>,
    expect: &str,
) -> Value {
    wait_for(expect, || {
        let mut operator = operator.clone();
        async move {
            let reasons = why(&mut operator, framework, agent).await;
            let (text, reason) = reasons.into_iter().find(|(_, why)| why["reason"] == expect)?;
            assert!(!text.is_empty());
            Some(reason)
        }
    })
    .await
}

fn with_gpus() -> v1::AgentInfo {
    let mut agent = info();
    let scalar = Some(v1::value::Scalar { value: 1.0 });
    agent.resources.push(v1::Resource { name: "gpus".into(), scalar, ..Default::default() });
    agent
}

fn in_region(region: &str) -> v1::AgentInfo {
    use v1::domain_info::{FaultDomain, fault_domain};
    let region = fault_domain::RegionInfo { name: region.into() };
    let zone = fault_domain::ZoneInfo { name: "a".into() };
    v1::AgentInfo {
        domain: Some(v1::DomainInfo { fault_domain: Some(FaultDomain { region, zone }) }),
        ..info()
    }
}

fn in_role(role: &str, capability: Option<&str>) -> Value {
    let mut info = framework_info(role);
    info["roles"] = json!([role]);
    let capabilities = info["capabilities"].as_array_mut().expect("a list");
    capabilities.extend(capability.map(|name| json!({"type": name})));
    info
}

#[tokio::test(flavor = "multi_thread")]
async fn offers_depend_on_capabilities_and_regions() {
    let here = FaultDomain { region: "eu".into(), zone: "a".into() };
    let cluster = Cluster::start_with(1, |options| options.domain = Some(here.clone())).await;
    let address = cluster.address(cluster.leader().await);
    let mut operator = admin(address).await;
    let plain = Scheduler::subscribe(address, in_role("eng", None), &[]).await;
    let table = [
        (with_gpus(), "needs_gpu_capability", "GPU_RESOURCES"),
        (in_region("us"), "other_region", "REGION_AWARE"),
    ];
    for (agent, reason, capability) in table {
        let agent = FakeAgent::register_as(address, agent).await;
        let reasons = why(&mut operator, &plain.framework, Some(&agent.id)).await;
        assert_eq!((reasons.len(), &reasons[0].1["reason"]), (1, &json!(reason)), "{reasons:?}");
        assert!(reasons[0].0.contains(capability), "{reasons:?}");
        let mut able = Scheduler::subscribe(address, in_role("ops/night", Some(capability)), &[]).await;
        let offer = able.offer().await;
        assert_eq!(offer["agent_id"]["value"], agent.id.as_str(), "{offer}");
    }
    let near = FakeAgent::register_as(address, in_region("eu")).await;
    wait_for_reason(&operator, &plain.framework, Some(&near.id), "holds").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explanations_name_framework_and_operator_settings() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let operator = admin(address).await;
    let mut greedy = framework_info("greedy");
    greedy["offer_filters"] = json!({"eng": {"min_allocatable_resources": {"quantities": [{"quantities": {"cpus": {"value": 100}}}]}}});
    let greedy = Scheduler::subscribe(address, greedy, &[]).await;
    wait_for_reason(&operator, &greedy.framework, None, "no_agents").await;
    wait_for_reason(&operator, &greedy.framework, Some("x"), "agent_unknown").await;
    let agent = FakeAgent::register(address).await;
    let id = Some(agent.id.as_str());
    wait_for_reason(&operator, &greedy.framework, id, "too_small").await;

    let mut refusing = Scheduler::subscribe(address, in_role("ops", None), &[]).await;
    let offer = refusing.offer().await;
    wait_for_reason(&operator, &greedy.framework, id, "nothing_free").await;
    let decline = json!({"offer_ids": [offer["id"]], "filters": {"refuse_seconds": 3600.0}});
    refusing.accepted("DECLINE", decline).await;
    let refused = wait_for_reason(&operator, &refusing.framework, id, "refused").await;
    assert!(refused["until_ms"].as_u64().is_some_and(|until| until > 3_000_000), "{refused}");

    let hosts = Some(Hosts { names: vec!["elsewhere".into()] });
    operator.clone().set_whitelist(SetWhitelistRequest { hosts }).await.expect("set");
    wait_for_reason(&operator, &refusing.framework, id, "not_whitelisted").await;
    drop(agent);
    let gone = cluster.address(cluster.leader().await);
    wait_for_reason(&admin(gone).await, &refusing.framework, None, "agent_inactive").await;
}

async fn subscribed(address: SocketAddr, role: &str) -> Scheduler {
    Scheduler::subscribe(address, in_role(role, None), &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_policy_applies_after_a_failover() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let mut operator = admin(cluster.address(old)).await;
    let before = subscribed(cluster.address(old), "a").await;
    let agent = FakeAgent::register(cluster.address(old)).await;
    wait_for_reason(&operator, &before.framework, Some(&agent.id), "holds").await;
    operator.set_policy(SetPolicyRequest { name: "priority".into(), source: None }).await.expect("set");
    let roles = vec![RolePriority { role: "z".into(), priority: 7 }];
    operator.set_priorities(SetPrioritiesRequest { roles, frameworks: Vec::new() }).await.expect("set");

    cluster.kill(old).await;
    let address = cluster.address(cluster.leader().await);
    // Both frameworks have equal shares. Without the policy, their names would decide, and the first one
    // would get the offer.
    let first = subscribed(address, "b").await;
    let mut urgent = subscribed(address, "z").await;
    let new = FakeAgent::register(address).await;
    let offer = tokio::time::timeout(Duration::from_secs(20), urgent.offer()).await.expect("in time");
    assert_eq!(offer["agent_id"]["value"], new.id.as_str(), "{offer}");
    wait_for_reason(&admin(address).await, &first.framework, Some(&new.id), "nothing_free").await;
}

async fn applied(operator: &mut AdminClient<Channel>) -> u64 {
    operator.status(StatusRequest {}).await.expect("a response").into_inner().applied
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_suppress_with_an_effect_creates_a_log_entry() {
    const REPEATS: u64 = 200;
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut operator = admin(address).await;
    let mut scheduler = Scheduler::subscribe(address, in_role("eng", None), &[]).await;
    scheduler.accepted("SUPPRESS", json!({})).await;
    let agent = FakeAgent::register(address).await;
    let id = Some(agent.id.as_str());
    wait_for_reason(&operator, &scheduler.framework, id, "suppressed").await;

    let before = applied(&mut operator).await;
    for _ in 0..REPEATS {
        scheduler.accepted("SUPPRESS", json!({})).await;
    }
    // This call is queued after all others and responds after its commit.
    scheduler.accepted("SHUTDOWN", json!({"executor_id": {"value": "x"}, "agent_id": {"value": "x"}})).await;
    let entries = applied(&mut operator).await - before;
    assert!(entries < REPEATS / 4, "{entries} entries for {REPEATS} repeats");

    for _ in 0..3 {
        scheduler.accepted("REVIVE", json!({})).await;
        let offer = scheduler.offer().await;
        scheduler.accepted("SUPPRESS", json!({})).await;
        let decline = json!({"offer_ids": [offer["id"]], "filters": {"refuse_seconds": 0.0}});
        scheduler.accepted("DECLINE", decline).await;
        wait_for_reason(&operator, &scheduler.framework, id, "suppressed").await;
        scheduler.accepted("SUPPRESS", json!({})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_silent_framework_loses_its_offers_to_a_working_one() {
    let mut cluster = Cluster::start_with(3, |options| options.offer_timeout_ms = 2000).await;
    let old = cluster.leader().await;
    let address = cluster.address(old);
    let mut agent = FakeAgent::register(address).await;
    let mut silent = subscribed(address, "a").await;
    let kept = silent.offer().await;
    let mut worker = subscribed(address, "b").await;
    let offer = worker.offer().await;
    worker.launch(&offer, "t1").await;
    let key = agent.run_task().await.key.expect("a key");
    assert_eq!(silent.next("RESCIND").await["offer_id"], kept["id"]);
    wait_for_reason(&admin(address).await, &silent.framework, None, "hoards").await;

    // The new leader knows neither the age of the offer nor the behaviour of the frameworks.
    silent.offer().await;
    cluster.kill(old).await;
    let address = cluster.address(cluster.leader().await);
    let info = silent.info_again(in_role("a", None));
    let _silent = Scheduler::subscribe_again(address, info, Some(&silent.stream_id)).await;
    let _agent = agent.attach_listing(address, &key).await;
    let mut worker = Scheduler::subscribe_again(address, worker.info_again(in_role("b", None)), None).await;
    assert_eq!(worker.offer().await["agent_id"], offer["agent_id"]);
}
