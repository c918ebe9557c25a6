//! The launcher: a process that prepares itself for the program of a framework and then replaces itself with
//! it.
//!
//! The agent starts custom executors this way, and the built-in executors start tasks this way. The launcher
//! enters its control group, gives up the agent's privileges, fetches the files of the command, and executes
//! the program. It can make these calls safely, whereas a forked child of a multi-threaded program cannot.
//!
//! The launcher's own environment comes from the agent. Everything that a framework chooses arrives through
//! the standard input, because variables such as `LD_PRELOAD` must not have an effect while the process has
//! the agent's privileges. The standard input is a socket. It closes when the program runs; until then, the
//! launcher can report an error on it.

pub(crate) mod exec;
pub(crate) mod task;

use std::{
    env,
    ffi::CString,
    fs,
    io::{self, Read, Write},
    os::unix::{
        net::UnixStream,
        process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{Arc, atomic::AtomicBool},
};

use mesarch_mesos_api::team;
use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, RLimitInfo, command_info::Uri};
use mesarch_types::team::team_user_id;
use nix::{
    sched::{CloneFlags, unshare},
    sys::signal::{SigSet, Signal},
    unistd::{Gid, Uid, User, getegid, getgrouplist, setgroups, setresgid, setuid},
};
use prost::Message;
use rustix::{
    fd::AsFd,
    mount::{MountFlags, MountPropagationFlags, mount, mount_change},
    thread::{LinkNameSpaceType, move_into_link_name_space, set_no_new_privs},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Child,
};

use crate::{
    Settings,
    cgroup::{CGROUP, Cgroup, begin_fetching},
    data::directory::VolumeInit,
    downloads::{DOWNLOADS, DownloadSettings},
    environment::{RUN_FILE, RUN_STARTER, Variables},
    fetch_cache::FetchCache,
    fetcher::Fetcher,
    files::fetch_caches,
    inherited, oom_score,
    process::{ProcessId, ProcessState},
    users,
    volumes::{Mount, Sandbox, mount_all, set_limits},
};

/// The subcommand that runs the launcher.
pub const SUBCOMMAND: &str = "executor-launcher";
/// The subcommand that runs [`monitor`].
pub const MONITOR: &str = "container-monitor";
/// File with the raw wait status of a monitored program, next to that with the identity of the monitor.
pub(crate) const STATUS: &str = "status";
/// Exit status if the program cannot be prepared.
const NOT_STARTED: u8 = 127;
/// Exit status if the program itself cannot be executed.
pub(crate) const NOT_EXECUTED: u8 = 126;
/// Real group of a launcher while it fetches files. By convention, no account has it, not even `nobody`.
const FETCHING_GROUP: u32 = 65_533;
/// Signals whose actions a program cannot change.
const FIXED: [Signal; 5] =
    [Signal::SIGKILL, Signal::SIGSTOP, Signal::SIGILL, Signal::SIGFPE, Signal::SIGSEGV];

/// A program of a framework, and everything that it gets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Program {
    path: String,
    /// All arguments, including the name of the program.
    arguments: Vec<String>,
    variables: Variables,
    /// Current directory of the program. Files are fetched into it.
    directory: PathBuf,
    /// The user as which the program runs. `None` means the user of the agent.
    user: Option<String>,
    /// Encoded [`Uri`]s of the files that the program needs.
    uris: Vec<Vec<u8>>,
    /// Cache for fetched files.
    cache: Option<FetchCache>,
    pub(crate) input: ProgramInput,
    /// Number of layers of the container's file system. They are the links `0`, `1`, … in the directory, the
    /// uppermost first, and the file system appears at `root`. 0 means that there is none.
    pub(crate) layers: usize,
    /// Volumes that get the files of the image if they are empty.
    #[serde(default)]
    pub(crate) volume_inits: Vec<VolumeInit>,
    /// Volumes of the container. Only this program and its children see them.
    #[serde(default)]
    pub(crate) mounts: Vec<Mount>,
    /// The [`ProcessId`] of another program whose volumes this one sees.
    #[serde(default)]
    beside: Option<String>,
    /// The encoded [`RLimitInfo`] of the container.
    #[serde(default)]
    limits: Vec<u8>,
    /// Soft limit of open files, unless `limits` contains one.
    #[serde(default)]
    open_files: Option<u64>,
    /// True if the program belongs to a team, and must not gain privileges.
    #[serde(default)]
    pub(crate) is_of_team: bool,
    /// The directory in which the program starts, in place of `directory`.
    #[serde(default)]
    pub(crate) workdir: Option<PathBuf>,
    /// The file to which the program appends its output and its errors. It may be relative to the directory.
    #[serde(default)]
    pub(crate) output: Option<PathBuf>,
}

/// The standard input of a program. With one, the program gets its own session.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) enum ProgramInput {
    #[default]
    Nothing,
    /// The reading end of a pipe.
    Pipe(PathBuf),
    /// A terminal for input and output. It controls the program's session.
    Terminal(PathBuf),
}

impl Program {
    /// The program that `command` describes, with these variables.
    pub(crate) fn new(
        settings: &Settings,
        command: &CommandInfo,
        variables: Variables,
        directory: PathBuf,
        user: Option<String>,
    ) -> Self {
        let value = command.value.clone().unwrap_or_default();
        let (path, arguments) = if command.shell() {
            ("/bin/sh".to_owned(), vec!["sh".to_owned(), "-c".to_owned(), value])
        } else if command.arguments.is_empty() {
            (value.clone(), vec![value])
        } else {
            (value, command.arguments.clone())
        };
        let uris = command.uris.iter().map(Uri::encode_to_vec).collect();
        Self {
            path,
            arguments,
            variables,
            directory,
            user,
            uris,
            cache: None,
            input: ProgramInput::default(),
            layers: 0,
            volume_inits: Vec::new(),
            mounts: Vec::new(),
            beside: None,
            limits: Vec::new(),
            open_files: settings.open_files,
            is_of_team: team::is_marked(command),
            workdir: None,
            output: None,
        }
    }

    /// Gives the program the volumes and resource limits of its container.
    pub(crate) fn in_container(
        self,
        container: Option<&ContainerInfo>,
        sandbox: &Sandbox<'_>,
    ) -> io::Result<Self> {
        let Some(container) = container else { return Ok(self) };
        let mounts = container.volumes.iter().map(|volume| sandbox.mount(volume)).collect::<Result<_, _>>();
        Ok(Self { mounts: mounts.map_err(io::Error::other)?, limits: limits_of(container), ..self })
    }

    /// Lets the program run next to the one of this container: with the same volumes and resource limits.
    /// `user` is the user of the container, and `process` finds its first process.
    pub(crate) fn beside(
        self,
        container: Option<&ContainerInfo>,
        user: Option<&str>,
        process: impl FnOnce() -> io::Result<ProcessId>,
    ) -> io::Result<Self> {
        let Some(container) = container else { return Ok(self) };
        let mut program = Self { limits: limits_of(container), ..self };
        if !container.volumes.is_empty() {
            // The volumes may contain programs of the user, which must not get other privileges.
            if program.user.as_deref() != user {
                return Err(io::Error::other(
                    "commands next to a task with volumes run as the user of the task",
                ));
            }
            program.beside = Some(process()?.to_string());
        }
        Ok(program)
    }

    /// Lets the program get the files of `command` from the cache of its user. Blocking.
    pub(crate) fn with_cache(self, settings: &Settings, command: &CommandInfo, owner: Option<&User>) -> Self {
        let root = fetch_caches(&settings.work_dir);
        let bytes_max = settings.fetch_cache_bytes_max;
        Self { cache: FetchCache::for_command(&root, command, owner, bytes_max), ..self }
    }
}

fn limits_of(container: &ContainerInfo) -> Vec<u8> {
    container.rlimit_info.as_ref().map(RLimitInfo::encode_to_vec).unwrap_or_default()
}

/// A started launcher or built-in executor that has not received its program or task yet.
#[derive(Debug)]
pub struct Launch {
    /// The process, which keeps its id when it becomes the program.
    pub child: Child,
    pid: i32,
    /// The other end is the standard input of the process.
    pub socket: tokio::net::UnixStream,
}

impl Launch {
    /// Starts the process. `command` is the subcommand [`SUBCOMMAND`] of this program, or that of a built-in
    /// executor.
    pub fn spawn(mut command: tokio::process::Command) -> io::Result<Self> {
        let (socket, input) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        command.stdin(Stdio::from(std::os::fd::OwnedFd::from(input)));
        let socket = tokio::net::UnixStream::from_std(socket)?;
        let child = command.spawn()?;
        let pid = child.id().ok_or_else(|| io::Error::other("the process ended immediately"))?.cast_signed();
        Ok(Self { child, pid, socket })
    }

    /// Waits until the program runs.
    ///
    /// # Errors
    /// Returns the launcher's message if the program cannot be started. The launcher then ends.
    pub async fn run(&mut self, program: &Program) -> io::Result<()> {
        self.socket.write_all(&serde_json::to_vec(program)?).await?;
        self.socket.shutdown().await?;
        let mut error = String::new();
        self.socket.read_to_string(&mut error).await?;
        if error.is_empty() { Ok(()) } else { Err(io::Error::other(error)) }
    }
}

/// Takes the socket of [`Launch::spawn`] from the standard input, so that no child inherits it. Returns
/// `None` if this process was started in another way.
pub fn take_socket() -> io::Result<Option<UnixStream>> {
    let socket = UnixStream::from(rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?);
    rustix::stdio::dup2_stdin(fs::File::open("/dev/null")?)?;
    Ok(socket.local_addr().is_ok().then_some(socket))
}

/// Runs the launcher: replaces this process with the program that it receives. Returns only after an error,
/// which the starting process has received.
pub fn main() -> ExitCode {
    // The copy closes when the program runs. The program itself gets an empty input.
    let starter = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3).map(UnixStream::from);
    let error = match starter {
        Ok(mut starter) => {
            let (error, status) = match prepare(&mut starter) {
                // The words of runc, by which clients tell the program from other missing files.
                Ok((path, mut command)) => {
                    (about(&format!("exec: \"{path}\""), &command.exec()), NOT_EXECUTED)
                }
                Err(error) => (error, NOT_STARTED),
            };
            if write!(starter, "{error}").is_ok() {
                return ExitCode::from(status);
            }
            error
        }
        Err(error) => error.into(),
    };
    // There is no other place to report an error.
    let _ = writeln!(io::stderr(), "{SUBCOMMAND}: {error}; this subcommand is started by an agent");
    ExitCode::from(NOT_STARTED)
}

/// Runs the launcher as a child process, and records the raw wait status of its program. The agent can
/// restart meanwhile.
pub fn monitor() -> ExitCode {
    // The launcher reports errors to the agent.
    if run_child().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_child() -> io::Result<()> {
    let note = env::var_os(RUN_FILE).map(PathBuf::from).ok_or(io::ErrorKind::NotFound)?;
    enter_session()?;
    let mut launcher = Command::new("/proc/self/exe");
    launcher.arg(SUBCOMMAND).env_clear().process_group(0);
    launcher.envs([CGROUP, DOWNLOADS].iter().filter_map(|name| Some((name, env::var_os(name)?))));
    let mut child = launcher.spawn()?;
    // The launcher has inherited the socket, which must close when the program runs.
    rustix::stdio::dup2_stdin(fs::File::open("/dev/null")?)?;
    let status = child.wait()?.into_raw();
    write_private(&note.with_file_name(STATUS), &status.to_string())
}

/// Receives a program and gives this process everything that the program needs. Returns the program's path
/// and command.
fn prepare(starter: &mut UnixStream) -> io::Result<(String, Command)> {
    enter_session()?;
    let mut text = Vec::new();
    starter.read_to_end(&mut text)?;
    let program: Program = serde_json::from_slice(&text)?;
    forget_parent()?;
    let enter = || {
        env::set_current_dir(&program.directory).map_err(|error| about(&program.directory.display(), &error))
    };
    enter()?;
    // A volume could cover the files that are needed for this.
    let user = program.user.as_deref().map(UserIds::find).transpose()?;
    let mut command = Command::new(&program.path);
    set_input(&mut command, &program.input)?;
    let has_volumes = !program.mounts.is_empty() || program.beside.is_some();
    let is_of_team = program.is_of_team || program.user.as_deref().and_then(team_user_id).is_some();
    // A volume could cover `curl` or one of its libraries. The fetcher then gets no more than the task
    // itself.
    let trusts_fetcher = !(is_of_team && has_volumes);
    // This writes files as root. After the mounts, the task could decide where their paths lead.
    let own_group = (!program.uris.is_empty() && trusts_fetcher).then(begin_fetching).transpose()?;
    if program.layers > 0 || !program.mounts.is_empty() {
        own_mounts().map_err(|error| {
            about(&"cannot mount anything for the container; this needs an agent that runs as root", &error)
        })?;
    }
    if program.layers > 0 {
        mount_layers(program.layers)
            .map_err(|error| about(&"cannot mount the file system of the container", &error))?;
    }
    for volume in &program.volume_inits {
        let failed = |error: io::Error| {
            about(&format!("cannot fill the volume at {} from the image", volume.target), &error)
        };
        volume.run(Path::new("root")).map_err(failed)?;
    }
    mount_all(&program.mounts, &program.directory)?;
    if let Some(process) = &program.beside {
        join_mounts(process, user.as_ref())?;
        enter()?;
    }
    if let Some(limit) = program.open_files {
        inherited::limit_open_files(limit);
    }
    set_limits(&RLimitInfo::decode(program.limits.as_slice())?)?;
    if let Some(user) = user {
        user.assume(own_group.is_some())?;
        // A task can put a link into the path, which root has followed to a place that the user cannot reach.
        // The user starts again from `/`, because the link could now lead to `/proc/self/cwd`.
        if env::current_dir().ok().as_ref() != Some(&program.directory) {
            env::set_current_dir("/")?;
            enter()?;
        }
        // A volume could cover the files that decide who may become root.
        if (has_volumes || is_of_team) && !Uid::effective().is_root() {
            set_no_new_privs(true)?;
        }
    }
    if !program.uris.is_empty() {
        let mut settings = DownloadSettings::of_process();
        settings.variables.retain(|_, value| trusts_fetcher || !value.contains('@'));
        let uris = program.uris.iter().map(|uri| Uri::decode(uri.as_slice()));
        let fetcher = Fetcher { cache: program.cache.as_ref(), settings };
        fetcher.fetch(&uris.collect::<Result<Vec<_>, _>>()?, Path::new(".")).map_err(io::Error::other)?;
    }
    if let Some(own_group) = own_group {
        own_group.enter()?;
        setresgid(getegid(), getegid(), getegid())?;
    }
    if let Some((name, arguments)) = program.arguments.split_first() {
        command.arg0(name).args(arguments);
    }
    command.env_clear().envs(program.variables);

    // The task has chosen these paths, so they come last, when this process has only the task's rights.
    if let Some(workdir) = &program.workdir {
        let failed = |error| about(&format!("cannot enter {}", workdir.display()), &error);
        env::set_current_dir(workdir).map_err(failed)?;
        command.env("PWD", workdir);
    }
    if let Some(output) = &program.output {
        redirect_output(&mut command, output)
            .map_err(|error| about(&format!("cannot write to {}", output.display()), &error))?;
    }
    Ok((program.path, command))
}

/// Appends, so that neither a retry nor another task destroys earlier output.
fn redirect_output(command: &mut Command, path: &Path) -> io::Result<()> {
    let file = fs::OpenOptions::new().append(true).create(true).open(path)?;
    writeln!(io::stderr(), "The output is in {}", std::path::absolute(path)?.display())?;
    command.stdout(file.try_clone()?).stderr(file);
    Ok(())
}

/// Moves this process into its control group and its own session, and records its identity, as far as the
/// agent has requested this. The process always loses the agent's protection from the OOM killer.
///
/// The recorded identity (process id, start time, boot id) allows a later agent process to find the executor
/// without confusing it with another process.
pub fn enter_session() -> io::Result<()> {
    oom_score::reset()?;
    if let Some(group) = env::var_os(CGROUP) {
        Cgroup::from_variable(&group).enter()?;
    }
    let Some(note) = env::var_os(RUN_FILE) else {
        return Ok(());
    };
    // Fails only if this process already leads a process group.
    rustix::process::setsid()?;
    let starter = env::var_os(RUN_STARTER).map(|starter| format!("\n{}", starter.to_string_lossy()));
    write_private(Path::new(&note), &format!("{}{}", ProcessId::own()?, starter.unwrap_or_default()))
}

/// Writes the file atomically, so that the agent never reads a part of it.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let fresh = path.with_extension("new");
    users::create_private(&fresh)?.write_all(text.as_bytes())?;
    fs::rename(&fresh, path)
}

/// Removes what this process has inherited from whoever started the agent: open files, ignored and blocked
/// signals, and the permissions of new files.
fn forget_parent() -> io::Result<()> {
    close_fds::set_fds_cloexec(3, &[]);
    inherited::set_umask();
    // Signals with a handler get their default action when the program starts. Ignored ones would stay
    // ignored.
    let unused = Arc::new(AtomicBool::new(false));
    for signal in Signal::iterator().filter(|signal| !FIXED.contains(signal)) {
        signal_hook::flag::register(signal as i32, unused.clone())?;
    }
    SigSet::empty().thread_set_mask()?;
    Ok(())
}

/// Makes later mounts visible only for this process and its children.
fn own_mounts() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    Ok(mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?)
}

/// Lets this process see the files that a process of `user` sees.
fn join_mounts(process: &str, user: Option<&UserIds>) -> io::Result<()> {
    let gone = || io::Error::new(io::ErrorKind::NotFound, "the task has ended");
    let process: ProcessId = process.parse().map_err(|_| gone())?;
    let namespace = fs::File::open(format!("/proc/{}/ns/mnt", process.pid)).map_err(|_| gone())?;
    // In a user namespace of its own, the task decides where paths lead, which this process would follow as
    // root. It cannot return from there, so it has not been there when the file was opened.
    if fs::read_link(format!("/proc/{}/ns/user", process.pid)).ok()
        != fs::read_link("/proc/self/ns/user").ok()
    {
        return Err(io::Error::other(
            "no command can run next to a task with volumes that has entered a user namespace",
        ));
    }
    // The process id may come from a status update, which the task's owner can forge. Only root can change
    // its user.
    if let Some(uid) = user.map(|user| user.user.uid).filter(|uid| !uid.is_root()) {
        let status = fs::read(format!("/proc/{}/status", process.pid)).map_err(|_| gone())?;
        let expected = format!("Uid:\t{uid}\t");
        if !status.split(|byte| *byte == b'\n').any(|line| line.starts_with(expected.as_bytes())) {
            return Err(gone());
        }
    }
    // The files were opened by process id. Only this check ensures that they belong to the right process.
    if process.read_state()? != ProcessState::Runs {
        return Err(gone());
    }
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
}

/// Mounts the file system of a container. Devices in an image must not work: other processes of the same user
/// reach them through `/proc`, without the limits of the container.
fn mount_layers(count: usize) -> io::Result<()> {
    let layers: Vec<String> = (0..count).map(|number| number.to_string()).collect();
    let options = format!("lowerdir={},upperdir=upper,workdir=work", layers.join(":"));
    Ok(mount("overlay", "root", "overlay", MountFlags::NODEV, CString::new(options)?.as_c_str())?)
}

/// Opens the input of the program, with the privileges of this process.
fn set_input(command: &mut Command, input: &ProgramInput) -> io::Result<()> {
    match input {
        ProgramInput::Nothing => drop(command.stdin(Stdio::null())),
        ProgramInput::Pipe(path) => {
            rustix::process::setsid()?;
            command.stdin(fs::File::open(path)?);
        }
        ProgramInput::Terminal(path) => {
            rustix::process::setsid()?;
            let terminal = fs::File::options().read(true).write(true).open(path)?;
            rustix::process::ioctl_tiocsctty(&terminal)?;
            command.stdout(terminal.try_clone()?).stderr(terminal.try_clone()?).stdin(terminal);
        }
    }
    Ok(())
}

/// A user and its groups.
struct UserIds {
    user: User,
    groups: Vec<Gid>,
}

impl UserIds {
    fn find(name: &str) -> io::Result<Self> {
        let user = users::find(name)?;
        let groups = getgrouplist(&CString::new(name)?, user.gid)?;
        Ok(Self { user, groups })
    }

    /// Gives up the privileges of the current user for those of this one.
    ///
    /// With `is_fetching`, the real group differs from the effective one. The kernel then hides the memory
    /// and the environment of the programs that download, which contain the password of the agent's proxy,
    /// from the user's other processes.
    fn assume(&self, is_fetching: bool) -> io::Result<()> {
        if self.user.uid == Uid::effective() {
            return Ok(());
        }
        let group = self.user.gid;
        let real_group = if is_fetching { Gid::from_raw(FETCHING_GROUP) } else { group };
        let assumed = setgroups(&self.groups).and_then(|()| setresgid(real_group, group, group));
        let assumed = assumed.and_then(|()| setuid(self.user.uid));
        assumed.map_err(|errno| about(&format!("cannot run as the user {:?}", self.user.name), &errno.into()))
    }
}

fn about(what: &dyn std::fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mounts_of_another_user_or_of_a_user_namespace_are_not_joined() {
        for (wrapper, user, reason) in
            [("env", "nobody", "has ended"), ("unshare --user", "root", "user namespace")]
        {
            let line = format!("exec {wrapper} sh -c 'echo; read line'");
            let mut command = Command::new("sh");
            let mut child =
                command.args(["-c", &line]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            let process = ProcessId::of(child.id().cast_signed()).unwrap().to_string();
            let error = join_mounts(&process, Some(&UserIds::find(user).unwrap())).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
            child.wait().unwrap();
        }
    }

    #[test]
    fn commands_become_programs() {
        let check = |command: CommandInfo, path: &str, arguments: &[&str]| {
            let program =
                Program::new(&Settings::default(), &command, Variables::new(), PathBuf::new(), None);
            assert_eq!(
                (program.path.as_str(), program.arguments),
                (path, arguments.iter().map(|it| (*it).to_owned()).collect())
            );
        };
        let line = CommandInfo { value: Some("a | b".into()), ..Default::default() };
        check(line, "/bin/sh", &["sh", "-c", "a | b"]);
        let bare = CommandInfo { shell: Some(false), value: Some("/bin/p".into()), ..Default::default() };
        check(bare.clone(), "/bin/p", &["/bin/p"]);
        let arguments = ["name", "-x"].map(str::to_owned).to_vec();
        check(CommandInfo { arguments, ..bare }, "/bin/p", &["name", "-x"]);
    }
}
