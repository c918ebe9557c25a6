//! Keeps the Docker container of a team apart from the team's tasks outside of containers.
//!
//! With a Unix socket or `/proc`, the two could pass open directories to each other. A task outside could then open a device of the
//! image, and the container could use its user and groups among the files of the machine. The image decides on the supplementary
//! groups, because `runc` (seen with 1.1.5) looks up a numeric group id as a name in its `/etc/group`.
//!
//! So the container has the team's user, but another main group, which hides it in `/proc`. Only that group may enter the sandbox.
//! The masters refuse the other ways: volumes, the network of the machine, and URIs, which would be fetched outside with that group.
//! Files are allowed: they are read-only, and only root can enter their directory on the machine.

use std::{fs, io, path::Path};

use mesarch_mesos_api::team;
use mesarch_proto::mesos::v1::CommandInfo;

use crate::{Container, users};

/// First group id of confined containers. Their range ends directly below the user ids of teams.
const FIRST_GROUP: u32 = 1_900_000_000;
/// Number of these group ids: one for each user id of a team.
const GROUPS: u32 = 100_000_000;

/// Returns the user and group of a command in a confined container. Blocking.
///
/// Returns `None` outside of teams, on an agent that does not switch users, and for a container that asks for privileges, which
/// the masters have then allowed.
pub(super) fn ids(container: &Container, command: Option<&CommandInfo>) -> io::Result<Option<(u32, u32)>> {
    let is_baseline = |info| team::is_baseline_docker(info, &container.task);
    if !container.is_of_team() || !container.task.container.as_ref().is_some_and(is_baseline) {
        return Ok(None);
    }
    Ok(container.owner(command)?.map(|user| user.uid.as_raw()).map(|uid| (uid, FIRST_GROUP + uid % GROUPS)))
}

/// Gives a new sandbox to root and the group of its container. Blocking.
///
/// # Errors
/// Returns an error if another task has put anything but regular files into it. That task could keep a directory open.
pub(super) fn close_sandbox(sandbox: &Path, group: u32) -> io::Result<()> {
    users::take_back(sandbox, group, 0o770)?;
    for entry in fs::read_dir(sandbox)? {
        if !entry?.file_type()?.is_file() {
            return Err(io::Error::other("another task has changed the sandbox"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "system: needs root"]
    fn a_sandbox_may_have_no_directory_at_first() {
        let sandbox = tempfile::tempdir().unwrap();
        let sandbox = sandbox.path();
        fs::write(sandbox.join("stdout"), "").unwrap();
        close_sandbox(sandbox, 7).unwrap();
        fs::create_dir(sandbox.join("inner")).unwrap();
        assert!(close_sandbox(sandbox, 7).is_err());
    }

    #[test]
    fn a_confined_container_may_have_files_without_a_second_source() {
        let is_baseline = |of_source: &str, of_volume: &str| {
            let text = format!(
                r#"{{"type":"DOCKER","docker":{{"image":"box","network":"BRIDGE"}},"volumes":[{{"mode":"RO",
                    "container_path":"/a","source":{{"type":"SECRET","secret":{{}}{of_source}}}{of_volume}}}]}}"#
            );
            team::is_baseline_docker(&serde_json::from_str(&text).unwrap(), &Default::default())
        };
        assert!(is_baseline("", ""));
        assert!(!is_baseline("", r#","host_path":"/""#));
        assert!(!is_baseline(r#","host_path":{"path":"/"}"#, ""));
        assert!(!is_baseline(r#","docker_volume":{"name":"v"}"#, ""));
    }
}
