//! Detects running executors that know this agent only at an earlier address.

use std::{fs, net::SocketAddr, path::Path};

use mesarch_containers::{
    files::{PROCESS, runs_meta},
    process::ProcessState,
};

use crate::work_dir::{run_record::RunRecord, sandbox::is_elsewhere};

/// The earlier addresses at which running executors search for this agent, one for each executor. They could
/// not reconnect. `address` is the advertised address, and `listening` the bound one.
pub(crate) fn unreachable(work_dir: &Path, address: SocketAddr, listening: SocketAddr) -> Vec<SocketAddr> {
    let runs = fs::read_dir(runs_meta(work_dir)).into_iter().flatten().flatten();
    let known = runs.filter_map(|run| known_address(work_dir, &run.path()));
    known.filter(|known| *known != address && !is_served(*known, listening)).collect()
}

/// The address that an executor knows, if it waits for the agent to come back.
fn known_address(work_dir: &Path, run_meta: &Path) -> Option<SocketAddr> {
    let record = RunRecord::read(&run_meta.join(PROCESS))?;
    let starter = record.starter?;
    let is_running = record.process.read_state().ok() == Some(ProcessState::Runs);
    let address = starter.address?;
    if !is_running || is_elsewhere(&starter.work_dir, work_dir) {
        return None;
    }
    Some(address)
}

/// Returns true if connections to `known` reach a socket that listens at `listening`.
fn is_served(known: SocketAddr, listening: SocketAddr) -> bool {
    // Only addresses of this machine can be bound.
    let is_served_by_wildcard = || listening.ip().is_unspecified() && crate::agent_info::is_local(known.ip());
    known.port() == listening.port() && (known.ip() == listening.ip() || is_served_by_wildcard())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_for_all_addresses_serves_those_of_this_machine() {
        let check = |known: &str, listening: &str, expect| {
            assert_eq!(is_served(known.parse().unwrap(), listening.parse().unwrap()), expect, "{known}");
        };
        check("127.0.0.1:5051", "127.0.0.1:5051", true);
        check("127.0.0.1:5051", "127.0.0.1:5052", false);
        check("127.0.0.2:5051", "127.0.0.1:5051", false);
        check("127.0.0.2:5051", "0.0.0.0:5051", true);
        // This address is reserved for documentation.
        check("192.0.2.1:5051", "0.0.0.0:5051", false);
    }
}
