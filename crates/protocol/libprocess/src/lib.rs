//! libprocess, the wire protocol of Mesos' native drivers. A message is an HTTP POST request from one process
//! to another. It has no reply: the receiver answers with a message of its own, on a connection that it opens
//! to the sender.
//!
//! - [`Pid`]: the name and the address of a process
//! - [`Envelope`]: the sender, the receiver and the type of a request that has arrived
//! - [`Message`]: an encoded message; [`Named`] gives the name of each type
//! - [`Link`]: sends messages to one address
//! - [`scheduler`]: converts between the messages of schedulers and the v1 API
//! - [`executor`]: does the same for executors
//!
//! Invariants:
//! - No input causes a panic, and decoding has the memory limit of the v1 API.
//! - The sender of a message is only a claim. This crate trusts it with nothing; its users decide where they
//!   connect to.

mod envelope;
pub mod executor;
mod link;
mod message;
mod pid;
pub mod scheduler;

pub use envelope::{Envelope, InvalidEnvelope};
pub use link::Link;
pub use message::{Message, Named};
pub use pid::{InvalidPid, Pid};
