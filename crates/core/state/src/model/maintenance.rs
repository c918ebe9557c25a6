//! The maintenance schedule and inverse offers.

use std::{fmt, sync::Arc};

use imbl::OrdMap;
use mesarch_types::{AgentId, Epoch, FrameworkId, OfferId, Unavailability, WallMillis, cbor};
use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::command::Window;

/// A machine, named by host name, IP address or both.
///
/// The host name selects the agents on the machine, because the masters know agents by the host name that
/// they announce. A machine without a host name matches agents that announce its IP address as their host
/// name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct MachineId {
    /// Host name in lower case; empty if the machine is named by its address only.
    #[cbor(n(0), with = "cbor")]
    pub hostname: Arc<str>,
    /// IP address; empty if the machine is named by its host name only.
    #[cbor(n(1), with = "cbor")]
    pub ip: Arc<str>,
}

impl fmt::Display for MachineId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&*self.hostname, &*self.ip) {
            (hostname, "") => out.write_str(hostname),
            ("", ip) => out.write_str(ip),
            (hostname, ip) => write!(out, "{hostname} ({ip})"),
        }
    }
}

/// A machine in the maintenance schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Machine {
    /// Progress of the maintenance.
    #[n(0)]
    pub mode: MachineMode,
    /// Planned outage of the machine.
    #[n(1)]
    pub unavailability: Unavailability,
}

/// Maintenance state of a scheduled machine. A machine without maintenance has no entry in the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MachineMode {
    /// Frameworks are asked to leave the machine's agents.
    #[n(0)]
    Draining,
    /// The machine's agents were removed, and no agent may attach from it.
    #[n(1)]
    Down,
}

/// An outstanding request to a framework to leave an agent. An inverse offer takes no resources away and
/// makes no promise.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InverseOffer {
    /// Id of the inverse offer.
    #[n(0)]
    pub id: OfferId,
    /// Log position at which the inverse offer was issued.
    #[n(1)]
    pub issued: Epoch,
}

/// The last answer of a framework to an inverse offer for an agent, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InverseAnswer {
    /// True if the framework will leave the agent.
    #[n(0)]
    pub accepted: bool,
    /// Time of the answer.
    #[n(1)]
    pub at: WallMillis,
}

/// Key of an inverse offer: the framework and the agent that it is asked to leave.
pub(crate) type InverseOfferKey = (FrameworkId, AgentId);

/// The maintenance schedule with its inverse offers.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub(crate) struct Maintenance {
    /// Schedule as set by the operator, without machines whose maintenance has ended.
    #[n(0)]
    pub(crate) windows: Vec<Window>,
    /// Machines of all windows. Part of the state, because the windows do not tell which machines are down.
    #[cbor(n(1), with = "cbor::list")]
    pub(crate) machines: OrdMap<MachineId, Machine>,
    /// Outstanding inverse offers, at most one for each framework and agent. Part of the state, like offers:
    /// the next leader sends the same ones again, and answers to earlier ones stay valid.
    #[cbor(skip)]
    pub(crate) inverse_offers: OrdMap<InverseOfferKey, InverseOffer>,
    /// The last answers. The duration for which a framework wants no further inverse offer is known only to
    /// the leader. A new leader may therefore send one inverse offer too many.
    #[cbor(skip)]
    pub(crate) answers: OrdMap<InverseOfferKey, InverseAnswer>,
}

impl Maintenance {
    /// The scheduled machine of agents with this host name. If there are several, returns the first.
    pub(crate) fn machine_of(&self, hostname: &str) -> Option<&Machine> {
        self.machines_of(hostname).next()
    }

    /// All scheduled machines that may run agents with this host name. There can be two, because the masters
    /// do not know the IP addresses of agents.
    pub(crate) fn machines_of(&self, hostname: &str) -> impl Iterator<Item = &Machine> {
        let hostname: Arc<str> = hostname.to_lowercase().into();
        let nowhere: Arc<str> = Arc::from("");
        let first = MachineId { hostname: hostname.clone(), ip: nowhere.clone() };
        let by_address = MachineId { hostname: nowhere, ip: hostname.clone() };
        let named = self.machines.range(first..).take_while(move |(id, _)| id.hostname == hostname);
        named.map(|(_, machine)| machine).chain(self.machines.get(&by_address))
    }
}
