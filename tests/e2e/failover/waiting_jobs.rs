//! A thousand waiting jobs delay neither a deploy nor a failover. `--no-capture` shows the times.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mesarch_client::{
    builders::{framework, scalar},
    operator::Operator,
    v1::{CommandInfo, TaskInfo},
};
use mesarch_proto::{
    cluster::{Kind, ListRequest, NameRequest, stack::State},
    stack::{Definition, Job, Service, change_request::Change},
};
use mesarch_testkit::{Cluster, Settings, wait_for_within};

const JOBS: usize = 1000;
/// Number of measurements of which the median counts.
const ROUNDS: usize = 3;
/// With the jobs, a time may grow by this factor and by [`SLACK`].
const FACTOR: u32 = 3;
const SLACK: Duration = Duration::from_secs(3);
const WITHIN: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct Times {
    /// From the request until the instance is ready.
    deploy: Duration,
    /// From the leader's death until a deploy at its successor is ready.
    failover: Duration,
}

fn definition(cpus: f64, job: Option<Job>) -> Change {
    let task = TaskInfo {
        command: Some(CommandInfo { value: Some("sleep 3600".to_owned()), ..CommandInfo::default() }),
        resources: vec![scalar("cpus", cpus), scalar("mem", 32.0)],
        ..TaskInfo::default()
    };
    let is_run = job.is_some();
    let service = Service { name: "work".to_owned(), task: Some(task), job, ..Service::default() };
    Change::Deploy(Definition {
        services: vec![service],
        user: framework("").user,
        is_run,
        ..Definition::default()
    })
}

async fn deploy(operator: &Operator, name: &str, cpus: f64) -> Result<()> {
    operator.change_stack(name, definition(cpus, None)).await?;

    let request = NameRequest { kind: Kind::Stack.into(), name: name.to_owned(), ..NameRequest::default() };
    wait_for_within(WITHIN, &format!("an instance of {name}"), async || {
        let stack = operator.find(&request).await.ok()?.stacks.pop()?;
        (stack.services.first()?.ready == 1).then_some(())
    })
    .await
}

async fn wait_until_all_are_queued(operator: &Operator) -> Result<()> {
    let request = ListRequest { kind: Kind::Stack.into(), ..ListRequest::default() };
    wait_for_within(WITHIN, "all jobs in the queue", async || {
        let stacks = operator.list_all(&request).await.ok()?.stacks;
        (stacks.iter().filter(|stack| stack.state() == State::Queued).count() == JOBS).then_some(())
    })
    .await
}

async fn measure(cluster: &mut Cluster, prefix: &str) -> Result<Times> {
    let operator = cluster.operator();
    let mut deploys = Vec::new();
    let mut failovers = Vec::new();
    for round in 0..ROUNDS {
        let began = Instant::now();
        deploy(&operator, &format!("{prefix}-{round}-before"), 0.1).await?;
        deploys.push(began.elapsed());

        let dead = cluster.kill_leader().await?;
        let began = Instant::now();
        cluster.wait_for_leader().await?;
        deploy(&operator, &format!("{prefix}-{round}-after"), 0.1).await?;
        failovers.push(began.elapsed());

        // The replay of the log must not count in the next round.
        cluster.masters[dead].start()?;
        wait_for_within(WITHIN, "the restarted master", async || cluster.wait_until_joined(dead).await.ok())
            .await?;
    }

    deploys.sort();
    failovers.sort();
    Ok(Times { deploy: deploys[ROUNDS / 2], failover: failovers[ROUNDS / 2] })
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn a_thousand_waiting_jobs_delay_neither_a_deploy_nor_a_failover() -> Result<()> {
        let agent_flags = vec!["--resources=cpus:8;mem:2048".to_owned()];
        let mut cluster = Cluster::start(3, 1, Settings { agent_flags, ..Settings::default() }).await?;
        let operator = cluster.operator();
        // The rest of the agent is enough for all further services, but not for a job.
        deploy(&operator, "large", 5.0).await?;
        let idle = measure(&mut cluster, "idle").await?;

        let began = Instant::now();
        for number in 0..JOBS {
            operator.change_stack(&format!("run-{number}"), definition(4.0, Some(Job::default()))).await?;
        }
        wait_until_all_are_queued(&operator).await?;
        eprintln!("{JOBS} jobs were queued in {:.1?}", began.elapsed());

        let busy = measure(&mut cluster, "busy").await?;
        eprintln!("without jobs: {idle:.0?}\nwith jobs:    {busy:.0?}");
        ensure!(busy.deploy <= idle.deploy * FACTOR + SLACK, "the jobs delay a deploy");
        ensure!(busy.failover <= idle.failover * FACTOR + SLACK, "the jobs delay a failover");
        wait_until_all_are_queued(&operator).await
    }
}
