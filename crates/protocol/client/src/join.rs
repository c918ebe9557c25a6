//! Lets a new master or agent join a cluster.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use mesarch_proto::security::{JoinReply, JoinRequest, machines_client::MachinesClient};
use mesarch_security::{Certificates, Connector, Identity, JoinToken, Trust, is_untrusted};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::{backoff::Backoff, with_causes};

/// Timeout for one attempt. Thousands of agents may join at once.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(30);
/// Time for the answer of a master before the next one is asked as well.
const NEXT_AFTER: Duration = Duration::from_secs(2);
/// Longest pause between two rounds of attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Time between two warnings while no leader answers.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which all masters must have another CA until the token counts as wrong. A master that starts has
/// none yet.
const UNTRUSTED_FOR: Duration = Duration::from_secs(5);

/// The cluster does not admit this machine, and a retry cannot change that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot join the cluster: {0}")]
pub struct JoinRefused(pub String);

/// Asks the leader for certificates, and retries until one answers. Sends the token only to masters with a
/// certificate of the token's CA. `masters` are tried in addition to those in the token.
///
/// # Errors
/// The token is wrong, or the leader rejects `request`.
pub async fn join(
    identity: &Identity,
    token: &JoinToken,
    masters: &[String],
    request: JoinRequest,
) -> Result<JoinReply, JoinRefused> {
    let connector =
        Connector::joining(identity, Trust::pinned(token.ca)).handshake_timeout(ATTEMPT_WITHIN / 3);
    let request = with_token(request, Some(token));
    let mut backoff = Backoff::up_to(PAUSE_MAX);
    let began = Instant::now();
    let mut warn_at = began + WARN_INTERVAL / 2;
    let mut addresses = token.masters.clone();
    addresses.extend(masters.iter().filter(|master| !token.masters.contains(master)).cloned());
    loop {
        let mut failures = Vec::new();
        let mut attempts = FuturesUnordered::new();
        while failures.len() < addresses.len() {
            if let Some(address) = addresses.get(failures.len() + attempts.len()) {
                attempts.push(attempt_in_time(&connector, address.clone(), request.clone()));
            }
            let (address, status) = match timeout(NEXT_AFTER, attempts.next()).await {
                Ok(Some((_, Ok(reply)))) => return Ok(reply),
                Ok(Some((address, Err(status)))) => (address, status),
                Ok(None) | Err(_) => continue,
            };
            if matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) {
                return Err(JoinRefused(status.message().to_owned()));
            }
            let leader = status.metadata().get("mesarch-leader").and_then(|leader| leader.to_str().ok());
            addresses.extend(leader.map(str::to_owned).filter(|leader| !addresses.contains(leader)));
            failures.push((status.code(), format!("{address}: {}", status.message())));
        }
        let is_untrusted = failures.iter().all(|(code, _)| *code == Code::Unauthenticated);
        let reasons = failures.into_iter().map(|(_, reason)| reason).collect::<Vec<_>>().join("; ");
        if is_untrusted && began.elapsed() >= UNTRUSTED_FOR {
            return Err(JoinRefused(format!(
                "the token is for another cluster, or from before `mesarch ca rotate` ({reasons})"
            )));
        }
        if Instant::now() >= warn_at {
            tracing::warn!(%reasons, "cannot join the cluster yet; still trying");
            warn_at = Instant::now() + WARN_INTERVAL;
        }
        sleep(backoff.next()).await;
    }
}

/// Returns the address as well.
async fn attempt_in_time(
    connector: &Connector,
    address: String,
    request: JoinRequest,
) -> (String, Result<JoinReply, Status>) {
    let result = timeout(ATTEMPT_WITHIN, attempt(connector, &address, request)).await;
    (address, result.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))))
}

async fn attempt(connector: &Connector, address: &str, request: JoinRequest) -> Result<JoinReply, Status> {
    let channel = crate::dial(connector, address).await.map_err(|error| {
        Status::new(
            if is_untrusted(&error) { Code::Unauthenticated } else { Code::Unavailable },
            with_causes(&error),
        )
    })?;
    Ok(MachinesClient::new(channel).join(request).await?.into_inner())
}

/// Adds the id and the secret of a token to a request.
pub fn with_token(request: JoinRequest, token: Option<&JoinToken>) -> JoinRequest {
    let (token_id, token_secret) =
        token.map(|token| (token.id.clone(), token.secret.expose().to_owned())).unwrap_or_default();
    JoinRequest { token_id, token_secret, ..request }
}

/// Returns the certificates in the leader's reply.
pub fn certificates(reply: JoinReply) -> Certificates {
    Certificates { generation: reply.generation, chain: reply.chain, roots: reply.roots }
}
