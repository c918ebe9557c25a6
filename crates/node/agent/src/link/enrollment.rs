//! Gets and renews the certificate of this agent, and remembers the masters of its cluster.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesarch_client::{
    backoff::Backoff,
    join::{self, JoinRefused},
};
use mesarch_containers::files::SECURITY_FOLDER;
use mesarch_proto::security::{
    JoinReply, JoinRequest, join_request::Machine, machines_client::MachinesClient,
};
use mesarch_security::{Connector, Identity, JoinToken, SecurityMode, write_private};
use tokio::{sync::watch, time::sleep};
use tonic::{Status, transport::Channel};

use super::master_watch::MasterStatus;

/// First and longest pause before a renewal of the certificate. It is random, because all agents renew at the
/// same time.
const RENEW_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Timeout for a renewal.
const RENEW_WITHIN: Duration = Duration::from_secs(30);
/// File in [`SECURITY_FOLDER`] with the address of one member per line.
const MASTERS_FILE: &str = "masters";
/// File in [`SECURITY_FOLDER`] with the addresses of the join token. One of them may be a load balancer.
const TOKEN_MASTERS_FILE: &str = "token-masters";

/// Returns the last masters that the agent of this work directory has known, and those of its token. Empty if
/// it has not joined a cluster.
pub fn stored_masters(work_dir: &Path) -> Vec<String> {
    let mut masters = read_masters(work_dir, MASTERS_FILE);
    let mut seen = BTreeSet::new();
    masters.extend(read_masters(work_dir, TOKEN_MASTERS_FILE));
    masters.retain(|master| seen.insert(master.clone()));
    masters
}

fn read_masters(work_dir: &Path, file: &str) -> Vec<String> {
    let text = std::fs::read_to_string(work_dir.join(SECURITY_FOLDER).join(file)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// The identity of an agent with security, and what it needs to get certificates.
#[derive(Clone, Debug)]
pub(crate) struct Enrollment {
    pub(crate) identity: Identity,
    pub(crate) mode: SecurityMode,
    pub(crate) work_dir: PathBuf,
    pub(crate) token: Option<JoinToken>,
    pub(crate) nonce: [u8; 16],
    /// Host names and addresses for the certificate, beginning with the agent's host name.
    pub(crate) names: Vec<String>,
    /// The advertised address of the agent's API.
    pub(crate) address: SocketAddr,
}

impl Enrollment {
    pub(crate) fn connector(&self) -> Connector {
        Connector::of_machine(&self.identity, self.mode)
    }

    /// Waits until the agent has its first certificate. Returns false at once if it has one, or has no token.
    /// Also returns false if the certificate lacks a name, which the leader can check only at an agent with a
    /// certificate.
    pub(crate) async fn join(&self, masters: &[String]) -> Result<bool, JoinRefused> {
        let Some(token) = &self.token else { return Ok(false) };
        if self.identity.generation() != 0 {
            return Ok(false);
        }

        let reply = join::join(&self.identity, token, masters, self.request()).await?;
        self.store_masters(TOKEN_MASTERS_FILE, &token.masters).await;
        self.install(reply).await;
        tracing::info!("this agent has joined its cluster");
        Ok(self.missing_names().is_empty())
    }

    /// Returns the addresses in the token with which this agent has joined, and in its present one.
    pub(crate) fn token_masters(&self) -> Vec<String> {
        let present = self.token.iter().flat_map(|token| token.masters.clone());
        read_masters(&self.work_dir, TOKEN_MASTERS_FILE).into_iter().chain(present).collect()
    }

    /// Returns true if the certificate shows that the host name leads to this agent, but not its IP address,
    /// as behind NAT.
    pub(crate) fn is_only_known_by_name(&self) -> bool {
        let own = self.identity.as_peer();
        let name = self.names.first();
        let ip = self.address.ip().to_string();
        name.is_some_and(|name| own.has_name(name)) && !own.has_name(&ip)
    }

    fn missing_names(&self) -> Vec<&str> {
        let own = self.identity.as_peer();
        self.names.iter().map(String::as_str).filter(|name| !own.has_name(name)).collect()
    }

    /// Asks the leader for a new certificate. The token counts only if the leader does not know this agent's
    /// key.
    pub(crate) async fn renew(&self, leader: Channel) -> Result<(), Status> {
        let request = join::with_token(self.request(), self.token.as_ref());
        let reply = tokio::time::timeout(RENEW_WITHIN, MachinesClient::new(leader).join(request)).await;
        let reply = reply.map_err(|_| Status::unavailable("no answer in time"))??;
        self.install(reply.into_inner()).await;

        let missing = self.missing_names();
        if !missing.is_empty() {
            let names = missing.join(", ");
            tracing::info!(
                names,
                "the certificate lacks these names, because they do not lead from the leader to this agent"
            );
            if missing.len() == self.names.len() {
                tracing::warn!(
                    "the certificate has no name, so Prometheus and curl cannot verify this agent; check --advertise and --hostname"
                );
            }
        }
        Ok(())
    }

    /// Stores addresses of masters for the next start.
    async fn store_masters(&self, file: &str, masters: &[String]) {
        let path = self.work_dir.join(SECURITY_FOLDER).join(file);
        let text = masters.join("\n");
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_private(&path, &text)).await {
            tracing::warn!(%error, "cannot store the addresses of the masters");
        }
    }

    fn request(&self) -> JoinRequest {
        let machine = Some(Machine::AgentNonce(self.nonce.to_vec().into()));
        JoinRequest {
            names: self.names.clone(),
            machine,
            port: self.address.port().into(),
            ..JoinRequest::default()
        }
    }

    async fn install(&self, reply: JoinReply) {
        let identity = self.identity.clone();
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || identity.install(&join::certificates(reply))).await
        {
            tracing::warn!(%error, "cannot store the certificate of this agent");
        }
    }
}

/// Stores the members after each change.
pub(super) async fn keep_masters(enrollment: Enrollment, mut members: watch::Receiver<Arc<[String]>>) {
    while members.changed().await.is_ok() {
        let newest = members.borrow_and_update().clone();
        enrollment.store_masters(MASTERS_FILE, &newest).await;
    }
}

/// Renews the certificate unless it `is_fresh`, and whenever the leader reports a newer CA. Returns if the
/// agent needs a new link to report whether only its name leads to it.
pub(super) async fn keep_certificate(
    enrollment: Option<&Enrollment>,
    leader: &Channel,
    mut status: watch::Receiver<MasterStatus>,
    is_fresh: &mut bool,
) {
    if let Some(enrollment) = enrollment {
        let mut backoff = Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1);
        let is_due = |master: &MasterStatus, is_fresh: bool| {
            let own_generation = if is_fresh { enrollment.identity.generation() } else { 0 };
            master.ca_generation > own_generation
        };

        while status.wait_for(|master| is_due(master, *is_fresh)).await.is_ok() {
            sleep(backoff.next()).await;
            let was_known_by_name = enrollment.is_only_known_by_name();
            match enrollment.renew(leader.clone()).await {
                Ok(()) => {
                    *is_fresh = true;
                    backoff = Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1);
                }
                Err(status) => {
                    tracing::debug!(error = status.message(), "cannot renew the certificate; trying again")
                }
            }
            if was_known_by_name != enrollment.is_only_known_by_name() {
                return;
            }
        }
    }
    std::future::pending().await
}
