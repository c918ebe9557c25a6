//! Sends gRPC requests to the leader: finds it, follows redirects, and repeats what is safe to repeat.

use std::error::Error;
use std::time::Duration;

use mesarch_proto::cluster::ErrorCode;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use super::Operator;
use crate::{GrpcChannel, MachineRole, OperatorError};

/// Timeout for the leader's response. The leader answers a change after it is committed.
const ANSWERED_WITHIN: Duration = Duration::from_secs(75);
/// Interval between two health checks of a leader that has not answered a read.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// Timeout for such a check. An election takes much less.
const SILENT_AFTER: Duration = Duration::from_secs(7);
/// Maximum number of redirects from former leaders.
const REDIRECTS_MAX: usize = 5;
/// Pause after a failed connection to the leader, and after the response that there is no leader.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Says whether a request may reach two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The request is idempotent. If another master becomes the leader before the response, the request goes there.
    Repeatable,
    /// The request is sent again only after a response that says that it had no effect.
    AtMostOnce,
}

impl OperatorError {
    /// Converts the error status of a master.
    pub fn of_status(address: &str, status: &Status) -> Self {
        let code =
            status.metadata().get("mesarch-error-code").and_then(|code| code.to_str().ok()?.parse().ok());
        // The server sends these statuses before a request reaches its operation.
        let code = code.unwrap_or(match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => ErrorCode::Forbidden,
            Code::InvalidArgument => ErrorCode::Invalid,
            Code::OutOfRange => ErrorCode::TooLarge,
            Code::Unimplemented => ErrorCode::NotImplemented,
            _ => ErrorCode::Unavailable,
        });
        Self::Refused { address: address.to_owned(), code, message: status.message().to_owned() }
    }

    /// The code with which a master has refused the request.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

impl Operator {
    /// Sends a request to the leader. `call` gets a connection, and may be called several times.
    ///
    /// # Errors
    /// Only after [`OperatorError::OutcomeUnknown`], or a refusal with that code, may a change have been made.
    pub async fn ask_leader<T>(
        &self,
        delivery: Delivery,
        call: impl AsyncFn(GrpcChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, OperatorError> {
        let deadline = Instant::now() + self.leader_timeout;
        let mut leader = self.leader().await?;
        let mut redirects = 0;
        while redirects < REDIRECTS_MAX {
            let channel = self.connect_to_leader(&mut leader, deadline).await?;
            let lost = |leader: String, what| match delivery {
                Delivery::Repeatable => OperatorError::NoAnswer { address: leader, what },
                Delivery::AtMostOnce => OperatorError::OutcomeUnknown { address: leader, what },
            };
            let answer = tokio::select! {
                answer = timeout(ANSWERED_WITHIN, call(channel)) => answer,
                next = self.successor(&leader), if delivery == Delivery::Repeatable => {
                    (leader, redirects) = (next?, redirects + 1);
                    continue;
                }
                () = self.replaced(&leader), if delivery == Delivery::AtMostOnce => {
                    return Err(lost(leader, "no longer leads and did not answer"));
                }
            };
            let status = match answer {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => return Err(lost(leader, "did not answer in time")),
            };
            // Only a status that the client has created for a broken connection has a source.
            let is_broken = status.source().is_some();
            let error = OperatorError::of_status(&leader, &status);
            let had_no_effect = matches!(error.code(), Some(ErrorCode::NoLeader | ErrorCode::NotLeader));
            let may_retry = had_no_effect || is_broken && delivery == Delivery::Repeatable;
            match status.metadata().get("mesarch-leader").and_then(|value| value.to_str().ok()) {
                Some(other) => (leader, redirects) = (other.to_owned(), redirects + 1),
                None if may_retry && Instant::now() < deadline => {
                    sleep(RECONNECT_PAUSE).await;
                    leader = self.leader().await?;
                }
                None if is_broken => return Err(lost(leader, "has closed the connection")),
                None => return Err(error),
            }
        }
        Err(OperatorError::NoAnswer {
            address: leader,
            what: "is one of several leaders that the masters name",
        })
    }

    /// Until they have elected another one, the masters name a leader that has just died or hangs.
    async fn connect_to_leader(
        &self,
        leader: &mut String,
        deadline: Instant,
    ) -> Result<GrpcChannel, OperatorError> {
        loop {
            let connected = tokio::select! {
                connected = self.access.connect(leader) => connected,
                next = self.next_leader(leader), if Instant::now() < deadline => {
                    *leader = next;
                    continue;
                }
            };
            if connected.is_ok() || Instant::now() >= deadline {
                return connected;
            }
            sleep(RECONNECT_PAUSE).await;
            *leader = self.leader().await?;
        }
    }

    /// Waits until the masters name another leader. Fails if `leader` is silent and is not replaced, as after the loss of the
    /// quorum.
    pub async fn successor(&self, leader: &str) -> Result<String, OperatorError> {
        let silence = async {
            loop {
                sleep(CHECK_EVERY).await;
                let health = self.access.get(MachineRole::Master, leader, "/health");
                if !matches!(timeout(SILENT_AFTER, health).await, Ok(Ok(_))) {
                    return;
                }
            }
        };
        tokio::select! {
            next = self.next_leader(leader) => Ok(next),
            () = silence => {
                Err(OperatorError::NoAnswer { address: leader.to_owned(), what: "does not answer, and no other master leads" })
            }
        }
    }

    /// Waits until the masters name another leader, and `leader` has had time for its last answers. A change of the members may
    /// itself replace the leader.
    async fn replaced(&self, leader: &str) {
        self.next_leader(leader).await;
        sleep(SILENT_AFTER).await;
    }
}
