//! The inputs of the model of the cluster, which every master has.

pub(crate) mod connection;
pub(crate) mod health;
pub(crate) mod view_cache;
