//! TCP connections between masters: of the kernel, or of a simulated network with the feature `turmoil`.

#[cfg(not(feature = "turmoil"))]
pub(crate) use kernel::{AcceptedConnections, TcpListener, TcpStream, accept, lazily};
#[cfg(feature = "turmoil")]
pub(crate) use simulated::{AcceptedConnections, TcpListener, TcpStream, accept, lazily, timeless};

#[cfg(not(feature = "turmoil"))]
mod kernel {
    use std::io;

    pub(crate) use tokio::net::{TcpListener, TcpStream};
    use tonic::transport::{Channel, Endpoint};

    pub(crate) use crate::network::listener::AcceptedConnections;
    use crate::network::transport::Transport;

    /// Creates a channel that connects when it is first used.
    pub(crate) fn lazily(endpoint: Endpoint, transport: &Transport) -> Channel {
        endpoint.connect_with_connector_lazy(transport.connector())
    }

    /// Starts to accept connections.
    pub(crate) fn accept(listener: TcpListener) -> io::Result<AcceptedConnections> {
        AcceptedConnections::start(listener)
    }
}

#[cfg(feature = "turmoil")]
mod simulated {
    use std::io;
    use std::pin::Pin;

    use futures::{Stream, stream};
    use hyper_util::rt::TokioIo;
    use tonic::body::Body;
    use tonic::codegen::http::{HeaderValue, Response, Uri, header::DATE};
    use tonic::transport::{Channel, Endpoint};
    use tower::util::MapResponseLayer;
    pub(crate) use turmoil::net::{TcpListener, TcpStream};

    use crate::network::{CONNECT_DEADLINE, transport::Transport};

    pub(crate) fn lazily(endpoint: Endpoint, _: &Transport) -> Channel {
        endpoint.connect_timeout(CONNECT_DEADLINE).connect_with_connector_lazy(tower::service_fn(
            async |uri: Uri| {
                let address = uri.authority().map(ToString::to_string).unwrap_or_default();
                TcpStream::connect(address).await.map(TokioIo::new)
            },
        ))
    }

    /// Replaces the `Date` header of every response with a constant. The original header contains the time of the real
    /// clock, and its encoded length varies, so that runs with the same seed would differ.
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
}
