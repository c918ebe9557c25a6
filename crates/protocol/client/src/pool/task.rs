//! The description of a pool's task, and its result.

use std::sync::Arc;
use std::time::Duration;

use super::PoolError;
use super::output::{OutputError, OutputReader};
use crate::builders::{TaskBuilder, subtract, take_port, take_scalar};
use crate::v1::container_info::{self, docker_info};
use crate::v1::{ContainerInfo, Offer, Resource, TaskInfo, TaskState};

/// Range of the cores and of the megabytes of a task.
const AMOUNT_MIN: f64 = 0.001;
const AMOUNT_MAX: f64 = 1e9;
/// The masters refuse larger tasks.
const TASK_BYTES_MAX: usize = 1 << 20;

/// A command with its resources. The defaults are 1 CPU and 128 MB.
///
/// ```
/// use mesarch_client::pool::Task;
///
/// let build = Task::program(["make", "-j4"]).name("build").cpus(4.0).mem_mb(2048.0).env("CC", "clang");
/// let server = Task::shell("python3 -m http.server $PORT0").image("python:3").ports(1);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Task {
    command: Command,
    pub(super) name: Option<String>,
    pub(super) size: Size,
    pub(super) ports: u16,
    env: Vec<(String, String)>,
    image: Option<String>,
    pub(super) retries: u32,
    pub(super) preferred_hosts: Vec<String>,
    pub(super) locality_wait: Duration,
}

#[derive(Clone, Debug)]
enum Command {
    Shell(String),
    Program(Vec<String>),
}

/// The scalar resources of a task or an agent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Size {
    pub(super) cpus: f64,
    pub(super) mem_mb: f64,
    pub(super) gpus: u32,
}

impl Size {
    pub(super) fn contains(self, other: Self) -> bool {
        self.cpus >= other.cpus && self.mem_mb >= other.mem_mb && self.gpus >= other.gpus
    }

    /// Returns the amounts above zero, with the names of their resources.
    pub fn amounts(self) -> impl Iterator<Item = (&'static str, f64)> {
        let amounts = [("cpus", self.cpus), ("mem", self.mem_mb), ("gpus", f64::from(self.gpus))];
        amounts.into_iter().filter(|(_, amount)| *amount > 0.0)
    }
}

/// The part of an offer that one task uses.
pub(super) struct Allocation {
    resources: Vec<Resource>,
    ports: Vec<u16>,
}

impl Task {
    /// Creates a task that runs `command` in a shell.
    pub fn shell(command: impl Into<String>) -> Self {
        Self::new(Command::Shell(command.into()))
    }

    /// Creates a task that runs a program without a shell. The first word is the program. Without words, the
    /// task runs the command of its [image](Self::image).
    pub fn program(words: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::new(Command::Program(words.into_iter().map(Into::into).collect()))
    }

    fn new(command: Command) -> Self {
        Self {
            command,
            name: None,
            size: Size { cpus: 1.0, mem_mb: 128.0, gpus: 0 },
            ports: 0,
            env: Vec::new(),
            image: None,
            retries: 0,
            preferred_hosts: Vec::new(),
            locality_wait: Duration::ZERO,
        }
    }

    /// Sets the name for commands such as `mesarch logs`. The default is the name of the pool.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the number of CPU cores.
    pub fn cpus(mut self, cpus: f64) -> Self {
        self.size.cpus = cpus;
        self
    }

    /// Sets the memory, in MB.
    pub fn mem_mb(mut self, mem_mb: f64) -> Self {
        self.size.mem_mb = mem_mb;
        self
    }

    /// Sets the number of GPUs.
    pub fn gpus(mut self, gpus: u32) -> Self {
        self.size.gpus = gpus;
        self
    }

    /// Sets the number of ports. The command finds them in `$PORT0`, `$PORT1` and so on.
    pub fn ports(mut self, count: u16) -> Self {
        self.ports = count;
        self
    }

    /// Adds an environment variable.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Runs the command in a Docker container with its own network, to which the task's ports lead.
    pub fn image(mut self, image: impl Into<String>) -> Self {
        self.image = Some(image.into());
        self
    }

    /// Allows further attempts if the machine reboots, is lost or is drained. A lost machine may only be cut
    /// off, so two attempts can then run at once. A command that fails is never repeated.
    pub fn retries(mut self, retries: u32) -> Self {
        self.retries = retries;
        self
    }

    /// Turns on delay scheduling: the task waits for one of the hosts with these names. It takes any agent
    /// when `wait` has passed since it first skipped an offer. The wait starts again whenever one of these
    /// hosts gets a task of the pool that prefers it.
    pub fn prefer(mut self, hosts: impl IntoIterator<Item = impl Into<String>>, wait: Duration) -> Self {
        self.preferred_hosts = hosts.into_iter().map(Into::into).collect();
        self.locality_wait = wait;
        self
    }

    /// Returns true if the task prefers this host, or has no preference.
    pub(super) fn is_local_on(&self, hostname: &str) -> bool {
        self.preferred_hosts.is_empty() || self.preferred_hosts.iter().any(|host| host == hostname)
    }

    /// Names the task and its resources, for warnings.
    pub(super) fn description(&self) -> String {
        let name = self.name.as_deref().unwrap_or_default();
        let Size { cpus, mem_mb, gpus } = self.size;
        format!("the task {name} (cpus {cpus}, mem {mem_mb} MB, gpus {gpus}, ports {})", self.ports)
    }

    pub(super) fn validate(&self) -> Result<(), PoolError> {
        for (field, amount) in [("cpus", self.size.cpus), ("mem_mb", self.size.mem_mb)] {
            if !(AMOUNT_MIN..=AMOUNT_MAX).contains(&amount) {
                let message = format!("{field}: {amount} is not between {AMOUNT_MIN} and {AMOUNT_MAX}");
                return Err(PoolError::Invalid(message));
            }
        }
        if self.image.is_none() && matches!(&self.command, Command::Program(words) if words.is_empty()) {
            return Err(PoolError::Invalid("a task without an image needs a program".to_owned()));
        }

        let bytes = self.text_bytes();
        if bytes > TASK_BYTES_MAX {
            let message =
                format!("command and variables have {bytes} bytes, but the limit is {TASK_BYTES_MAX}");
            return Err(PoolError::Invalid(message));
        }
        Ok(())
    }

    /// Returns the size of the command and the variables.
    pub(super) fn text_bytes(&self) -> usize {
        let command: usize = match &self.command {
            Command::Shell(line) => line.len(),
            Command::Program(words) => words.iter().map(String::len).sum(),
        };
        let variables: usize = self.env.iter().map(|(name, value)| name.len() + value.len()).sum();
        command + variables
    }

    /// Splits `free` into the task's part and the rest. Returns `None` if the task does not fit.
    pub(super) fn allocate(&self, free: &[Resource]) -> Option<(Allocation, Vec<Resource>)> {
        let mut resources = Vec::new();
        for (name, amount) in self.size.amounts() {
            resources.extend(take_scalar(free, name, amount)?);
        }
        let mut rest = free.to_vec();
        for taken in &resources {
            subtract(&mut rest, taken);
        }

        let mut ports = Vec::new();
        for _ in 0..self.ports {
            let (port, resource) = take_port(&mut rest, None)?;
            ports.push(port);
            resources.push(resource);
        }
        Some((Allocation { resources, ports }, rest))
    }

    /// Builds the message for one attempt.
    pub(super) fn info(&self, id: &str, offer: &Offer, allocation: Allocation) -> TaskInfo {
        let mut builder = match (&self.command, &self.image) {
            (Command::Shell(command), _) => TaskBuilder::command(id, command),
            (Command::Program(words), Some(image)) => TaskBuilder::docker(id, image, words),
            (Command::Program(words), None) => TaskBuilder::program(id, &words[0], words),
        };
        for (name, value) in &self.env {
            builder = builder.variable(name, value);
        }
        for (index, port) in allocation.ports.iter().enumerate() {
            builder = builder.variable(&format!("PORT{index}"), &port.to_string());
        }

        let container = self.image.as_ref().map(|image| container(image, &allocation.ports));
        let builder = builder.name(self.name.as_deref().unwrap_or(id)).resources(allocation.resources);
        TaskInfo { container, ..builder.on(&offer.agent_id) }
    }
}

fn container(image: &str, ports: &[u16]) -> ContainerInfo {
    let mappings = ports.iter().map(|port| docker_info::PortMapping {
        host_port: u32::from(*port),
        container_port: u32::from(*port),
        protocol: None,
    });
    let docker = container_info::DockerInfo {
        image: image.to_owned(),
        network: Some(docker_info::Network::Bridge as i32),
        port_mappings: mappings.collect(),
        ..Default::default()
    };
    ContainerInfo { r#type: container_info::Type::Docker as i32, docker: Some(docker), ..Default::default() }
}

/// The end of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskResult {
    /// The last state. After `TASK_UNREACHABLE`, the command may still run until its agent returns.
    pub state: TaskState,
    /// The cause of the end, for people.
    pub message: String,
    /// The exit status, if the command has exited by itself.
    pub exit_code: Option<i32>,
    /// The host of the last attempt. `None` if the task was cancelled while it waited.
    pub hostname: Option<String>,
    /// The id of the last attempt. `None` if the task was cancelled while it waited.
    pub task_id: Option<String>,
    /// The number of launches, including those that never started or were preempted.
    pub attempts: u32,
    /// The agent of the last attempt, as `host:port`.
    pub(super) agent_address: Option<String>,
    /// Set by the task's handle, because the queue knows no connections.
    pub(super) reader: Option<Arc<OutputReader>>,
}

impl TaskResult {
    /// Returns true if the command has exited with status 0.
    pub fn is_success(&self) -> bool {
        self.state == TaskState::TaskFinished
    }

    /// Reads the standard output from the task's agent. This works until the agent deletes the sandbox, also
    /// after the pool has ended.
    pub async fn stdout(&self) -> Result<Vec<u8>, OutputError> {
        self.output("stdout").await
    }

    /// Like [`TaskResult::stdout`], for the standard error.
    pub async fn stderr(&self) -> Result<Vec<u8>, OutputError> {
        self.output("stderr").await
    }

    async fn output(&self, name: &str) -> Result<Vec<u8>, OutputError> {
        let (Some(reader), Some(agent), Some(task)) = (&self.reader, &self.agent_address, &self.task_id)
        else {
            return Err(OutputError::Missing);
        };
        reader.read(agent, task, name).await
    }
}
