//! Communication between masters: gRPC on the Raft port.
//!
//! [`client`] sends requests to the other masters, and [`server`] answers them. The messages are defined in
//! `proto/mesarch/raft.proto`. Each request and each reply has a header that identifies the sender, and
//! [`peer_verifier`] checks the header before the body is read.
//!
//! [`transport`] admits only peers with the certificate of a master.
//!
//! Every call has a timeout and every connection has keepalive pings, so a network partition never blocks a
//! call or a stream forever. Each [`link`] to a member has two connections, which stay open.

mod admission;
mod append_timeouts;
mod boot_instant;
pub(crate) mod client;
mod connection;
pub(crate) mod convert;
mod handshakes;
pub(crate) mod history_guard;
pub(crate) mod link;
#[cfg(not(feature = "turmoil"))]
mod listener;
pub(crate) mod peer_verifier;
pub(crate) mod quorum_acks;
pub(crate) mod rollback_guard;
pub(crate) mod server;
mod snapshot_transfers;
pub(crate) mod staleness;
pub(crate) mod tcp;
pub(crate) mod transport;

use std::time::Duration;

use mesarch_storage::log::REPLICATION_BYTES;

use crate::proposer::ENTRY_BYTES_MAX;

/// Interval between two keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the answer to a keepalive ping. The connection is closed after it.
const KEEPALIVE_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout for the next answer in a stream of appends. The time to transfer the entries of that one append at
/// [`APPEND_RATE`] is added. A slow disk answers within this timeout. Keepalive pings detect a dead
/// connection earlier.
const APPEND_DEADLINE: Duration = Duration::from_secs(10);
/// Minimum throughput that is assumed for the network and for disks, in bytes of entries per second.
///
/// A slower connection still replicates small entries, but breaks while it transfers a large one: data in the
/// socket buffers also delays the answers to keepalive pings.
pub(crate) const APPEND_RATE: u64 = 4 << 20;
/// Timeout of the receiver for the next part of a snapshot. A transfer that advances may take any time.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(15);
/// Time without a sent part after which the sender gives up a snapshot. After the last part, the receiver
/// still reads a whole window and installs the snapshot. Keepalive pings detect a dead receiver earlier.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(300);
/// Size of one part of a snapshot, in bytes.
const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// Upper bound for the metadata of all entries in one request, in bytes.
const HEADS_BYTES: usize = 1 << 20;
/// Maximum size of a message, in bytes. A replication request contains entries of up to [`REPLICATION_BYTES`]
/// in total, or a single longer entry.
const MESSAGE_BYTES_MAX: usize = ENTRY_BYTES_MAX + REPLICATION_BYTES as usize + HEADS_BYTES;
/// HTTP/2 flow control window of a stream, in bytes. The window of a connection is twice as large.
const WINDOW_BYTES: u32 = 8 << 20;
