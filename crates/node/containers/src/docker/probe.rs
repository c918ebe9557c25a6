//! Requests with which an agent checks its Docker Engine. The caller sets the deadlines.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use bollard::{errors::Error, models::SystemInfo};
use mesarch_forwarder::machine::Network;
use tokio::process::Command;

use super::connect;

/// Option of a Docker network with the name of its interface.
pub(super) const BRIDGE_NAME: &str = "com.docker.network.bridge.name";

/// Reason why no connection to the engine was possible.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct EngineUnreachable(String);

/// The settings of an engine that concern its agent.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    /// The directory with its images and containers.
    pub data_root: Option<PathBuf>,
    /// True if it runs with `userns-remap`.
    pub remaps_users: bool,
    /// The IPv4 ranges in its setting `default-address-pools`.
    pub address_pools: Vec<Network>,
}

/// The state of the rules that Docker has added to the packet filter.
#[derive(Clone, Debug)]
pub struct PacketRules {
    /// Id of the default network. An engine that sets up its rules from scratch gives it a new one.
    pub network: String,
    /// True if the rule exists with which containers reach other machines.
    pub are_present: bool,
}

/// Sends the cheapest request that the engine has.
///
/// # Errors
/// Returns an error if the connection fails.
pub async fn ping(socket: &Path) -> Result<(), EngineUnreachable> {
    answer(async { connect(socket)?.ping().await }.await).map(drop)
}

/// Returns the settings of the engine, if it names them. For this request, the engine also needs an answer of
/// `containerd`.
///
/// # Errors
/// Returns an error if the connection fails.
pub async fn settings(socket: &Path) -> Result<Option<EngineSettings>, EngineUnreachable> {
    let info = answer(async { connect(socket)?.info().await }.await)?;
    Ok(info.map(|info| EngineSettings {
        remaps_users: remaps_users(&info),
        address_pools: address_pools(&info),
        data_root: info.docker_root_dir.map(PathBuf::from),
    }))
}

fn address_pools(engine: &SystemInfo) -> Vec<Network> {
    let pools = engine.default_address_pools.iter().flatten();
    pools.filter_map(|pool| Network::parse(pool.base.as_deref()?)).collect()
}

pub(super) fn remaps_users(engine: &SystemInfo) -> bool {
    engine.security_options.iter().flatten().any(|option| option == "name=userns")
}

/// An engine that refuses a request, or whose answer has an unknown form, is alive.
fn answer<T>(result: Result<T, Error>) -> Result<Option<T>, EngineUnreachable> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(
            Error::DockerResponseServerError { .. }
            | Error::JsonDataError { .. }
            | Error::JsonSerdeError { .. },
        ) => Ok(None),
        Err(error) => Err(EngineUnreachable(mesarch_types::with_causes(&error))),
    }
}

/// Looks for Docker's rules. Returns `None` if that is not possible, for example without root or `iptables`.
pub async fn packet_rules(socket: &Path) -> Option<PacketRules> {
    let network = connect(socket).ok()?.inspect_network("bridge", None).await.ok()?;
    let bridge = network.options?.remove(BRIDGE_NAME)?;

    let mut command = Command::new("iptables");
    command.args(["--wait", "--table", "nat", "--list-rules"]).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.ok()?;
    if !output.status.success() {
        return None;
    }

    let are_present = translates_addresses(&String::from_utf8_lossy(&output.stdout), &bridge);
    Some(PacketRules { network: network.id?, are_present })
}

/// Returns true if the table `nat` has a rule for the packets that leave the network of a bridge.
fn translates_addresses(rules: &str, bridge: &str) -> bool {
    let leaving = format!(" ! -o {bridge} ");
    rules.lines().any(|rule| rule.starts_with("-A POSTROUTING ") && rule.contains(&leaving))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rule_of_the_default_bridge_counts() {
        let rules = "-P POSTROUTING ACCEPT\n\
                     -A POSTROUTING -s 172.18.0.0/16 ! -o docker01 -j MASQUERADE\n\
                     -A OUTPUT ! -o docker0 -j DOCKER\n";
        assert!(translates_addresses(rules, "docker01"));
        assert!(!translates_addresses(rules, "docker0"));
    }
}
