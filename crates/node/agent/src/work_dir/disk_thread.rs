//! Threads for disks that may not answer.
//!
//! The kernel keeps the open files of a process until its last thread has ended. A thread that waits for a
//! disk does not end, not even after SIGKILL. If it shared the files of the agent, the next agent process
//! could neither lock the work directory nor listen on the same address. Data disks are therefore only
//! accessed by threads that do not have these files.
//!
//! The lock still ensures that a single agent works in the directory: it is released when the process has
//! been killed, and then no thread of the process executes any more code. The kernel completes at most the
//! call in which the thread waits. If this call moves or deletes a part of a destroyed volume, the next agent
//! does the same again before it uses the place, and has to wait for the same disk.

use std::{fs, io, os::fd::RawFd, panic::resume_unwind, thread};

use nix::{
    sched::{CloneFlags, unshare},
    unistd::close,
};

/// Runs blocking work in a thread without the open files of this process, except for the standard ones, and
/// waits for the result.
///
/// The work opens all files that it needs by path. It must not look up users, because the libraries for this
/// keep files open.
pub(crate) fn without_files<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let work = || {
            if let Err(error) = leave_files() {
                tracing::debug!(%error, "a thread for a disk shares the open files of the agent");
            }
            work()
        };
        thread::Builder::new().spawn_scoped(scope, work)?.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Gives this thread its own table of open files, and closes them there. Some containers do not permit this.
fn leave_files() -> io::Result<()> {
    unshare(CloneFlags::CLONE_FILES)?;
    let entries = fs::read_dir("/proc/thread-self/fd")?;
    let numbers = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let files: Vec<RawFd> = numbers.filter(|file| *file > 2).collect();
    for file in files {
        // Fails for the list itself, which is closed already.
        let _ = close(file);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::fd::AsRawFd};

    use super::*;

    #[test]
    fn a_thread_that_waits_for_a_disk_does_not_keep_the_files_of_its_process_open() {
        let lock = File::open("/").unwrap();
        let is_open =
            || Ok(fs::symlink_metadata(format!("/proc/thread-self/fd/{}", lock.as_raw_fd())).is_ok());
        assert!(is_open().unwrap());
        assert!(!without_files(is_open).unwrap());
        assert!(is_open().unwrap(), "the other threads keep it");
    }
}
