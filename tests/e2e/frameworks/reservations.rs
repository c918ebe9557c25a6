//! A framework reserves resources, creates a volume and launches a task on it with one ACCEPT. The
//! reservation and the volume must survive the leader, the agent's process and the task, until the framework
//! releases them.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use mesarch_client::builders::{TaskBuilder, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::Volume;
use mesarch_client::v1::{
    AgentId, Offer, OperationId, OperationState, Resource, TaskInfo, TaskState, offer,
    resource::{self, ReservationInfo, disk_info, reservation_info},
    value,
    volume::Mode,
};
use mesarch_testkit::{Cluster, DEADLINE, Settings, wait_for};
use tokio::time::timeout;

const MEGABYTES: f64 = 64.0;
const ROLE: &str = "owners";

fn reserved(name: &str, amount: f64) -> Resource {
    let reservation = ReservationInfo {
        r#type: Some(reservation_info::Type::Dynamic as i32),
        role: Some(ROLE.to_owned()),
        principal: Some("owner".to_owned()),
        ..ReservationInfo::default()
    };
    Resource {
        name: name.to_owned(),
        r#type: value::Type::Scalar as i32,
        scalar: Some(value::Scalar { value: amount }),
        reservations: vec![reservation],
        ..Resource::default()
    }
}

fn volume() -> Resource {
    let persistence = disk_info::Persistence { id: "kept".to_owned(), principal: Some("owner".to_owned()) };
    let volume = Volume { container_path: "data".to_owned(), mode: Mode::Rw as i32, ..Volume::default() };
    let disk = resource::DiskInfo {
        persistence: Some(persistence),
        volume: Some(volume),
        ..resource::DiskInfo::default()
    };
    Resource { disk: Some(disk), ..reserved("disk", MEGABYTES) }
}

fn operation(kind: offer::operation::Type, id: &str) -> offer::Operation {
    let id = Some(OperationId { value: id.to_owned() });
    offer::Operation { r#type: Some(kind as i32), id, ..offer::Operation::default() }
}

fn reserve(resources: Vec<Resource>) -> offer::Operation {
    let reserve = offer::operation::Reserve { resources, ..offer::operation::Reserve::default() };
    offer::Operation { reserve: Some(reserve), ..operation(offer::operation::Type::Reserve, "reserve") }
}

fn create(volumes: Vec<Resource>) -> offer::Operation {
    let create = offer::operation::Create { volumes };
    offer::Operation { create: Some(create), ..operation(offer::operation::Type::Create, "create") }
}

fn destroy(volumes: Vec<Resource>) -> offer::Operation {
    let destroy = offer::operation::Destroy { volumes };
    offer::Operation { destroy: Some(destroy), ..operation(offer::operation::Type::Destroy, "destroy") }
}

fn unreserve(resources: Vec<Resource>) -> offer::Operation {
    let unreserve = offer::operation::Unreserve { resources };
    offer::Operation {
        unreserve: Some(unreserve),
        ..operation(offer::operation::Type::Unreserve, "unreserve")
    }
}

fn launch(task: TaskInfo) -> offer::Operation {
    let launch = offer::operation::Launch { task_infos: vec![task] };
    let kind = Some(offer::operation::Type::Launch as i32);
    offer::Operation { r#type: kind, launch: Some(launch), ..offer::Operation::default() }
}

/// A framework and the events that it has received.
struct Owner {
    scheduler: Scheduler,
    /// Offers that are not handled yet. The resources of an ended task may be offered before its terminal
    /// update arrives.
    offers: VecDeque<Offer>,
    /// Ids of all offers so far.
    seen: BTreeSet<String>,
}

impl Owner {
    async fn next(&mut self) -> Result<Event> {
        let event = timeout(DEADLINE, self.scheduler.next()).await.context("no event in time")??;
        match &event {
            Event::UpdateOperation(status) => self.scheduler.calls().acknowledge_operation(status).await?,
            // A new leader repeats the outstanding offers. One of them may have been accepted meanwhile.
            Event::Offers(offers) => {
                for offer in offers {
                    if self.seen.insert(offer.id.value.clone()) {
                        self.offers.push_back(offer.clone());
                    }
                }
            }
            Event::Rescind(gone) => self.offers.retain(|offer| offer.id != *gone),
            _ => {}
        }
        Ok(event)
    }

    /// Waits for an offer that satisfies `wanted`. Declines all others for a short time.
    async fn offer(&mut self, wanted: impl Fn(&Offer) -> bool) -> Result<Offer> {
        loop {
            while let Some(offer) = self.offers.pop_front() {
                if wanted(&offer) {
                    return Ok(offer);
                }
                let pause = Some(std::time::Duration::from_millis(100));
                self.scheduler.calls().decline([offer.id], pause).await?;
            }
            self.next().await?;
        }
    }

    /// Waits until all these operations have finished successfully.
    async fn finished(&mut self, mut operations: Vec<&str>) -> Result<()> {
        while !operations.is_empty() {
            let Event::UpdateOperation(status) = self.next().await? else { continue };
            ensure!(status.state() == OperationState::OperationFinished, "{status:?}");
            let id = status.operation_id.map(|id| id.value).unwrap_or_default();
            operations.retain(|operation| *operation != id);
        }
        Ok(())
    }

    async fn ended(&mut self, task: &str) -> Result<()> {
        loop {
            match self.next().await? {
                Event::Update(status) if status.task_id.value != task => {}
                Event::Update(status) if status.state() == TaskState::TaskFinished => return Ok(()),
                Event::Update(status) if is_terminal(status.state()) => bail!("{status:?}"),
                _ => {}
            }
        }
    }
}

fn task(id: &str, command: &str, agent: &AgentId) -> TaskInfo {
    let resources = vec![reserved("cpus", 0.5), reserved("mem", 32.0), volume()];
    TaskBuilder::command(id, command).resources(resources).on(agent)
}

fn has_volume(offer: &Offer) -> bool {
    offer.resources.iter().any(|one| one.disk.as_ref().is_some_and(|disk| disk.persistence.is_some()))
}

fn files_named(dir: &Path, name: &str) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    let found = paths.flat_map(|path| match path.symlink_metadata() {
        Ok(found) if found.is_dir() => files_named(&path, name),
        _ if path.ends_with(name) => vec![path],
        _ => Vec::new(),
    });
    found.collect()
}

async fn keep_a_volume() -> Result<()> {
    let flags = vec!["--resources=cpus:4;mem:2048;disk:1000".to_owned()];
    let mut cluster = Cluster::start(3, 1, Settings { agent_flags: flags, ..Settings::default() }).await?;
    let mut info = framework("owner");
    info.principal = Some("owner".to_owned());
    info.roles = vec![ROLE.to_owned()];
    let scheduler = Scheduler::connect(Options::new(cluster.addresses(), info)).await?;
    let mut owner = Owner { scheduler, offers: VecDeque::new(), seen: BTreeSet::new() };

    let offer = owner.offer(|_| true).await?;
    let all = || vec![reserved("cpus", 0.5), reserved("mem", 32.0)];
    let disk = reserved("disk", MEGABYTES);
    let whole = all().into_iter().chain([disk.clone()]).collect();
    let writes = task("writes", "echo kept > data/marker-of-this-test", &offer.agent_id);
    let operations = [reserve(whole), create(vec![volume()]), launch(writes)];
    let agent = offer.agent_id.clone();
    owner.scheduler.calls().accept([offer.id], operations, None).await?;
    owner.ended("writes").await?;

    let dead = cluster.kill_leader().await?;
    cluster.agents[0].kill()?;
    cluster.agents[0].start()?;
    cluster.masters[dead].start()?;
    cluster.wait_until_joined(dead).await?;
    // As in Mesos, a task chooses the path and the mode. Only root can make the volume read-only.
    let command = "grep -q kept other/marker-of-this-test && { test $(id -u) != 0 || ! touch other/new; }";
    let mut reads = task("reads", command, &agent);
    for disk in reads.resources.iter_mut().filter_map(|resource| resource.disk.as_mut()) {
        disk.volume =
            Some(Volume { container_path: "other".to_owned(), mode: Mode::Ro as i32, ..Volume::default() });
    }
    // The first offer may be older than the agent's restart, which has rescinded it.
    for is_first in [true, false] {
        let offer = owner.offer(has_volume).await?;
        ensure!(offer.agent_id == agent, "another agent: {offer:?}");
        owner.scheduler.calls().accept([offer.id], [launch(reads.clone())], None).await?;
        match owner.ended("reads").await {
            Err(error) if is_first && error.to_string().contains("is no longer valid") => {}
            ended => {
                ended?;
                break;
            }
        }
    }

    let offer = owner.offer(has_volume).await?;
    ensure!(!files_named(cluster.dir(), "marker-of-this-test").is_empty(), "the volume is not on disk");
    let whole = all().into_iter().chain([disk]).collect();
    let operations = [destroy(vec![volume()]), unreserve(whole)];
    owner.scheduler.calls().accept([offer.id], operations, None).await?;
    owner.finished(vec!["destroy", "unreserve"]).await?;
    wait_for("the volume's content to go", async || {
        files_named(cluster.dir(), "marker-of-this-test").is_empty().then_some(())
    })
    .await?;
    owner.offer(|offer| offer.resources.iter().all(|one| one.reservations.is_empty())).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_and_their_data_survive_leader_and_agent_restarts() {
    keep_a_volume().await.unwrap();
}
