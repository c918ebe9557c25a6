//! Frameworks that stay subscribed and never answer an offer.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_client::{
    builders,
    scheduler::{Calls, Event, Options, Scheduler},
};
use mesarch_testkit::{Cluster, wait_for};
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The subscribed frameworks.
pub(super) struct SilentFrameworks {
    calls: Vec<Calls>,
    offered: Arc<Mutex<Offered>>,
    _readers: JoinSet<()>,
}

#[derive(Default)]
struct Offered {
    offers: u64,
    agents: BTreeSet<String>,
}

impl SilentFrameworks {
    /// Subscribes this number of frameworks, and waits until they have got an offer of each agent.
    pub(super) async fn start(cluster: &Cluster, count: usize) -> anyhow::Result<Self> {
        let mut calls = Vec::new();
        let mut readers = JoinSet::new();
        let offered = Arc::<Mutex<Offered>>::default();
        for number in 1..=count {
            let info = builders::framework(&format!("silent-{number}"));
            let options =
                Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), info) };
            let scheduler = Scheduler::connect(options).await?;
            calls.push(scheduler.calls());
            readers.spawn(read(scheduler, offered.clone()));
        }

        let has_all = async || (offered.lock().agents.len() >= cluster.agents.len()).then_some(());
        wait_for("offers of all agents to silent frameworks", has_all).await?;
        Ok(Self { calls, offered, _readers: readers })
    }

    /// Removes the frameworks. Returns the number of offers that they got.
    pub(super) async fn end(self) -> u64 {
        for calls in &self.calls {
            // The frameworks have no failover timeout, so the end of a stream also removes its framework.
            let _ = calls.teardown().await;
        }
        self.offered.lock().offers
    }
}

async fn read(mut scheduler: Scheduler, offered: Arc<Mutex<Offered>>) {
    while let Ok(event) = scheduler.next().await {
        let Event::Offers(offers) = event else { continue };
        let mut offered = offered.lock();
        offered.offers += offers.len() as u64;
        offered.agents.extend(offers.into_iter().map(|offer| offer.agent_id.value));
    }
}
