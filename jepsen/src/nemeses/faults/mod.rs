//! The actions that inject faults into a cluster, and the checks that the cluster has recovered.
//!
//! [`FaultContext`] has one method for each fault. Methods for partitions, disks, clocks, members,
//! security, sick parts, workers and zones are in the submodules.

mod agents;
mod bit_flips;
mod clocks;
mod disk_resets;
mod disks;
mod members;
mod one_way_firewalls;
mod overlap;
mod partitions;
mod probe;
mod restore;
mod security;
mod sickness;
mod silent_frameworks;
mod single_master;
mod workers;
mod zones;

use std::time::Duration;

use anyhow::anyhow;
use mesarch_client::{MachineRole, orphans};
use mesarch_testkit::{Cluster, Node, wait_for};
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    Workload,
    checkers::liveness::{COMMIT_WITHIN, Phase},
    cluster::{
        admin::Admin,
        boot_ids::BootIds,
        client::{self, Answer},
        disk::{AgentDisks, Disks},
        dns::Dns,
        engines::Engines,
        faulty_hosts::FaultyHosts,
        network::Network,
    },
    history::{Event, Kind, Recorder},
    workloads::commit_probe::CommitProbe,
};

/// Duration for which a master is paused.
///
/// This is longer than an election, and longer than a client waits for an answer. The next leader has
/// therefore made changes before clients send requests that the paused master will answer.
const PAUSE: Duration = Duration::from_secs(5);

/// Reason why a run cannot continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The harness failed, which says nothing about the cluster.
    #[error("the test harness failed")]
    Harness(#[source] anyhow::Error),
    /// The cluster did not recover.
    #[error("the cluster did not recover")]
    Cluster(#[source] anyhow::Error),
}

/// The cluster, the simulated hardware on which faults act, and the history.
pub(crate) struct FaultContext<'a> {
    pub(crate) cluster: &'a mut Cluster,
    /// The private network; `None` if all nodes are on loopback, where network faults are impossible.
    pub(crate) network: Option<&'a Network>,
    /// The simulated disks; `None` if the masters use the machine's own disk.
    pub(crate) disks: Option<&'a Disks>,
    /// The file systems of the agents; `None` if they use the machine's own disk.
    pub(crate) agent_disks: Option<&'a AgentDisks>,
    /// The simulated clocks and sync times; `None` if the nodes use those of the machine.
    pub(crate) hosts: Option<&'a FaultyHosts>,
    /// The DNS server; `None` if the masters have no names.
    pub(crate) dns: Option<&'a Dns>,
    /// The disks that lose unsynced writes when an agent's machine loses power.
    pub(crate) simulated_agent_disks: Option<&'a Disks>,
    /// The simulated boot ids; `None` if the agents' machines cannot reboot.
    pub(crate) boots: Option<&'a BootIds>,
    /// The Docker Engines; `None` if the agents have none of their own.
    pub(crate) engines: Option<&'a mut Engines>,
    pub(crate) workload: Workload,
    pub(crate) admin: &'a Admin,
    pub(crate) recorder: &'a Recorder,
    pub(crate) commit_probe: &'a CommitProbe,
    /// The current phase.
    pub(crate) phase: Phase,
    /// Number of times that the CA was replaced.
    pub(crate) rotations: usize,
}

impl FaultContext<'_> {
    fn name(&self, master: usize) -> String {
        self.cluster.masters[master].name.clone()
    }

    /// Records that a process ends. Callers record this before and after the end, because answers in between
    /// still come from the old process.
    fn record_end(&self, node: &Node) {
        self.recorder.record(Kind::Info, Event::MasterEnds { node: node.advertised.clone() });
    }

    /// Records that the faults change.
    pub(crate) fn begin_phase(&mut self, name: String, commit_within: Option<Duration>) {
        self.phase = Phase { name, commit_within };
        self.recorder.record(Kind::Info, Event::Phase(self.phase.clone()));
    }

    /// Records the next step of a fault, which may cause another election. The cluster has the full time for
    /// its next commit.
    fn begin_step(&mut self) {
        self.begin_phase(self.phase.name.clone(), self.phase.commit_within);
    }

    /// Records that no majority works, for the rest of the fault.
    fn begin_outage(&mut self) {
        self.begin_phase(self.phase.name.clone(), None);
    }

    /// Records the time between two faults.
    pub(crate) fn begin_rest(&mut self) {
        self.begin_phase("no fault".to_owned(), Some(COMMIT_WITHIN));
    }

    /// Records the step in which a master stops, or the outage if the other running masters are no majority.
    fn begin_stop(&mut self, master: usize) {
        let masters = &self.cluster.masters;
        let others = (0..masters.len()).filter(|other| *other != master && masters[*other].pid().is_some());
        if 2 * others.count() > masters.len() { self.begin_step() } else { self.begin_outage() }
    }

    fn kill(&mut self, master: usize) -> Result<(), RunError> {
        self.begin_stop(master);
        self.kill_process(master)
    }

    fn kill_process(&mut self, master: usize) -> Result<(), RunError> {
        self.record_end(&self.cluster.masters[master]);
        self.cluster.masters[master].kill().map_err(RunError::Harness)?;
        self.record_end(&self.cluster.masters[master]);
        Ok(())
    }

    pub(crate) async fn kill_leader(&mut self, leader: usize) -> Result<String, RunError> {
        self.kill(leader)?;
        let next = wait_for_leader(self.cluster, &[leader]).await?;
        start(self.cluster, leader).await?;
        Ok(format!("killed the leader {}, then {} was the leader", self.name(leader), self.name(next)))
    }

    pub(crate) async fn kill_follower(&mut self, follower: usize) -> Result<String, RunError> {
        self.kill(follower)?;
        start(self.cluster, follower).await?;
        Ok(format!("killed the follower {}", self.name(follower)))
    }

    pub(crate) async fn kill_all(&mut self) -> Result<String, RunError> {
        self.kill_all_at_once()?;
        for master in &mut self.cluster.masters {
            master.start().map_err(RunError::Harness)?;
        }

        let next = wait_for_leader(self.cluster, &[]).await?;
        Ok(format!("killed all masters, then {} was the leader", self.name(next)))
    }

    fn kill_all_at_once(&mut self) -> Result<(), RunError> {
        self.begin_outage();
        for master in &self.cluster.masters {
            self.record_end(master);
        }

        // All masters are paused first, so that none can react to the end of another one.
        for master in &self.cluster.masters {
            master.pause().map_err(RunError::Harness)?;
        }
        for master in &mut self.cluster.masters {
            master.kill().map_err(RunError::Harness)?;
        }

        for master in &self.cluster.masters {
            self.record_end(master);
        }
        Ok(())
    }

    pub(crate) async fn pause(&mut self, master: usize) -> Result<String, RunError> {
        self.begin_stop(master);
        self.cluster.masters[master].pause().map_err(RunError::Harness)?;
        sleep(PAUSE).await;

        // A paused master does not answer, so it is not asked.
        let others = wait_for_leader(self.cluster, &[master]).await;
        self.cluster.masters[master].resume().map_err(RunError::Harness)?;
        let next = others?;

        self.cluster.wait_until_joined(master).await.map_err(RunError::Cluster)?;
        Ok(format!("paused {}, then {} was the leader", self.name(master), self.name(next)))
    }

    pub(crate) async fn terminate(&mut self, master: usize) -> Result<String, RunError> {
        self.begin_stop(master);
        self.record_end(&self.cluster.masters[master]);
        // Masters guarantee to end in time after SIGTERM, so a timeout is an error of the cluster.
        let status = self.cluster.masters[master].terminate().await.map_err(RunError::Cluster)?;
        self.record_end(&self.cluster.masters[master]);

        start(self.cluster, master).await?;
        Ok(format!("terminated {}, which ended with {status}", self.name(master)))
    }

    pub(crate) async fn kill_agent(
        &mut self,
        agent: usize,
        leader: Option<usize>,
    ) -> Result<String, RunError> {
        let node = self.cluster.agents[agent].address.to_string();
        self.recorder.record(Kind::Info, Event::AgentEnds { node });
        self.cluster.agents[agent].kill().map_err(RunError::Harness)?;
        let also = match leader {
            Some(leader) => format!(" and {}", self.kill_leader(leader).await?),
            None => String::new(),
        };

        self.cluster.agents[agent].start().map_err(RunError::Harness)?;
        self.wait_for_agents().await?;
        Ok(format!("killed {}{also}", self.cluster.agents[agent].name))
    }

    /// Starts a second agent with a copy of an agent's work directory, as on a cloned machine. The copy must
    /// end by itself. `number` is part of the name of the copy's folder.
    pub(crate) async fn copy_agent(&mut self, agent: usize, number: u32) -> Result<String, RunError> {
        let name = format!("copy-{number}");
        let mut copy = self.cluster.copy_agent(agent, &name).map_err(RunError::Harness)?;
        let status = wait_for("the copy of an agent to end", async || copy.ended()).await;
        let status = status.map_err(RunError::Cluster)?;

        if !copy.log().contains("one of them is a copy") {
            return Err(RunError::Cluster(anyhow!("the copy ended for another reason: {}", copy.log_tail())));
        }
        Ok(format!("started a copy of {}, which ended with {status}", self.cluster.agents[agent].name))
    }

    /// Cuts the power of an agent's machine, and starts the agent again.
    pub(crate) async fn reboot_agent(
        &mut self,
        agent: usize,
        random: &mut StdRng,
    ) -> Result<String, RunError> {
        let lost = self.power_off_agent(agent, random)?;
        self.cluster.agents[agent].start().map_err(RunError::Harness)?;

        let what = format!("{} lost {lost}", self.cluster.agents[agent].name);
        match self.wait_for_agents().await {
            Err(RunError::Cluster(error)) => Err(RunError::Cluster(error.context(what))),
            other => other.map(|()| what),
        }
    }

    /// Ends an agent, its executors and its tasks, and drops their unsynced writes. The result describes the
    /// loss.
    pub(super) fn power_off_agent(&mut self, agent: usize, random: &mut StdRng) -> Result<String, RunError> {
        let (Some(boots), Some(disks)) = (self.boots, self.simulated_agent_disks) else {
            return Err(RunError::Harness(anyhow!("the agents have no simulated machines")));
        };
        let sandboxes = self.cluster.work_dir(agent);
        let processes = orphans::with_sandbox_below(&sandboxes).len();

        let node = self.cluster.agents[agent].address.to_string();
        self.recorder.record(Kind::Info, Event::AgentEnds { node });
        self.cluster.agents[agent].kill().map_err(RunError::Harness)?;
        orphans::kill_orphans(&sandboxes);
        self.recorder.record(Kind::Info, Event::AgentReboots);

        boots.reboot(agent).map_err(RunError::Harness)?;
        Ok(format!("power, {processes} processes of tasks, and {}", disks.lose_power(agent, random)))
    }
}

/// Checks that the cluster has recovered.
impl FaultContext<'_> {
    pub(super) async fn wait_until_healthy(&mut self) -> Result<(), RunError> {
        for master in 0..self.cluster.masters.len() {
            self.cluster.wait_until_joined(master).await.map_err(RunError::Cluster)?;
        }
        wait_for_leader(self.cluster, &[]).await?;
        self.wait_for_agents().await
    }

    pub(super) async fn wait_for_agents(&mut self) -> Result<(), RunError> {
        self.cluster.wait_until_complete().await.map_err(RunError::Cluster)?;
        self.recorder.record(Kind::Info, Event::AgentsBack);
        Ok(())
    }

    /// Starts another agent. Frameworks get no offers from it, so it takes no task with it when it ends.
    async fn start_idle_agent(&self, name: &str) -> Result<Node, RunError> {
        let mut agent = self.cluster.spare_agent(0, name).map_err(RunError::Harness)?;
        agent.forget_flag("--resources");
        agent.add_flag("--default-role=idle");
        let flags = self.admin.join_flags("agent").await.map_err(RunError::Cluster)?;
        for flag in &flags {
            agent.add_flag(flag);
        }

        agent.start().map_err(RunError::Harness)?;
        Ok(agent)
    }

    /// Returns the id that the masters gave to an agent.
    async fn agent_id(&self, agent: usize) -> Result<String, RunError> {
        self.id_of(&self.cluster.agents[agent]).await
    }

    async fn id_of(&self, node: &Node) -> Result<String, RunError> {
        let what = format!("the id of {}", node.name);
        let id = wait_for(&what, async || {
            let reply = self
                .cluster
                .access()
                .get(MachineRole::Agent, &node.address.to_string(), "/state")
                .await
                .ok()?;
            let state: Value = serde_json::from_slice(&reply.body).ok()?;
            state["id"].as_str().filter(|id| !id.is_empty()).map(str::to_owned)
        });
        id.await.map_err(RunError::Cluster)
    }

    /// Waits until a majority completes an operation, and records how long that took. The masters in `except`
    /// are not asked.
    pub(crate) async fn wait_until_serving(&self, except: &[usize]) -> Result<(), RunError> {
        let since = Instant::now();
        let call = json!({ "type": "GET_WEIGHTS" });
        let masters = self.cluster.addresses().into_iter().enumerate();
        let masters: Vec<_> = masters.filter(|(number, _)| !except.contains(number)).collect();

        let after = wait_for("an operation after a fault", async || {
            for (_, master) in &masters {
                let answer = client::post(self.cluster.access(), master, "", &call);
                if let Answer::Done(_) = answer.await {
                    return Some(since.elapsed());
                }
            }
            None
        });
        let after = after.await.map_err(RunError::Cluster)?;

        self.recorder.record(Kind::Info, Event::ClusterRecovered { after });
        Ok(())
    }
}

pub(super) async fn start(cluster: &mut Cluster, master: usize) -> Result<(), RunError> {
    cluster.masters[master].start().map_err(RunError::Harness)?;
    cluster.wait_until_joined(master).await.map_err(RunError::Cluster)
}

/// Waits for a master that reports itself as the leader. The masters in `except` are not asked.
pub(crate) async fn wait_for_leader(cluster: &Cluster, except: &[usize]) -> Result<usize, RunError> {
    wait_for("a leader", async || {
        for (number, master) in
            cluster.masters.iter().enumerate().filter(|(number, _)| !except.contains(number))
        {
            let address = master.advertised.clone();
            let Ok(reply) = cluster.access().get(MachineRole::Master, &address, "/redirect").await else {
                continue;
            };
            if reply.redirect.as_deref() == Some(&address) {
                return Some(number);
            }
        }
        None
    })
    .await
    .map_err(RunError::Cluster)
}
