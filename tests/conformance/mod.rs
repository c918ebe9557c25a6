//! Mesarch behaves like Mesos and Docker Compose.
//!
//! The tests of single crates read `allocator/`, `requests/` and `metrics_of_mesos.tsv`.

mod clients;
mod docker_compose;
mod golden;
pub(crate) mod native_schedulers;
mod protocol;
pub(crate) mod surface;
mod zookeeper;
