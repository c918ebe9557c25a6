//! Translates HTTP, gRPC and libprocess to the operations in `api`.

mod grpc;
mod http;
pub(crate) mod libprocess;
pub(crate) mod server;
