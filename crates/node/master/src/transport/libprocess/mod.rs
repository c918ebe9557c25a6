//! Serves schedulers that use Mesos' native driver. Each message becomes the call of the v1 API that
//! [`crate::scheduler`] executes.
//!
//! The driver sends its messages on one connection to the client port, and listens for ours at the address in
//! its pid. Three facts shape this module:
//!
//! - **The pid proves nothing.** Credentials and subscriptions therefore belong to the connection on which
//!   they were made. The master connects back only to the address from which a connection comes, or to
//!   networks that the operator has permitted.
//! - **The driver reads no responses, and repeats only its subscription.** A message therefore waits where an
//!   HTTP call would be refused, and a launch that fails gets a status update.
//! - **The driver ignores a broken connection, and aborts at any error message.** The leader sends one when a
//!   subscription ends for good. It sends none when the leadership ends, because the driver then follows its
//!   detector.
//!
//! Each [`connection`] has one task, and one link back to the driver. The limits of the client port therefore
//! apply to both, except for about 30 s after the connection has closed. Links that repeat an error count
//! against [`LINGERING_LINKS_MAX`].

mod authentication;
mod connection;
mod driver;
mod session;

use std::{
    fmt::Display,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use ipnet::IpNet;
use mesarch_http_server::node_api::endpoints::empty;
use mesarch_http_server::{BodyError, Caller, Client, ConnectionTimeouts, RequestContext, refusal};
use mesarch_libprocess::{Envelope, InvalidEnvelope, Link, Pid};
use mesarch_security::DriverConnector;

use crate::{
    context::ServerContext,
    security::{SecurityError, own_names},
};
use connection::Mailbox;

/// Start of the paths of all messages for a master.
pub(crate) const PATH_PREFIX: &str = "/master/mesos.";
/// Maximum number of links that outlast a connection without a subscription, or that repeat an error.
pub(crate) const LINGERING_LINKS_MAX: usize = 16;

/// Reason why a message is refused and its connection is closed.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("native drivers are off; start all masters with --native-schedulers")]
    Off,
    #[error(transparent)]
    Envelope(#[from] InvalidEnvelope),
    #[error(
        "the driver listens at {0}, but connects from another address; set its LIBPROCESS_IP to that address, or add its network to \
         --native-scheduler-networks"
    )]
    ForeignAddress(SocketAddr),
    #[error("all senders on one connection must have the same address")]
    SecondAddress,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the connection is being closed")]
    Closed,
    #[error("this master does not know the CA of its cluster yet")]
    NoAuthority,
    #[error(transparent)]
    Certificate(#[from] SecurityError),
}

/// Handles one request below [`PATH_PREFIX`]. The response only says that the message is queued.
pub(crate) async fn answer(
    server: &Arc<ServerContext>,
    request: Request<Incoming>,
    timeouts: Arc<ConnectionTimeouts>,
    context: RequestContext,
) -> Response<Body> {
    let address = context.client.address;
    let Err(error) = receive(server, request, timeouts, context).await else {
        return empty(StatusCode::ACCEPTED);
    };

    let (status, warning) = match &error {
        Refusal::Off => (StatusCode::NOT_IMPLEMENTED, "refused a native driver"),
        Refusal::ForeignAddress(_) => (StatusCode::FORBIDDEN, "refused the address of a native driver"),
        Refusal::Body(error) => (error.status(), "cannot read a message of a native driver"),
        Refusal::NoAuthority | Refusal::Certificate(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "cannot connect to a native driver")
        }
        _ => (StatusCode::BAD_REQUEST, "refused a message of a native driver"),
    };
    warn(server, warning, address, &error);

    let mut response = refusal(status, &error.to_string());
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn receive(
    server: &Arc<ServerContext>,
    request: Request<Incoming>,
    timeouts: Arc<ConnectionTimeouts>,
    context: RequestContext,
) -> Result<(), Refusal> {
    if !server.options.native_schedulers {
        return Err(Refusal::Off);
    }

    let envelope = Envelope::of(&request)?;
    let client = &context.client;
    let address = envelope.from.address();
    if !may_connect(address.ip(), client.address, &server.options.native_scheduler_networks) {
        return Err(Refusal::ForeignAddress(address));
    }

    let mailbox = mailbox_of(server, client, timeouts, address)?;
    if mailbox.address() != address {
        return Err(Refusal::SecondAddress);
    }

    let (head, body) = request.into_parts();
    let body =
        context.bodies.read(&head.headers, body).await.inspect_err(|error| mailbox.record_failure(error))?;
    mailbox.deliver(envelope, context.caller, body).await.ok_or(Refusal::Closed)
}

/// Returns the mailbox of a connection. Its first message opens it, for the drivers at `address`.
fn mailbox_of(
    server: &Arc<ServerContext>,
    client: &Client,
    timeouts: Arc<ConnectionTimeouts>,
    address: SocketAddr,
) -> Result<Mailbox, Refusal> {
    let mut extensions = client.extensions.lock();
    if let Some(mailbox) = extensions.get::<Mailbox>() {
        return Ok(mailbox.clone());
    }

    let local = client.local.unwrap_or(server.local_address);
    let tls = if client.peer.is_encrypted { Some(driver_connector(server)?) } else { None };
    let link = Link::new(own_pid(server.identity.address(), local), address, tls);
    Ok(extensions.get_or_insert(Mailbox::open(server.clone(), client, timeouts, link)).clone())
}

fn driver_connector(server: &ServerContext) -> Result<DriverConnector, Refusal> {
    let stored = server.handles.security.borrow().authority.clone().ok_or(Refusal::NoAuthority)?;
    let authority = server.keys.authority(&stored)?;
    let names = own_names(&server.options, server.identity.address());
    Ok(DriverConnector::new(&authority, &stored.cross.concat(), &names).map_err(SecurityError::from)?)
}

/// Returns the credential that the sender of a message has proved on its connection.
pub(crate) fn proved_credential(client: &Client, headers: &HeaderMap) -> Option<HeaderValue> {
    client.extensions.lock().get::<Mailbox>()?.credentials().of(&Envelope::sender(headers).ok()?)
}

/// Returns the caller for which a scheduler has proved this credential on the connection.
pub(crate) fn proved_caller(client: &Client, credential: &[u8]) -> Option<Arc<Caller>> {
    client.extensions.lock().get::<Mailbox>()?.credentials().caller(credential)
}

/// Returns true if a message from `source` may make this master connect to `target`. Without this rule, a
/// stranger could send requests from the master's address to any machine.
fn may_connect(target: IpAddr, source: IpAddr, permitted: &[IpNet]) -> bool {
    // A program on this machine connects from 127.0.0.1, whichever loopback address it listens at.
    let is_same_machine = target == source || target.is_loopback() && source.is_loopback();
    is_same_machine || permitted.iter().any(|network| network.contains(&target))
}

/// Returns the pid under which a driver knows this master. The driver ignores all other senders.
///
/// `local` is the address at which the driver's connection has arrived. Behind NAT, only the advertised
/// address is right. If that is a name, the driver or its detector has resolved it.
fn own_pid(advertised: &str, local: SocketAddr) -> Pid {
    let local = SocketAddr::new(local.ip().to_canonical(), local.port());
    let address = if local.ip().is_loopback() { local } else { advertised.parse().unwrap_or(local) };
    Pid::of_master(address)
}

/// Logs a problem that cannot be reported to the driver. Warnings are throttled, because drivers repeat their
/// subscriptions, and unauthenticated clients can send any number of messages.
fn warn(server: &ServerContext, text: &'static str, driver: impl Display, reason: impl Display) {
    if server.log_throttle.admit(text) {
        tracing::warn!(%driver, %reason, "{text}");
    } else {
        tracing::debug!(%driver, %reason, "{text}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_connect_only_to_the_sender_and_to_permitted_networks() {
        let permitted = ["10.1.0.0/16".parse().unwrap()];
        for (target, source, is_allowed) in [
            ("10.0.0.9", "10.0.0.9", true),
            ("10.0.0.8", "10.0.0.9", false),
            ("10.1.0.8", "10.0.0.9", true),
            ("10.0.0.8", "10.1.0.9", false),
            ("127.0.0.1", "10.0.0.9", false),
            ("10.0.0.8", "127.0.0.1", false),
            ("127.0.1.1", "127.0.0.1", true),
        ] {
            let found = may_connect(target.parse().unwrap(), source.parse().unwrap(), &permitted);
            assert_eq!(found, is_allowed, "{target} for {source}");
        }
    }

    #[test]
    fn the_master_sends_from_the_address_that_the_driver_has_used() {
        for (advertised, local, pid) in [
            ("192.0.2.1:5050", "172.17.0.2:5050", "master@192.0.2.1:5050"),
            ("m1.example.com:5050", "[::ffff:10.0.0.1]:5050", "master@10.0.0.1:5050"),
            ("192.0.2.1:5050", "127.0.0.1:5050", "master@127.0.0.1:5050"),
        ] {
            assert_eq!(own_pid(advertised, local.parse().unwrap()).to_string(), pid);
        }
    }
}
