//! The environment of the cluster under test, and clients for its masters.
//!
//! [`mesarch_testkit::Cluster`] runs the processes. These modules provide the parts that can fail, and the
//! [`nemeses`](crate::nemeses) decide when they fail.
//!
//! | module | content |
//! |---|---|
//! | [`admin`] | runs `mesarch` commands as the administrator |
//! | [`client`] | calls the operator API, and classifies each outcome |
//! | [`network`] | a network namespace for each node, and partitions between them |
//! | [`firewall`] | rules that drop or reject packets at one node |
//! | [`packet_proxy`] | delays, duplicates and reorders packets |
//! | [`dns`] | a DNS server that can answer late |
//! | [`disk`] | disks that can lose power, be full, fail, or hang |
//! | [`faulty_hosts`] | wrong clocks and slow syncs |
//! | [`boot_ids`] | simulated reboots of the agents' machines |
//! | [`engines`] | a Docker Engine for each agent |
//! | [`zones`] | the zone of each master and agent |

pub(crate) mod admin;
pub(crate) mod boot_ids;
pub(crate) mod client;
pub(crate) mod disk;
pub(crate) mod dns;
pub(crate) mod engines;
pub(crate) mod faulty_hosts;
pub(crate) mod firewall;
pub(crate) mod network;
pub(crate) mod packet_proxy;
pub(crate) mod zones;
