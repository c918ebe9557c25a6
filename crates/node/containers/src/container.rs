//! The description of a container, and the steps that all runtimes share.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use mesarch_mesos_api::{command_exit::CommandExit, secrets::is_file};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::instructions::TaskKind;
use mesarch_proto::mesos::v1::{CommandInfo, Resource, TaskInfo, Volume, volume};
use mesarch_types::user_namespace::UserNamespace;
use nix::unistd::User;
use rustix::process::Signal;
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
};
use tokio_util::sync::CancellationToken;

use crate::{
    Exec, ExecError, ExecMode, ImageCheck, RunContainers,
    cgroup::{Cgroup, TASKS},
    environment::{EXECUTOR_TOKEN, PATH, PRIVATE, Variables, add_variables},
    exec::run_to_end,
    launcher::{
        Program,
        exec::{Launched, LauncherExec},
    },
    output::OutputFile,
    process::{ProcessId, end_run},
    runtime::{Runtime, select},
    secret_files,
    usage::{TotalUse, measure},
    users,
    volumes::Sandbox,
};

/// Variables of the default executor that its tasks inherit. Tasks of the command executor inherit all of
/// them, as in Mesos.
const SHARED: [&str; 3] = ["MESOS_SANDBOX", "MESOS_ALLOCATION_ROLE", "MESOS_CONTAINER_IP"];

/// Maximum time for systemd to say whether the machine shuts down. Without an answer, the exit status counts.
const SYSTEMD_WITHIN: Duration = Duration::from_secs(5);
/// A value of [`Ending::circumstances`].
const SHUTDOWN: &str = "because its machine was shut down";

/// Signals for all processes of a container. Any signal cancels a start.
pub type Signals = mpsc::Receiver<Signal>;

/// Carries the digest to which a start has resolved the tag of its image, before the program runs.
pub type DigestSender = oneshot::Sender<String>;

/// Sends the digest of an image, unless its name already has one.
pub(crate) fn send_digest(sender: DigestSender, name: &str, digest: Option<String>) {
    if let Some(digest) = digest
        && !name.contains('@')
    {
        // Fails only if the caller does not need the digest.
        let _ = sender.send(digest);
    }
}

/// The description of a container, whether it runs or not.
#[derive(Clone, Debug)]
pub struct Container {
    /// The executor run to which the container belongs.
    pub run: RunContainers,
    /// The position of the container in the run.
    pub kind: ContainerKind,
    /// The task. The container of an executor has only the fields `command` and `container`.
    pub task: TaskInfo,
    /// The instructions of the masters for the task.
    pub instructions: Instructions,
    /// Sandbox of the executor.
    pub sandbox: PathBuf,
    /// Directories of the persistent volumes that [`Container::start`] mounts at the same paths in an image.
    /// They must not come from the links in the sandbox, because tasks can replace those.
    pub persistent_volumes: Vec<PathBuf>,
    /// The user of commands that request none. `None` means that all commands run as the user of the agent.
    pub default_user: Option<String>,
    /// Environment variables of the executor.
    pub executor_variables: Variables,
    /// The first process, if the caller knows it.
    pub process: Option<ProcessId>,
}

/// The position of a container in its executor run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerKind {
    /// The only task of a command executor.
    Task,
    /// A task of a default executor, with the id of its nested container.
    GroupTask(String),
    /// A custom or default executor itself.
    Executor,
}

/// A container whose program has started.
pub struct Started {
    /// Facts about the program.
    pub running: Running,
    /// Passes on signals and copies the output, until no process of the container is left.
    pub wait: BoxFuture<'static, io::Result<Ending>>,
}

/// Facts about the running program of a task.
#[derive(Clone, Debug, Default)]
pub struct Running {
    /// The first process.
    pub pid: Option<i32>,
    /// Addresses of the container. Empty if the task has the network of the machine.
    pub addresses: Vec<IpAddr>,
    /// The runtime's description of the container. Frameworks get it as the data of TASK_RUNNING.
    pub details: Option<Bytes>,
    /// The digest under which a registry has the image, such as `sha256:…`.
    pub image_digest: Option<String>,
    /// The reason why a job runs its last digest instead of its tag.
    pub pull_failure: Option<String>,
    /// The container paths of the anonymous volumes.
    pub anonymous_volumes: Vec<String>,
    /// The HEALTHCHECK of the image.
    pub image_check: Option<Box<ImageCheck>>,
    /// The user namespace of an instance whose Docker Engine remaps users.
    pub user_namespace: Option<UserNamespace>,
    /// Signals the end of the program, if [`Started::wait`] then still depends on a daemon.
    pub program_ended: CancellationToken,
}

/// Exit status of a task's program, and its memory use if that exceeded the limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ending {
    /// `None` if the status is unknown.
    pub exit: Option<CommandExit>,
    /// The memory limit and the highest memory use, in megabytes, if the task has exceeded the limit.
    pub exceeded_memory_mb: Option<(u64, u64)>,
    /// A fault of the runtime that explains the end, as a clause that starts with "because" or "while".
    pub circumstances: Option<&'static str>,
    /// The CPU time and memory that the task of a job has used; zero for other tasks.
    pub total_use: TotalUse,
}

impl Ending {
    /// Drops the status 0 of a stack's instance while the machine shuts down. Servers obey systemd's signal
    /// with that status, and would count as completed. Tasks of frameworks keep their status, as in Mesos.
    async fn without_success_in_shutdown(
        self,
        instructions: &Instructions,
        is_shutting_down: impl Future<Output = bool>,
    ) -> Self {
        if self.exit == Some(CommandExit::Exited(0)) && instructions.is_instance() && is_shutting_down.await {
            return Self { exit: None, circumstances: Some(SHUTDOWN), ..self };
        }
        self
    }
}

/// Returns true while systemd shuts the machine down. It then signals the processes of containers itself.
async fn is_shutting_down() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }

    let mut command = tokio::process::Command::new("systemctl");
    command.arg("is-system-running").env_clear().env("PATH", PATH).current_dir("/");
    // Without a process group of its own, the executor would take the process for an orphan, and wait for it
    // first.
    command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);

    let answer = tokio::time::timeout(SYSTEMD_WITHIN, command.output()).await;
    matches!(answer, Ok(Ok(output)) if output.stdout.starts_with(b"stopping"))
}

/// Path of a task's directory in the sandbox of its default executor. Tools rely on it.
pub fn task_directory(sandbox: &Path, task: &str) -> PathBuf {
    sandbox.join("tasks").join(task)
}

impl Container {
    /// Fetches the files and the image of the task, and starts its program.
    ///
    /// # Errors
    /// Returns an error if the program cannot be started, or if a signal arrives first.
    pub async fn start(
        self: Arc<Self>,
        signals: Signals,
        digest_sender: DigestSender,
    ) -> io::Result<Started> {
        let started = self.runtime().start(self.clone(), signals, digest_sender).await;
        if started.is_err() {
            self.remove_group().await;
            secret_files::remove(&self).await;
        }

        let Started { running, wait } = started?;
        let wait = Box::pin(async move {
            let ending = if self.instructions.kind() == TaskKind::Job {
                let (ending, total_use) = measure(self.group(), wait).await;
                ending.map(|ending| Ending { total_use, ..ending })
            } else {
                wait.await
            };
            secret_files::remove(&self).await;
            Ok(ending?.without_success_in_shutdown(&self.instructions, is_shutting_down()).await)
        });
        Ok(Started { running, wait })
    }

    /// Prepares another command in the running container, with the same files, variables and limits.
    ///
    /// # Errors
    /// Returns an error if the container has ended or its runtime does not answer.
    pub async fn exec(
        self: Arc<Self>,
        command: CommandInfo,
        mode: ExecMode,
    ) -> Result<Box<dyn Exec>, ExecError> {
        self.runtime().exec(self, command, mode).await
    }

    /// Runs the command of a check in the container. Returns its exit status, or 128 plus the number of the
    /// signal that ended it.
    ///
    /// # Errors
    /// Returns [`ExecError::Failed`] if the command does not exist, or runs for longer than `longest`. It is
    /// killed then.
    pub async fn check(self: Arc<Self>, command: CommandInfo, longest: Duration) -> Result<i32, ExecError> {
        let exec = tokio::time::timeout(longest, self.exec(command, ExecMode::Check)).await;
        run_to_end(exec.map_err(io::Error::from)??, longest).await
    }

    /// The program of a container without an image, with its volumes and resource limits. `command` replaces
    /// that of the task. Blocking.
    ///
    /// # Errors
    /// Returns an error if the user does not exist or a volume is invalid.
    pub fn main_program(&self, command: &CommandInfo) -> io::Result<Program> {
        let directory = self.directory();
        let owner = self.owner(None)?;
        let sandbox = Sandbox {
            directory: &directory,
            parent: self.parent_sandbox(),
            owner: owner.as_ref(),
            link_targets: &self.link_targets()?,
        };

        let program = self.program(command).with_cache(&self.run.settings, command, owner.as_ref());
        let info = self.info_with_read_only_volumes()?;
        program.in_container(info.as_ref(), &sandbox)
    }

    fn runtime(&self) -> &'static dyn Runtime {
        select(self.task.container.as_ref())
    }

    /// Name of the container among those of its run.
    pub(crate) fn name(&self) -> &str {
        if let ContainerKind::GroupTask(id) = &self.kind { id } else { "task" }
    }

    /// The control group, which may not exist.
    pub(crate) fn group(&self) -> Option<Cgroup> {
        let tasks = self.run.group.as_ref()?.child(TASKS);
        Some(if self.kind == ContainerKind::Executor { tasks } else { tasks.child(self.name()) })
    }

    /// Kills all processes in the control group, and removes the group.
    pub(crate) async fn remove_group(&self) {
        if let Some(group) = self.group() {
            end_run(None, Some(group.clone())).await;
            // A group that cannot be removed now is removed with the group of the run.
            let _ = group.remove();
        }
    }

    /// The directory in which the program runs.
    pub(crate) fn directory(&self) -> PathBuf {
        match self.parent_sandbox() {
            Some(sandbox) => task_directory(sandbox, &self.task.task_id.value),
            None => self.sandbox.clone(),
        }
    }

    /// The sandbox of the executor, if the container is nested in the one of the executor.
    pub(crate) fn parent_sandbox(&self) -> Option<&Path> {
        match self.kind {
            ContainerKind::GroupTask(_) => Some(self.sandbox.as_path()),
            ContainerKind::Task | ContainerKind::Executor => None,
        }
    }

    /// The user that `command` requests, or else the user of the container.
    pub(crate) fn user(&self, command: Option<&CommandInfo>) -> Option<String> {
        let default = self.default_user.as_deref()?;
        let mut requested = command.into_iter().chain(&self.task.command).map(CommandInfo::user);
        Some(requested.find(|name| !name.is_empty()).unwrap_or(default).to_owned())
    }

    /// Looks up [`Container::user`]. Blocking.
    pub(crate) fn owner(&self, command: Option<&CommandInfo>) -> io::Result<Option<User>> {
        self.user(command).as_deref().map(users::find).transpose()
    }

    /// The environment variables of the program, unless it runs in an image.
    pub(crate) fn variables(&self) -> Variables {
        let mut variables = self.executor_variables.clone();
        variables.retain(|name, _| match self.kind {
            ContainerKind::Executor => !name.starts_with(PRIVATE),
            ContainerKind::Task => !name.starts_with(PRIVATE) && name != EXECUTOR_TOKEN,
            ContainerKind::GroupTask(_) => SHARED.contains(&name.as_str()),
        });

        variables.entry("PATH".to_owned()).or_insert_with(|| PATH.into());
        variables.insert("MESOS_SANDBOX".to_owned(), self.directory().into());
        // The user of a team usually has no account, in which programs could look these up.
        if let Some(team) = mesarch_mesos_api::team::of_task(&self.task) {
            variables.insert("HOME".to_owned(), self.directory().into());
            variables.insert("USER".to_owned(), self.user(None).unwrap_or_else(|| team.to_owned()).into());
        }
        add_variables(&mut variables, self.task.command.as_ref());
        variables
    }

    /// The variables that another command in the container inherits. A command of another user gets none of
    /// the task's, because the task could run its own code as this user with `PATH` or `LD_PRELOAD`.
    pub(crate) fn variables_for(&self, command: &CommandInfo) -> Variables {
        if self.user(Some(command)) == self.user(None) {
            return self.variables();
        }
        [("PATH".to_owned(), PATH.into()), ("MESOS_SANDBOX".to_owned(), self.directory().into())].into()
    }

    /// A command with the user, directory and variables of the container, but without its image and volumes.
    pub(crate) fn program(&self, command: &CommandInfo) -> Program {
        let mut variables = self.variables_for(command);
        add_variables(&mut variables, Some(command));

        let mut program =
            Program::new(&self.run.settings, command, variables, self.directory(), self.user(Some(command)));
        program.is_of_team |= self.is_of_team();
        program
    }

    /// Returns true if the container belongs to a team. All programs in it are then confined, whoever starts
    /// them.
    pub(crate) fn is_of_team(&self) -> bool {
        self.task.command.as_ref().is_some_and(mesarch_mesos_api::team::is_marked)
    }

    /// The canonical paths of the persistent volumes, at which the links in the sandbox point. Blocking.
    pub(crate) fn resolve_volumes(&self) -> io::Result<Vec<PathBuf>> {
        self.persistent_volumes.iter().map(fs::canonicalize).collect()
    }

    /// Returns the persistent volumes of the task and of its executor, for [`Sandbox::link_targets`].
    /// Blocking.
    pub(crate) fn link_targets(&self) -> io::Result<Vec<PathBuf>> {
        let executor_resources = self.task.executor.iter().flat_map(|executor| &executor.resources);
        Ok([self.resolve_volumes()?, self.locate(executor_resources)?].concat())
    }

    /// Returns the canonical paths of the persistent volumes among these resources. Blocking.
    fn locate<'a>(&self, resources: impl Iterator<Item = &'a Resource>) -> io::Result<Vec<PathBuf>> {
        let located = resources.filter_map(|resource| {
            crate::volume_paths::locate(&self.run.settings.work_dir, resource).transpose()
        });
        located.map(|volume| volume.and_then(|(_, host_path)| fs::canonicalize(host_path))).collect()
    }

    /// The task's container, with a mount over the directory of each read-only persistent volume. The sandbox
    /// has only a link to it. Files are left out, because the launcher does not mount them.
    pub(crate) fn info_with_read_only_volumes(
        &self,
    ) -> io::Result<Option<mesarch_proto::mesos::v1::ContainerInfo>> {
        let mut info = self.task.container.clone();
        if let Some(info) = &mut info {
            info.volumes.retain(|volume| !is_file(volume));
        }

        for path in self.read_only_volumes()?.iter().map(|volume| volume.display().to_string()) {
            if !rustix::process::geteuid().is_root() {
                tracing::warn!(path, "the volume stays writable, because the agent does not run as root");
                continue;
            }
            let host_path = Some(path.clone());
            let mode = volume::Mode::Ro as i32;
            info.get_or_insert_default().volumes.push(Volume {
                container_path: path,
                host_path,
                mode,
                ..Volume::default()
            });
        }
        Ok(info)
    }

    /// Like [`Container::resolve_volumes`], but returns only the volumes that the task or its executor uses
    /// with the mode RO.
    pub(crate) fn read_only_volumes(&self) -> io::Result<Vec<PathBuf>> {
        let mode = |resource: &Resource| Some(resource.disk.as_ref()?.volume.as_ref()?.mode());
        let read_only = self
            .task
            .resources
            .iter()
            .chain(self.task.executor.iter().flat_map(|executor| &executor.resources))
            .filter(|resource| mode(resource) == Some(volume::Mode::Ro));
        self.locate(read_only)
    }

    /// Creates the directory of a task in a group, for its user. Blocking.
    fn create_directory(&self, owner: Option<&User>) -> io::Result<()> {
        if self.parent_sandbox().is_none() {
            return Ok(());
        }

        if let Some(owner) = owner
            && self.is_of_team()
        {
            // The tasks of a group share files in the sandbox of their executor.
            users::reserve_for_group(&self.sandbox, owner)?;
        }

        // The directories above it belong to the agent's user, so no task can replace them by links.
        fs::create_dir_all(self.directory())?;
        users::give(&self.directory(), owner)
    }

    /// Opens the files for standard output and standard error. Blocking.
    pub(crate) fn outputs(&self, owner: Option<&User>) -> io::Result<[OutputFile; 2]> {
        self.create_directory(owner)?;
        let bytes_max = self.run.settings.output_bytes_max;
        let open = |name| OutputFile::open(&self.directory(), name, owner.cloned(), bytes_max);
        Ok([open("stdout")?, open("stderr")?])
    }

    /// Fetches the files of the task into its directory, as its user.
    pub(crate) async fn fetch(self: &Arc<Self>) -> io::Result<()> {
        let uris = self.task.command.as_ref().map(|command| command.uris.clone()).unwrap_or_default();
        if uris.is_empty() {
            return Ok(());
        }

        // The launcher fetches the URIs of a command before it runs it. `:` is the shell's empty command.
        let no_op = CommandInfo { value: Some(":".to_owned()), uris, ..Default::default() };
        let exec = LauncherExec::prepare(
            self,
            no_op,
            ExecMode::Check,
            Launched::Command,
            |container, command, owner| {
                container.create_directory(owner)?;
                Ok(container.program(command).with_cache(&container.run.settings, command, owner))
            },
        );

        match run_to_end(exec.await?, Duration::MAX).await? {
            0 => Ok(()),
            status => {
                Err(io::Error::other(format!("the process that fetches files ended with status {status}")))
            }
        }
    }

    /// Runs blocking work on a background thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let container = self.clone();
        spawn_blocking(move || work(&container)).await?
    }
}

/// Runs a step of a start. A signal cancels the step.
pub(crate) async fn unless_killed<T>(
    signals: &mut Signals,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        result = step => result,
        Some(_) = signals.recv() => Err(io::Error::other("killed during the start")),
    }
}

/// Creates the error for a process or container that has ended.
pub(crate) fn gone_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{what} has ended"))
}

#[cfg(test)]
mod tests {
    use mesarch_proto::instructions::TaskKind;

    use super::*;

    #[tokio::test]
    async fn only_the_success_of_an_instance_in_a_shutdown_is_dropped() {
        for (kind, status, is_shutting_down, is_dropped) in [
            (TaskKind::Service, 0, true, true),
            (TaskKind::Service, 0, false, false),
            (TaskKind::Service, 1, true, false),
            (TaskKind::Framework, 0, true, false),
        ] {
            let instructions = Instructions { kind: kind.into(), ..Instructions::default() };
            let exited = Ending { exit: Some(CommandExit::Exited(status)), ..Ending::default() };
            let ending =
                exited.without_success_in_shutdown(&instructions, std::future::ready(is_shutting_down)).await;
            let expected = if is_dropped { (None, Some(SHUTDOWN)) } else { (exited.exit, None) };
            assert_eq!((ending.exit, ending.circumstances), expected, "{kind:?} {status}");
        }
    }
}
