//! The code that all gRPC clients and servers share. It builds on tonic.
//!
//! For a service `Admin`, the build script generates `admin_client::AdminClient`, the trait
//! `admin_server::Admin`, and the function `admin_server::server`, which creates a [`Server`]. They are used
//! like the output of tonic's generator, which takes much longer to compile, for two reasons:
//!
//! - tonic's code is generic over the messages, so it is compiled again for each of about 100 methods. Here,
//!   all unary methods share one copy, which handles encoded messages.
//! - tonic's traits use `async_trait`, which adds bounds on lifetimes to each method. With such bounds, the
//!   compiler proves again for each method that the state of a master is `Send`.

mod bytes_codec;
pub(crate) mod client;
mod message_codec;
mod server;

use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message;
use tonic::Status;

pub use bytes_codec::BytesCodec;
pub use client::Transport;
pub use server::{Call, ResponseFuture, Server, StreamingFuture, UnaryFuture, routes};

/// A stream of response messages.
pub type Outgoing<T> = BoxStream<'static, Result<T, Status>>;

fn encode<M: Message>(message: M) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    // gRPC prescribes this code for a message that cannot be parsed.
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}
