//! Clusters whose masters answer ZooKeeper clients.

use std::net::SocketAddr;

use anyhow::Result;
use mesarch_client::MachineRole;
use mesarch_testkit::{Cluster, Settings, free_addresses, wait_for};

/// The ZooKeeper addresses of three masters.
pub(crate) struct Listeners(pub(crate) Vec<SocketAddr>);

impl Listeners {
    /// Starts three masters with `--zookeeper-listen`.
    pub(crate) async fn start(agents: usize, mut settings: Settings) -> Result<(Cluster, Self)> {
        let addresses = free_addresses(3)?;
        for (number, address) in (1..).zip(&addresses) {
            settings.node_flags.push((format!("master-{number}"), format!("--zookeeper-listen={address}")));
        }
        Ok((Cluster::start(3, agents, settings).await?, Self(addresses)))
    }

    pub(crate) fn hosts(&self) -> String {
        self.0.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn url(&self) -> String {
        format!("zk://{}/mesos", self.hosts())
    }
}

/// Waits until exactly one master has a ZooKeeper client, and returns its index. No master may be paused.
pub(crate) async fn master_with_session(cluster: &Cluster) -> Result<usize> {
    wait_for("one master to have the session", async || {
        let mut found = Vec::new();
        for (index, master) in cluster.masters.iter().enumerate() {
            let page = cluster.access().get(MachineRole::Master, &master.advertised, "/metrics").await;
            let text = page.map(|page| String::from_utf8_lossy(&page.body).into_owned()).unwrap_or_default();
            let count = text.lines().find_map(|line| line.strip_prefix("mesarch_zookeeper_connections "));
            if count.is_some_and(|count| count != "0") {
                found.push(index);
            }
        }
        found.pop().filter(|_| found.is_empty())
    })
    .await
}
