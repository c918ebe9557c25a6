//! A local cluster of real master and agent processes.
//!
//! `mesarch dev` and `mesarch demo` use it. The processes run this same binary and end with their parent
//! process.

mod cluster_dir;
mod ports;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_client::{Access, operator::Operator, orphans, readiness};
use mesarch_local_cluster::{Node, free_address, secure};
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::{Instant, sleep};

/// Time for processes to end after SIGTERM. Then they are killed.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// Time limit until all masters and agents are ready.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// Polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Number of log lines in the error about a failed process.
const LOG_LINES: usize = 5;

/// Description of the cluster to start.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Number of masters, preferably odd. Default: as in the existing directory, else 3.
    pub(crate) masters: Option<u16>,
    /// Number of agents. Default: as in the existing directory, else 1.
    pub(crate) agents: Option<u16>,
    /// Directory for all data and logs: missing, empty, or with an existing cluster, which is started again.
    pub(crate) dir: PathBuf,
    /// The first port, see [`ports`]. Default: free ports.
    pub(crate) base_port: Option<u16>,
    /// Uses TLS and credentials. An existing cluster stays as it was created.
    pub(crate) secure: bool,
}

/// A running cluster. Dropping it kills its processes and tasks; [`Cluster::stop`] ends them in order.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) masters: Vec<Node>,
    pub(crate) agents: Vec<Node>,
    home: cluster_dir::ClusterDir,
    program: PathBuf,
    /// The client configuration of the administrator; `None` without security.
    config: Option<PathBuf>,
    access: Access,
}

/// Description of a running cluster, printed as JSON for tools.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ready {
    ready: bool,
    pub(crate) masters: Vec<String>,
    pub(crate) agents: Vec<String>,
    pub(crate) leader: String,
    pub(crate) dir: PathBuf,
    pids: BTreeMap<String, u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) config: Option<PathBuf>,
}

/// Returns the flags with which several agents share this machine: each gets a name, and a part of the
/// default ports for tasks. Browsers and curl resolve all names below `localhost` to the loopback address.
fn sharing_flags(index: usize, agents: usize) -> Vec<String> {
    if agents == 1 {
        return Vec::new();
    }
    let [first, next] = [index, index + 1].map(|index| 31_000 + 1000 * index / agents);
    vec![
        format!("--hostname=agent-{}.localhost", index + 1),
        format!("--resources=ports:[{first}-{}]", next - 1),
    ]
}

impl Cluster {
    /// Starts all processes of a new cluster, or of the existing cluster in the directory.
    pub(crate) async fn spawn(plan: &Plan) -> Result<Self> {
        let (home, ports) = cluster_dir::ClusterDir::open(plan)?;
        let program = std::env::current_exe().context("cannot determine the path of this program")?;
        let first = home.dir.join("master-1");
        let config = Some(secure::admin_config(&first)).filter(|config| config.exists() || plan.secure);
        if plan.secure && first.exists() && !config.as_ref().is_some_and(|config| config.exists()) {
            bail!(
                "the cluster in {} was created without --secure; use another directory",
                home.dir.display()
            );
        }
        let mut cluster = Self {
            masters: Vec::new(),
            agents: Vec::new(),
            home,
            program,
            config,
            access: Access::default(),
        };
        let members = ports.initial_masters();
        for (master, number) in ports.masters.iter().zip(1..) {
            let name = format!("master-{number}");
            let mut arguments = vec![
                "master".to_owned(),
                format!("--node-id={number}"),
                format!("--listen={}", master.client),
                format!("--raft-listen={}", master.raft),
                format!("--data-dir={}", cluster.dir().join(&name).display()),
                "--cluster=dev".to_owned(),
                "--bootstrap-wait=0s".to_owned(),
            ];
            arguments.extend(cluster.config.is_none().then(|| format!("--initial-masters={members}")));
            cluster.masters.push(cluster.node(name, master.client, arguments));
        }
        for (index, address) in ports.agents.iter().enumerate() {
            cluster.agents.push(cluster.agent(*address, &sharing_flags(index, ports.agents.len()))?);
        }
        match &cluster.config {
            Some(config) => {
                cluster.access =
                    secure::start(&cluster.program, &mut cluster.masters, &mut cluster.agents, config).await?
            }
            None => cluster.masters.iter_mut().chain(&mut cluster.agents).try_for_each(Node::start)?,
        }
        Ok(cluster)
    }

    /// Starts an additional agent with `flags` on a free port.
    pub(crate) fn add_agent(&mut self, flags: &[String]) -> Result<()> {
        let mut agent = self.agent(free_address()?, flags)?;
        if let Some(config) = &self.config {
            let token = secure::create_token(&self.program, config, "agent", 1)?;
            agent.add_environment([("MESARCH_JOIN".to_owned(), token)]);
        }

        agent.start()?;
        self.agents.push(agent);
        Ok(())
    }

    fn agent(&self, address: SocketAddr, flags: &[String]) -> Result<Node> {
        let name = format!("agent-{}", self.agents.len() + 1);
        let mut arguments = vec![
            "agent".to_owned(),
            format!("--master={}", self.master_addresses().join(",")),
            format!("--listen={address}"),
            format!("--forwarder-port={}", free_address()?.port()),
            format!("--work-dir={}", self.dir().join(&name).display()),
            "--no-packet-rules".to_owned(),
        ];
        // Every Mesos client must work at once with a local cluster.
        arguments.extend(self.config.is_none().then(|| "--executor-auth=optional".to_owned()));
        arguments.extend_from_slice(flags);
        Ok(self.node(name, address, arguments))
    }

    fn node(&self, name: String, address: SocketAddr, mut arguments: Vec<String>) -> Node {
        let log = self.dir().join(format!("{name}.log"));
        arguments.extend(self.config.is_none().then(|| "--insecure".to_owned()));
        Node::new(name, address, self.program.clone(), arguments, log)
    }

    /// The CA and the credential of the administrator.
    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    /// Returns a client that may do everything.
    pub(crate) fn operator(&self) -> Operator {
        Operator::new(self.master_addresses()).with_access(self.access.clone())
    }

    /// Waits until every master names the same leader and every agent is attached to that leader. Fails if a
    /// process ends.
    pub(crate) async fn ready(&mut self) -> Result<Ready> {
        let masters = self.master_addresses();
        let agents = addresses(&self.agents);
        let leader = self.leader(&agents).await?;
        let nodes = self.masters.iter().chain(&self.agents);
        let pids = nodes.filter_map(|node| Some((node.address.to_string(), node.pid()?))).collect();
        Ok(Ready {
            ready: true,
            masters,
            agents,
            leader,
            dir: self.dir().to_path_buf(),
            pids,
            config: self.config.clone(),
        })
    }

    /// Waits until all running masters name the same leader and `agents` are attached to that leader. Returns
    /// the leader's address. Fails if a process ends.
    pub(crate) async fn leader(&mut self, agents: &[String]) -> Result<String> {
        let running = self.masters.iter().filter(|master| master.pid().is_some());
        let running: Vec<String> = running.map(|master| master.address.to_string()).collect();
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            let missing = match readiness::check(&self.access, &running, agents).await {
                Ok(leader) => return Ok(leader),
                Err(missing) => missing,
            };
            for node in self.masters.iter_mut().chain(&mut self.agents) {
                if let Some(end) = newly_ended(node) {
                    bail!("{end}; its log ends with: {}", log_end(&node.log()));
                }
            }
            if Instant::now() >= deadline {
                let within = READY_WITHIN.as_secs();
                return Err(missing).with_context(|| format!("the cluster is not ready after {within} s"));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// The directory with all data and logs.
    pub(crate) fn dir(&self) -> &Path {
        &self.home.dir
    }

    /// The client addresses of all masters.
    pub(crate) fn master_addresses(&self) -> Vec<String> {
        addresses(&self.masters)
    }

    /// Describes the processes that have ended since the last call.
    pub(crate) fn newly_ended(&mut self) -> Vec<String> {
        self.masters.iter_mut().chain(&mut self.agents).filter_map(newly_ended).collect()
    }

    /// Stops all processes and kills the tasks that they leave.
    ///
    /// Agents stop first, so that they do not search for stopped masters.
    pub(crate) async fn stop(&mut self) {
        for nodes in [&mut self.agents, &mut self.masters] {
            for node in nodes.iter() {
                // This fails only if the process has already ended.
                let _ = node.signal(Signal::TERM);
            }
            let deadline = Instant::now() + STOP_WITHIN;
            loop {
                nodes.retain_mut(|node| node.pid().is_some() && node.ended().is_none());
                if nodes.is_empty() || Instant::now() >= deadline {
                    break;
                }
                sleep(LOOK_EVERY).await;
            }
            for node in nodes {
                tracing::warn!(name = %node.name, pid = node.pid(), "process did not end after SIGTERM; killing it");
            }
        }
        self.kill();
    }

    /// Kills all processes and their tasks.
    pub(crate) fn kill(&mut self) {
        self.agents.clear();
        self.masters.clear();
        orphans::kill_orphans(self.dir());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill();
    }
}

fn addresses(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.address.to_string()).collect()
}

/// Describes how a process ended. Returns `None` while the process runs, and after the end was reported once.
fn newly_ended(node: &mut Node) -> Option<String> {
    let pid = node.pid()?;
    let status = node.newly_ended()?;
    let how = match (status.code(), status.signal()) {
        (_, Some(signal)) => format!("was killed by signal {signal}"),
        (code, None) => format!("ended with status {}", code.unwrap_or_default()),
    };
    Some(format!("{} ({}, pid {pid}) {how}", node.name, node.address))
}

/// Joins the last lines of a log to one line.
fn log_end(log: &str) -> String {
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join(" | ")
}
