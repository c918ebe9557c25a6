//! Admits masters and agents, and issues their certificates.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use mesarch_proto::security::machines_client::MachinesClient;
use mesarch_security::{Certificates, Connector, MachineRole, Secret, SecurityMode};
use mesarch_state::{
    Command,
    command::{AuditSubject, SecurityChange},
    model::Security,
    outcome::{OperatorError, SecurityError},
};
use mesarch_types::{NodeId, id::valid_host_name};
use tokio::{net::lookup_host, time::timeout};
use tonic::{Status, transport::Channel};

use super::{ApiError, Operator, validation::invalid};
use crate::context::ServerContext;
use crate::metrics;
use crate::replica::clock::wall_now;
use crate::security::machines::{Applicant, Machine, check_join, has_joined, next_node_id, node_id_for};

/// Maximum number of names in a certificate.
const NAMES_MAX: usize = 16;
/// Maximum time to look up a name of an agent.
const LOOKUP_WITHIN: Duration = Duration::from_secs(7);
/// Maximum time for an agent to prove its key at one of its names.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of addresses of one name at which that is tried.
const ADDRESSES_MAX: usize = 4;

/// A machine that asks for certificates. TLS has proved its key.
pub(crate) struct JoinRequest {
    /// A master with the node id 0 asks the cluster to assign one.
    pub(crate) machine: Machine,
    /// Id and secret of its join token.
    pub(crate) token: Option<(String, Secret)>,
    /// Its host names and IP addresses.
    pub(crate) names: Vec<String>,
    /// The port of an agent's API.
    pub(crate) port: u32,
}

impl Operator<'_> {
    /// Returns the identity and the certificates of a machine. Admits it first, unless it is an agent that
    /// has joined before.
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<(Machine, Certificates), ApiError> {
        let JoinRequest { mut machine, token, mut names, port } = request;
        let peer = &self.context.client.peer;
        let key = peer.fingerprint().ok_or_else(|| invalid("a machine must prove its key with TLS"))?;
        if !(1..=NAMES_MAX).contains(&names.len()) || !names.iter().all(|name| valid_host_name(name)) {
            return Err(invalid(format!("names: must be 1 to {NAMES_MAX} host names or IP addresses")).into());
        }

        let security = self.server.newest().state.security().clone();
        let authority = match &security.authority {
            Some(authority) if self.server.keys.mode != SecurityMode::Off => authority.clone(),
            _ => return Err(ApiError::Unavailable(SecurityError::NoAuthority.to_string())),
        };
        if matches!(machine, Machine::Master(NodeId(0))) {
            let members = self.server.consensus.membership();
            machine = Machine::Master(node_id_for(&security, members.all().map(|(id, _)| *id), key));
        }
        if !has_joined(&security, machine, key) {
            let is_certified_agent = self.server.keys.has_certified(peer, MachineRole::Agent);
            let applicant = Applicant { machine, key, token, is_certified_agent };
            let admitted = self.admit(&security, &applicant, &names[0]).await;
            admitted.inspect_err(|error| self.report_refused_join(error, &names[0]))?;
        }

        let role = match machine {
            Machine::Master(_) => MachineRole::Master,
            Machine::Agent { .. } => {
                names = self.own_names(names, port).await;
                MachineRole::Agent
            }
        };
        Ok((machine, self.server.keys.certify(&authority, role, peer, &names)?))
    }

    async fn admit(&self, security: &Security, applicant: &Applicant, name: &str) -> Result<(), ApiError> {
        // Check the applicant first, so that no unauthorized request reaches the log.
        let token = check_join(security, applicant, self.server.clock.now(), wall_now())
            .map_err(|error| ApiError::FailedPrecondition(OperatorError::Security(error)))?;

        let key = applicant.key.0;
        let (nonce, node) = match applicant.machine {
            Machine::Agent { nonce } => (Some(nonce), None),
            Machine::Master(node) => (None, Some(node.0)),
        };
        if let Some(node) = node
            && security.admitting_token(node, &key).is_none()
        {
            self.check_free(security, NodeId(node))?;
        }

        let change = SecurityChange::Join { token, key, nonce, name: name.to_owned(), node };
        match self.record(AuditSubject::Command(Box::new(Command::Secure(change)))).await {
            // Two masters have joined at once. This one retries, and then gets the next id.
            Err(ApiError::FailedPrecondition(OperatorError::Security(
                error @ SecurityError::NodeIdTaken(_),
            ))) => Err(ApiError::Unavailable(error.to_string())),
            result => result.map(drop),
        }
    }

    /// Counts and logs the refusal of a machine. Strangers can cause any number, so each reason has a rate
    /// limit in the log.
    fn report_refused_join(&self, error: &ApiError, host: &str) {
        let ApiError::FailedPrecondition(OperatorError::Security(error)) = error else { return };
        let reason = match error {
            SecurityError::InvalidToken => "invalid_token",
            SecurityError::TokenExpired => "expired_token",
            SecurityError::TokenUsed => "used_token",
            SecurityError::TokenNeeded => "missing_token",
            _ => "other",
        };

        metrics::join_refused(reason);
        if self.server.log_throttle.admit(reason) {
            let address = self.context.client.address;
            tracing::warn!(%address, host, reason, "refused a machine that wants to join: {error}");
        }
    }

    fn check_free(&self, security: &Security, node: NodeId) -> Result<(), ApiError> {
        let members = self.server.consensus.membership();
        let problem = match members.all().find(|(id, _)| **id == node) {
            Some((_, member)) => format!("the master at {} has the node id {node}", member.client),
            None if security.is_retired(node.0) => format!("a removed master had the node id {node}"),
            None if security.node_ids.contains_key(&node.0) => {
                format!("a master with another data directory was admitted with the node id {node}")
            }
            None => return Ok(()),
        };

        let free = next_node_id(security, members.all().map(|(id, _)| *id));
        let remedy = "start with an empty data directory, and with no node id or an unused one";
        Err(invalid(format!("{problem}; {remedy}, such as --node-id {free}")).into())
    }

    /// Keeps the names that lead to the caller. With any other name, an agent could collect the credentials
    /// of browsers and `curl`, which check only the name.
    async fn own_names(&self, mut names: Vec<String>, port: u32) -> Vec<String> {
        let caller = self.context.client.address.to_canonical();
        // The masters use this address for an agent that advertises a loopback address.
        if !names.contains(&caller.to_string())
            && names.iter().any(|name| name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
        {
            names.push(caller.to_string());
        }

        // Behind a relay or a load balancer, every caller appears to have an address of the masters.
        let members = self.server.consensus.membership();
        let hosts = members.all().map(|(_, member)| crate::security::host_of(&member.client));
        let hosts: Vec<_> =
            hosts.chain(self.server.options.port.allowed_hosts.iter().map(String::as_str)).collect();
        let is_relayed = !caller.is_loopback()
            && join_all(hosts.into_iter().map(addresses_of)).await.concat().contains(&caller);

        let is_own = async |name: String| {
            if self.leads_to_caller(&name, port, is_relayed).await { Some(name) } else { None }
        };
        join_all(names.into_iter().map(is_own).collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }

    /// Returns true if `name` resolves to the caller. The source address of a relayed caller proves nothing.
    async fn leads_to_caller(&self, name: &str, port: u32, is_relayed: bool) -> bool {
        let addresses = addresses_of(name).await;
        // DNS may be down, so a name without addresses stays as it was.
        if addresses.is_empty() {
            let peer = &self.context.client.peer;
            return self.server.keys.has_certified(peer, MachineRole::Agent) && peer.has_name(name);
        }

        let caller = self.context.client.address.to_canonical();
        let is_source =
            addresses.iter().any(|ip| *ip == caller || (ip.is_loopback() && caller.is_loopback()));
        if is_source && !is_relayed {
            return true;
        }

        self.answers_at(&addresses, port).await
    }

    /// Returns true if the caller, an agent with a certificate, answers at one of these addresses.
    async fn answers_at(&self, addresses: &[IpAddr], port: u32) -> bool {
        let keys = &self.server.keys;
        let peer = &self.context.client.peer;
        let (Some(identity), Some(key), Ok(port @ 1..)) =
            (&keys.identity, peer.fingerprint(), u16::try_from(port))
        else {
            return false;
        };
        if !keys.has_certified(peer, MachineRole::Agent) {
            return false;
        }

        let connector =
            Connector::of_machine(identity, SecurityMode::Required).to(MachineRole::Agent).to_key(key);
        let answers = async |ip: &IpAddr| {
            matches!(
                timeout(ANSWER_WITHIN, connector.connect(&SocketAddr::new(*ip, port).to_string())).await,
                Ok(Ok(_))
            )
        };
        let attempts: Vec<_> = addresses.iter().take(ADDRESSES_MAX).map(answers).collect();
        join_all(attempts).await.contains(&true)
    }
}

/// Connects to the leader, which may be this master. Callers limit the time.
pub(crate) async fn dial_leader(server: &ServerContext) -> Result<MachinesClient<Channel>, Status> {
    leader_channel(server).await.map(MachinesClient::new)
}

pub(super) async fn leader_channel(server: &ServerContext) -> Result<Channel, Status> {
    let leader = match super::leader(server).await {
        Ok(_) => server.identity.address().into(),
        Err(ApiError::NotLeader(leader)) => leader,
        Err(error) => return Err(Status::unavailable(error.to_string())),
    };

    let connector =
        server.keys.identity.as_ref().map(|identity| Connector::of_machine(identity, server.keys.mode));
    let channel = mesarch_client::dial(&connector.unwrap_or_default(), &leader).await;
    channel.map_err(|error| Status::unavailable(mesarch_client::with_causes(&error)))
}

async fn addresses_of(name: &str) -> Vec<IpAddr> {
    let found = timeout(LOOKUP_WITHIN, lookup_host((name.trim_matches(['[', ']']), 0))).await;
    found.into_iter().flatten().flatten().map(|found| found.ip()).collect()
}
