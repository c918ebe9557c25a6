//! Tests of the whole product. `README.md` says what each folder proves.
//!
//! The tests run the `mesarch` binary of the same profile, so `cargo build` must come first. Each module
//! covers one guarantee. Helpers that several modules use are in `support`: `task_load.rs` launches short
//! tasks all the time, and `long_running_task.rs` keeps one task running.
//!
//! `cargo test` starts about 25 clusters, which together cover the product. Every other test with a cluster
//! is marked as slow, and runs in `cargo xtask verify`.

mod conformance;
mod dependencies;
mod e2e;
mod install;
mod support;
mod system;
