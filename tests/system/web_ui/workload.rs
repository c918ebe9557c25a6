//! A framework that starts a list of commands.

use std::time::Duration;

use anyhow::Result;
use mesarch_client::builders::{TaskBuilder, carve, framework};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkInfo, Offer};
use mesarch_testkit::{Cluster, wait_for};
use tokio::task::JoinHandle;

/// A task to start.
#[derive(Clone)]
pub(super) struct Job {
    /// The id of the task. Its part before the first dot is the name.
    pub(super) id: String,
    pub(super) command: String,
    pub(super) cpus: f64,
    pub(super) mem_mb: f64,
    /// Host name of the agent; `None` for any agent.
    pub(super) host: Option<&'static str>,
    /// The Unix user, if it is not that of the framework.
    pub(super) user: Option<&'static str>,
}

impl Job {
    /// Creates a small job for an agent that the masters can reach by its name.
    pub(super) fn new(id: &str, command: &str) -> Self {
        Self {
            id: id.into(),
            command: command.into(),
            cpus: 0.1,
            mem_mb: 64.0,
            host: Some("127.0.0.1"),
            user: None,
        }
    }
}

/// The running framework. When dropped, it disconnects without a TEARDOWN.
pub(super) struct Workload(JoinHandle<()>);

impl Drop for Workload {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Workload {
    /// Subscribes, and launches the jobs in the background. The framework suppresses its offers when it has
    /// launched all.
    pub(super) async fn start(cluster: &Cluster, name: &str, role: &str, jobs: Vec<Job>) -> Result<Self> {
        let info =
            FrameworkInfo { roles: vec![role.to_owned()], failover_timeout: Some(3600.0), ..framework(name) };
        let options = Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), info) };
        Ok(Self(tokio::spawn(run(Scheduler::connect(options).await?, jobs))))
    }
}

async fn run(mut scheduler: Scheduler, mut jobs: Vec<Job>) {
    while let Ok(event) = scheduler.next().await {
        let Event::Offers(offers) = event else { continue };
        for offer in offers {
            if let Err(error) = answer(&scheduler, offer, &mut jobs).await {
                eprintln!("the workload could not answer an offer: {error}");
            }
        }
    }
}

async fn answer(scheduler: &Scheduler, offer: Offer, jobs: &mut Vec<Job>) -> Result<()> {
    let calls = scheduler.calls();
    let fitting = |job: &Job| {
        carve(&offer.resources, job.cpus, job.mem_mb)
            .filter(|_| job.host.is_none_or(|host| host == offer.hostname))
    };
    match jobs.iter().enumerate().find_map(|(position, job)| Some((position, fitting(job)?))) {
        Some((position, resources)) => {
            let job = &jobs[position];
            let mut task =
                TaskBuilder::command(&job.id, &job.command).resources(resources).on(&offer.agent_id);
            task.name = job.id.split('.').next().unwrap_or_default().to_owned();
            if let Some(command) = &mut task.command {
                command.user = job.user.map(str::to_owned);
            }
            calls.launch([offer.id], [task]).await?;
            jobs.remove(position);
        }
        None => calls.decline_all(&[offer], Some(Duration::from_secs(1))).await?,
    }
    if jobs.is_empty() {
        calls.suppress(&[]).await?;
    }
    Ok(())
}

/// Waits until the leader has this many running tasks and this many ended ones.
pub(super) async fn wait_for_tasks(cluster: &Cluster, running: usize, ended: usize) -> Result<()> {
    wait_for("the tasks of the workloads", async || {
        let state = cluster.operator().state().await.ok()?;
        let list = |key| {
            state["frameworks"].as_array().into_iter().flatten().filter_map(move |it| it[key].as_array())
        };
        let running_now = list("tasks").flatten().filter(|task| task["state"] == "TASK_RUNNING").count();
        ((running_now, list("completed_tasks").flatten().count()) == (running, ended)).then_some(())
    })
    .await
}
