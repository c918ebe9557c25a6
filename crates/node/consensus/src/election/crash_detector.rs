//! Detects within milliseconds that the process of a member has ended.
//!
//! A node keeps an idle TCP connection to each member. When the member's process is killed, its kernel closes
//! the connection at once (`network/listener.rs`). The node then connects again. A *refused* connection is a
//! sign that the process has ended, because a running master keeps its listener open until its Raft has
//! ended.
//!
//! A firewall can refuse connections too. The sign is therefore ignored if the member still sends heartbeats,
//! and a leader is replaced early only if each voter of a quorum has seen the sign itself. A dead host or a
//! network partition refuses no connection. In these cases, the election timeouts apply.

use std::io;
use std::time::Duration;

use mesarch_types::backoff::doubled;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use super::{Election, monotonic_now};
use crate::network::link::Link;
use crate::network::tcp::TcpStream;

/// Pause after a failed connection. Also the maximum pause between connections that end at once.
const PAUSE: Duration = Duration::from_millis(100);
/// Initial pause between connections that end at once.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// Watches the process of `node` until the future is dropped.
///
/// When a process is killed, its sockets close one after the other, and the listener may be the last. A new
/// connection then ends at once, and the next one is refused. If connections end at once for another reason,
/// the pauses between them grow up to [`PAUSE`].
pub(super) async fn watch(election: &Election, node: u64, link: &Link) {
    let mut pause = Duration::ZERO;
    loop {
        let connected = link.connect_tcp().await;
        let is_refused =
            connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        election.send_modify(|state| {
            if is_refused {
                state.peers.refused(node, monotonic_now())
            } else {
                state.peers.not_refused(node)
            }
        });
        let Ok(stream) = connected else {
            sleep(PAUSE).await;
            continue;
        };

        let began = Instant::now();
        hold(stream).await;

        if began.elapsed() > PAUSE {
            pause = Duration::ZERO;
        }
        // Skip a pause of zero, because even the shortest sleep takes a millisecond.
        if !pause.is_zero() {
            sleep(pause).await;
        }
        pause = doubled(pause, PAUSE).max(FIRST_PAUSE);
    }
}

/// Reads and discards data until the connection ends. The member may send data first (HTTP/2 settings).
async fn hold(mut stream: TcpStream) {
    let mut ignored = [0; 256];
    while matches!(stream.read(&mut ignored).await, Ok(count) if count > 0) {}
}
