//! Identifies processes, waits for their end, and ends whole runs. Also works for processes that are not
//! children of the agent.

use std::{
    ffi::{OsStr, OsString},
    fmt, fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use mesarch_types::backoff::ExponentialDelay;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::{io::unix::AsyncFd, time::Instant};

use super::cgroup::Cgroup;

/// Number of immediate searches for processes that were created while the session was being killed.
const ROUNDS_AT_ONCE: usize = 8;
/// First and longest pause before the next search.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Pause before the next attempt to remove a control group that was in use.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
const BUSY_TRIES: u32 = 250;
/// The first process of the machine. All others descend from it or from process 0, which a Docker Engine also
/// names if a process has not started yet.
const INIT: i32 = 1;
/// The kernel's flag for a process that is exiting.
const PF_EXITING: u64 = 4;
/// Interval between searches for adopted processes that have ended.
const ORPHANS_EVERY: Duration = Duration::from_secs(5);
/// Interval between log messages about a session that does not end.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// Identifies a process uniquely, although the kernel reuses process ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The process id.
    pub pid: i32,
    /// Start time in clock ticks since boot.
    start: u64,
    boot: String,
}

impl ProcessId {
    /// Identifies this process.
    pub fn own() -> io::Result<Self> {
        let pid = i32::try_from(std::process::id()).map_err(io::Error::other)?;
        Self::of(pid)
    }

    /// Identifies the process that has this id now.
    pub fn of(pid: i32) -> io::Result<Self> {
        let stat = Stat::read(pid)?;
        Ok(Self { pid, start: stat.start, boot: boot()? })
    }

    /// Reads the identity that a process has written to `path`. Returns `None` if the file is missing or
    /// incomplete.
    pub(crate) fn from_file(path: &Path) -> Option<Self> {
        fs::read_to_string(path).ok()?.lines().next()?.parse().ok()
    }

    /// The current state of the process, or an error if it cannot be read now.
    pub fn read_state(&self) -> io::Result<ProcessState> {
        if boot()? != self.boot {
            return Ok(ProcessState::Replaced);
        }
        match Stat::read(self.pid) {
            Ok(stat) if stat.start != self.start => Ok(ProcessState::Replaced),
            Ok(stat) if stat.is_alive() => Ok(ProcessState::Runs),
            Ok(_) => Ok(ProcessState::Ended),
            Err(error) if is_gone(&error) => Ok(ProcessState::Ended),
            Err(error) => Err(error),
        }
    }

    /// The status of the process, until its parent has reaped it.
    pub(crate) fn stat(&self) -> Option<Stat> {
        Stat::read(self.pid).ok().filter(|stat| stat.start == self.start)
    }

    /// Returns true if the process has ended or is exiting. The first process of a container is exiting while
    /// the kernel kills the others.
    pub fn is_ending(&self) -> bool {
        Stat::read(self.pid)
            .map_or_else(|error| is_gone(&error), |stat| stat.start != self.start || stat.is_exiting)
    }

    /// Like [`ProcessId::read_state`], but retries until the state can be read.
    pub async fn read_state_with_retries(&self) -> ProcessState {
        loop {
            match self.read_state() {
                Ok(read_state) => return read_state,
                Err(error) => tracing::error!(pid = self.pid, %error, "cannot read the state of a process"),
            }
            tokio::time::sleep(PAUSE_MAX).await;
        }
    }

    /// Like [`ProcessId::ended`], but retries while the process cannot be watched.
    pub async fn ended_at_last(&self) {
        while let Err(error) = self.ended().await {
            tracing::error!(pid = self.pid, %error, "cannot wait for the end of a process; looking again");
            tokio::time::sleep(PAUSE_MAX).await;
            if self.read_state_with_retries().await != ProcessState::Runs {
                return;
            }
        }
    }

    /// Returns true if the process ran before the last boot of the machine, so that it must have ended.
    pub fn is_of_earlier_boot(&self) -> bool {
        boot().is_ok_and(|boot| boot != self.boot)
    }

    /// Waits until the process has ended. Also works for processes that are not children of this one.
    pub async fn ended(&self) -> io::Result<()> {
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(());
        };
        let descriptor = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(descriptor) => descriptor,
            Err(rustix::io::Errno::SRCH) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        // The descriptor was opened by process id. Only this check ensures that it refers to the right
        // process.
        if self.read_state()? != ProcessState::Runs {
            return Ok(());
        }
        #[expect(
            deprecated,
            reason = "sound for an OwnedFd; the replacement is an unsafe function, forbidden here"
        )]
        let descriptor = AsyncFd::new(descriptor)?;
        descriptor.readable().await.map(drop)
    }
}

/// State of a process that leads a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    /// The process is running.
    Runs,
    /// The process has ended. Other processes of its session may still run. Until they end, the kernel does
    /// not reuse the session id.
    Ended,
    /// The id belongs to another process or to an earlier boot. No process of the session is left.
    Replaced,
}

/// The environment variables with which a process has started, if they can be read.
pub fn environment_of(pid: i32) -> Option<Vec<(OsString, OsString)>> {
    read_environment(pid).ok()
}

fn read_environment(pid: i32) -> io::Result<Vec<(OsString, OsString)>> {
    let environment = fs::read(format!("/proc/{pid}/environ"))?;
    let variables = environment.split(|byte| *byte == 0).filter_map(|variable| {
        let end = variable.iter().position(|byte| *byte == b'=')?;
        let name = variable.get(..end)?;
        let value = variable.get(end + 1..)?;
        Some((OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(value).to_owned()))
    });
    Ok(variables.collect())
}

fn sandbox_in(environment: Vec<(OsString, OsString)>) -> Option<PathBuf> {
    let sandbox = environment.into_iter().find(|(name, _)| name == "MESOS_SANDBOX");
    sandbox.map(|(_, path)| path.into())
}

/// The running processes with such a sandbox in their environment, the oldest first. Blocking.
pub fn processes_in(is_sandbox: impl Fn(&Path) -> bool) -> io::Result<Vec<(i32, Stat)>> {
    let mut found = Vec::new();
    for (pid, stat) in processes()?.into_iter().filter(|(_, stat)| stat.is_alive()) {
        match read_environment(pid).map(sandbox_in) {
            Ok(sandbox) if sandbox.as_deref().is_some_and(&is_sandbox) => found.push((pid, stat)),
            // Only root can read the processes of other users.
            Err(error) if !is_gone(&error) && error.kind() != io::ErrorKind::PermissionDenied => {
                return Err(error);
            }
            _ => {}
        }
    }
    found.sort_by_key(|(_, stat)| stat.start);
    Ok(found)
}

/// The running processes of a control group, the oldest first. Blocking.
pub fn processes_of(group: &Cgroup) -> io::Result<Vec<(i32, Stat)>> {
    let members = group.processes()?;
    let is_member = |(pid, stat): &(i32, Stat)| stat.is_alive() && members.contains(pid);
    let mut found: Vec<_> = processes()?.into_iter().filter(is_member).collect();
    found.sort_by_key(|(_, stat)| stat.start);
    Ok(found)
}

/// The boot id, which changes with each boot.
pub fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Reads a file of a process in `/proc`. The name of the process need not be UTF-8, because the kernel cuts
/// it after 15 bytes.
pub(crate) fn read_text(pid: i32, file: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}"))?).into_owned())
}

/// Returns true if reading failed because the process does not exist.
fn is_gone(error: &io::Error) -> bool {
    let gone = rustix::io::Errno::SRCH.raw_os_error();
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(gone)
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.pid, self.start, self.boot)
    }
}

/// The text is not `pid start boot`.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidProcessId;

impl FromStr for ProcessId {
    type Err = InvalidProcessId;

    fn from_str(text: &str) -> Result<Self, InvalidProcessId> {
        let mut words = text.split_whitespace();
        let (Some(pid), Some(start), Some(boot), None) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return Err(InvalidProcessId);
        };
        let pid = pid.parse().ok().filter(|pid| *pid > 1).ok_or(InvalidProcessId)?;
        Ok(Self { pid, start: start.parse().map_err(|_| InvalidProcessId)?, boot: boot.to_owned() })
    }
}

/// The fields of `/proc/<pid>/stat` that the agent uses.
#[derive(Clone, Copy, Debug)]
pub struct Stat {
    state: char,
    is_exiting: bool,
    pub(crate) parent: i32,
    group: i32,
    /// Id of the process that leads the session.
    pub session: i32,
    start: u64,
    /// Clock ticks in user mode, including those of ended children for which the process has waited.
    pub(crate) user_ticks: u64,
    /// Clock ticks in kernel mode, including those of such children.
    pub(crate) system_ticks: u64,
    pub(crate) threads: u64,
    /// Number of resident memory pages.
    pub(crate) pages: u64,
}

impl Stat {
    /// A running process for tests, with two threads and three memory pages.
    #[cfg(test)]
    pub(crate) fn made_up(parent: i32, session: i32) -> Self {
        Self {
            state: 'S',
            is_exiting: false,
            parent,
            group: session,
            session,
            start: 1,
            user_ticks: 5,
            system_ticks: 2,
            threads: 2,
            pages: 3,
        }
    }

    /// Returns false for zombies and dead processes. The state is that of the main thread, which can end
    /// before the others.
    pub(crate) fn is_alive(&self) -> bool {
        !matches!(self.state, 'Z' | 'X') || self.threads > 1
    }

    /// Returns false if the process is stopped, dead, or blocked in the kernel.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.state, 'R' | 'S')
    }

    fn read(pid: i32) -> io::Result<Self> {
        let text = read_text(pid, "stat")?;
        // The second field is the program name in parentheses, which may itself contain parentheses.
        let after_name = text.rfind(')').and_then(|end| text.get(end + 1..));
        let fields: Vec<&str> = after_name.unwrap_or_default().split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3).copied().unwrap_or_default();
        let number = |text: &str| text.parse().map_err(|_| io::Error::other("not a process status"));
        // These values are only displayed, so missing ones count as zero.
        let amount = |number: usize| field(number).parse::<u64>().unwrap_or_default();
        Ok(Self {
            state: field(3).chars().next().unwrap_or('?'),
            is_exiting: amount(9) & PF_EXITING != 0,
            parent: number(field(4))?,
            group: number(field(5))?,
            session: number(field(6))?,
            start: field(22).parse().map_err(|_| io::Error::other("not a process status"))?,
            user_ticks: amount(14).saturating_add(amount(16)),
            system_ticks: amount(15).saturating_add(amount(17)),
            threads: amount(20),
            pages: amount(24),
        })
    }
}

/// Kills all processes of a run and returns when none is left: those of its session, and those of its control
/// group.
///
/// There is no timeout. The resources of a process must not be reused while the process exists, even if it
/// cannot end because it is blocked in the kernel. Such processes are logged.
pub async fn end_run(session: Option<i32>, group: Option<Cgroup>) {
    let began = Instant::now();
    let mut pauses = ExponentialDelay::new(PAUSE_MIN, PAUSE_MAX);
    let mut warn_at = WARN_EVERY;
    loop {
        let group = group.clone();
        let left = tokio::task::spawn_blocking(move || kill_run(session, group.as_ref())).await;
        let left = left.map_err(io::Error::other).flatten();
        if left.as_ref().is_ok_and(Vec::is_empty) {
            return;
        }
        if began.elapsed() >= warn_at {
            let seconds = began.elapsed().as_secs();
            let pids = left.iter().flatten().map(i32::to_string).collect::<Vec<_>>().join(",");
            tracing::error!(
                session,
                %pids,
                error = left.as_ref().err().map(tracing::field::display),
                seconds,
                "the processes of an executor do not end; their resources stay in use"
            );
            warn_at += WARN_EVERY;
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

/// Removes the control group of an ended run. A process may have entered it after the search for processes,
/// and is killed.
pub(crate) async fn end_group(group: &Cgroup) -> io::Result<()> {
    let mut tries = 0;
    loop {
        let removed = group.clone();
        match tokio::task::spawn_blocking(move || removed.in_all_hierarchies().remove()).await? {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && tries < BUSY_TRIES => {
                end_run(None, Some(group.clone())).await;
                tokio::time::sleep(BUSY_PAUSE).await;
                tries += 1;
            }
            other => return other,
        }
    }
}

/// Sends SIGKILL to all processes of the run and returns those that are still left. Blocking.
pub(crate) fn kill_run(session: Option<i32>, group: Option<&Cgroup>) -> io::Result<Vec<i32>> {
    let members = || {
        let mut members = session.map(members).transpose()?.unwrap_or_default();
        if let Some(group) = group {
            members.extend(group.processes()?);
        }
        io::Result::Ok(members)
    };
    for _ in 0..ROUNDS_AT_ONCE {
        let members = members()?;
        if members.is_empty() {
            return Ok(members);
        }
        for pid in members {
            send(pid, Signal::KILL);
        }
        std::thread::yield_now();
    }
    members()
}

/// Selects the processes that belong to a task although they are not descendants of its first process,
/// because their parents have ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TaskProcesses<'group> {
    /// All processes in this control group.
    Cgroup(&'group Cgroup),
    /// All processes in this process group.
    Group(i32),
}

/// Sends a signal to a process, its descendants, and all other processes in `scope`, but not to this process.
/// Blocking.
///
/// `root` is `None` if the first process has ended, because another one may have its number.
pub(crate) fn signal_tree(root: Option<i32>, scope: TaskProcesses<'_>, signal: Signal) {
    let own = rustix::process::getpid().as_raw_nonzero().get();
    match (root, scope) {
        // One call reaches all of them. It is much faster than a search for the processes.
        (None, TaskProcesses::Group(group)) if group > INIT && group != own => {
            // Fails if the group has no processes.
            let _ = Pid::from_raw(group).map(|group| kill_process_group(group, signal));
        }
        _ => {
            for pid in tree(root, scope) {
                if pid != own {
                    send(pid, signal);
                }
            }
        }
    }
}

/// A process, its descendants, and all other processes in `scope`. Empty if the process cannot belong to a
/// task.
pub(crate) fn tree(root: Option<i32>, scope: TaskProcesses<'_>) -> Vec<i32> {
    let group = if let TaskProcesses::Group(group) = scope { Some(group) } else { None };
    if let Some(pid) = root.into_iter().chain(group).find(|pid| *pid <= INIT) {
        tracing::error!(pid, "this process cannot belong to a task; sending it no signal");
        return Vec::new();
    }
    let mut tree: Vec<i32> = root.into_iter().collect();
    match scope {
        // Descendants cannot leave the control group.
        TaskProcesses::Cgroup(group) => tree.extend(group.processes().unwrap_or_default()),
        TaskProcesses::Group(group) => add_tree(&mut tree, group),
    }
    tree.sort_unstable();
    tree.dedup();
    tree
}

/// Returns true if a process has a handler for a signal, or waits for it.
pub(crate) fn handles(pid: i32, signal: Signal) -> io::Result<bool> {
    is_in_signal_sets(pid, signal, &["SigBlk", "SigCgt"])
}

/// Returns true if a process has chosen to ignore a signal.
pub(crate) fn ignores(pid: i32, signal: Signal) -> io::Result<bool> {
    is_in_signal_sets(pid, signal, &["SigIgn"])
}

fn is_in_signal_sets(pid: i32, signal: Signal, names: &[&str]) -> io::Result<bool> {
    let status = read_text(pid, "status")?;
    let sets = status.lines().filter_map(|line| {
        let (name, set) = line.split_once(':')?;
        names.contains(&name).then(|| u64::from_str_radix(set.trim(), 16).ok())?
    });
    Ok(sets.fold(0, |all, set| all | set) >> (signal.as_raw() - 1) & 1 == 1)
}

/// Adds the descendants of the processes in `tree`, and the members of a process group.
fn add_tree(tree: &mut Vec<i32>, group: i32) {
    let all = processes().unwrap_or_else(|error| {
        tracing::error!(%error, "cannot list the processes; signalling only the first one");
        Vec::new()
    });
    let mut next = 0;
    while let Some(parent) = tree.get(next).copied() {
        tree.extend(all.iter().filter(|(_, stat)| stat.parent == parent).map(|(pid, _)| *pid));
        next += 1;
    }
    tree.extend(all.iter().filter(|(_, stat)| stat.group == group).map(|(pid, _)| *pid));
}

/// Makes this process the parent of all its descendants whose own parent has ended, so that it can find and
/// kill them. The returned future waits for them when they end.
pub fn adopt_orphans() -> impl Future<Output = ()> {
    let own = rustix::process::getpid();
    if let Err(error) = rustix::process::set_child_subreaper(Some(own)) {
        tracing::warn!(%error, "cannot adopt processes: those that leave the session of their task can survive it");
    }
    let own = own.as_raw_nonzero().get();
    // Processes that were started here lead a process group of this session. Others wait for those.
    let is_adopted = move |pid: i32, stat: &Stat| {
        let was_started_here = stat.session == own && stat.group == pid;
        stat.parent == own && !stat.is_alive() && !was_started_here
    };
    async move {
        loop {
            tokio::time::sleep(ORPHANS_EVERY).await;
            while let Some(pid) = ended_child() {
                if !Stat::read(pid).is_ok_and(|stat| is_adopted(pid, &stat)) {
                    break;
                }
                // Fails only if the kernel has already removed the process.
                let _ = rustix::process::waitpid(Pid::from_raw(pid), WaitOptions::NOHANG);
            }
        }
    }
}

/// A child of this process that has ended and for which nothing has waited yet.
fn ended_child() -> Option<i32> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    waitid(Id::All, flags).ok()?.pid().map(nix::unistd::Pid::as_raw)
}

/// Returns true if this process [adopts orphans](adopt_orphans).
pub(crate) fn adopts_orphans() -> bool {
    rustix::process::child_subreaper().is_ok_and(|reaper| reaper.is_some())
}

/// Kills all descendants of this process. Blocking.
pub fn kill_descendants() {
    let own = rustix::process::getpid().as_raw_nonzero().get();
    signal_tree(Some(own), TaskProcesses::Group(own), Signal::KILL);
}

/// Sends a signal to one process.
pub fn send(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        // Fails if the process has already ended, which is fine.
        let _ = kill_process(pid, signal);
    }
}

/// The running processes of a session. Blocking.
pub(crate) fn members(session: i32) -> io::Result<Vec<i32>> {
    let all = processes()?.into_iter();
    Ok(all.filter(|(_, stat)| stat.is_alive() && stat.session == session).map(|(pid, _)| pid).collect())
}

#[cfg(test)]
thread_local! {
    /// Number of searches through all processes that this thread has made. They take long on a busy machine.
    pub(crate) static SEARCHES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// All processes of the machine. Returns an error if an existing process cannot be read, because it must not
/// count as ended.
pub(crate) fn processes() -> io::Result<Vec<(i32, Stat)>> {
    #[cfg(test)]
    SEARCHES.set(SEARCHES.get() + 1);
    let mut all = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        match Stat::read(pid) {
            Ok(stat) => all.push((pid, stat)),
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_ids_are_stored_and_loaded() {
        let own = ProcessId::own().unwrap();
        assert_eq!(own.to_string().parse(), Ok(own.clone()));
        assert_eq!(own.read_state().unwrap(), ProcessState::Runs);
        for bad in ["", "1 2 x", "5", "5 6", "5 6 b more", "x 6 b"] {
            assert_eq!(bad.parse::<ProcessId>(), Err(InvalidProcessId), "{bad:?}");
        }
    }

    #[test]
    fn the_name_of_a_process_can_end_within_a_character() {
        rustix::thread::set_name(c"\xd0").unwrap();
        let thread = rustix::thread::gettid().as_raw_pid();
        assert!(Stat::read(thread).is_ok() && handles(thread, Signal::TERM).is_ok());
    }

    #[test]
    fn a_process_lives_until_its_last_thread_has_ended() {
        let zombie = |threads| Stat { state: 'Z', threads, ..Stat::made_up(1, 1) };
        assert!(zombie(2).is_alive() && !zombie(1).is_alive());
    }

    #[test]
    fn a_reused_process_id_is_detected() {
        let own = ProcessId::own().unwrap();
        let later = ProcessId { start: own.start + 1, ..own.clone() };
        assert_eq!(later.read_state().unwrap(), ProcessState::Replaced);
        assert_eq!(ProcessId { boot: "another".into(), ..own }.read_state().unwrap(), ProcessState::Replaced);
    }

    #[tokio::test]
    async fn the_end_of_a_process_is_detected() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let id = ProcessId::of(child.id() as i32).unwrap();
        let waiting = tokio::spawn({
            let id = id.clone();
            async move { id.ended().await }
        });
        child.kill().unwrap();
        waiting.await.unwrap().unwrap();
        assert_eq!(id.read_state().unwrap(), ProcessState::Ended, "ended and not reaped");
        child.wait().unwrap();
        assert_eq!(id.read_state().unwrap(), ProcessState::Ended);
        id.ended().await.unwrap();
    }

    #[test]
    fn the_processes_of_the_machine_never_belong_to_a_task() {
        for pid in [0, INIT] {
            assert!(tree(Some(pid), TaskProcesses::Group(pid)).is_empty(), "{pid}");
            assert!(tree(None, TaskProcesses::Group(pid)).is_empty(), "{pid}");
        }
    }

    #[test]
    fn handled_signals_are_known() {
        // The shell starts no other process: it would block all signals for a moment.
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "trap : TERM; echo; read line"]).stdin(std::process::Stdio::piped());
        let mut child = shell.stdout(std::process::Stdio::piped()).spawn().unwrap();
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let pid = child.id() as i32;
        assert!(handles(pid, Signal::TERM).unwrap() && !handles(pid, Signal::QUIT).unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[tokio::test]
    async fn a_session_ends_without_its_leader() {
        // The shell leads the session, starts a process that ignores SIGTERM and SIGHUP, and ends.
        let mut command = std::process::Command::new("setsid");
        command.args(["--fork", "--wait", "sh", "-c", "(trap '' TERM HUP; exec sleep 1000) & echo $$"]);
        let output = command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::null());
        let mut child = output.spawn().unwrap();
        let mut line = String::new();
        let mut pipe = io::BufReader::new(child.stdout.take().unwrap());
        io::BufRead::read_line(&mut pipe, &mut line).unwrap();
        let session = line.trim().parse().unwrap();
        child.wait().unwrap();
        assert_eq!(members(session).unwrap().len(), 1);
        end_run(Some(session), None).await;
        assert!(members(session).unwrap().is_empty());
    }
}
