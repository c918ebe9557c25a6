//! Integration tests of a complete agent with real processes, HTTP and gRPC. The master is simulated by the test.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

/// Generator for malformed requests.
#[path = "../../../http-server/tests/bytes/mod.rs"]
mod bytes;
mod cable;
mod containment;
mod disk;
mod edge;
mod executor_api;
mod grpc;
mod leaders;
mod master;
mod operator_api;
mod privileges;
mod process;
mod restarts;
mod sessions;
mod tasks;
