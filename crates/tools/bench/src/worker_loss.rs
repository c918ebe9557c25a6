//! `worker-loss`: repeatedly cuts the power of the real agent that runs the only instance of a service.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::Context;
use mesarch_client::{builders, operator::Operator, orphans, v1};
use mesarch_proto::{
    cluster::{Kind, NameRequest, StackService},
    stack::{self as pb, change_request::Change},
};
use mesarch_testkit::{Cluster, Settings, lab::network, wait_for_within};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    cluster::{Logs, MASTERS},
    report::Report,
    security,
};

/// Options of the benchmark.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of power losses. Each takes a minute and a half.
    #[arg(long, default_value_t = 5)]
    losses: usize,
}

const AGENTS: usize = 3;
/// Number of machines in the private network.
pub(crate) const NODES: usize = MASTERS + AGENTS;
const STACK: &str = "shop";
const PUBLISHED_PORT: u16 = 8080;
/// Maximum time for each step.
const DEADLINE: Duration = Duration::from_secs(120);
/// Pause before each loss. A slot waits five minutes if it twice loses an instance in its first minute.
const CALM: Duration = Duration::from_secs(65);
/// Maximum time for a request. A longer wait for the dead machine would hide the start of the replacement.
const REPLY_WITHIN: Duration = Duration::from_millis(250);

/// The times from one loss, in seconds.
struct WorkerLoss {
    count_true: f64,
    replacement_ready: f64,
    replacement_serves: f64,
}

pub(crate) async fn run(args: Args, logs: &Logs) -> anyhow::Result<Report> {
    let settings = Settings { hosts: network::hosts(NODES), ..logs.settings() };
    let mut cluster = security::start_cluster(MASTERS, AGENTS, settings).await?;
    cluster.operator().change_stack(STACK, definition()).await?;
    let mut losses = Vec::new();
    for number in 1..=args.losses {
        eprintln!("loss {number}");
        // The random part spreads the losses over the interval between two pings.
        sleep(CALM + Duration::from_secs_f64(rand::random())).await;
        losses.push(lose_worker(&mut cluster).await?);
    }
    let mut report = Report::of_cluster("worker-loss", MASTERS);
    report.condition("agents", AGENTS);
    report.figure("count_true_s", "s", losses.iter().map(|loss| loss.count_true).collect());
    report.figure("replacement_ready_s", "s", losses.iter().map(|loss| loss.replacement_ready).collect());
    report.figure("replacement_serves_s", "s", losses.iter().map(|loss| loss.replacement_serves).collect());
    Ok(report)
}

/// A web server with default settings.
fn definition() -> Change {
    let command = "exec /bin/busybox httpd -f -p $PORT0".to_owned();
    let command = v1::CommandInfo { value: Some(command), ..Default::default() };
    let service = pb::Service {
        name: "web".to_owned(),
        task: Some(v1::TaskInfo { command: Some(command), ..Default::default() }),
        ports: vec![pb::Port { target: 8000, published: PUBLISHED_PORT.into(), ..Default::default() }],
        ..Default::default()
    };
    Change::Deploy(pb::Definition {
        services: vec![service],
        user: builders::framework("").user,
        ..Default::default()
    })
}

/// Measures one loss, and then starts the agent again.
async fn lose_worker(cluster: &mut Cluster) -> anyhow::Result<WorkerLoss> {
    let operator = cluster.operator();
    let is_whole = |service: &StackService| service.ready == 1 && service.slots.len() == 1;
    let before = wait_until(&operator, "a ready instance", is_whole).await?;
    let lost =
        cluster.agents.iter().position(|agent| agent.address.ip().to_string() == before.slots[0].hostname);
    let lost = lost.context("the instance runs on an unknown host")?;
    let survivor = cluster.agents[(lost + 1) % AGENTS].address.ip();
    wait_until_served(survivor).await?;

    let began = Instant::now();
    network::set_connected(MASTERS + lost, false)?;
    cluster.agents[lost].kill()?;
    orphans::kill_orphans(&cluster.work_dir(lost));
    let counts = async {
        wait_until(&operator, "a count without the lost instance", |service| service.ready == 0).await?;
        let count_true = began.elapsed().as_secs_f64();
        wait_until(&operator, "a ready replacement", |service| service.ready == 1).await?;
        anyhow::Ok((count_true, began.elapsed().as_secs_f64()))
    };
    let requests = async { wait_until_served(survivor).await.map(|()| began.elapsed().as_secs_f64()) };
    let ((count_true, replacement_ready), replacement_serves) = tokio::try_join!(counts, requests)?;

    network::set_connected(MASTERS + lost, true)?;
    cluster.agents[lost].start()?;
    cluster.wait_until_complete().await?;
    Ok(WorkerLoss { count_true, replacement_ready, replacement_serves })
}

/// Returns the service as soon as the masters report it with this property.
async fn wait_until(
    operator: &Operator,
    what: &str,
    holds: impl Fn(&StackService) -> bool,
) -> anyhow::Result<StackService> {
    let name = NameRequest { kind: Kind::Stack.into(), name: STACK.to_owned(), ..NameRequest::default() };
    wait_for_within(DEADLINE, what, async || {
        let service = operator.find(&name).await.ok()?.stacks.pop()?.services.pop()?;
        holds(&service).then_some(service)
    })
    .await
}

/// Waits until a request to the published port of this agent gets a response.
async fn wait_until_served(agent: IpAddr) -> anyhow::Result<()> {
    wait_for_within(DEADLINE, "a response of the service", async || {
        timeout(REPLY_WITHIN, get(agent)).await.ok()?.ok()
    })
    .await
}

/// Sends a request, and waits for the first byte of the response.
async fn get(agent: IpAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect((agent, PUBLISHED_PORT)).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    stream.read_u8().await.map(drop)
}
