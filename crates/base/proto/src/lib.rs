//! Rust types generated from the `.proto` files in the folder `proto/`, with the JSON mapping of Mesos.
//!
//! - `mesos::v1`: all messages of the Mesos v1 API for schedulers, executors, operators and resource
//!   providers
//! - `mesos::internal`: the messages of Mesos' native drivers
//! - `api`, `cluster` and `stack`: our stable packages `mesarch.v1.*`
//! - `raft`, `link` and others: our other packages `mesarch.*`, with gRPC clients and servers
//! - [`grpc`]: the code that all gRPC clients and servers share
//! - [`json`]: the JSON mapping for `mesos::v1`
//! - [`fields`]: single fields of encoded messages
//! - [`required`]: the check for required fields
//!
//! Start reading at `proto/mesos/v1/scheduler/scheduler.proto`, then [`json`] and [`required`].
//!
//! Invariants:
//! - Field numbers, names, labels and defaults of `mesos.v1` equal those of Mesos 1.11. A test compares them.
//! - Maps are sorted, so equal messages have equal encodings.
//! - This crate checks only the form of a message, not its meaning. For example, it does not check that a
//!   role exists or that a uuid has 16 bytes.
//! - No input causes a panic or unbounded recursion.

pub use generated::*;

pub mod budget;
mod cluster_json;
pub mod fields;
pub mod grpc;
mod instance_report;
pub mod json;
pub mod required;
mod run_counts;
mod task_instructions;
pub mod wire;

/// All compiled `.proto` files as an encoded `google.protobuf.FileDescriptorSet`, without comments.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// [`FILE_DESCRIPTOR_SET`] with comments, from which a test generates the reference pages.
pub const COMMENTED_FILE_DESCRIPTOR_SET: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/commented_descriptors.bin"));

/// Output of the build script. The modules are nested like the proto packages.
#[allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/modules.rs"));

    pub use self::mesarch::{v1::*, *};
}
