//! The workload `service`: clients use a web server through the published port of every agent.
//!
//! Each instance answers with its agent and a random id. So the replies show which instances serve, and
//! `checkers/service.rs` needs nothing else. The service has the default timings of the product.

use std::{collections::BTreeSet, io, net::IpAddr, time::Duration};

use anyhow::Context;
use mesarch_proto::cluster::{self, NameRequest, stack_slot};
use mesarch_testkit::{Cluster, wait_for};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    checkers::service::{Instance, REPLICAS, Reply},
    cluster::{admin::Admin, engines::IMAGE},
    history::{Event, Kind, Recorder},
    nemeses::Nemesis,
    workloads::Load,
};

/// The program of the instances. It is linked statically, so it is also a complete image.
pub(crate) const BUSYBOX: &str = "/bin/busybox";
const STACK: &str = "shop";
/// The name of the service in `mesarch status`.
pub(crate) const SERVICE: &str = "shop/web";
const PUBLISHED_PORT: u16 = 8080;
const TARGET_PORT: u16 = 8000;
/// Interval between two requests through each agent. A request does not wait for the earlier ones.
const REQUEST_EVERY: Duration = Duration::from_millis(250);
/// A forwarder tries other instances for 10 s, and a client waits longer than that.
const REPLY_WITHIN: Duration = Duration::from_secs(15);
/// Time for which the clients continue after the last fault. A new leader replaces nothing in its first 15 s.
const AFTERMATH: Duration = Duration::from_secs(25);

/// Returns true if the checker knows the effect of the fault on clients.
pub(crate) fn allows(nemesis: Nemesis) -> bool {
    use Nemesis::{Distant, KillAll, KillLeader, LoseZone, PauseLeader, Rolling};
    nemesis.needs_service()
        || matches!(
            nemesis,
            Nemesis::None | KillLeader | KillAll | PauseLeader | Rolling | Distant | LoseZone
        )
}

/// A rebooted agent may attach before it reports the end of its instances. Without `monitor`, they would be
/// stable at once, and displace their replacements.
fn compose_file(in_containers: bool) -> String {
    let container = if in_containers { format!("image: {IMAGE}\n    init: true") } else { String::new() };
    let port = if in_containers { TARGET_PORT.to_string() } else { "$$PORT0".to_owned() };
    format!(
        "name: {STACK}
x-mesarch: {{ user: root }}
services:
  web:
    {container}
    command:
      - {BUSYBOX}
      - sh
      - -c
      - read id </proc/sys/kernel/random/uuid; echo $$MESARCH_HOST $$id >index.html; exec {BUSYBOX} httpd -f -p {port}
    ports: ['{PUBLISHED_PORT}:{TARGET_PORT}']
    deploy: {{ replicas: {REPLICAS}, update_config: {{ monitor: 5s }} }}
    x-mesarch: {{ check: {{ http: / }} }}
"
    )
}

/// Deploys the stack, and starts the clients. The stack is removed at the end of the load.
///
/// # Errors
/// The service does not work although there was no fault.
pub(crate) async fn load(
    cluster: &Cluster,
    admin: &Admin,
    in_containers: bool,
    recorder: &Recorder,
) -> anyhow::Result<Load> {
    let file = cluster.dir().join("compose.yml");
    std::fs::write(&file, compose_file(in_containers)).context("cannot write the Compose file")?;
    let file = file.display().to_string();
    admin.repeat("the deploy", &["stack", "deploy", &file, "--yes", "--timeout=3m"]).await?;
    wait_until_healthy(cluster).await?;

    let clients =
        Clients { agents: addresses(cluster), admin: admin.clone(), recorder: recorder.of_process(1) };
    Ok(Load::new(|stopped| vec![tokio::spawn(clients.run(stopped))]))
}

fn addresses(cluster: &Cluster) -> Vec<IpAddr> {
    cluster.agents.iter().map(|agent| agent.address.ip()).collect()
}

/// Waits until the service has only ready instances, each of them has served, and every agent forwards.
/// Returns the instances.
pub(crate) async fn wait_until_healthy(cluster: &Cluster) -> anyhow::Result<BTreeSet<Instance>> {
    let operator = cluster.operator();
    let name =
        NameRequest { kind: cluster::Kind::Stack.into(), name: STACK.to_owned(), ..NameRequest::default() };
    wait_for("all slots of the service to be ready", async || {
        let found = operator.find(&name).await.ok()?;
        let slots = &found.stacks.first()?.services.first()?.slots;
        let are_ready = slots.iter().all(|slot| slot.state() == stack_slot::State::Ready);
        (are_ready && slots.len() == REPLICAS).then_some(())
    })
    .await?;

    let mut instances = BTreeSet::new();
    wait_for("replies of all instances, and through all agents", async || {
        for agent in addresses(cluster) {
            let Reply::Served(instance) = request(agent).await else { return None };
            instances.insert(instance);
        }
        (instances.len() >= REPLICAS).then_some(())
    })
    .await?;
    Ok(instances)
}

struct Clients {
    agents: Vec<IpAddr>,
    admin: Admin,
    recorder: Recorder,
}

impl Clients {
    async fn run(self, stopped: watch::Receiver<bool>) -> anyhow::Result<()> {
        let mut requests = JoinSet::new();
        let mut end = Instant::now() + AFTERMATH;
        while Instant::now() < end {
            for agent in &self.agents {
                requests.spawn(record_request(*agent, self.recorder.clone()));
            }
            sleep(REQUEST_EVERY).await;
            while requests.try_join_next().is_some() {}
            if !*stopped.borrow() {
                end = Instant::now() + AFTERMATH;
            }
        }

        requests.join_all().await;
        if let Err(error) =
            self.admin.repeat("the removal", &["stack", "rm", STACK, "--yes", "--timeout=1m"]).await
        {
            self.recorder.record(Kind::Info, Event::Stuck { what: format!("{error:#}") });
        }
        Ok(())
    }
}

async fn record_request(through: IpAddr, recorder: Recorder) {
    let sent = recorder.now();
    let reply = request(through).await;
    recorder.record(Kind::Info, Event::Reply { sent, through, reply });
}

async fn request(agent: IpAddr) -> Reply {
    match timeout(REPLY_WITHIN, get(agent)).await {
        Ok(Ok(response)) => match instance_in(&response) {
            Some(instance) => Reply::Served(instance),
            None => Reply::Failed(format!("the response was {response:?}")),
        },
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reply::Refused,
        Ok(Err(error)) => Reply::Failed(error.to_string()),
        Err(_) => Reply::Failed(format!("no response within {REPLY_WITHIN:?}")),
    }
}

async fn get(agent: IpAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect((agent, PUBLISHED_PORT)).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

fn instance_in(response: &str) -> Option<Instance> {
    let (_, body) = response.split_once("\r\n\r\n")?;
    let (agent, id) = body.strip_suffix('\n')?.split_once(' ')?;
    Some(Instance { agent: agent.parse().ok()?, id: id.to_owned() })
}
