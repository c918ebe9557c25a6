//! Translates HTTP and gRPC to the operations in `api`.

mod grpc;
mod http;
pub(crate) mod server;
