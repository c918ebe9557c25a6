//! Jobs that run beside the requests, and may use everything that a request may.

pub(crate) mod cluster_metrics;
pub(crate) mod joining;
pub(crate) mod keeper;
