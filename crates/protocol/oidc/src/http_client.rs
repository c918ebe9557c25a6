//! Requests to a provider. `mesarch_security::Connector` does not fit: it trusts only the machines of the
//! cluster.

use std::{error::Error, io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mesarch_security::Stream;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{net::TcpStream, sync::OnceCell, time::timeout};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use url::{Host, Position, Url, form_urlencoded};

/// Timeout for one request, from the name lookup to the last byte.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Maximum length of a URL, in bytes.
const URL_BYTES_MAX: usize = 512;
/// Maximum length of a provider's text in an error, in characters.
const QUOTED_CHARS_MAX: usize = 200;

type AnyError = Box<dyn Error + Send + Sync>;

/// Reason why a provider has not given what was requested.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    /// The provider cannot be reached, or its response is unusable.
    #[error("cannot use {url}: {reason}")]
    Failed {
        /// The address of the request.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The provider has answered with an error of OAuth.
    #[error("the provider refuses with {code}: {description}")]
    Refused {
        /// The code, such as `invalid_grant`.
        code: String,
        /// The provider's explanation; may be empty.
        description: String,
    },
}

impl ProviderError {
    pub(crate) fn failed(url: &str, reason: &str) -> Self {
        Self::Failed { url: url.to_owned(), reason: quoted(reason) }
    }

    /// Creates [`Self::Refused`] with texts that are safe to print.
    pub fn refused(code: &str, description: &str) -> Self {
        Self::Refused { code: quoted(code), description: quoted(description) }
    }
}

fn quoted(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(QUOTED_CHARS_MAX).collect()
}

/// Parses an address to which codes or keys may be entrusted.
///
/// # Errors
/// The text says what the address must be.
pub fn check_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| match (url.scheme(), url.host()) {
        ("https", _) => true,
        ("http", Some(Host::Domain(name))) => name == "localhost",
        ("http", Some(Host::Ipv4(address))) => address.is_loopback(),
        ("http", Some(Host::Ipv6(address))) => address.is_loopback(),
        _ => false,
    };
    let is_plain = text.len() <= URL_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
    let url = Url::parse(text).ok().filter(|url| is_plain && is_secure(url));
    url.ok_or_else(|| {
        format!("must be an https:// URL of at most {URL_BYTES_MAX} bytes; http:// only on loopback")
    })
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: String,
    #[serde(default)]
    error_description: String,
}

pub(crate) struct HttpClient {
    /// In PEM format; `None` for the CAs of the operating system.
    ca: Option<String>,
    tls: OnceCell<TlsConnector>,
}

impl HttpClient {
    pub(crate) fn new(ca: Option<String>) -> Self {
        Self { ca, tls: OnceCell::new() }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, url: &Url) -> Result<T, ProviderError> {
        self.request(Method::GET, url, String::new()).await
    }

    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        url: &Url,
        form: &[(&str, &str)],
    ) -> Result<T, ProviderError> {
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        self.request(Method::POST, url, body).await
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        url: &Url,
        body: String,
    ) -> Result<T, ProviderError> {
        let failed = |reason: String| ProviderError::failed(url.as_str(), &reason);
        let (status, body) = match timeout(ANSWER_WITHIN, self.send(method, url, body)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(failed(error.to_string())),
            Err(_) => return Err(failed(format!("no answer in {} s", ANSWER_WITHIN.as_secs()))),
        };
        if status == StatusCode::OK {
            return serde_json::from_slice(&body)
                .map_err(|error| failed(format!("unexpected response: {error}")));
        }
        match serde_json::from_slice::<ErrorResponse>(&body) {
            Ok(response) if status.is_client_error() => {
                Err(ProviderError::refused(&response.error, &response.error_description))
            }
            _ => Err(failed(format!("status {status}"))),
        }
    }

    async fn send(&self, method: Method, url: &Url, body: String) -> Result<(StatusCode, Bytes), AnyError> {
        let stream = self.connect(url).await?;
        let (mut sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let request = Request::builder()
            .method(method)
            .uri(&url[Position::BeforePath..Position::AfterQuery])
            .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
            .header(header::USER_AGENT, "mesarch")
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Full::new(Bytes::from(body)))?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?;
        Ok((status, body.to_bytes()))
    }

    async fn connect(&self, url: &Url) -> io::Result<Stream> {
        let host = url.host_str().unwrap_or_default();
        let address = format!("{host}:{}", url.port_or_known_default().unwrap_or_default());
        let addresses = mesarch_security::resolve(&address).await?;
        let stream = TcpStream::connect(addresses.as_slice()).await?;
        if url.scheme() == "http" {
            return Ok(Box::new(stream));
        }
        let name =
            ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        let connector = self.tls.get_or_try_init(|| tls_connector(self.ca.clone())).await?;
        Ok(Box::new(connector.connect(name, stream).await?))
    }
}

async fn tls_connector(ca: Option<String>) -> io::Result<TlsConnector> {
    let certificates: Vec<CertificateDer<'static>> = match ca {
        Some(pem) => CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect(),
        None => tokio::task::spawn_blocking(|| rustls_native_certs::load_native_certs().certs).await?,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(io::Error::other(
            "found no certificate of a CA; install ca-certificates, or check --provider-ca",
        ));
    }
    #[expect(
        deprecated,
        reason = "only aws-lc-rs has post-quantum key exchange, and it takes minutes to build"
    )]
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_works_without_tls() {
        for url in ["https://example.org/realm", "http://localhost:1", "http://127.0.0.1", "http://[::1]"] {
            assert!(check_url(url).is_ok(), "{url}");
        }
        for url in [
            "http://example.org",
            "http://10.0.0.1",
            "http://localhost@example.org",
            "file:///a",
            "https://a/\n",
        ] {
            assert!(check_url(url).is_err(), "{url}");
        }
    }
}
