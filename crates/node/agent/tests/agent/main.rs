//! Integration tests of a complete agent with real processes, HTTP and gRPC. The master is simulated by the
//! test.
//!
//! The tests run the program `mesarch-executor` of the same profile, so `cargo build` must come first.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

/// Generator for malformed requests.
#[path = "../../../../protocol/http-server/tests/bytes/mod.rs"]
mod bytes;
mod cable;
mod containment;
mod disk;
mod edge;
mod executor_api;
mod grpc;
mod leaders;
mod master;
mod native_executors;
mod operator_api;
mod privileges;
mod process;
mod restarts;
mod sessions;
mod stacks;
mod tasks;
