//! Gets and renews the certificate of this agent, and remembers the masters of its cluster.

use std::{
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

/// First and longest pause before a renewal of the certificate. It is random, because all agents renew at the same time.
const RENEW_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Timeout for a renewal.
const RENEW_WITHIN: Duration = Duration::from_secs(30);
/// File in [`SECURITY_FOLDER`] with one address per line.
const MASTERS_FILE: &str = "masters";

/// Returns the last masters that the agent of this work directory has known. Empty if it has not joined a cluster.
pub fn stored_masters(work_dir: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(work_dir.join(SECURITY_FOLDER).join(MASTERS_FILE)).unwrap_or_default();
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
    /// Host names and addresses for the certificate.
    pub(crate) names: Vec<String>,
    /// The port of the agent's API.
    pub(crate) port: u16,
}

impl Enrollment {
    pub(crate) fn connector(&self) -> Connector {
        Connector::of_machine(&self.identity, self.mode)
    }

    /// Waits until the agent has its first certificate. Returns false at once if it has one, or has no token. Also returns
    /// false if the certificate lacks a name, which the leader can check only at an agent with a certificate.
    pub(crate) async fn join(&self, masters: &[String]) -> Result<bool, JoinRefused> {
        let Some(token) = self.token.as_ref().filter(|_| self.identity.generation() == 0) else {
            return Ok(false);
        };
        self.install(join::join(&self.identity, token, masters, self.request()).await?).await;
        tracing::info!("this agent has joined its cluster");
        Ok(self.missing_names().is_empty())
    }

    fn missing_names(&self) -> Vec<&str> {
        let own = self.identity.as_peer();
        self.names.iter().map(String::as_str).filter(|name| !own.has_name(name)).collect()
    }

    /// Asks the leader for a new certificate. The token counts only if the leader does not know this agent's key.
    pub(crate) async fn renew(&self, leader: Channel) -> Result<(), Status> {
        let request = join::with_token(self.request(), self.token.as_ref());
        let reply = tokio::time::timeout(RENEW_WITHIN, MachinesClient::new(leader).join(request)).await;
        self.install(reply.map_err(|_| Status::unavailable("no answer in time"))??.into_inner()).await;
        if let missing @ [_, ..] = &self.missing_names()[..] {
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

    /// Stores the masters for the next start. Those in the token may be gone by then.
    pub(crate) async fn store_masters(&self, masters: &[String]) {
        let (path, text) = (self.work_dir.join(SECURITY_FOLDER).join(MASTERS_FILE), masters.join("\n"));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_private(&path, &text)).await {
            tracing::warn!(%error, "cannot store the addresses of the masters");
        }
    }

    fn request(&self) -> JoinRequest {
        let machine = Some(Machine::AgentNonce(self.nonce.to_vec().into()));
        JoinRequest { names: self.names.clone(), machine, port: self.port.into(), ..JoinRequest::default() }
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
        enrollment.store_masters(&newest).await;
    }
}

/// Renews the certificate unless it `is_fresh`, and whenever the leader reports a newer CA.
pub(super) async fn keep_certificate(
    enrollment: Option<&Enrollment>,
    leader: &Channel,
    mut status: watch::Receiver<MasterStatus>,
    is_fresh: &mut bool,
) -> std::convert::Infallible {
    if let Some(enrollment) = enrollment {
        let mut backoff = Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1);
        let is_due = |now: &MasterStatus, is_fresh: bool| {
            now.ca_generation > if is_fresh { enrollment.identity.generation() } else { 0 }
        };
        while status.wait_for(|now| is_due(now, *is_fresh)).await.is_ok() {
            sleep(backoff.next()).await;
            match enrollment.renew(leader.clone()).await {
                Ok(()) => (*is_fresh, backoff) = (true, Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1)),
                Err(status) => tracing::debug!(%status, "cannot renew the certificate; trying again"),
            }
        }
    }
    std::future::pending().await
}
