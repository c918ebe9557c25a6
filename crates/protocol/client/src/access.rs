//! TLS and credentials of a client.

use std::{io, path::Path, sync::Arc, time::Duration};

use futures::future::join_all;
use http::{HeaderValue, Uri};
use hyper_util::rt::TokioIo;
use mesarch_security::{
    Connector, Credential, FileError, Fingerprint, Identity, MachineRole, Peer, SecurityMode, Stream, Trust,
};
use tokio::sync::OnceCell;
use tonic::{
    Request, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tower::util::BoxService;

use crate::OperatorError;
use crate::config::TokenSource;
use crate::http::{CONNECT_MAX, HANDSHAKE_MAX};
use crate::relay::Relays;

/// Maximum time for which [`resolve_ahead`] waits.
pub(crate) const RESOLVE_WITHIN: Duration = Duration::from_secs(7);

/// Time without data after which a connection to an agent is probed. A master that relays the connection may
/// have frozen, and another one can replace it.
const AGENT_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the answer to such a probe.
const AGENT_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);

/// Resolves the names in `addresses` (`host:port`), all at once, so that later connections do not wait for
/// DNS. Call this before a short timeout starts. The connections report errors.
pub async fn resolve_ahead(addresses: &[&str]) {
    let lookups = join_all(addresses.iter().map(|address| mesarch_security::resolve(address)));
    drop(tokio::time::timeout(RESOLVE_WITHIN, lookups).await);
}

/// A gRPC connection whose calls have the credential.
pub type GrpcChannel = InterceptedService<Channel, AddCredential>;

/// The way in which a client connects to masters and agents, and proves its identity. Cheap to clone.
///
/// The default has no TLS and no credential, for clusters that run with `--insecure`.
/// [`master_discovery::resolve`](crate::master_discovery::resolve) reads the access from the user's
/// configuration.
#[derive(Clone, Debug, Default)]
pub struct Access {
    connector: Connector,
    credential: Option<Credential>,
    token_source: Option<Arc<TokenSource>>,
    relays: Option<Relays>,
    /// The key that every agent must prove.
    agent_key: Option<Fingerprint>,
}

impl Access {
    /// Uses TLS with the servers of a cluster's CA. The credential is never sent to another server.
    pub fn new(trust: &Trust, credential: Option<Credential>) -> Self {
        Self { connector: Connector::trusting(trust), credential, ..Self::default() }
    }

    /// Uses the key of a master, which is in the folder `security` of its data directory. Such a client may
    /// do everything, so an operator can replace a lost token of the administrator.
    ///
    /// # Errors
    /// Fails if the folder cannot be read, or has no certificate.
    pub fn of_master(dir: &Path) -> Result<Self, FileError> {
        if !Identity::exists(dir) {
            return Err(FileError::at(dir)("cannot read the certificates of a master here"));
        }
        let identity = Identity::open(dir, MachineRole::Master)?;
        Ok(Self { connector: Connector::of_machine(&identity, SecurityMode::Required), ..Self::default() })
    }

    /// Lets masters relay the connections to those masters and agents that this machine cannot reach, as
    /// behind a load balancer or an SSH tunnel. One reachable master is then enough.
    pub fn with_relays(self) -> Self {
        Self { relays: Some(Relays::default()), ..self }
    }

    pub(crate) fn with_token_source(self, source: TokenSource) -> Self {
        Self { token_source: Some(Arc::new(source)), ..self }
    }

    /// Returns this access with the token that its file has now, or unchanged if the file cannot be used.
    pub(crate) fn reloaded(&self) -> Self {
        let present = self.token_source.as_ref().and_then(|source| source.read());
        Self { credential: present.or_else(|| self.credential.clone()), ..self.clone() }
    }

    /// Accepts only the agent of this task. Another agent may answer at the address that it has reported, and
    /// commands for the task would then run in a container there.
    pub fn to_agent_of(&self, task: &mesarch_proto::cluster::Task) -> Self {
        let agent_key = Fingerprint::from_hex(&task.agent_key);
        Self { agent_key, ..self.clone() }
    }

    /// Records the members and the cluster that the master at `address` has named.
    pub(crate) fn listed(&self, address: &str, members: &[String], cluster: Option<&str>) {
        let is_tunnel = !members.is_empty() && !members.iter().any(|member| member == address);
        if let Some(relays) = self.relays.as_ref().filter(|_| is_tunnel) {
            relays.found_tunnel(cluster, self.uses_tls());
        }
    }

    /// Returns the cluster of the master to which a direct connection to `address` leads, if the master names
    /// it.
    pub(crate) async fn cluster_at(&self, address: &str) -> Option<String> {
        let direct = Self { relays: None, ..self.clone() };
        direct.get(MachineRole::Master, address, "/redirect").await.ok()?.cluster
    }

    /// Returns true if connections use TLS.
    pub fn uses_tls(&self) -> bool {
        self.connector.uses_tls()
    }

    /// The connector for direct connections to servers of this role.
    pub fn connector(&self, role: MachineRole) -> Connector {
        let connector =
            self.connector.clone().to(role).connect_timeout(CONNECT_MAX).handshake_timeout(HANDSHAKE_MAX);
        match self.agent_key.filter(|_| role == MachineRole::Agent) {
            Some(key) => connector.to_key(key),
            None => connector,
        }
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
        let channel = endpoint
            .connect_with_connector(self.for_tonic(self.connector(MachineRole::Master), None))
            .await?;
        Ok(InterceptedService::new(channel, AddCredential(self.authorization(None))))
    }

    /// Connects to the master at `host:port` for gRPC.
    ///
    /// # Errors
    /// Fails if the master cannot be reached, or is not trusted.
    pub async fn connect(&self, address: &str) -> Result<GrpcChannel, OperatorError> {
        let connect = async { self.channel(&endpoint(address)?).await };
        connect.await.map_err(|source| OperatorError::Connect { address: address.to_owned(), source })
    }

    /// Returns a gRPC connection to the agent at `host:port`, which is opened at its first use.
    pub fn agent_channel(&self, address: &str) -> AgentChannel {
        AgentChannel { access: self.clone(), address: address.to_owned(), channel: Arc::default() }
    }

    /// Returns the header `Authorization` for a master, or for the agent with this key.
    pub(crate) fn authorization(&self, agent: Option<Fingerprint>) -> Option<HeaderValue> {
        self.credential.as_ref().map(|credential| credential.header(agent))
    }

    /// Connects to the server at `host:port`, directly or through a master.
    pub(crate) async fn open(&self, connector: &Connector, address: &str) -> io::Result<(Stream, Peer)> {
        match &self.relays {
            Some(relays) => Box::pin(relays.connect(self, connector, address)).await,
            None => connector.connect(address).await,
        }
    }

    /// Returns a connector for tonic. It uses `first` before it opens a connection.
    fn for_tonic(
        &self,
        connector: Connector,
        first: Option<Stream>,
    ) -> BoxService<Uri, TokioIo<Stream>, io::Error> {
        let access = self.clone();
        let mut first = first;
        BoxService::new(tower::service_fn(move |uri: Uri| {
            let access = access.clone();
            let connector = connector.clone();
            let first = first.take();
            async move {
                let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
                Ok(TokioIo::new(match first {
                    Some(stream) => stream,
                    None => access.open(&connector, address.as_str()).await?.0,
                }))
            }
        }))
    }
}

/// A gRPC connection to an agent. Clones share it.
#[derive(Clone, Debug)]
pub struct AgentChannel {
    access: Access,
    address: String,
    channel: Arc<OnceCell<GrpcChannel>>,
}

impl AgentChannel {
    /// Returns the connection, which connects again after an error. Its calls have a proof for this agent
    /// instead of the token.
    ///
    /// # Errors
    /// Fails if the agent has not been reached yet. The call can be repeated.
    pub async fn get(&self) -> Result<GrpcChannel, Status> {
        let connect = async || {
            let mut connector = self.access.connector(MachineRole::Agent);
            let endpoint =
                endpoint(&self.address).map_err(|_| Status::invalid_argument("invalid address"))?;
            let opened = self.access.open(&connector, &self.address).await;
            let (stream, peer) = opened.map_err(|error| Status::unavailable(error.to_string()))?;
            // Another agent that takes over the address must not get the proof.
            if let Some(key) = peer.fingerprint() {
                connector = connector.to_key(key);
            }
            let channel = endpoint
                .http2_keep_alive_interval(AGENT_KEEP_ALIVE_INTERVAL)
                .keep_alive_timeout(AGENT_KEEP_ALIVE_TIMEOUT)
                .connect_with_connector_lazy(self.access.for_tonic(connector, Some(stream)));
            Ok(InterceptedService::new(channel, AddCredential(self.access.authorization(peer.fingerprint()))))
        };
        self.channel.get_or_try_init(connect).await.cloned()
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

#[cfg(test)]
mod tests {
    use mesarch_proto::api::agent_operator_client::AgentOperatorClient;
    use mesarch_security::{Authority, Certificates, UserToken};

    use super::*;

    /// Returns an agent, and the access of a user of its cluster.
    fn agent_and_user() -> (Identity, Access) {
        let authority = Authority::generate().unwrap();
        let agent = Identity::in_memory(MachineRole::Agent).unwrap();
        let roots = authority.certify(&authority).unwrap();
        let chain = authority.issue(MachineRole::Agent, &agent.as_peer(), &[]).unwrap();
        agent.install(&Certificates { generation: 1, chain, roots: roots.clone() }).unwrap();
        let credential = Credential::Token(UserToken::generate("ann"));
        (agent, Access::new(&Trust::from_pem(&roots).unwrap(), Some(credential)))
    }

    #[tokio::test]
    async fn another_agent_at_the_address_of_a_task_is_refused() {
        let (agent, access) = agent_and_user();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for (key, is_accepted) in [(agent.fingerprint(), true), (Fingerprint([7; 32]), false)] {
            let task = mesarch_proto::cluster::Task { agent_key: key.to_string(), ..Default::default() };
            let channel = access.to_agent_of(&task).agent_channel(&address);
            let serve = async { agent.accept(listener.accept().await.unwrap().0, None).await };
            assert_eq!(tokio::join!(channel.get(), serve).0.is_ok(), is_accepted);
        }
    }

    #[tokio::test]
    async fn a_call_to_an_agent_has_a_proof_instead_of_the_token() {
        let (agent, access) = agent_and_user();
        let credential = access.credential().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let channel = access.agent_channel(&listener.local_addr().unwrap().to_string());

        let (headers, mut received) = tokio::sync::mpsc::unbounded_channel();
        let serve = async {
            let (stream, _) = agent.accept(listener.accept().await.unwrap().0, None).await.unwrap();
            let service = hyper::service::service_fn(|request: http::Request<_>| {
                headers.send(request.headers()[http::header::AUTHORIZATION].clone()).unwrap();
                std::future::pending::<io::Result<http::Response<String>>>()
            });
            let builder = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
            builder.serve_connection(TokioIo::new(stream), service).await
        };
        let call = async {
            AgentOperatorClient::new(channel.get().await?).submit(crate::v1::agent::Call::default()).await
        };
        tokio::select! {
            header = received.recv() => assert_eq!(header, Some(credential.header(Some(agent.fingerprint())))),
            ended = serve => panic!("{ended:?}"),
            ended = call => panic!("{ended:?}"),
        }
    }
}
