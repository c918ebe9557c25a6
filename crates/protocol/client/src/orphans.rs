//! Cleans up executors and tasks after a local cluster, because they survive their agents. For programs that
//! start such clusters, like [`readiness`](crate::readiness).

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// Environment variables that contain the sandbox of an executor or task.
const SANDBOX_VARIABLES: [&[u8]; 2] = [b"MESOS_SANDBOX=", b"MESOS_DIRECTORY="];
/// Environment variable with the work directory of a forwarder's agent.
const FORWARDER_VARIABLE: &[u8] = b"MESARCH_FORWARDER_OF=";
/// Maximum time until killed processes are gone. Usually this takes milliseconds, but a process may have to
/// wait for its last write to a slow disk.
const GONE_WITHIN: Duration = Duration::from_secs(5);
/// Interval between searches. A process may have started others since the last search.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Kills all processes of this user whose sandbox is below `dir`, including their sessions, and stops the
/// forwarders of the agents there.
///
/// Returns when the processes are gone, or after five seconds. Does nothing if `dir` is relative or the root
/// directory.
pub fn kill_orphans(dir: &Path) {
    if !dir.is_absolute() || dir.parent().is_none() {
        return;
    }
    let began = Instant::now();
    while began.elapsed() < GONE_WITHIN {
        let pids = with_sandbox_below(dir);
        let forwarders = with_path_below(&processes(), &[FORWARDER_VARIABLE], dir);
        if pids.is_empty() && forwarders.is_empty() {
            return;
        }
        for pid in forwarders {
            // SIGKILL would leave their rules in the firewall.
            let _ = kill_process(pid, Signal::TERM);
        }
        for pid in pids {
            // Fails if the process has already ended, which is fine.
            let _ = kill_process(pid, Signal::KILL);
        }
        sleep(LOOK_EVERY);
    }
}

/// The processes whose environment names a sandbox below `dir`, and all processes in their sessions. The
/// latter may have another environment.
pub fn with_sandbox_below(dir: &Path) -> Vec<Pid> {
    let all = processes();
    let ours = with_path_below(&all, &SANDBOX_VARIABLES, dir);
    if ours.is_empty() {
        return ours;
    }
    let leaders: Vec<i32> = ours.iter().map(|pid| pid.as_raw_nonzero().get()).collect();
    let follows = |pid: &Pid| session_of(*pid).is_some_and(|leader| leaders.contains(&leader));
    all.into_iter().filter(|pid| ours.contains(pid) || follows(pid)).collect()
}

fn processes() -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.ok()?.file_name().to_str()?.parse().ok()?)).collect()
}

/// The processes that have a path below `dir` in one of these variables.
fn with_path_below(processes: &[Pid], variables: &[&[u8]], dir: &Path) -> Vec<Pid> {
    let names_it = |pid: &Pid| {
        let environment = std::fs::read(format!("/proc/{pid}/environ"));
        environment.is_ok_and(|environment| names_path_below(&environment, variables, dir))
    };
    processes.iter().copied().filter(names_it).collect()
}

/// The process that leads the session of `pid`. It is 0 for threads of the kernel, which a [`Pid`] cannot
/// contain.
fn session_of(pid: Pid) -> Option<i32> {
    let pid = nix::unistd::Pid::from_raw(pid.as_raw_nonzero().get());
    nix::unistd::getsid(Some(pid)).ok().map(nix::unistd::Pid::as_raw)
}

fn names_path_below(environment: &[u8], variables: &[&[u8]], dir: &Path) -> bool {
    environment.split(|byte| *byte == 0).any(|variable| {
        let value = variables.iter().find_map(|name| variable.strip_prefix(*name));
        value.is_some_and(|value| Path::new(std::ffi::OsStr::from_bytes(value)).starts_with(dir))
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_task_that_keeps_starting_processes_is_killed_completely() {
        let dir = std::env::temp_dir().join(format!("mesarch-leftovers-{}", std::process::id()));
        // The loop is limited, so that it ends even if the test fails.
        let restless = "for i in $(seq 10000); do sh -c 'sleep 1' & sleep 0.001; done";
        let task = Command::new("setsid").args(["sh", "-c", restless]).env("MESOS_SANDBOX", &dir).spawn();
        let mut task = task.expect("it starts");
        let began = Instant::now();
        while with_sandbox_below(&dir).len() < 10 {
            assert!(began.elapsed() < Duration::from_secs(30), "it starts no processes");
        }
        kill_orphans(&dir);
        assert_eq!(with_sandbox_below(&dir), []);
        task.wait().expect("it has ended");
    }

    #[test]
    fn only_processes_with_a_sandbox_below_the_directory_match() {
        let table: [(&[u8], bool); 5] = [
            (b"A=b\0MESOS_SANDBOX=/d/agent-1/slaves/x\0", true),
            (b"MESOS_DIRECTORY=/d/agent-1\0B=c\0", true),
            (b"MESOS_SANDBOX=/dd/agent-1\0", false),
            (b"PWD=/d/agent-1\0", false),
            (b"", false),
        ];
        for (environment, expect) in table {
            assert_eq!(names_path_below(environment, &SANDBOX_VARIABLES, Path::new("/d")), expect);
        }
    }
}
