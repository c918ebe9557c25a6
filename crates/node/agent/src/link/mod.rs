//! The connection to the masters: enrollment, choice of the leader, the link and its codec, and the routes of
//! the forwarder.

pub(crate) mod enrollment;
pub(crate) mod launch_validation;
pub(crate) mod leader_connection;
pub(crate) mod leader_finder;
pub(crate) mod link_codec;
pub mod master_watch;
mod oom_kills;
pub(crate) mod routes;
mod session;
mod shorten;
pub(crate) mod shutdown_report;
mod volume_requests;
mod wire;
