//! Writes the responses of the masters from published state.
//!
//! Responses can be as large as the cluster, so they are written on separate threads, in chunks, and once for
//! all clients that ask for the same. This crate reads [`mesarch_state::Published`] states and cannot reach
//! anything that changes them.
//!
//! - [`RenderPool`]: writes and shares large responses; start reading here
//! - [`v0`] and [`v1`]: the contents of the responses, as JSON of the older API and as messages of the v1 API
//! - [`offers`], [`status`] and [`maintenance`]: messages that event streams contain as well
//!
//! # Invariants
//!
//! - A response contains one state, never parts of several.
//! - A slow client holds back no other client, and only the memory of the chunks that it has not read.
//! - Responses are shared and cached only between clients that may see the same.

mod chunk_stream;
mod fragment_cache;
mod gzip;
pub mod maintenance;
pub mod offers;
mod pool;
mod prefetch;
mod response_writer;
pub mod status;
mod task_fields;
pub mod v0;
pub mod v1;

pub use pool::{
    CacheKey, LeaderInfo, MasterView, RenderError, RenderPool, Rendered, ResponseKind, StateSource,
    StateVersion,
};

/// Returns true if Mesos' endpoints show a framework as connected. A stack has its scheduler in the leader.
pub fn has_scheduler(framework: &mesarch_state::model::Framework) -> bool {
    framework.is_connected() || framework.is_built_in()
}

/// Returns true if Mesos' endpoints show a framework as active.
pub fn has_active_scheduler(framework: &mesarch_state::model::Framework) -> bool {
    has_scheduler(framework) && framework.is_active()
}
