//! Requests from this master to the leader and to agents. With security, the master's certificate identifies
//! it.

use std::io;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use mesarch_security::{Connector, MachineRole};
use tokio_util::task::AbortOnDropHandle;

use super::MasterKeys;

/// Maximum size of a response that is read into memory, in bytes.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum length of an error text of the other machine, in characters.
const REASON_CHARS_MAX: usize = 1000;

/// An HTTP/1.1 connection. Dropping it closes the socket. Callers limit the time of each step.
pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    address: String,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    pub(crate) async fn open(keys: &MasterKeys, role: MachineRole, address: &str) -> io::Result<Self> {
        let connector = keys.identity.as_ref().map(|identity| Connector::of_machine(identity, keys.mode));
        let (stream, _) = connector.unwrap_or_default().to(role).connect(address).await?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        Ok(Self {
            sender,
            address: address.to_owned(),
            _driver: AbortOnDropHandle::new(tokio::spawn(driver)),
        })
    }

    /// Sends a POST request, or a GET request if there is no body. Returns when the head of the response has
    /// arrived.
    pub(crate) async fn send(
        &mut self,
        path: &str,
        headers: HeaderMap,
        body: Option<Bytes>,
    ) -> io::Result<Response<Incoming>> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let request = Request::builder().method(method).uri(path).header(header::HOST, &self.address);
        let mut request = request.body(Full::new(body.unwrap_or_default())).map_err(io::Error::other)?;
        request.headers_mut().extend(headers);
        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Same as [`Self::send`], and reads the whole response.
    pub(crate) async fn exchange(
        &mut self,
        path: &str,
        headers: HeaderMap,
        body: Option<Bytes>,
    ) -> io::Result<Response<Bytes>> {
        read(self.send(path, headers, body).await?).await
    }
}

pub(crate) async fn read(response: Response<Incoming>) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// Returns the text of an error response.
pub(crate) fn reason(response: &Response<Bytes>) -> String {
    let text: String =
        String::from_utf8_lossy(response.body()).trim().chars().take(REASON_CHARS_MAX).collect();
    if text.is_empty() { response.status().to_string() } else { text }
}
