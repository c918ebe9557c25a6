//! Prevents that a master which has lost its disk creates a second cluster.
//!
//! Such a master knows no other master and has no certificate, so it cannot ask anybody. But the members of
//! its cluster keep connecting to its Raft address: the leader to replicate, the others to hold elections. A
//! new master therefore listens for a while before it creates a cluster.

use std::{net::IpAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use mesarch_security::MachineRole;
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

/// First bytes of a connection from a master without TLS.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// Number of bytes of a connection that are examined. The first message of a TLS client is shorter.
const GREETING_BYTES_MAX: usize = 4096;
/// Maximum number of connections that are examined at the same time. Further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 64;
/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Returns the address of a master that connects to `listener` within `wait`.
pub(crate) async fn calling_master(listener: &TcpListener, wait: Duration) -> Option<IpAddr> {
    let mut connections = FuturesUnordered::new();
    let first_master = async {
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, from)) => connections.push(async move { is_master(stream).await.then_some(from.ip()) }),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Some(found) = connections.next() => if let Some(address) = found {
                    return address;
                },
            }
        }
    };
    timeout(wait, first_master).await.ok()
}

/// Tells masters from port scanners and health checks. A master that uses TLS names the role that it expects
/// in plain text.
async fn is_master(mut stream: TcpStream) -> bool {
    let role = MachineRole::Master.dns_name().as_bytes();
    let mut greeting = Vec::with_capacity(GREETING_BYTES_MAX);
    while greeting.len() < GREETING_BYTES_MAX && matches!(stream.read_buf(&mut greeting).await, Ok(1..)) {
        if greeting.starts_with(HTTP2_PREFACE) || greeting.windows(role.len()).any(|part| part == role) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn only_masters_prevent_a_new_cluster() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let send = async |bytes: &[u8]| {
            let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            stream
        };
        let _strangers = (send(b"").await, send(b"GET /health HTTP/1.1\r\n\r\n").await);
        assert_eq!(calling_master(&listener, Duration::from_millis(100)).await, None);
        let _connections = (send(b"").await, send(HTTP2_PREFACE).await);
        assert!(calling_master(&listener, Duration::from_secs(60)).await.is_some());
    }
}
