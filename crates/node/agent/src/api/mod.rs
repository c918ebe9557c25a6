//! Operations for operators and executors. They check permissions, and return typed results that `transport`
//! translates.

pub(crate) mod authenticator;
pub(crate) mod authorization;
pub(crate) mod containers;
pub(crate) mod context;
pub(crate) mod error;
pub(crate) mod executor;
pub(crate) mod files;
pub(crate) mod metrics;
pub(crate) mod operator;
pub(crate) mod permissions;
pub(crate) mod sessions;
mod state;
