//! Sends gRPC requests to the leader: finds it, follows redirects, and repeats what is safe to repeat.

use std::error::Error;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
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
/// Time for which a change with a key is repeated if it gets no answer.
const REPEATED_FOR: Duration = Duration::from_secs(60);
/// Maximum number of redirects from former leaders.
const REDIRECTS_MAX: usize = 5;
/// Pause after a failed connection to the leader, and after the response that there is no leader.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Says whether a request may reach two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The request is idempotent. If another master becomes the leader before the response, the request goes
    /// there.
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

/// Returns true if a master has answered that it has not made a change.
fn had_no_effect(status: &Status) -> bool {
    use ErrorCode::{Internal, OutcomeUnknown, TimedOut, Unavailable};
    let code = OperatorError::of_status("", status).code();
    !matches!(code, Some(Internal | OutcomeUnknown | TimedOut | Unavailable))
}

/// Returns true if a leader has examined a change, and so has looked for its key.
fn is_verdict(error: &OperatorError) -> bool {
    error.is_rejection() && error.code() != Some(ErrorCode::Busy)
}

/// The reason why an attempt has brought no reply.
enum Failure {
    Status(Status),
    /// The masters name another leader.
    Successor(String),
    /// The request must not be sent again.
    Final(OperatorError),
}

/// The attempts of one request.
struct LeaderRequest<'a> {
    operator: &'a Operator,
    delivery: Delivery,
    /// End of the search for a leader.
    deadline: Instant,
    /// Address of the master for the next attempt.
    leader: String,
    redirects: usize,
}

impl LeaderRequest<'_> {
    /// Waits until the answer to the running attempt is no longer expected.
    async fn interruption(&self) -> Failure {
        let leader_change = async {
            match self.delivery {
                Delivery::Repeatable => self
                    .operator
                    .successor(&self.leader)
                    .await
                    .map_or_else(Failure::Final, Failure::Successor),
                Delivery::AtMostOnce => {
                    self.operator.replaced(&self.leader).await;
                    Failure::Final(self.lost("no longer leads and did not answer"))
                }
            }
        };
        let failure = timeout(ANSWERED_WITHIN, leader_change).await;
        failure.unwrap_or_else(|_| Failure::Final(self.lost("did not answer in time")))
    }

    /// Selects the master for the next attempt, or returns the error of the request.
    async fn prepare_retry(&mut self, failure: Failure) -> Result<(), OperatorError> {
        let status = match failure {
            Failure::Status(status) => status,
            Failure::Successor(next) => return self.redirect(next),
            Failure::Final(error) => return Err(error),
        };
        if let Some(other) = status.metadata().get("mesarch-leader").and_then(|value| value.to_str().ok()) {
            return self.redirect(other.to_owned());
        }
        // Only a status that the client has created for a broken connection has a source.
        let is_broken = status.source().is_some();
        let error = OperatorError::of_status(&self.leader, &status);
        let had_no_effect = matches!(error.code(), Some(ErrorCode::NoLeader | ErrorCode::LeadershipLost));
        let may_retry = had_no_effect || is_broken && self.delivery == Delivery::Repeatable;
        if !may_retry || Instant::now() >= self.deadline {
            return Err(if is_broken { self.lost("has closed the connection") } else { error });
        }
        sleep(RECONNECT_PAUSE).await;
        self.leader = self.operator.leader().await?;
        Ok(())
    }

    fn redirect(&mut self, leader: String) -> Result<(), OperatorError> {
        self.redirects += 1;
        if self.redirects >= REDIRECTS_MAX {
            let what = "is one of several leaders that the masters name";
            return Err(OperatorError::NoAnswer { address: leader, what });
        }
        self.leader = leader;
        Ok(())
    }

    /// Returns the error for an attempt that may have reached the leader.
    fn lost(&self, what: &'static str) -> OperatorError {
        let address = self.leader.clone();
        match self.delivery {
            Delivery::Repeatable => OperatorError::NoAnswer { address, what },
            Delivery::AtMostOnce => OperatorError::OutcomeUnknown { address, what },
        }
    }
}

impl Operator {
    /// Sends a request to the leader. `call` gets a connection, and may be called several times.
    ///
    /// # Errors
    /// Only after [`OperatorError::OutcomeUnknown`], or a refusal with that code, may a change have been
    /// made.
    pub async fn ask_leader<T>(
        &self,
        delivery: Delivery,
        call: impl AsyncFn(GrpcChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, OperatorError> {
        // This function is compiled for each of its many callers, so the rules are in `LeaderRequest`.
        let deadline = Instant::now() + self.leader_timeout;
        let leader = self.leader().await?;
        let mut request = LeaderRequest { operator: self, delivery, deadline, leader, redirects: 0 };
        loop {
            let channel = self.connect_to_leader(&mut request.leader, deadline).await?;
            let failure = match select(pin!(call(channel)), pin!(request.interruption())).await {
                Either::Left((Ok(reply), _)) => return Ok(reply.into_inner()),
                Either::Left((Err(status), _)) => Failure::Status(status),
                Either::Right((failure, _)) => failure,
            };
            request.prepare_retry(failure).await?;
        }
    }

    /// Sends a change of a stack with an idempotency key. If an attempt gets no answer, the change is
    /// repeated for [`REPEATED_FOR`], whatever fails meanwhile.
    pub(super) async fn ask_leader_with_key<T>(
        &self,
        stack: &str,
        call: impl AsyncFn(GrpcChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, OperatorError> {
        let unanswered = AtomicUsize::new(0);
        let counted_call = async |channel| {
            unanswered.fetch_add(1, Ordering::Relaxed);
            let answer = call(channel).await;
            if answer.as_ref().is_err_and(had_no_effect) {
                unanswered.fetch_sub(1, Ordering::Relaxed);
            }
            answer
        };

        let deadline = Instant::now() + REPEATED_FOR;
        loop {
            let error = match self.ask_leader(Delivery::Repeatable, &counted_call).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            if unanswered.load(Ordering::Relaxed) == 0 || is_verdict(&error) {
                return Err(error);
            }
            if Instant::now() >= deadline {
                return Err(OperatorError::StackChangeUnknown {
                    stack: stack.to_owned(),
                    last: Box::new(error),
                });
            }
            sleep(RECONNECT_PAUSE).await;
        }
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

    /// Waits until the masters name another leader. Fails if `leader` is silent and is not replaced, as after
    /// the loss of the quorum.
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

    /// Waits until the masters name another leader, and `leader` has had time for its last answers. A change
    /// of the members may itself replace the leader.
    async fn replaced(&self, leader: &str) {
        self.next_leader(leader).await;
        sleep(SILENT_AFTER).await;
    }
}
