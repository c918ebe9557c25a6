//! Control groups. They limit the resources of tasks, and they contain every process that a task has started,
//! even in another session.
//!
//! Each run has the group `mesarch/CONTAINER-AGENT` with two children. The processes of built-in executors
//! are in `executor`. Everything that frameworks start is in the children of `workload`, which has the limits
//! of the run. Therefore, the memory limit ends a task and not its built-in executor. The group of a task has
//! the child `processes`; containers with an image have their groups beside it. A third child, `fetching`, is
//! created when files of a task are fetched. Docker containers have their groups in the group of the run, see
//! `docker.rs`.
//!
//! In version 1 of the kernel's interface, a group is one directory per controller. In version 2, it is one
//! directory. On a machine with both, a group also has a directory of version 2 without controllers, because
//! packet rules recognize sockets by it.

mod docker;
mod fetching;
mod memory;

use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use mesarch_proto::mesos::v1::{Resource, TaskInfo};
use mesarch_types::{ContainerId, PIDS_MAX};
use rustix::{io::Errno, param::clock_ticks_per_second};

pub use self::memory::{MemoryWatch, memory_exceeded};
pub(crate) use self::{docker::DOCKER_SLICE, fetching::begin_fetching};
use super::{
    mount_table::{self, MountEntry},
    usage::Usage,
};

/// Variable with the group that a new process enters. It is removed before the framework's program starts.
pub(crate) const CGROUP: &str = "MESARCH_CGROUP";

/// The directory with the mounts of control groups. `nft` names groups relative to it.
pub const MOUNTS: &str = "/sys/fs/cgroup";
/// Name of the group that contains the groups of all runs.
const ROOT: &str = "mesarch";
/// Child of a run's group for its built-in executor.
pub const EXECUTOR: &str = "executor";
/// Child of a run's group for everything that frameworks start.
pub const TASKS: &str = "workload";
/// Child of a task's group. In version 2, a group cannot have both processes and children with limits.
const PROCESSES: &str = "processes";
/// Child of a task's group for the commands that operators run next to the task.
const SESSIONS: &str = "sessions";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// In version 1, the CPU time is counted by a controller of its own.
const CONTROLLERS_V1: [&str; 4] = ["cpu", "cpuacct", "memory", "pids"];
/// CPU shares per core, as in Mesos and Docker.
const SHARES_PER_CPU: f64 = 1024.0;
const SHARES_MIN: f64 = 2.0;
const SHARES_MAX: f64 = 262_144.0;
/// Weight per core in version 2. A group without a setting has the weight 100.
const WEIGHT_PER_CPU: f64 = 100.0;
/// Period of the CPU quota, in microseconds. The quota is the CPU time per period.
const PERIOD_US: f64 = 100_000.0;
const QUOTA_MIN_US: f64 = 1_000.0;
/// The time of a million CPUs. The kernel rejects much higher values.
const QUOTA_MAX_US: f64 = 1e6 * PERIOD_US;
/// Minimum memory limit, in megabytes, as in Mesos.
const MEMORY_MIN_MB: f64 = 32.0;
const MB: f64 = 1_048_576.0;
/// Minimum age at which an empty group counts as left behind. A new group is empty until its executor enters
/// it.
const LEFTOVER_AGE: Duration = Duration::from_secs(60);

/// The control groups of an agent's runs.
#[derive(Clone, Debug)]
pub struct RunGroups {
    root: Cgroup,
    /// Identifies the work directory. A copy of it contains the same container ids.
    agent: String,
    /// True if the last directory of `root` is of version 2, and directly below the machine's top group.
    is_unified: bool,
}

/// A control group. Contains its directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup(Vec<PathBuf>);

/// Limits of one or several tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Limits {
    /// Requested cores. They determine the part of the CPU time while the machine is busy.
    cpus: Option<f64>,
    /// Maximum number of cores.
    cpus_max: Option<f64>,
    /// Maximum memory in megabytes.
    memory_mb: Option<f64>,
}

impl RunGroups {
    /// Prepares the groups of the agent with this work directory, and removes groups that other agents left
    /// behind.
    ///
    /// # Errors
    /// Fails if a controller is missing or this process is not allowed to create groups.
    pub fn new(work_dir: &Path) -> io::Result<Self> {
        let facts = fs::metadata(work_dir)?;
        // A new directory may get the number of a deleted one. Neither value changes if the directory is
        // moved.
        let created = facts.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let created = created.unwrap_or_default().as_nanos();
        let root = Cgroup::root()?;
        root.remove_leftovers();
        // Only the machine's top group has no type.
        let is_top =
            |dir: &Path| dir.join("cgroup.controllers").exists() && !dir.join("cgroup.type").exists();
        let is_unified =
            docker::sees_all_groups() && root.0.last().and_then(|dir| dir.parent()).is_some_and(is_top);
        Ok(Self { root, agent: format!("{:x}-{created:x}", facts.ino()), is_unified })
    }

    /// Resource use of all executors and tasks on this machine, for all its agents. The CPU time includes
    /// that of ended runs.
    pub fn usage(&self) -> Option<Usage> {
        self.root.usage()
    }

    /// The group of a run, which may not exist.
    pub fn of(&self, container: &ContainerId) -> Cgroup {
        self.root.child(&format!("{container}-{}", self.agent))
    }

    /// The path of a run's group of version 2, relative to [`MOUNTS`]. The group is at level 2 of the
    /// machine's hierarchy. `None` without version 2, and in a container, where the level is unknown.
    pub fn unified_path(&self, container: &ContainerId) -> Option<String> {
        let dir = self.of(container).0.pop().filter(|_| self.is_unified)?;
        Some(dir.strip_prefix(MOUNTS).ok()?.to_str()?.to_owned())
    }
}

impl Limits {
    /// The common limits of tasks and the executor that runs them.
    ///
    /// `TaskInfo.limits` contains maximums; infinity means that there is none. Without such an entry, a task
    /// can use as much memory as it requests, and all cores that are idle.
    pub fn new(executor: &[Resource], tasks: &[TaskInfo]) -> Self {
        let sum = |amounts: &mut dyn Iterator<Item = f64>| amounts.reduce(|sum, amount| sum + amount);
        let requested = |resources: &[Resource], name: &str| {
            let named = resources.iter().filter(|resource| resource.name == name);
            sum(&mut named.filter_map(|resource| resource.scalar.as_ref()).map(|scalar| scalar.value))
        };
        let limit = |task: &TaskInfo, name: &str| task.limits.get(name).map(|limit| limit.value);
        let maximum = |name: &str| {
            let limits =
                tasks.iter().map(|task| limit(task, name).or_else(|| requested(&task.resources, name)));
            sum(&mut limits.chain([requested(executor, name)]).flatten()).filter(|amount| amount.is_finite())
        };
        let all = tasks.iter().map(|task| task.resources.as_slice()).chain([executor]);
        Self {
            cpus: sum(&mut all.filter_map(|resources| requested(resources, "cpus"))),
            cpus_max: maximum("cpus").filter(|_| tasks.iter().any(|task| limit(task, "cpus").is_some())),
            memory_mb: maximum("mem"),
        }
    }

    /// Part of the CPU time while the machine is busy. A group without a setting has 1,024 shares.
    pub(crate) fn cpu_shares(&self) -> Option<i64> {
        self.cpus.map(|cpus| (cpus * SHARES_PER_CPU).round().clamp(SHARES_MIN, SHARES_MAX) as i64)
    }

    /// The CPU time per period, and the period, in microseconds.
    pub(crate) fn cpu_quota_us(&self) -> Option<(i64, i64)> {
        let quota =
            self.cpus_max.map(|cpus| (cpus * PERIOD_US).clamp(QUOTA_MIN_US, QUOTA_MAX_US).round() as i64);
        quota.map(|quota| (quota, PERIOD_US as i64))
    }

    pub(crate) fn memory_bytes(&self) -> Option<i64> {
        self.memory_mb.map(|megabytes| (megabytes.max(MEMORY_MIN_MB) * MB).round() as i64)
    }
}

impl Cgroup {
    /// Creates the group for all runs of this machine.
    fn root() -> io::Result<Self> {
        let hierarchies = Self(hierarchies(&mount_table::read()?)?);
        hierarchies.pass_on()?;
        let root = hierarchies.child(ROOT);
        root.create_for_children()?;
        // Otherwise, all tasks together would only get as much CPU time as one process outside.
        let cpus = std::thread::available_parallelism()?.get();
        root.share_cpus(&Limits { cpus: Some(cpus as f64), ..Limits::default() })?;
        Ok(root)
    }

    /// Removes the groups of ended runs whose agent has not returned.
    fn remove_leftovers(&self) {
        for entry in self.0.iter().take(1).flat_map(fs::read_dir).flatten().flatten() {
            let age =
                entry.metadata().and_then(|facts| facts.modified()).ok().and_then(|at| at.elapsed().ok());
            let group = entry.file_name().to_str().map(|name| self.child(name));
            let is_old = age.is_some_and(|age| age > LEFTOVER_AGE);
            if let Some(group) =
                group.filter(|group| is_old && group.processes().is_ok_and(|all| all.is_empty()))
            {
                // Fails for files and if another agent removes the group too.
                let _ = group.in_all_hierarchies().remove();
            }
        }
    }

    /// The group of a process that another program has placed there, such as a Docker Engine.
    pub(crate) fn of_process(pid: i32) -> Option<Self> {
        let dirs = hierarchies(&mount_table::read().ok()?).ok()?;
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        // Each line is `number:controllers:path`. In version 1, a mount point has the name of its
        // controllers.
        let place = |dir: &PathBuf| {
            groups.lines().find_map(|line| {
                let (_, rest) = line.split_once(':')?;
                let (controllers, path) = rest.split_once(':')?;
                let is_here =
                    controllers.is_empty() || dir.file_name().is_some_and(|name| name == controllers);
                is_here.then(|| dir.join(path.trim_start_matches('/')))
            })
        };
        dirs.iter().map(place).collect::<Option<_>>().map(Self)
    }

    /// The group of this executor process's run, if the run has one.
    pub fn of_own_run() -> Option<Self> {
        Self::from_variable(&env::var_os(CGROUP)?).parent()
    }

    pub(crate) fn parent(&self) -> Option<Self> {
        self.0.iter().map(|dir| dir.parent().map(Path::to_owned)).collect::<Option<_>>().map(Self)
    }

    pub(crate) fn from_variable(value: &OsString) -> Self {
        Self(env::split_paths(value).collect())
    }

    /// The value of [`CGROUP`].
    pub(crate) fn to_variable(&self) -> OsString {
        // Fails only if a path contains a colon. The paths consist of mount points and container ids.
        env::join_paths(&self.0).unwrap_or_default()
    }

    /// A group in this one, which may not exist.
    pub fn child(&self, name: &str) -> Self {
        Self(self.0.iter().map(|dir| dir.join(name)).collect())
    }

    /// Creates a group that contains only other groups, if it does not exist.
    pub(crate) fn create_for_children(&self) -> io::Result<()> {
        self.create()?;
        self.pass_on()
    }

    /// Makes the controllers available in the children. In version 2, a group must do this explicitly.
    fn pass_on(&self) -> io::Result<()> {
        // Beside version 1, the directory of version 2 has no controllers.
        if self.0.len() > 1 {
            return Ok(());
        }
        self.set(&[("cgroup.subtree_control", "+cpu +memory +pids".to_owned())])
    }

    /// Creates a group for processes, if it does not exist.
    pub fn create(&self) -> io::Result<()> {
        for dir in &self.0 {
            match fs::create_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(about(dir, error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns true if all directories of the group exist.
    pub fn exists(&self) -> bool {
        self.0.iter().all(|dir| dir.exists())
    }

    /// Moves this process into the group. It must not have other threads yet.
    pub(crate) fn enter(&self) -> io::Result<()> {
        self.member_files().try_for_each(|file| write(&file, "0"))
    }

    /// Files that move a process with a single thread into the group.
    fn member_files(&self) -> impl Iterator<Item = PathBuf> {
        self.0.iter().map(|dir| {
            // Only version 1 has the file `tasks`, which moves one thread. To move a whole process, the
            // kernel first waits for all CPUs, which takes 5 to 15 ms.
            let thread = dir.join("tasks");
            if thread.exists() { thread } else { dir.join("cgroup.procs") }
        })
    }

    /// Creates the children of a run's group.
    pub fn create_run(&self) -> io::Result<()> {
        self.create_for_children()?;
        self.child(EXECUTOR).create()?;
        self.child(TASKS).create_for_children()
    }

    /// Creates the group for the sessions next to a task, if it does not exist.
    pub(crate) fn create_sessions(&self) -> io::Result<Self> {
        let sessions = self.child(SESSIONS);
        sessions.create().map(|()| sessions)
    }

    /// The processes of all sessions in this group and its children.
    pub fn session_processes(&self) -> Vec<i32> {
        let dirs = self.0.first().map(|dir| with_children(dir)).unwrap_or_default();
        processes_in(dirs.into_iter().filter(|dir| dir.ends_with(SESSIONS))).unwrap_or_default()
    }

    /// Creates the group of a task and the one for its processes, if they do not exist. Returns the latter.
    pub(crate) fn create_task(&self) -> io::Result<Self> {
        self.create_for_children()?;
        let processes = self.child(PROCESSES);
        processes.create().map(|()| processes)
    }

    /// Sets the limits of a run's group.
    pub fn limit_run(&self, limits: &Limits) -> io::Result<()> {
        self.share_cpus(limits)?;
        self.child(TASKS).limit(limits)
    }

    /// Sets the limits of a group. A memory limit below the current use would end processes that were allowed
    /// to use so much; in that case, the old limit stays.
    pub(crate) fn limit(&self, limits: &Limits) -> io::Result<()> {
        self.share_cpus(limits)?;
        // The versions have different words for "no limit".
        let either = |limit: Option<i64>| {
            limit.map_or(("-1".to_owned(), "max".to_owned()), |limit| (limit.to_string(), limit.to_string()))
        };
        let (v1, v2) = either(limits.cpu_quota_us().map(|(quota, _)| quota));
        self.set(&[("cpu.cfs_quota_us", v1), ("cpu.max", format!("{v2} {PERIOD_US}"))])?;
        let bytes = limits.memory_bytes();
        let used = self.number(&["memory.usage_in_bytes", "memory.current"]).unwrap_or(0);
        if bytes.is_none_or(|bytes| bytes.unsigned_abs() > used) {
            let (v1, v2) = either(bytes);
            self.set(&[("memory.limit_in_bytes", v1), ("memory.max", v2)])?;
        }
        self.set(&[("pids.max", PIDS_MAX.to_string())])
    }

    /// Sets the memory limit of a run's group, even below its current use.
    ///
    /// # Errors
    /// Version 1 of control groups fails if the processes use more. Version 2 kills one of them.
    pub fn force_memory_limit(&self, limits: &Limits) -> io::Result<()> {
        let Some(bytes) = limits.memory_bytes() else { return Ok(()) };
        self.child(TASKS)
            .set(&[("memory.limit_in_bytes", bytes.to_string()), ("memory.max", bytes.to_string())])
    }

    /// Sets the part of the CPU time that the group gets while the machine is busy.
    fn share_cpus(&self, limits: &Limits) -> io::Result<()> {
        let Some((shares, cpus)) = limits.cpu_shares().zip(limits.cpus) else { return Ok(()) };
        let weight = (cpus * WEIGHT_PER_CPU).round().clamp(1.0, 10_000.0);
        self.set(&[("cpu.shares", shares.to_string()), ("cpu.weight", weight.to_string())])
    }

    /// Writes each setting to the directory that has such a file. The files differ between the versions.
    fn set(&self, settings: &[(&str, String)]) -> io::Result<()> {
        let files =
            self.0.iter().flat_map(|dir| settings.iter().map(|(name, value)| (dir.join(name), value)));
        files.filter(|(file, _)| file.exists()).try_for_each(|(file, value)| write(&file, value))
    }

    /// Resource use of all processes in the group and its children. `None` if the group does not exist.
    pub fn usage(&self) -> Option<Usage> {
        let memory = self.read(&["memory.stat"])?;
        let time = |v1: &str, v2: &str| {
            let microseconds = self.read(&["cpu.stat"]).and_then(|text| entry(&text, v2));
            let ticks = || self.read(&["cpuacct.stat"]).and_then(|text| entry(&text, v1)).unwrap_or(0);
            let of_ticks = || ticks().saturating_mul(1_000_000 / clock_ticks_per_second().max(1));
            Duration::from_micros(microseconds.unwrap_or_else(of_ticks))
        };
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        Some(Usage {
            user: time("user", "user_usec"),
            system: time("system", "system_usec"),
            resident_bytes: entry(&memory, "total_rss").or_else(|| entry(&memory, "anon")).unwrap_or(0),
            working_set_bytes: self.working_set_bytes(&memory),
            oom_kills: self.oom_kills(),
            processes: count(self.processes().ok()?.len()),
            threads: count(self.number(&["pids.current"]).unwrap_or(0) as usize),
        })
    }

    fn number(&self, names: &[&str]) -> Option<u64> {
        self.read(names)?.trim().parse().ok()
    }

    /// Reads the first of these files that exists.
    fn read(&self, names: &[&str]) -> Option<String> {
        let mut files = self.0.iter().flat_map(|dir| names.iter().map(|name| dir.join(name)));
        files.find_map(|file| fs::read_to_string(file).ok())
    }

    /// The running processes of the group and its children. Empty if the group does not exist.
    pub(crate) fn processes(&self) -> io::Result<Vec<i32>> {
        processes_in(self.0.iter().flat_map(|dir| with_children(dir)))
    }

    /// Like [`Self::processes`], without those of sessions. Subtracting one list from another would count a
    /// process that a session starts between the two reads.
    pub(crate) fn task_processes(&self) -> io::Result<Vec<i32>> {
        let dirs = self.0.iter().flat_map(|dir| with_children(dir));
        processes_in(dirs.filter(|dir| !dir.ends_with(SESSIONS)))
    }

    /// Removes the group and its children. They must not contain processes.
    pub fn remove(&self) -> io::Result<()> {
        for dir in self.0.iter().flat_map(|dir| with_children(dir).into_iter().rev()) {
            match fs::remove_dir(&dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(about(&dir, error)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// The running processes of these groups, without their children.
fn processes_in(dirs: impl Iterator<Item = PathBuf>) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for dir in dirs {
        match fs::read_to_string(dir.join("cgroup.procs")) {
            Ok(text) => found.extend(text.lines().filter_map(|line| line.parse::<i32>().ok())),
            Err(error) if has_no_processes(&error) => {}
            Err(error) => return Err(about(&dir, error)),
        }
    }

    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// The directory of a group and those of all groups below it. Parents come before their children.
fn with_children(dir: &Path) -> Vec<PathBuf> {
    let mut all = vec![dir.to_owned()];
    let mut next = 0;
    while let Some(dir) = all.get(next) {
        // A group has dozens of files. The number of its links is 2, plus one for each child.
        let has_children = fs::metadata(dir).is_ok_and(|found| found.nlink() != 2);
        let entries = has_children.then(|| fs::read_dir(dir)).into_iter().flatten().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let children: Vec<PathBuf> = children.map(|entry| entry.path()).collect();
        all.extend(children);
        next += 1;
    }
    all
}

/// Returns the mount points of the controllers. That of version 2 comes last.
fn hierarchies(mounts: &[MountEntry]) -> io::Result<Vec<PathBuf>> {
    let of_kind = |kind: &'static str| mounts.iter().filter(move |mount| mount.file_system == kind);
    let first = |controller: &&str| of_kind("cgroup").find(|mount| mount.has_option(controller));

    let mut dirs: Vec<_> = CONTROLLERS_V1.iter().filter_map(first).map(|mount| mount.path.clone()).collect();
    if dirs.len() == CONTROLLERS_V1.len() {
        // Two controllers may share a mount point.
        dirs.dedup();
        dirs.extend(of_kind("cgroup2").find(|mount| mount.has_option("rw")).map(|mount| mount.path.clone()));
        return Ok(dirs);
    }

    let unified = of_kind("cgroup2").map(|mount| mount.path.clone()).find(|dir| {
        let present = fs::read_to_string(dir.join("cgroup.controllers")).unwrap_or_default();
        CONTROLLERS.iter().all(|controller| present.split_whitespace().any(|word| word == *controller))
    });
    let missing = || io::Error::other("the kernel does not offer the controllers cpu, memory and pids");
    unified.map(|dir| vec![dir]).ok_or_else(missing)
}

/// The number after a name in a file with one name per line.
fn entry(text: &str, name: &str) -> Option<u64> {
    let mut entries = text.lines().filter_map(|line| line.split_once(' '));
    let (_, value) = entries.find(|(found, _)| *found == name)?;
    value.trim().parse().ok()
}

fn write(file: &Path, value: &str) -> io::Result<()> {
    fs::write(file, value).map_err(|error| about(file, error))
}

fn about(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns true if the group does not exist, was removed after the file was opened, or contains only threads
/// of processes that its parent lists.
fn has_no_processes(error: &io::Error) -> bool {
    let gone = [Errno::NOENT, Errno::NODEV, Errno::OPNOTSUPP];
    gone.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
    };

    use mesarch_proto::mesos::v1::{Resource, value::Scalar};

    use super::*;

    #[test]
    fn controllers_are_found_in_the_list_of_mounts() {
        let hierarchies = |table: &str| hierarchies(&mount_table::parse(table));
        let joined = "tmpfs /sys/fs/cgroup tmpfs rw 0 0\n\
            cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n\
            cgroup /sys/fs/cgroup/memory cgroup rw,memory 0 0\n\
            cgroup /sys/fs/cgroup/pids cgroup rw,pids 0 0\n";
        let dirs = ["cpu,cpuacct", "memory", "pids"].map(|name| Path::new("/sys/fs/cgroup").join(name));
        assert_eq!(hierarchies(joined).unwrap(), dirs);
        let both = format!("cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n{joined}");
        assert_eq!(hierarchies(&both).unwrap()[3..], [Path::new("/sys/fs/cgroup/unified")]);
        assert!(hierarchies("cgroup /sys/fs/cgroup/cpu cgroup rw,cpu 0 0\n").is_err());
    }

    #[test]
    fn limits_come_from_the_requested_resources_and_the_limits_of_tasks() {
        let resource = |name: &str, value| Resource {
            name: name.into(),
            scalar: Some(Scalar { value }),
            ..Default::default()
        };
        let mut task = TaskInfo::default();
        let of = |task: &TaskInfo| Limits::new(&[], std::slice::from_ref(task));
        assert_eq!(of(&task), Limits::default());
        task.resources = vec![resource("cpus", 0.5), resource("mem", 64.0), resource("mem", 32.0)];
        let requested = Limits { cpus: Some(0.5), cpus_max: None, memory_mb: Some(96.0) };
        assert_eq!(
            Limits { cpus_max: Some(1e9), ..requested }.cpu_quota_us(),
            Some((100_000_000_000, 100_000))
        );
        assert_eq!(of(&task), requested);
        let other = task.clone();
        task.limits.insert("cpus".into(), Scalar { value: 2.0 });
        task.limits.insert("mem".into(), Scalar { value: f64::INFINITY });
        assert_eq!(of(&task), Limits { cpus_max: Some(2.0), memory_mb: None, ..requested });
        let executor = [resource("cpus", 1.0), resource("mem", 4.0)];
        let shared = Limits { cpus: Some(2.0), cpus_max: None, memory_mb: Some(196.0) };
        assert_eq!(Limits::new(&executor, &[other.clone(), other.clone()]), shared);
        let shared = Limits { cpus: Some(2.0), cpus_max: Some(3.5), memory_mb: None };
        assert_eq!(Limits::new(&executor, &[other, task]), shared);
    }

    #[test]
    #[ignore = "system: needs control groups"]
    fn a_group_limits_its_processes_and_finds_them() {
        let run = Cgroup::root().unwrap().child(&format!("test-{}", std::process::id()));
        run.create_run().unwrap();
        let limits = Limits { cpus: Some(0.5), cpus_max: Some(1.5), memory_mb: Some(64.0) };
        run.limit_run(&limits).unwrap();
        let task = run.child(TASKS).child("one");
        task.create().unwrap();
        let memory = task.watch_memory();
        let enter: Vec<_> =
            task.0.iter().map(|dir| format!("echo 0 > {}/cgroup.procs", dir.display())).collect();
        // `tail` has to keep everything, because there is no line break.
        let script = format!("{}; head -c 200000000 /dev/zero | tail; exec sleep 1000", enter.join(" && "));
        let mut child = Command::new("sh").args(["-c", &script]).stdout(Stdio::null()).spawn().unwrap();
        while task.oom_kills() == 0 || run.processes().unwrap() != [child.id() as i32] {
            assert!(child.try_wait().unwrap().is_none(), "the shell survives its children");
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_eq!(memory.exceeded_mb().map(|(limit, _)| limit), Some(64), "the limit is that of the parent");
        assert_eq!(task.watch_memory().exceeded_mb(), None, "earlier kills do not count");
        // The kernel updates the statistics of the memory about every two seconds.
        while run.usage().unwrap().resident_bytes == 0 {
            assert!(child.try_wait().unwrap().is_none());
            std::thread::sleep(Duration::from_millis(20));
        }
        let usage = run.usage().unwrap();
        assert!(usage.processes == 1 && usage.threads == 1, "{usage:?}");
        assert!(usage.user + usage.system > Duration::ZERO, "{usage:?}");
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(run.processes().unwrap().is_empty());
        run.remove().unwrap();
        assert!(run.0.iter().all(|dir| !dir.exists()));
        run.remove().unwrap();
    }

    #[test]
    #[ignore = "system: needs control groups"]
    fn a_process_that_a_session_has_just_started_does_not_belong_to_the_task() {
        let group = Cgroup::root().unwrap().child(&format!("test-sessions-{}", std::process::id()));
        let start = |group: &Cgroup, script: &str| {
            let enter: Vec<_> =
                group.0.iter().map(|dir| format!("echo 0 > {}/cgroup.procs", dir.display())).collect();
            let script = format!("{} && echo; {script}", enter.join(" && "));
            let mut shell = Command::new("sh");
            shell.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = shell.spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            child
        };
        let mut task = start(&group.create_task().unwrap(), "read -r line");
        let mut session = start(&group.create_sessions().unwrap(), "while sleep 0.001; do :; done");

        let lists: Vec<_> = (0..500).map(|_| group.task_processes().unwrap()).collect();

        for child in [&mut task, &mut session] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        while !group.processes().unwrap().is_empty() {
            std::thread::sleep(Duration::from_millis(5));
        }
        group.remove().unwrap();
        assert_eq!(lists.iter().find(|list| **list != [task.id().cast_signed()]), None);
    }
}
