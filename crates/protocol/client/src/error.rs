//! Errors, each with information about whether a retry can help.

use std::path::PathBuf;
use std::time::Duration;

use mesarch_proto::cluster::ErrorCode;

use crate::master_discovery::Masters;

/// Says whether a retry of a failed request can succeed, and at which node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// No node accepts the request, however often it is sent.
    Never,
    /// A retry at the same node can succeed a moment later.
    SameNode,
    /// Another node leads, or no node leads at the moment.
    FindLeader,
}

/// Reason why a call of a scheduler failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The master rejected the call, and the call had no effect.
    #[error("the call was refused with status {status}: {reason}")]
    Refused {
        /// HTTP status of the response.
        status: u16,
        /// Text of the response.
        reason: String,
    },
    /// No leader accepted the call before its deadline, and the call had no effect.
    #[error("no leader accepted the call before the deadline; last attempt: {last}")]
    Unavailable {
        /// Result of the last attempt.
        last: String,
    },
    /// The leader had no resources for the call until the deadline, and the call had no effect.
    #[error("the leader is out of {what} and accepted no call before the deadline: {reason}")]
    Full {
        /// The exhausted resource as named by the leader: `disk space`, `memory` or `descriptors`.
        what: String,
        /// Text of the response.
        reason: String,
        /// The time after which the leader accepts a retry.
        retry_after: Duration,
    },
    /// The call was sent, but no response says whether it had an effect. Reconcile to find out.
    #[error("the outcome of the call is unknown: {cause}")]
    OutcomeUnknown {
        /// The connection error or the response.
        cause: String,
    },
    /// The subscription has ended, so no more calls are possible.
    #[error(transparent)]
    Ended(#[from] Ended),
}

impl CallError {
    /// Says whether repeating the call can help. After an unknown outcome, the answer is [`Retry::Never`],
    /// because a retry could execute the call twice.
    pub fn retry(&self) -> Retry {
        match self {
            CallError::Refused { .. } | CallError::OutcomeUnknown { .. } | CallError::Ended(_) => {
                Retry::Never
            }
            CallError::Unavailable { .. } => Retry::FindLeader,
            CallError::Full { .. } => Retry::SameNode,
        }
    }

    /// The time to wait before a retry, if the leader has sent one.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            CallError::Full { retry_after, .. } => Some(*retry_after),
            CallError::Refused { .. }
            | CallError::Unavailable { .. }
            | CallError::OutcomeUnknown { .. }
            | CallError::Ended(_) => None,
        }
    }
}

/// Reason why a subscription has ended for good.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// The master sent ERROR (invalid, removed, or replaced by another instance), or all masters rejected the
    /// first SUBSCRIBE.
    #[error("the subscription was refused: {0}")]
    Refused(String),
    /// No leader accepted the first subscription in time.
    #[error("{}", no_leader(masters, last))]
    NoLeader {
        /// The addresses that were tried.
        masters: String,
        /// Result of the last attempt.
        last: String,
    },
    /// The framework was torn down, or the [`Scheduler`](crate::scheduler::Scheduler) was dropped.
    #[error("the subscription was closed by its owner")]
    Closed,
}

impl Ended {
    /// Returns true if the masters have removed the framework. The ERROR event of Mesos has no code, only
    /// this text.
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Refused(message) if message.contains("has been removed"))
    }
}

/// Reason why a request to a master or an agent failed.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// None of the addresses is a leader or knows one.
    #[error("{}", no_leader(masters, last))]
    NoLeader {
        /// The addresses that were tried.
        masters: String,
        /// Result of the last attempt.
        last: String,
    },
    /// A master has refused a gRPC request.
    #[error("{}", refusal(address, *code, message))]
    Refused {
        /// Address of the master.
        address: String,
        /// The stable code of the error.
        code: ErrorCode,
        /// Text for people.
        message: String,
    },
    /// No gRPC connection could be opened.
    #[error("cannot connect to the master {address}")]
    Connect {
        /// Address of the master.
        address: String,
        /// The cause.
        #[source]
        source: tonic::transport::Error,
    },
    /// A request that is safe to repeat got no answer.
    #[error("the leader {address} {what}")]
    NoAnswer {
        /// Address of the last leader.
        address: String,
        /// The failure.
        what: &'static str,
    },
    /// A change of a stack was repeated for a minute, and got no answer.
    #[error(
        "the change of {stack} got no answer, but may be stored; `mesarch stack status {stack}` shows that"
    )]
    StackChangeUnknown {
        /// The name of the stack, or of the job of `mesarch run`.
        stack: String,
        /// The failure of the last attempt.
        #[source]
        last: Box<OperatorError>,
    },
    /// A change was sent, and got no answer.
    #[error("the leader {address} {what}; the change may have been made")]
    OutcomeUnknown {
        /// Address of the leader.
        address: String,
        /// The failure.
        what: &'static str,
    },
    /// A node responded with an error status.
    #[error("{address} answered {path} with status {status}: {reason}")]
    Status {
        /// Address of the node.
        address: String,
        /// Path of the request.
        path: String,
        /// HTTP status.
        status: u16,
        /// Beginning of the response body.
        reason: String,
    },
    /// The node cannot be reached, or the connection broke.
    #[error("request to {address} failed")]
    Transport {
        /// Address of the node.
        address: String,
        /// The cause.
        #[source]
        source: crate::http::TransportError,
    },
    /// The response is not valid JSON.
    #[error("{address} answered {path} with invalid JSON")]
    Malformed {
        /// Address of the node.
        address: String,
        /// Path of the request.
        path: String,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
}

fn rejects(code: ErrorCode) -> bool {
    use ErrorCode::{
        Ambiguous, Busy, Conflict, FailedPrecondition, Invalid, NotDeactivated, NotFound, QuotaConflict,
        TooLarge,
    };
    matches!(
        code,
        Invalid
            | NotFound
            | Ambiguous
            | FailedPrecondition
            | NotDeactivated
            | QuotaConflict
            | Conflict
            | TooLarge
            | Busy
    )
}

/// Names a single master only once, although the result of the last attempt begins with its address.
fn no_leader(masters: &str, last: &str) -> String {
    format!("no leader found among {masters}: {}", last.strip_prefix(&format!("{masters}: ")).unwrap_or(last))
}

/// Names the master only if the error is not about the request.
fn refusal(address: &str, code: ErrorCode, message: &str) -> String {
    match code {
        _ if rejects(code) => message.to_owned(),
        ErrorCode::NotImplemented => {
            format!("the master {address} does not support this request; it may be older than this tool")
        }
        _ => format!("the master {address}: {message}"),
    }
}

impl OperatorError {
    /// Returns true if the leader has examined the request, and has rejected it without an effect.
    pub fn is_rejection(&self) -> bool {
        self.code().is_some_and(rejects)
    }

    /// Says whether repeating the request can help, and at which node.
    pub fn retry(&self) -> Retry {
        match self {
            OperatorError::NoLeader { .. }
            | OperatorError::Transport { .. }
            | OperatorError::Connect { .. }
            | OperatorError::NoAnswer { .. }
            | OperatorError::Refused {
                code: ErrorCode::NoLeader | ErrorCode::LeadershipLost | ErrorCode::NotLeader,
                ..
            } => Retry::FindLeader,
            OperatorError::Refused { code: ErrorCode::Busy | ErrorCode::Unavailable, .. } => Retry::SameNode,
            OperatorError::Refused { .. }
            | OperatorError::OutcomeUnknown { .. }
            | OperatorError::StackChangeUnknown { .. } => Retry::Never,
            OperatorError::Status { status: 429 | 503, .. } => Retry::SameNode,
            OperatorError::Status { .. } | OperatorError::Malformed { .. } => Retry::Never,
        }
    }
}

/// Reason why the masters' addresses cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// An address is not `host:port`. The default port is 5050.
    #[error("{text:?} in {origin} is not an address; expected host:port or [ipv6]:port, separated by commas")]
    Address {
        /// The invalid part.
        text: String,
        /// The flag or variable that contains the address.
        origin: &'static str,
    },
    /// The file that a setting names with `file://` cannot be read.
    #[error("{origin}: {reason}")]
    File {
        /// The flag, variable or key.
        origin: &'static str,
        /// The path and the cause.
        reason: String,
    },
    /// The address is a URL of ZooKeeper. Contains the name of the flag or variable, and not the URL, which
    /// may have a password.
    #[error(
        "{0} names ZooKeeper, which Mesarch does not use; list the masters as host:port, separated by commas"
    )]
    ZooKeeper(&'static str),
    /// The configuration file cannot be read or is invalid.
    #[error("{}: {reason}", path.display())]
    Config {
        /// Path of the file.
        path: PathBuf,
        /// Description of the error.
        reason: String,
    },
    /// The configuration file has no context with this name.
    #[error("there is no context {name:?}; the configuration file has {}", if known.is_empty() { "none".to_owned() } else { known.join(", ") })]
    UnknownContext {
        /// The requested name.
        name: String,
        /// The names in the file.
        known: Vec<String>,
    },
    /// A token is configured, but no CA.
    #[error(
        "a token is only sent over TLS; name the cluster's CA with MESARCH_CA_FILE or with `ca` in the configuration. To use `mesarch dev`, unset the token"
    )]
    NoCa,
    /// A token is configured, but it is empty.
    #[error("MESARCH_TOKEN or `token` in the configuration is empty; give it a token, or remove it")]
    EmptyToken,
    /// The value of `token` is a password, and its user is not configured.
    #[error(
        "the value of MESARCH_TOKEN or `token` is not a token from `mesarch user add`; for a password, set MESARCH_USER or `user` in the configuration"
    )]
    NoUser,
    /// Several development clusters run on this machine, so the cluster must be named.
    #[error(
        "several `mesarch dev` clusters are running; choose one with --master or MESARCH_MASTER: {}",
        clusters.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    )]
    SeveralDev {
        /// The running clusters.
        clusters: Vec<Masters>,
    },
}
