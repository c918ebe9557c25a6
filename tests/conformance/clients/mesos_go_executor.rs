//! mesos-go's old executor driver, on a cluster with TLS and credentials.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{
    AgentId, CommandInfo, ExecutorId, ExecutorInfo, FrameworkInfo, TaskId, TaskState, TaskStatus,
};
use mesarch_testkit::{Cluster, DEADLINE, Settings, Timers, wait_for};
use tokio::time::{interval, timeout};

use crate::support::script::installed;

/// Interval at which a message to the executor is repeated. Messages are lost while a leader or an agent is
/// missing.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(500);

struct Scenario {
    scheduler: Scheduler,
    cluster: Cluster,
    executor: ExecutorInfo,
    agent: AgentId,
    /// The file to which the executor writes its `MESOS_SLAVE_PID`.
    pid_file: PathBuf,
}

impl Scenario {
    async fn start(masters: usize, agent_flags: &[&str]) -> Result<Self> {
        let program = installed("mesos-go", "debian").await?.join("bin/executor");
        let agent_flags = agent_flags.iter().map(ToString::to_string).collect();
        let cluster = Cluster::start(
            masters,
            1,
            Settings { secure: true, timers: Timers::Production, agent_flags, ..Settings::default() },
        )
        .await?;
        let pid_file = cluster.dir().join("agent.pid");
        let value = Some(format!("exec {} {}", program.display(), pid_file.display()));
        let executor = ExecutorInfo {
            executor_id: ExecutorId { value: "go".into() },
            command: Some(CommandInfo { value, ..Default::default() }),
            ..Default::default()
        };
        let info = FrameworkInfo { failover_timeout: Some(600.0), ..framework("old-executor") };
        let options = Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), info) };
        let scheduler = Scheduler::connect(options).await?;
        Ok(Self { scheduler, cluster, executor, agent: AgentId::default(), pid_file })
    }

    /// Handles events until `pick` returns a value. Fails if a task ends that `pick` does not expect.
    async fn until<T>(&mut self, mut pick: impl FnMut(&Event) -> Option<T>) -> Result<T> {
        loop {
            let event = timeout(DEADLINE, self.scheduler.next()).await.context("no event in time")??;
            match (pick(&event), event) {
                (Some(value), _) => return Ok(value),
                // An update can be repeated.
                (None, Event::Update(status))
                    if is_terminal(status.state()) && status.state() != TaskState::TaskKilled =>
                {
                    bail!("a task has ended: {status:?}")
                }
                (None, Event::Offers(offers)) => {
                    drop(self.scheduler.calls().decline_all(&offers, Some(MESSAGE_INTERVAL)).await);
                }
                _ => {}
            }
        }
    }

    async fn status(&mut self, task: &str, state: TaskState) -> Result<TaskStatus> {
        self.until(|event| match event {
            Event::Update(status) if status.task_id.value == task && status.state() == state => {
                Some(status.clone())
            }
            _ => None,
        })
        .await
    }

    async fn launch(&mut self, task: &str, expect: TaskState) -> Result<TaskStatus> {
        let offer = self
            .until(|event| if let Event::Offers(offers) = event { offers.first().cloned() } else { None });
        let offer = offer.await?;
        let resources = carve(&offer.resources, 0.1, 256.0).context("the agent is large enough")?;
        self.agent = offer.agent_id;
        let info = TaskBuilder::executor(task, self.executor.clone()).resources(resources).on(&self.agent);
        self.scheduler.calls().launch([offer.id], [info]).await?;
        self.status(task, expect).await
    }

    async fn kill(&mut self, task: &str) -> Result<()> {
        self.scheduler.calls().kill(&TaskId { value: task.into() }, Some(&self.agent), None).await?;
        let status = self.status(task, TaskState::TaskKilled).await?;
        ensure!(status.reason.is_none(), "the executor must report the end itself: {status:?}");
        Ok(())
    }

    /// Sends `text` to the executor until it answers with these counts of its callbacks.
    async fn exchange(&mut self, text: &str, counts: &str) -> Result<()> {
        let calls = self.scheduler.calls();
        let executor = self.executor.executor_id.clone();
        let agent = self.agent.clone();
        let repeat = async {
            let mut ticks = interval(MESSAGE_INTERVAL);
            loop {
                ticks.tick().await;
                drop(calls.message(&executor, &agent, text.to_owned().into()).await);
            }
        };
        let expect = format!("{counts}: {text}");
        let answer =
            self.until(|event| matches!(event, Event::Message { data, .. } if *data == expect).then_some(()));
        tokio::select! {
            answer = timeout(2 * DEADLINE, answer) => answer.with_context(|| format!("no answer with {counts}"))?,
            never = repeat => never,
        }
    }
}

async fn across_failures() -> Result<()> {
    let flags = ["--native-executors", "--idle-timeout=1secs", "--log=debug"];
    let mut scenario = Scenario::start(3, &flags).await?;
    scenario.launch("first", TaskState::TaskRunning).await?;
    scenario.launch("second", TaskState::TaskRunning).await?;
    let counts = "registered 1, reregistered 0, launched 2";
    // Strangers may not send a body of this size.
    scenario.exchange(&"x".repeat(512 << 10), counts).await?;

    let killed = scenario.cluster.kill_leader().await?;
    scenario.exchange("after a killed leader", counts).await?;
    scenario.cluster.masters[killed].start()?;
    scenario.cluster.wait_until_complete().await?;
    let frozen = scenario.cluster.wait_for_leader().await?;
    scenario.cluster.masters[frozen].pause()?;
    scenario.exchange("after a frozen leader", counts).await?;
    scenario.cluster.masters[frozen].resume()?;
    scenario.kill("first").await?;

    // The driver ends if two of its messages fail. It has sent all answers, because they precede its update.
    scenario.cluster.agents[0].kill()?;
    scenario.cluster.agents[0].start()?;
    scenario.exchange("after a restart of the agent", "registered 1, reregistered 1, launched 2").await?;
    scenario.kill("second").await?;

    scenario.scheduler.calls().shutdown(&scenario.executor.executor_id, &scenario.agent).await?;
    wait_for("the executor to end", async || (scenario.cluster.executor_processes() == 0).then_some(()))
        .await?;
    let pid = std::fs::read_to_string(&scenario.pid_file)?;
    let secret = pid.split(['.', '@']).nth(1).context("the pid has a secret")?;
    ensure!(!scenario.cluster.agents[0].log().contains(secret));
    ensure!(!scenario.cluster.operator().state().await?.to_string().contains(secret));
    Ok(())
}

async fn without_the_flag() -> Result<()> {
    let mut scenario = Scenario::start(1, &[]).await?;
    let status = scenario.launch("refused", TaskState::TaskFailed).await?;
    ensure!(status.message().contains("--native-executors"), "{status:?}");
    let agent = &scenario.cluster.agents[0];
    wait_for("the flag in the log", async || agent.log().contains("--native-executors").then_some(())).await
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn mesos_go_executors_outlast_leaders_and_their_agent() {
        across_failures().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn mesos_go_executors_fail_with_the_name_of_the_missing_flag() {
        without_the_flag().await.unwrap();
    }
}
