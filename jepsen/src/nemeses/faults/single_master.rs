//! A pause of the only master.

use std::time::Duration;

use anyhow::anyhow;
use mesarch_client::v1::{FrameworkInfo, TaskState};
use mesarch_testkit::wait_for;
use serde_json::json;
use tokio::time::sleep;

use super::{
    FaultContext, RunError,
    probe::{Probe, framework},
};
use crate::cluster::client::{self, Answer};

/// Time for which the frameworks of this fault may be without a scheduler, in seconds.
const FAILOVER_TIMEOUT_S: f64 = 5.0;
/// Duration of the pause. It is longer than the timeouts of these frameworks and of agents, and longer than
/// clients wait for a silent master.
const PAUSE: Duration = Duration::from_secs(9);

impl FaultContext<'_> {
    /// Pauses the only master for longer than the timeouts of frameworks and agents. No framework may be
    /// removed, whether its scheduler was connected before the pause or not.
    pub(crate) async fn pause_only_master(&mut self, agent: usize) -> Result<String, RunError> {
        let id = self.agent_id(agent).await?;
        let masters = self.cluster.addresses();
        let info = |name| FrameworkInfo { failover_timeout: Some(FAILOVER_TIMEOUT_S), ..framework(name) };
        let connected = Probe::connect(self.cluster, info("connected")).await?;
        let away = Probe::connect(self.cluster, info("away")).await?;
        for probe in [&connected, &away] {
            probe.run(("steady", "exec sleep 1000"), &id, TaskState::TaskRunning).await?;
        }

        let options = away.leave();
        let noticed = wait_for("the master to notice the end of a scheduler", async || {
            let state = self.cluster.operator().state().await.ok()?;
            let mut frameworks = state["frameworks"].as_array()?.iter();
            frameworks.any(|one| one["name"] == "away" && one["connected"] == false).then_some(())
        });
        noticed.await.map_err(RunError::Cluster)?;

        self.begin_outage();
        let master = &self.cluster.masters[0];
        master.pause().map_err(RunError::Harness)?;
        let returns = tokio::spawn(Probe::with_options(options));
        sleep(PAUSE).await;
        let answer =
            client::post(self.cluster.access(), &masters[0], "", &json!({ "type": "GET_WEIGHTS" })).await;
        master.resume().map_err(RunError::Harness)?;
        if let Answer::Done(_) = answer {
            return Err(RunError::Harness(anyhow!("the paused master answered")));
        }

        let returned = returns.await.map_err(|error| RunError::Harness(error.into()))??;
        for probe in [&connected, &returned] {
            probe.kill("steady").await?;
        }
        self.wait_until_healthy().await?;
        Ok(format!("paused the only master for more than {} s", PAUSE.as_secs()))
    }
}
