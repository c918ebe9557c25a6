//! The errors that end an agent.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use mesarch_client::join::JoinRefused;
use mesarch_security::FileError;
use mesarch_types::Resources;

use crate::{options::InvalidOptions, work_dir::checkpoint::CheckpointError};

/// Reason why an agent cannot start. The text names the option or the path.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An option is invalid.
    #[error(transparent)]
    Options(#[from] InvalidOptions),
    /// The work directory cannot be used.
    #[error(transparent)]
    WorkDir(#[from] CheckpointError),
    /// A key or certificate cannot be used.
    #[error(transparent)]
    Keys(#[from] FileError),
    /// The agent has no certificate and no way to get one.
    #[error(
        "this agent has not joined a cluster yet: start it with --join and a token from `mesarch join-token create agent`, or with \
         --insecure if the masters run without security"
    )]
    NoToken,
    /// The address cannot be bound.
    #[error("cannot listen on {address}")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The agent offers fewer resources than its reservations and volumes need.
    #[error(
        "resources: {brought} do not contain {taken}, which are reserved or used for volumes; add these resources again, or \
         remove the reservations first"
    )]
    Shrunk {
        /// Resources from the options and the machine.
        brought: Resources,
        /// Resources that operations have converted to reservations or volumes.
        taken: Resources,
    },
    /// Running executors know this agent only at an earlier address.
    #[error(
        "the address of this agent cannot change from {earlier} to {address} while tasks run: {executors} executors know only the \
         earlier one. Start the agent there and drain it first. Without an agent, these executors end after the time in \
         --recovery-timeout"
    )]
    Moved {
        /// The address that one of the executors knows.
        earlier: SocketAddr,
        /// The requested address.
        address: SocketAddr,
        /// Number of the executors.
        executors: usize,
    },
    /// The path of this program is unknown, and [`executor_program`](crate::Options::executor_program) is not
    /// set.
    #[error("cannot determine the path of this program; set executor_program")]
    Program(#[source] io::Error),
}

/// Reason why a running agent has ended. Executors of checkpointing frameworks continue to run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The checkpoint cannot be written. The agent stops, because it cannot guarantee anything that it does
    /// not store.
    #[error("cannot write the checkpoint")]
    Checkpoint(#[source] CheckpointError),
    /// The masters at the configured addresses belong to another cluster than the work directory.
    #[error(
        "{work_dir} belongs to an agent of another cluster than the one at {masters}; use the masters of its own \
         cluster, or join as a new agent with another work directory, and keep this one, which may hold volumes"
    )]
    OtherCluster {
        /// The work directory of this agent.
        work_dir: PathBuf,
        /// The configured addresses of the masters.
        masters: String,
    },
    /// Another process runs as the same agent, because the work directory was copied.
    #[error(
        "{leader}, and this is {own}, whose work directory {work_dir} holds the same agent: one of them is a copy. Stop the \
         copy; to have its machine join as a new agent, start it with \
         another work directory, and keep this one, which may hold volumes"
    )]
    Copied {
        /// The work directory of this process, which is either the copy or the original.
        work_dir: PathBuf,
        /// Host name and port of this agent.
        own: String,
        /// The leader's description of the other process.
        leader: String,
    },
    /// The masters do not admit this agent.
    #[error(transparent)]
    NotAdmitted(JoinRefused),
    /// The masters have shut this agent down, and all its executors have ended.
    #[error("the masters shut this agent down: {0}")]
    ShutDown(Arc<str>),
    /// Same as [`RunError::ShutDown`], and the masters never accept this agent again.
    #[error(
        "the masters shut this agent down: {0}. To have this machine join as a new agent, give it a new token and \
         another work directory, and keep this one, which may hold volumes"
    )]
    Gone(Arc<str>),
    /// The HTTP server failed.
    #[error("the HTTP server failed")]
    Http(#[source] io::Error),
    /// A task of the agent panicked.
    #[error("a background task of the agent ended unexpectedly")]
    Broken,
}
