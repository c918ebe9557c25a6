//! TCP connections between masters: of the kernel, or of a simulated network with the feature `turmoil`.

#[cfg(not(feature = "turmoil"))]
pub(crate) use kernel::{AcceptedConnections, TcpListener, TcpStream, accept, enable_keepalive};
#[cfg(feature = "turmoil")]
pub(crate) use simulated::{AcceptedConnections, TcpListener, TcpStream, accept, enable_keepalive, timeless};

#[cfg(not(feature = "turmoil"))]
mod kernel {
    use std::io;

    use rustix::net::sockopt;
    pub(crate) use tokio::net::{TcpListener, TcpStream};

    use crate::network::KEEPALIVE_INTERVAL;
    pub(crate) use crate::network::listener::AcceptedConnections;

    /// Starts to accept connections.
    pub(crate) fn accept(listener: TcpListener) -> io::Result<AcceptedConnections> {
        AcceptedConnections::start(listener)
    }

    /// Lets the kernel probe an idle connection, so that the connection ends if the peer has forgotten it.
    pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
        Ok(sockopt::set_socket_keepalive(stream, true)?)
    }
}

#[cfg(feature = "turmoil")]
mod simulated {
    use std::io;
    use std::pin::Pin;

    use futures::{Stream, stream};
    use tonic::body::Body;
    use tonic::codegen::http::{HeaderValue, Response, header::DATE};
    use tower::util::MapResponseLayer;
    pub(crate) use turmoil::net::{TcpListener, TcpStream};

    /// Replaces the `Date` header of every response with a constant. The original header contains the time of
    /// the real clock, and its encoded length varies, so that runs with the same seed would differ.
    pub(crate) fn timeless() -> MapResponseLayer<fn(Response<Body>) -> Response<Body>> {
        MapResponseLayer::new(|mut response: Response<Body>| {
            response.headers_mut().insert(DATE, HeaderValue::from_static("never"));
            response
        })
    }

    pub(crate) type AcceptedConnections = Pin<Box<dyn Stream<Item = io::Result<TcpStream>> + Send>>;

    pub(crate) fn accept(listener: TcpListener) -> io::Result<AcceptedConnections> {
        Ok(Box::pin(stream::unfold(listener, async |listener| {
            let accepted = listener.accept().await;
            Some((accepted.map(|(stream, _)| stream), listener))
        })))
    }

    /// A simulated host resets its connections when it crashes, so no probe is needed.
    pub(crate) fn enable_keepalive(_: &TcpStream) -> io::Result<()> {
        Ok(())
    }
}
