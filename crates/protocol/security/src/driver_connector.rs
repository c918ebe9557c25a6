//! TLS for the connections that a master opens to the native drivers of schedulers.

use std::{io, net::IpAddr, sync::Arc};

use rustls::ClientConfig;
use tokio_rustls::TlsConnector;

use crate::{
    Authority, CertificateError, Io, Stream,
    identity::certified,
    key::{certificates, generate_key},
    verifier::driver_client_config,
};

/// Connects to drivers with a key and a certificate that have no rights in the cluster. Any client chooses
/// where such a connection goes, so it must not use the master's own key. A driver can still require a
/// certificate of the cluster's CA.
#[derive(Clone, Debug)]
pub struct DriverConnector(Arc<ClientConfig>);

impl DriverConnector {
    /// Creates a key, and certifies it for the master's `names`. `cross` has the cross certificates of the CA
    /// in PEM format.
    ///
    /// # Errors
    /// Fails if the system has no random numbers, or `cross` is damaged.
    pub fn new(authority: &Authority, cross: &str, names: &[String]) -> Result<Self, CertificateError> {
        let key = generate_key().map_err(CertificateError::of)?;
        let chain = certificates(&(authority.issue_without_role(&key, names)? + cross))?;
        Ok(Self(driver_client_config(certified(&key, chain)?)))
    }

    /// Begins TLS on a connection to the driver at `address`. The driver proves no identity. The caller must
    /// set a deadline.
    ///
    /// # Errors
    /// Fails if the connection breaks or the handshake fails.
    pub async fn connect(&self, stream: impl Io + 'static, address: IpAddr) -> io::Result<Stream> {
        Ok(Box::new(TlsConnector::from(self.0.clone()).connect(address.into(), stream).await?))
    }
}
