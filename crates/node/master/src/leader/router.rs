//! The routing tables of the agents' forwarders during one term, and the faults that the agents report.
//!
//! An agent watches its table on a gRPC *stream* (`transport/grpc/routes.rs`), and the request that opens the
//! stream contains its [`Report`]. `background/routes.rs` passes changed stacks to [`Router::refresh`], which
//! wakes the streams of the affected agents. Each stream then reads its newest table, so the router queues no
//! updates for a slow agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_cluster_view::ForwarderFault;
use mesarch_proto::forwarder::WatchRequest;
use mesarch_routes::Table;
use mesarch_services_core::{Affected, RouteIndex, StackRoutes, open_ports};
use mesarch_state::State;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::ChangedStacks;

/// Maximum number of open streams of one agent. It needs one; the others are broken without the leader
/// knowing.
const STREAMS_PER_AGENT_MAX: usize = 16;
/// Maximum number of faults of each kind that are kept for an agent, and the maximum length of a text in
/// characters.
const FAULTS_PER_AGENT_MAX: usize = 8;
const TEXT_CHARS_MAX: usize = 200;
/// Maximum number of faults in a report about the cluster.
const FAULTS_MAX: usize = 200;

/// Computes tables, and wakes the streams of the agents whose table has changed.
#[derive(Default)]
pub(crate) struct Router {
    pub(crate) changed_stacks: ChangedStacks,
    index: RwLock<RouteIndex>,
    /// False until the index has all stacks. A partial table would close ports.
    is_ready: watch::Sender<bool>,
    /// By the id of the agent.
    watchers: Mutex<BTreeMap<String, Watcher>>,
}

struct Watcher {
    /// Wakes the newest stream, and ends it when dropped.
    changed: watch::Sender<()>,
    streams: Arc<Semaphore>,
    report: Report,
}

/// The last report of an agent, within its limits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// The host of the agent's API.
    host: String,
    general: Vec<String>,
    ports: BTreeMap<u32, String>,
    peers: BTreeMap<String, String>,
    /// The reason why containers would get no names; empty if there is none.
    pub(crate) names_unavailable: String,
    /// The reason why the agent keeps no packet rules; empty if there is none.
    pub(crate) rules_unavailable: String,
    /// The agent may not listen on ports below this one.
    pub(crate) port_min: u32,
}

impl Report {
    pub(crate) fn new(host: &str, request: &WatchRequest) -> Self {
        let short = |text: &String| format!("{text:.TEXT_CHARS_MAX$}").replace(char::is_control, " ");
        let faults = request.faults.clone().unwrap_or_default();
        Self {
            host: host.to_owned(),
            general: faults.general.iter().take(FAULTS_PER_AGENT_MAX).map(short).collect(),
            ports: faults
                .ports
                .iter()
                .take(FAULTS_PER_AGENT_MAX)
                .map(|(port, text)| (*port, short(text)))
                .collect(),
            peers: faults
                .peers
                .iter()
                .take(FAULTS_PER_AGENT_MAX)
                .map(|(id, text)| (short(id), short(text)))
                .collect(),
            names_unavailable: short(&request.names_unavailable),
            rules_unavailable: short(&request.rules_unavailable),
            port_min: request.port_min,
        }
    }

    fn has_faults(&self) -> bool {
        !self.general.is_empty() || !self.ports.is_empty() || !self.peers.is_empty()
    }
}

/// One stream of an agent.
pub(crate) struct Subscription {
    /// Fails when the agent has opened a newer stream.
    pub(crate) changed: watch::Receiver<()>,
    _permit: OwnedSemaphorePermit,
}

impl Router {
    /// Computes the routes of these stacks again. Returns the number of streams that it has woken. Blocking.
    pub(crate) fn refresh(
        &self,
        state: &State,
        stacks: BTreeSet<Arc<str>>,
        master_ports: &BTreeSet<u16>,
    ) -> usize {
        let mut computed = Vec::with_capacity(stacks.len());
        for name in stacks {
            let old = self.index.read().stack(&name);
            computed.push((StackRoutes::of(state, &name, &old), name));
        }
        let ports = open_ports(state, master_ports);

        let mut affected = Affected::default();
        let mut index = self.index.write();
        for (routes, name) in computed {
            index.set(&name, routes, &mut affected);
        }
        index.set_gone_agents(state, &mut affected);
        index.set_open_ports(&ports, &mut affected);
        drop(index);
        self.is_ready.send_if_modified(|is_ready| !std::mem::replace(is_ready, true));

        let mut watchers = self.watchers.lock();
        let to_wake: Vec<&Watcher> = if affected.is_everybody {
            // Forget the agents that have no open stream.
            watchers.retain(|_, watcher| watcher.streams.available_permits() < STREAMS_PER_AGENT_MAX);
            watchers.values().collect()
        } else {
            affected.agents.iter().filter_map(|agent| watchers.get(agent)).collect()
        };
        for watcher in &to_wake {
            watcher.changed.send_replace(());
        }
        to_wake.len()
    }

    /// Registers a new stream and report of the agent, and ends its previous stream. Returns `None` if the
    /// agent has too many open streams.
    pub(crate) fn subscribe(&self, agent: &str, report: Report) -> Option<Subscription> {
        let mut watchers = self.watchers.lock();
        let streams = watchers.get(agent).map(|known| known.streams.clone());
        let streams = streams.unwrap_or_else(|| Arc::new(Semaphore::new(STREAMS_PER_AGENT_MAX)));
        let _permit = streams.clone().try_acquire_owned().ok()?;

        let (sender, changed) = watch::channel(());
        watchers.insert(agent.to_owned(), Watcher { changed: sender, streams, report });
        Some(Subscription { changed, _permit })
    }

    /// The present table of an agent.
    pub(crate) async fn table(&self, agent: &str) -> Table {
        drop(self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await);
        self.index.read().table(agent)
    }

    /// The ids of the connected agents whose report matches, each with the result of `find`.
    pub(crate) fn find_reports<T>(&self, find: impl Fn(&Report) -> Option<T>) -> Vec<(String, T)> {
        let watchers = self.watchers.lock();
        let open = watchers.iter().filter(|(_, watcher)| !watcher.changed.is_closed());
        open.filter_map(|(agent, watcher)| Some((agent.clone(), find(&watcher.report)?))).collect()
    }

    /// The faults of the connected agents.
    pub(crate) fn faults(&self) -> Vec<ForwarderFault> {
        let mut faulty = self.find_reports(|report| report.has_faults().then(|| report.clone()));
        faulty.truncate(FAULTS_MAX);

        // Of several agents with one address, as in `mesarch dev`, only one can have a port. A port's fault
        // is therefore left out if another agent on the host does not report it.
        let hosts: BTreeSet<_> = faulty
            .iter()
            .filter(|(_, report)| !report.ports.is_empty())
            .map(|(_, report)| &report.host)
            .collect();
        let neighbors = self.find_reports(|report| hosts.contains(&report.host).then(|| report.clone()));
        let is_served = |host: &str, port: &u32| {
            neighbors.iter().any(|(_, other)| other.host == host && !other.ports.contains_key(port))
        };

        let mut faults = Vec::new();
        for (agent, report) in &faulty {
            let ports =
                report.ports.iter().filter(|(port, _)| !is_served(&report.host, port)).map(|(_, text)| text);
            for text in report.general.iter().chain(ports) {
                faults.push(ForwarderFault { agent: agent.clone(), peer: None, text: text.clone() });
            }
            for (peer, text) in &report.peers {
                let peer = Some(peer.clone());
                faults.push(ForwarderFault { agent: agent.clone(), peer, text: text.clone() });
            }
            if faults.len() >= FAULTS_MAX {
                faults.truncate(FAULTS_MAX);
                break;
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::forwarder::Faults;

    use super::*;

    fn report(host: &str, closed_ports: std::ops::Range<u32>) -> Report {
        let ports = closed_ports.map(|port| (port, "x".repeat(1000))).collect();
        Report::new(
            host,
            &WatchRequest { faults: Some(Faults { ports, ..Faults::default() }), ..Default::default() },
        )
    }

    #[test]
    fn an_agent_has_one_live_stream_and_few_dead_ones() {
        let router = Router::default();
        let mut streams: Vec<_> =
            std::iter::from_fn(|| router.subscribe("a", Report::default())).take(100).collect();
        assert_eq!(streams.len(), STREAMS_PER_AGENT_MAX);
        assert_eq!(streams.iter().filter(|stream| stream.changed.has_changed().is_ok()).count(), 1);
        assert!(router.subscribe("b", Report::default()).is_some());
        streams.remove(0);
        assert!(router.subscribe("a", Report::default()).is_some());
    }

    #[test]
    fn a_port_is_a_fault_only_if_no_agent_has_it_at_that_address() {
        let router = Router::default();
        let faulty = router.subscribe("a", report("one", 80..1000));
        let _elsewhere = router.subscribe("b", report("two", 0..0));
        assert_eq!(
            router.faults().iter().map(|fault| fault.text.len()).collect::<Vec<_>>(),
            [TEXT_CHARS_MAX; FAULTS_PER_AGENT_MAX]
        );
        let neighbor = router.subscribe("c", report("one", 0..0));
        assert!(router.faults().is_empty());
        drop((neighbor, faulty));
        assert!(router.faults().is_empty(), "the report ends with its stream");
    }
}
