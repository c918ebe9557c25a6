//! Connects a client to a master or agent that it cannot reach itself.
//!
//! The master copies bytes and lends no rights: the client proves its identity to the server inside its own TLS connection.

use std::{io, net::SocketAddr, time::Duration};

use futures::future::select_ok;
use mesarch_http_server::RequestContext;
use mesarch_mesos_api::url::authority;
use mesarch_security::{Connector, MachineRole, SecurityMode, resolve};
use mesarch_state::command::AgentSpec;
use tokio::{net::TcpStream, time::timeout};

use super::ApiError;
use crate::context::ServerContext;

/// Timeout for the connection to the server.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Connects to the member or agent that the cluster knows under `address`.
pub(crate) async fn connect(
    server: &ServerContext,
    context: &RequestContext,
    address: &str,
) -> Result<TcpStream, ApiError> {
    let (role, candidates) = find(server, address).await?;
    let connect = async {
        let attempts = candidates.iter().map(|candidate| Box::pin(connect_to_role(server, role, candidate)));
        Ok(select_ok(attempts).await?.0)
    };
    let connected: io::Result<_> = timeout(CONNECT_WITHIN, connect).await.map_err(io::Error::from).flatten();
    let stream = connected
        .map_err(|error| ApiError::Unavailable(format!("this master cannot reach it either: {error}")))?;
    tracing::debug!(principal = context.caller.name(), from = %context.client.address, to = address, "relaying a connection");
    Ok(stream)
}

/// Returns the addresses at which an agent may answer. Its host name need not resolve.
pub(crate) fn addresses_of(agent: &AgentSpec) -> Vec<String> {
    let mut addresses = vec![authority(&agent.hostname, agent.port), authority(agent.host(), agent.port)];
    addresses.dedup();
    addresses
}

async fn find(server: &ServerContext, address: &str) -> Result<(MachineRole, Vec<String>), ApiError> {
    let members = server.consensus.membership();
    let member = members.all().find(|(_, member)| member.client == address).map(|(node, _)| node.0);
    // Behind NAT, a master may not reach itself under its advertised address.
    if member == Some(server.options.node_id) || address == server.identity.address() {
        return Ok((MachineRole::Master, vec![server.local_address.to_string()]));
    }
    if member.is_some() {
        return Ok((MachineRole::Master, vec![address.to_owned()]));
    }
    let unknown = || ApiError::NotFound("no master or agent of this cluster has this address".to_owned());
    let (host, port) = address.rsplit_once(':').ok_or_else(unknown)?;
    let (host, port) =
        (host.trim_matches(['[', ']']).to_owned(), port.parse::<u16>().map_err(|_| unknown())?);
    let published = server.newest();
    let search = move || {
        let agents = published.state.agents().filter(|agent| agent.spec.port == port);
        let agents = agents.filter(|agent| {
            agent.spec.hostname.trim_matches(['[', ']']) == host || agent.spec.host() == host
        });
        agents
            .max_by_key(|agent| (agent.is_present(), agent.registered))
            .map(|agent| addresses_of(&agent.spec))
    };
    Ok((MachineRole::Agent, server.view_pool.run(search).await?.ok_or_else(unknown)?))
}

/// Connects to an address only after it has proved its role. An agent can register with any address, and must not open a way to
/// other services that this master reaches.
async fn connect_to_role(server: &ServerContext, role: MachineRole, address: &str) -> io::Result<TcpStream> {
    let identity = server.keys.identity.as_ref().filter(|_| server.keys.mode == SecurityMode::Required);
    let connector = identity.map(|identity| Connector::of_machine(identity, server.keys.mode).to(role));
    let connect = async |remote: SocketAddr| {
        if let Some(connector) = &connector {
            connector.connect(&remote.to_string()).await?;
        }
        let stream = TcpStream::connect(remote).await?;
        stream.set_nodelay(true).map(|()| stream)
    };
    let remotes = resolve(address).await?;
    if remotes.is_empty() {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    Ok(select_ok(remotes.into_iter().map(|remote| Box::pin(connect(remote)))).await?.0)
}
