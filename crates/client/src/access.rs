//! TLS and credentials of a client.

use std::{path::Path, time::Duration};

use futures::future::join_all;
use http::HeaderValue;
use mesarch_security::{Connector, Credential, FileError, Identity, MachineRole, SecurityMode, Trust};
use tonic::{
    Request, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

use crate::OperatorError;
use crate::http::{CONNECT_MAX, HANDSHAKE_MAX};

/// Maximum time for which [`resolve_ahead`] waits.
pub(crate) const RESOLVE_WITHIN: Duration = Duration::from_secs(7);

/// Resolves the names in `addresses` (`host:port`), all at once, so that later connections do not wait for DNS. Call this before
/// a short timeout starts. The connections report errors.
pub async fn resolve_ahead(addresses: &[&str]) {
    let lookups = join_all(addresses.iter().map(|address| mesarch_security::resolve(address)));
    drop(tokio::time::timeout(RESOLVE_WITHIN, lookups).await);
}

/// A gRPC connection whose calls have the credential.
pub type GrpcChannel = InterceptedService<Channel, AddCredential>;

/// The way in which a client connects to masters and agents, and proves its identity. Cheap to clone.
///
/// The default has no TLS and no credential, for clusters that run with `--insecure`.
/// [`master_discovery::resolve`](crate::master_discovery::resolve) reads the access from the user's configuration.
#[derive(Clone, Debug, Default)]
pub struct Access {
    connector: Connector,
    credential: Option<Credential>,
}

impl Access {
    /// Uses TLS with the servers of a cluster's CA. The credential is never sent to another server.
    pub fn new(trust: &Trust, credential: Option<Credential>) -> Self {
        Self { connector: Connector::trusting(trust), credential }
    }

    /// Uses the key of a master, which is in the folder `security` of its data directory. Such a client may do
    /// everything, so an operator can replace a lost token of the administrator.
    ///
    /// # Errors
    /// Fails if the folder cannot be read, or has no certificate.
    pub fn of_master(dir: &Path) -> Result<Self, FileError> {
        if !Identity::exists(dir) {
            return Err(FileError::at(dir)("cannot read the certificates of a master here"));
        }
        let identity = Identity::open(dir, MachineRole::Master)?;
        Ok(Self { connector: Connector::of_machine(&identity, SecurityMode::Required), credential: None })
    }

    /// Returns true if connections use TLS.
    pub fn uses_tls(&self) -> bool {
        self.connector.uses_tls()
    }

    /// The connector for servers of this role.
    pub fn connector(&self, role: MachineRole) -> Connector {
        self.connector.clone().to(role).connect_timeout(CONNECT_MAX).handshake_timeout(HANDSHAKE_MAX)
    }

    /// The credential, if there is one.
    pub fn credential(&self) -> Option<&Credential> {
        self.credential.as_ref()
    }

    /// Connects to a master for gRPC. The URI of `endpoint` must begin with `http://`, also for TLS.
    ///
    /// # Errors
    /// Fails if the master cannot be reached, or is not trusted.
    pub async fn channel(&self, endpoint: &Endpoint) -> Result<GrpcChannel, tonic::transport::Error> {
        let channel = endpoint.connect_with_connector(self.connector(MachineRole::Master)).await?;
        Ok(self.with_credential(channel))
    }

    /// Connects to the master at `host:port` for gRPC.
    ///
    /// # Errors
    /// Fails if the master cannot be reached, or is not trusted.
    pub async fn connect(&self, address: &str) -> Result<GrpcChannel, OperatorError> {
        let connect = async { self.channel(&endpoint(address)?).await };
        connect.await.map_err(|source| OperatorError::Connect { address: address.to_owned(), source })
    }

    /// Like [`Access::channel`], for an agent. Connects at the first call, and again after an error.
    pub fn agent_channel(&self, endpoint: &Endpoint) -> GrpcChannel {
        self.with_credential(endpoint.connect_with_connector_lazy(self.connector(MachineRole::Agent)))
    }

    fn with_credential(&self, channel: Channel) -> GrpcChannel {
        InterceptedService::new(channel, AddCredential(self.credential.as_ref().map(|it| it.header(None))))
    }
}

/// Returns the gRPC endpoint of the node at `host:port`. Its [`Connector`] decides whether it uses TLS.
///
/// # Errors
/// Fails if the text is no address.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Endpoint::from_shared(format!("http://{address}"))
}

/// Connects to the node at `host:port` for gRPC, without the credential of a user.
///
/// # Errors
/// Fails if the node cannot be reached, or is not trusted.
pub async fn dial(connector: &Connector, address: &str) -> Result<Channel, tonic::transport::Error> {
    endpoint(address)?.connect_with_connector(connector.clone()).await
}

/// Adds the header `Authorization` to gRPC calls.
#[derive(Clone, Debug)]
pub struct AddCredential(Option<HeaderValue>);

impl Interceptor for AddCredential {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.0 {
            request.metadata_mut().as_mut().insert(http::header::AUTHORIZATION, header.clone());
        }
        Ok(request)
    }
}
