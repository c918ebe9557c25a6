//! Finds the OOM kills of a container in the kernel's log.
//!
//! The daemon reads the counter of the container's control group. With version 2 of that interface, systemd
//! may remove the group first, and the daemon then reports a plain exit status. The kernel's log outlives the
//! group, and does not need the daemon.

use std::{
    fs::OpenOptions,
    io::{self, Read},
    os::unix::fs::OpenOptionsExt,
};

use rustix::fs::OFlags;

/// Each read returns one record, beginning with the oldest one that the kernel still has.
const KERNEL_LOG: &str = "/dev/kmsg";
/// The kernel refuses a read that is too small for the next record.
const RECORD_BYTES_MAX: usize = 8192;
/// Ends the search if the kernel writes faster than this process reads.
const RECORDS_MAX: usize = 1_000_000;

/// Returns true if the kernel has killed a process of this container for lack of memory. Blocking.
///
/// # Errors
///
/// Fails if this process may not read the log, for example inside a container.
pub(super) fn has_oom_kill(container_id: &str) -> io::Result<bool> {
    let mut log =
        OpenOptions::new().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(KERNEL_LOG)?;
    let mut buffer = [0; RECORD_BYTES_MAX];

    for _ in 0..RECORDS_MAX {
        let length = match log.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // The record was overwritten. The next read returns the oldest remaining one.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => continue,
            Err(error) => return Err(error),
        };
        if is_oom_kill(&String::from_utf8_lossy(&buffer[..length]), container_id) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a memory limit has caused a kill, and the victim's group is that of the container.
fn is_oom_kill(record: &str, container_id: &str) -> bool {
    let Some((_header, message)) = record.split_once(';') else { return false };
    let Some(fields) = message.strip_prefix("oom-kill:constraint=CONSTRAINT_MEMCG,") else { return false };

    let group = fields.split(',').find_map(|field| field.strip_prefix("task_memcg="));
    group.is_some_and(|group| group.contains(container_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kill_at_a_limit_in_the_group_of_the_container_counts() {
        for (constraint, group, counts) in [
            ("MEMCG", "/mesarch.slice/docker-ab12.scope", true),
            ("MEMCG", "/mesarch/run/ab12", true),
            ("MEMCG", "/mesarch.slice/docker-cd34.scope", false),
            ("NONE", "/mesarch.slice/docker-ab12.scope", false),
        ] {
            let record = format!(
                "6,731,41876526523,-;oom-kill:constraint=CONSTRAINT_{constraint},nodemask=(null),\
                 cpuset=docker-ab12.scope,mems_allowed=0,task_memcg={group},task=ab12,pid=25405,uid=0\n"
            );
            assert_eq!(is_oom_kill(&record, "ab12"), counts, "{record}");
        }
    }
}
