//! Simulated agents with free resources, and frameworks that decline every offer.

use std::time::Duration;

use anyhow::Context;
use mesarch_client::{
    builders,
    scheduler::{Event, Scheduler},
};
use tokio::task::JoinSet;

use crate::{
    cluster::Cluster,
    security::scheduler_options,
    sim_agent::{Finish, SimAgent, Spec},
};

/// The connected agents and frameworks. Dropping the value ends them.
#[derive(Default)]
pub(crate) struct IdleFrameworks {
    agents: Vec<SimAgent>,
    frameworks: JoinSet<anyhow::Result<()>>,
}

impl IdleFrameworks {
    /// Connects agents and frameworks to the cluster. `refuse` is the filter duration; default five seconds.
    pub(crate) async fn join(
        cluster: &Cluster,
        agents: usize,
        frameworks: usize,
        refuse: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let mut joined = Self::default();
        for number in 0..agents {
            let spec = Spec::new(format!("idle-{number}"), 4.0, 4096.0, Finish::All);
            joined.agents.push(SimAgent::start(&cluster.leader, spec).await?);
        }

        for number in 0..frameworks {
            let info = builders::framework(&format!("declines {number}"));
            let scheduler = Scheduler::connect(scheduler_options(cluster.masters.clone(), info)).await?;
            joined.frameworks.spawn(decline_everything(scheduler, refuse));
        }
        Ok(joined)
    }

    /// Returns an error if a framework or an agent has disconnected, because the results would no longer be
    /// comparable.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        if let Some(ended) = self.frameworks.try_join_next() {
            ended?.context("a framework ended")?;
        }

        let gone = self.agents.iter().filter(|agent| agent.is_gone()).count();
        anyhow::ensure!(gone == 0, "{gone} agents lost the connection to the leader");
        Ok(())
    }
}

async fn decline_everything(mut scheduler: Scheduler, refuse: Option<Duration>) -> anyhow::Result<()> {
    let calls = scheduler.calls();
    loop {
        if let Event::Offers(offers) = scheduler.next().await? {
            calls.decline_all(&offers, refuse).await?;
        }
    }
}
