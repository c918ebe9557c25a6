//! An agent is killed together with the leader. The next leader marks the agent's tasks unreachable, and
//! accepts the agent again with the tasks that still run.

use anyhow::{Result, ensure};
use mesarch_client::v1::TaskState;
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::support::long_running_task::LongRunningTask;

/// Re-registration timeout. It starts only after the five seconds in which a new leader expects the agents of
/// its predecessor.
const AWAY_MAX: &str = "--agent-reregister-timeout=100ms";

async fn wait_until_told(long_task: &LongRunningTask, state: TaskState) -> Result<()> {
    let what = format!("the framework to be told {}", state.as_str_name());
    wait_for(&what, async || (long_task.newest() == Some(state)).then_some(())).await
}

async fn lose_an_agent_with_the_leader() -> Result<()> {
    let settings = Settings { master_flags: vec![AWAY_MAX.to_owned()], ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    // The agent is paused first, so that the old leader does not notice its end and the next one never sees
    // the agent.
    cluster.agents[0].pause()?;
    cluster.kill_leader().await?;
    cluster.agents[0].kill()?;
    wait_until_told(&long_task, TaskState::TaskUnreachable).await?;
    ensure!(long_task.process_lives(), "the task has ended with its agent");
    cluster.agents[0].start()?;
    wait_until_told(&long_task, TaskState::TaskRunning).await?;
    long_task.check_runs().await?;
    long_task.check_known(&cluster.operator().state().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tasks_of_a_missing_agent_are_unreachable_until_it_returns() {
    lose_an_agent_with_the_leader().await.unwrap();
}
