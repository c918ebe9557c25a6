//! A service is spread over two zones, survives the loss of the larger one, and is spread again when that
//! zone returns.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use mesarch_proto::cluster::{Kind, NameRequest, stack_slot::State};
use mesarch_testkit::{Cluster, Settings, wait_for};

use super::daily_work::Shell;

const FILE: &str = "
name: shop
services:
  web:
    command: exec sleep 600
    deploy: { replicas: 4, update_config: { monitor: 1s } }
";
/// No agent becomes unreachable, as under the guard against mass removals.
const NO_REMOVALS: [&str; 2] = ["--max-agent-ping-timeouts=100", "--agent-reregister-timeout=1500s"];

/// Waits until four instances are ready and their ids pass a test. Returns these ids.
async fn four_ready(
    cluster: &Cluster,
    what: &str,
    test: impl Fn(&BTreeSet<String>) -> bool,
) -> Result<BTreeSet<String>> {
    let request = NameRequest { kind: Kind::Stack.into(), name: "shop".into(), ..NameRequest::default() };
    wait_for(what, async || {
        let web = cluster.operator().find(&request).await.ok()?.stacks.pop()?.services.pop()?;
        let ready = web.slots.into_iter().filter(|slot| slot.state() == State::Ready);
        let ids: BTreeSet<String> = ready.map(|slot| slot.task_id).collect();
        if ids.len() == 4 && test(&ids) { Some(ids) } else { None }
    })
    .await
}

async fn lose_the_larger_zone() -> Result<()> {
    let domains = (1..)
        .zip("aaabb".chars())
        .map(|(number, zone)| (format!("agent-{number}"), format!("--domain=eu/{zone}")));
    let master_flags = NO_REMOVALS.map(str::to_owned).into();
    let settings = Settings { master_flags, node_flags: domains.collect(), ..Settings::default() };
    let cluster = Cluster::start(1, 5, settings).await?;
    let shell = Shell::of(&cluster);
    let (zone_a, zone_b) = cluster.agents.split_at(3);

    // All replicas start in one zone, and the advice of `status` spreads them.
    for agent in zone_b {
        shell.out(&format!("drain {} --yes --wait", agent.address)).await?;
    }
    let path = cluster.dir().join("shop.yml");
    std::fs::write(&path, FILE)?;
    shell.out(&format!("stack deploy {}", path.display())).await?;
    let crowded = four_ready(&cluster, "the first instances", |_| true).await?;
    for agent in zone_b {
        shell.out(&format!("reactivate {}", agent.address)).await?;
    }
    shell.shows("status", &["run in the zone eu/a", "mesarch service restart shop/web"]).await?;
    shell.out("service restart shop/web").await?;
    let spread = four_ready(&cluster, "the restarted instances", |ids| ids.is_disjoint(&crowded)).await?;

    for agent in zone_a {
        agent.pause()?;
    }
    let repaired = four_ready(&cluster, "replacements in zone b", |ids| *ids != spread).await?;
    ensure!(repaired.intersection(&spread).count() == 2, "{spread:?} became {repaired:?}");

    for agent in zone_a {
        agent.resume()?;
    }
    four_ready(&cluster, "the return of the instances in zone a", |ids| *ids == spread).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_service_survives_the_larger_zone_and_is_spread_again() {
    lose_the_larger_zone().await.unwrap();
}
