//! The faults of the workload `service`: a lost or sick worker, and a long time without a quorum.

use std::{collections::BTreeSet, fs, net::IpAddr, os::unix::fs::MetadataExt, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::OptionFuture;
use mesarch_testkit::{lab::network, wait_for};
use rand::{rngs::StdRng, seq::IteratorRandom};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use super::{FaultContext, RunError};
use crate::{
    checkers::{
        diagnosis::Diagnosis,
        service::{Impact, Instance, REPLICAS, WorkerFault},
    },
    cluster::{engines::Engines, network::Rule},
    history::{Event, Kind},
    nemeses::Nemesis,
    value_name,
    workloads::service::{self, SERVICE},
};

/// Time for which a fault continues after the latest permitted repair, so that a missing repair makes
/// requests fail.
const OVERTIME: Duration = Duration::from_secs(5);
const WITHOUT_QUORUM: Duration = Duration::from_secs(60);
/// Names of processes in `/proc`.
const FORWARDER: &str = "mesarch-forward";
const WEB_SERVER: &str = "busybox";

/// The worker that a fault hits.
struct Victim {
    /// Index among the agents.
    agent: usize,
    /// Number in the network.
    node: usize,
    address: IpAddr,
    instances: Vec<Instance>,
}

impl FaultContext<'_> {
    /// Injects a fault into a worker that has instances, and ends it after the time in which the cluster must
    /// repair it.
    pub(crate) async fn inject_worker_fault(
        &mut self,
        nemesis: Nemesis,
        random: &mut StdRng,
    ) -> Result<String, RunError> {
        let victim = self.choose_victim(random).await?;
        self.inject_and_observe(nemesis, &victim).await?;
        self.repair_worker(nemesis, &victim, random).await?;

        self.wait_for_agents().await?;
        self.end_worker_fault().await?;
        Ok(format!("{} on {}", value_name(nemesis), self.cluster.agents[victim.agent].name))
    }

    /// Waits until the service is healthy, and records that no request may fail any more.
    pub(super) async fn end_worker_fault(&self) -> Result<(), RunError> {
        service::wait_until_healthy(self.cluster).await.map_err(RunError::Cluster)?;
        self.recorder.record(Kind::Info, Event::WorkerFaultEnded);
        Diagnosis::Healthy.observe("recovery", self.admin, self.recorder).await;
        Ok(())
    }

    /// Waits until the agents run exactly the replicas of the service. It counts processes, because neither
    /// clients nor masters see an instance that the cluster has forgotten.
    pub(super) async fn wait_until_only_replicas_run(&self) -> Result<(), RunError> {
        let first = self.cluster.masters.len();
        let what = format!("exactly {REPLICAS} instances to run on the agents");
        let counted = wait_for(&what, async || {
            let mut running = 0;
            for node in first..first + self.cluster.agents.len() {
                running += count_instances(node).ok()?;
            }
            (running == REPLICAS).then_some(())
        });
        counted.await.map_err(RunError::Cluster)
    }

    /// Kills all followers for a minute. The leader keeps running, and must not blame the agents for this
    /// time.
    pub(crate) async fn lose_quorum(&mut self, leader: usize) -> Result<String, RunError> {
        let followers: Vec<usize> =
            (0..self.cluster.masters.len()).filter(|master| *master != leader).collect();
        for follower in &followers {
            self.kill(*follower)?;
        }
        sleep(WITHOUT_QUORUM).await;

        for follower in followers {
            self.cluster.masters[follower].start().map_err(RunError::Harness)?;
        }
        self.wait_until_healthy().await?;
        Ok(format!("only {} ran for {} s", self.name(leader), WITHOUT_QUORUM.as_secs()))
    }

    async fn choose_victim(&self, random: &mut StdRng) -> Result<Victim, RunError> {
        let all = service::wait_until_healthy(self.cluster).await.map_err(RunError::Cluster)?;
        let victims = self.cluster.agents.iter().enumerate().map(|(agent, process)| {
            let address = process.address.ip();
            let instances = all.iter().filter(|instance| instance.agent == address).cloned().collect();
            Victim { agent, node: self.cluster.masters.len() + agent, address, instances }
        });
        let victim = victims.filter(|victim| !victim.instances.is_empty()).choose(random);
        victim.ok_or_else(|| RunError::Harness(anyhow!("no agent has one of the instances {all:?}")))
    }

    /// Injects a fault, and watches `mesarch status` while the fault lasts.
    async fn inject_and_observe(&mut self, nemesis: Nemesis, victim: &Victim) -> Result<(), RunError> {
        let fault =
            WorkerFault { nemesis, agents: vec![victim.address], instances: victim.instances.clone() };
        self.recorder.record(Kind::Info, Event::WorkerFaultBegins(fault));
        self.inject_into_worker(nemesis, victim).await.map_err(RunError::Harness)?;

        let name = value_name(nemesis);
        let expected = culprit(nemesis, victim.address);
        tokio::join!(
            OptionFuture::from(expected.map(|expected| expected.observe(&name, self.admin, self.recorder))),
            sleep(Impact::of(nemesis).repaired_within + OVERTIME),
        );
        Ok(())
    }

    async fn inject_into_worker(&mut self, nemesis: Nemesis, victim: &Victim) -> anyhow::Result<()> {
        match nemesis {
            Nemesis::AgentPowerLoss => {
                // A machine without power sends no reset.
                self.cut_off(victim, self.cluster.masters.len() + self.cluster.agents.len())?;
                self.cluster.agents[victim.agent].kill()?;
                signal_processes(victim.node, None, Signal::KILL)
            }
            Nemesis::CutAgent => self.cut_off(victim, self.cluster.masters.len()),
            Nemesis::TermAgent => self.cluster.agents[victim.agent].terminate().await.map(drop),
            Nemesis::PauseForwarder => signal_processes(victim.node, Some(FORWARDER), Signal::STOP),
            Nemesis::PauseInstances => signal_processes(victim.node, Some(WEB_SERVER), Signal::STOP),
            Nemesis::StopEngine => self.engines()?.signal(victim.agent, Signal::TERM),
            Nemesis::PauseEngine => self.engines()?.signal(victim.agent, Signal::STOP),
            Nemesis::FlushRules => network::inside(victim.node, &["nft", "flush", "ruleset"], "").map(drop),
            other => bail!("{} is no fault of a worker", value_name(other)),
        }
    }

    /// Does what an operator would do.
    async fn repair_worker(
        &mut self,
        nemesis: Nemesis,
        victim: &Victim,
        random: &mut StdRng,
    ) -> Result<(), RunError> {
        let repaired = match nemesis {
            Nemesis::AgentPowerLoss => {
                self.heal()?;
                return self.reboot_agent(victim.agent, random).await.map(drop);
            }
            Nemesis::CutAgent => return self.heal().map(drop),
            Nemesis::TermAgent => self.cluster.agents[victim.agent].start(),
            Nemesis::StopEngine => self.start_engine(victim).await,
            Nemesis::PauseEngine => {
                self.engines().and_then(|engines| engines.signal(victim.agent, Signal::CONT))
            }
            Nemesis::FlushRules => {
                // Only a restart of the engine restores its rules, and it ends the containers.
                self.inject_and_observe(Nemesis::StopEngine, victim).await?;
                self.start_engine(victim).await
            }
            // The cluster should have replaced the frozen processes. Any that are left must not outlive the
            // run.
            _ => signal_processes(victim.node, None, Signal::CONT),
        };
        repaired.map_err(RunError::Harness)
    }

    /// Drops all packets between the victim and the nodes with a number below `nodes`.
    fn cut_off(&self, victim: &Victim, nodes: usize) -> anyhow::Result<()> {
        let network = self.network.context("faults of workers need a private network")?;
        let others: Vec<usize> = (0..nodes).filter(|node| *node != victim.node).collect();
        network.cut(&Rule::between(&[victim.node], &others))
    }

    fn engines(&mut self) -> anyhow::Result<&mut Engines> {
        self.engines.as_deref_mut().context("the agents have no Docker Engines")
    }

    async fn start_engine(&mut self, victim: &Victim) -> anyhow::Result<()> {
        self.engines()?.start_again(victim.agent).await
    }
}

/// The problem that `mesarch status` must show during a fault of the agent with this address.
fn culprit(nemesis: Nemesis, agent: IpAddr) -> Option<Diagnosis> {
    let (code, name) = match nemesis {
        Nemesis::PauseInstances => ("instances_missing", SERVICE.to_owned()),
        // The agent reports a frozen forwarder when it replaces it, so the problem is shown only for a
        // moment.
        Nemesis::PauseForwarder => return None,
        _ if nemesis.needs_engines() => ("engine_fault", agent.to_string()),
        _ => ("agents_", agent.to_string()),
    };
    Some(Diagnosis::Culprit { code, name })
}

/// Counts the web servers on a node by their sandboxes, because a server forks for each request.
fn count_instances(node: usize) -> anyhow::Result<usize> {
    let servers = network::processes(node)?.into_iter().filter(|pid| has_name(*pid, WEB_SERVER));
    let sandboxes = servers.filter_map(|pid| fs::metadata(format!("/proc/{pid}/cwd")).ok());
    Ok(sandboxes.map(|sandbox| sandbox.ino()).collect::<BTreeSet<u64>>().len())
}

fn has_name(pid: Pid, name: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|own| own.trim_end() == name)
}

/// Sends a signal to the processes on a node that have this name, or to all. Fails if there is none.
fn signal_processes(node: usize, name: Option<&str>, signal: Signal) -> anyhow::Result<()> {
    // A process may have ended since it was listed.
    let pids =
        network::processes(node)?.into_iter().filter(|pid| name.is_none_or(|name| has_name(*pid, name)));
    let signalled = pids.filter(|pid| kill_process(*pid, signal).is_ok()).count();
    ensure!(signalled > 0, "node {} has no process with the name {name:?}", node + 1);
    Ok(())
}
