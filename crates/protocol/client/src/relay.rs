//! Connections through a master, to servers that this machine cannot reach.
//!
//! The master only copies bytes. TLS runs from this client to the server inside them, so the server sees the
//! caller's own credential, and all protocols work unchanged.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, TryStreamExt, stream::FuturesUnordered};
use http::{Method, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::{body::Frame, client::conn::http1};
use hyper_util::rt::TokioIo;
use mesarch_security::{Connector, MachineRole, Peer, Stream};
use parking_lot::Mutex;
use tokio::{io::AsyncWriteExt, time::timeout};
use tokio_util::{
    io::{ReaderStream, StreamReader},
    task::AbortOnDropHandle,
};

use crate::{Access, http::read_reason};

/// Time without a connection after which the next relay is tried too.
const NEXT_AFTER: Duration = Duration::from_millis(250);
/// Timeout for a master to connect to the server.
const RELAYED_WITHIN: Duration = Duration::from_secs(8);
/// Size of the buffer in each direction, in bytes.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of addresses that are remembered. The one with the oldest connection is forgotten first.
const REACHED_MAX: usize = 16;

/// The masters that this client has reached directly, the latest first. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Relays(Arc<Mutex<Reached>>);

#[derive(Debug, Default)]
struct Reached {
    masters: Vec<String>,
    /// True if a loopback address of the cluster may belong to another server on this machine.
    is_loopback_remote: bool,
    /// The cluster behind a tunnel or load balancer. It can be a restored copy with the addresses and the CA
    /// of the original.
    tunneled_cluster: Option<String>,
    /// True if an address of that cluster has led directly to another cluster. No other address is then used
    /// directly.
    is_network_remote: bool,
}

impl Reached {
    fn contains(&self, address: &str) -> bool {
        self.masters.iter().any(|master| master == address)
    }
}

impl Relays {
    /// Returns the first connection to `address`: the direct one, or one through a master.
    pub(crate) async fn connect(
        &self,
        access: &Access,
        connector: &Connector,
        address: &str,
    ) -> io::Result<(Stream, Peer)> {
        let direct = async {
            if self.is_remote(address) {
                return Err(io::Error::other("the address is local to another machine"));
            }
            let connection = connector.connect(address).await?;
            if connector.role() == MachineRole::Master {
                self.check_cluster(access, address).await?;
                self.reached(address);
            }
            Ok(connection)
        };
        let mut attempts = FuturesUnordered::new();
        let mut tried = Vec::new();
        attempts.push(direct.map(|result| (None, result)).boxed());
        let mut direct_error = None;
        let mut relay_error = None;
        loop {
            match timeout(NEXT_AFTER, attempts.next()).await {
                Ok(Some((_, Ok(connection)))) => return Ok(connection),
                Ok(Some((None, Err(error)))) => direct_error = Some(error),
                Ok(Some((Some(master), Err(error)))) => {
                    relay_error = Some(format!("through {master}: {error}"))
                }
                Ok(None) => return Err(combined(direct_error, relay_error)),
                Err(_) => {}
            }
            if let Some(master) = self.next(address, &tried) {
                tried.push(master.clone());
                let relayed = async move {
                    let connect =
                        async { connector.connect_over(relay(access, &master, address).await?).await };
                    let result = timeout(RELAYED_WITHIN, connect).await.map_err(io::Error::from).flatten();
                    (Some(master), result)
                };
                attempts.push(relayed.boxed());
            }
        }
    }

    /// Records that a master of `cluster` has answered at an address that no member has.
    ///
    /// Without TLS, connections to loopback addresses then use only relays. A client at the end of a tunnel
    /// would otherwise change a local cluster that has the same addresses.
    pub(crate) fn found_tunnel(&self, cluster: Option<&str>, uses_tls: bool) {
        let mut reached = self.0.lock();
        reached.is_loopback_remote |= !uses_tls;
        reached.tunneled_cluster = cluster.map(str::to_owned);
    }

    /// Fails if a new address leads to a master of another cluster than the tunnel does.
    async fn check_cluster(&self, access: &Access, address: &str) -> io::Result<()> {
        let expected = {
            let reached = self.0.lock();
            reached.tunneled_cluster.clone().filter(|_| !reached.contains(address))
        };
        let Some(expected) = expected else { return Ok(()) };
        if access.cluster_at(address).await.is_none_or(|found| found == expected) {
            return Ok(());
        }
        self.0.lock().is_network_remote = true;
        Err(io::Error::other("from this machine, the address leads to another cluster"))
    }

    fn is_remote(&self, address: &str) -> bool {
        let is_loopback = address.starts_with("localhost:")
            || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
        let reached = self.0.lock();
        let is_in_remote_network = reached.is_network_remote || reached.is_loopback_remote && is_loopback;
        is_in_remote_network && !reached.contains(address)
    }

    fn reached(&self, master: &str) {
        let reached = &mut self.0.lock().masters;
        reached.retain(|known| known != master);
        reached.insert(0, master.to_owned());
        reached.truncate(REACHED_MAX);
    }

    /// Returns the next master to ask. A master that was reached before is down now, and its failure must be
    /// known at once.
    fn next(&self, address: &str, tried: &[String]) -> Option<String> {
        let reached = self.0.lock();
        let is_direct = reached.contains(address);
        reached.masters.iter().find(|master| !is_direct && !tried.contains(master)).cloned()
    }
}

/// Keeps the direct error as it is if callers must recognize it.
fn combined(direct: Option<io::Error>, relayed: Option<String>) -> io::Error {
    let direct = direct.unwrap_or_else(|| io::ErrorKind::NotConnected.into());
    match relayed {
        Some(relayed) if !mesarch_security::is_untrusted(&direct) => {
            io::Error::new(direct.kind(), format!("{direct}; {relayed}"))
        }
        _ => direct,
    }
}

/// Asks `master` for a stream to `address`. The bodies of the request and of the response are its two
/// directions.
async fn relay(access: &Access, master: &str, address: &str) -> io::Result<Stream> {
    let (stream, _) = access.connector(MachineRole::Master).connect(master).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let (outgoing, mut incoming) = tokio::io::split(far);
    let body = StreamBody::new(ReaderStream::with_capacity(outgoing, BUFFER_BYTES).map_ok(Frame::data));
    let mut request = http::Request::builder().method(Method::POST).uri("/v1/relay");
    request = request.header(header::HOST, master).header("mesarch-relay-to", address);
    if let Some(credential) = access.authorization(None) {
        request = request.header(header::AUTHORIZATION, credential);
    }
    let request = request.body(body).map_err(io::Error::other)?;
    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::OK {
        return Err(io::Error::other(read_reason(response).await));
    }
    // The master ends the response when the request ends, which happens when the caller drops the stream.
    tokio::spawn(async move {
        let mut received =
            StreamReader::new(response.into_body().into_data_stream().map_err(io::Error::other));
        // The caller learns of a failure by the end of the stream.
        let _ = tokio::io::copy_buf(&mut received, &mut incoming).await;
        let _ = incoming.shutdown().await;
        drop(connection);
    });
    Ok(Box::new(near))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn behind_a_tunnel_without_tls_a_local_server_with_the_leaders_address_is_not_used() {
        let local = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let members = [local.local_addr().unwrap().to_string()];
        let access = Access::default().with_relays();
        let connects = async |access: &Access| {
            access.open(&access.connector(MachineRole::Agent), &members[0]).await.is_ok()
        };
        access.listed(&members[0], &members, None);
        assert!(connects(&access).await);
        access.listed("127.0.0.1:6000", &members, None);
        assert!(!connects(&access).await);
        let by_name = members[0].replace("127.0.0.1", "localhost");
        assert!(access.open(&access.connector(MachineRole::Agent), &by_name).await.is_err());
    }

    #[tokio::test]
    async fn the_original_is_not_used_if_the_tunnel_leads_to_a_restored_copy() {
        let original = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = original.local_addr().unwrap().to_string();
        let _server = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok((stream, _)) = original.accept().await {
                let answer =
                    async |_| http::Response::builder().header("mesarch-cluster", "c/1").body(String::new());
                let connection = hyper::server::conn::http1::Builder::new();
                tokio::spawn(
                    connection.serve_connection(TokioIo::new(stream), hyper::service::service_fn(answer)),
                );
            }
        }));
        for (tunneled, is_used) in [("c/1", true), ("c/2", false)] {
            let access = Access::default();
            let relays = Relays::default();
            relays.found_tunnel(Some(tunneled), true);
            for role in [MachineRole::Master, MachineRole::Agent] {
                assert_eq!(relays.connect(&access, &access.connector(role), &address).await.is_ok(), is_used);
            }
        }
    }
}
