//! Containers that an executor nests in its own. Unlike other sessions, they have their own sandbox and
//! survive the agent.
//!
//! A monitor (`crate::launcher::monitor`) starts the program of such a container and records its exit status.
//! These files are below `meta/runs/RUN/nested/CONTAINER`:
//!
//! | file | content |
//! |---|---|
//! | `id` | the encoded `ContainerID` |
//! | `process` | the identity of the monitor |
//! | `status` | the raw wait status of the program, as soon as it has ended |

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mesarch_proto::mesos::v1::{CommandInfo, ContainerId};
use prost::Message;
use rustix::{
    fs::{Mode, OFlags, mkdirat, open, openat},
    process::Signal,
};
use tokio::{process::Command, sync::mpsc};

use crate::{
    Container, KILLED,
    cgroup::Cgroup,
    container::gone_error,
    environment::{RUN_FILE, add_variables},
    files::{PROCESS, runs_meta},
    launcher::{self, Launch, Program},
    process::{ProcessId, ProcessState, members, send},
    users,
};

/// Directory for nested containers in that of their run, and for their sandboxes in the one of their parent,
/// as in Mesos.
const NESTED: &str = "nested";
const SANDBOXES: &str = "containers";
const ID: &str = "id";
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A nested container that was started, possibly by an earlier agent process.
#[derive(Clone, Debug)]
pub struct Nested {
    /// The id that the executor has chosen.
    pub id: ContainerId,
    meta: PathBuf,
    process: ProcessId,
    /// Control group of the container. `None` if the agent cannot create control groups.
    group: Option<Cgroup>,
}

/// Starts a command in a container of its own below `parent`.
pub async fn launch(parent: &Arc<Container>, id: ContainerId, command: CommandInfo) -> io::Result<Nested> {
    let prepared = parent.blocking(move |parent| prepare(parent, &id, &command));
    let (monitor, program, meta, group, id) = prepared.await?;
    let mut launch = Launch::spawn(monitor)?;
    if let Err(error) = launch.run(&program).await {
        // The monitor has ended, too. If this fails, the directory is deleted with that of the run.
        let _ = fs::remove_dir_all(&meta);
        return Err(error);
    }
    let process = ProcessId::from_file(&meta.join(PROCESS)).ok_or_else(|| gone_error("the container"))?;
    Ok(Nested { id, meta, process, group })
}

type Prepared = (Command, Program, PathBuf, Option<Cgroup>, ContainerId);

/// Prepares the sandbox, the control group and the program. Blocking.
fn prepare(parent: &Container, id: &ContainerId, command: &CommandInfo) -> io::Result<Prepared> {
    let owner = parent.owner(Some(command))?;
    // The directory belongs to the user of the parent, who could replace anything in it by links.
    let sandboxes = subdirectory(&open(parent.directory(), DIRECTORY, Mode::empty())?, SANDBOXES)?;
    let sandbox = subdirectory(&sandboxes, &id.value)?;
    let output = |name: &str| {
        let flags = OFlags::CREATE
            | OFlags::EXCL
            | OFlags::NOFOLLOW
            | OFlags::WRONLY
            | OFlags::APPEND
            | OFlags::CLOEXEC;
        let file = File::from(openat(&sandbox, name, flags, Mode::from_raw_mode(0o644))?);
        owner.as_ref().map_or(Ok(()), |owner| users::give_file(&file, owner)).map(|()| file)
    };
    let stdout = output("stdout")?;
    let stderr = output("stderr")?;
    if let Some(owner) = &owner {
        users::give_file(&sandboxes, owner)?;
        users::give_file(&sandbox, owner)?;
    }
    let meta = parent.run.meta().join(NESTED).join(&id.value);
    fs::create_dir_all(&meta)?;
    fs::write(meta.join(ID), id.encode_to_vec())?;
    // The id could be the name of another group.
    let group = parent.group().map(|group| group.child(&format!("{NESTED}-{}", id.value)));
    group.iter().try_for_each(Cgroup::create)?;
    let mut monitor = parent.run.settings.command(launcher::MONITOR, group.as_ref());
    monitor.env(RUN_FILE, meta.join(PROCESS)).stdout(stdout).stderr(stderr);
    let mut variables = parent.variables_for(command);
    let directory = parent.directory().join(SANDBOXES).join(&id.value);
    variables.insert("MESOS_SANDBOX".to_owned(), directory.clone().into());
    add_variables(&mut variables, Some(command));
    let mut program =
        Program::new(&parent.run.settings, command, variables, directory, parent.user(Some(command)));
    program.is_of_team |= parent.is_of_team();
    Ok((monitor, program, meta, group, id.clone()))
}

/// Opens a directory and creates it if it does not exist. Does not follow links.
fn subdirectory(directory: &impl std::os::fd::AsFd, name: &str) -> io::Result<std::os::fd::OwnedFd> {
    match mkdirat(directory, name, Mode::from_raw_mode(0o750)) {
        Err(error) if error != rustix::io::Errno::EXIST => return Err(error.into()),
        _ => {}
    }
    Ok(openat(directory, name, DIRECTORY, Mode::empty())?)
}

/// Finds the containers that earlier agent processes have started, each with the process of its executor.
pub fn recover(work_dir: &Path, has_groups: bool) -> Vec<(Nested, ProcessId)> {
    let entries =
        |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let runs = entries(&runs_meta(work_dir)).filter_map(|run| {
        let executor = ProcessId::from_file(&run.join(PROCESS))?;
        Some(entries(&run.join(NESTED)).map(move |container| (container, executor.clone())))
    });
    let found = runs.flatten().filter_map(|(meta, executor)| {
        let process = ProcessId::from_file(&meta.join(PROCESS))?;
        let id = ContainerId::decode(fs::read(meta.join(ID)).ok()?.as_slice()).ok()?;
        // The control group of the monitor contains the whole container.
        let group = has_groups.then(|| Cgroup::of_process(process.pid)).flatten();
        // Any other process may have the id of an ended monitor.
        let group = group.filter(|_| process.read_state().is_ok_and(|state| state == ProcessState::Runs));
        Some((Nested { id, meta, process, group }, executor))
    });
    found.collect()
}

impl Nested {
    /// Passes on signals until the container has ended. Returns the raw wait status of its program.
    pub async fn watch(
        self,
        mut signals: mpsc::Receiver<Signal>,
        parent_ended: impl Future<Output = ()>,
    ) -> i32 {
        tokio::pin!(parent_ended);
        let mut has_parent = true;
        loop {
            tokio::select! {
                // If the process cannot be watched, the status decides.
                _ = self.process.ended() => break,
                Some(signal) = signals.recv() => self.signal(signal),
                () = &mut parent_ended, if has_parent => {
                    has_parent = false;
                    self.signal(Signal::KILL);
                }
            }
        }
        self.signal(Signal::KILL);
        if let Some(group) = &self.group {
            // If processes are left, the group is removed with that of the run.
            let _ = group.remove();
        }
        let status = fs::read_to_string(self.meta.join(launcher::STATUS)).ok();
        status.and_then(|status| status.parse().ok()).unwrap_or(KILLED)
    }

    /// Sends a signal to all processes of the container, except the monitor.
    fn signal(&self, signal: Signal) {
        let processes = match &self.group {
            Some(group) => group.processes(),
            None if self.process.read_state().is_ok_and(|state| state != ProcessState::Replaced) => {
                members(self.process.pid)
            }
            None => return,
        };
        let processes = processes.unwrap_or_default().into_iter().filter(|pid| *pid != self.process.pid);
        for pid in processes {
            send(pid, signal);
        }
    }

    /// Directory with the files about the container. Its sandbox is deleted with that of its parent.
    pub fn meta(&self) -> PathBuf {
        self.meta.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_of_a_process_that_has_the_id_of_an_ended_monitor_is_not_adopted() {
        let dir = tempfile::tempdir().unwrap();
        let run = runs_meta(dir.path()).join("run");
        let meta = run.join(NESTED).join("c");
        fs::create_dir_all(&meta).unwrap();
        fs::write(meta.join(ID), ContainerId::default().encode_to_vec()).unwrap();
        for directory in [run, meta] {
            fs::write(directory.join(PROCESS), format!("{} 1 earlier-boot", std::process::id())).unwrap();
        }
        assert_eq!(recover(dir.path(), true)[0].0.group, None);
    }
}
