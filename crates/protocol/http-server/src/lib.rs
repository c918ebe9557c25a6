//! HTTP server of masters and agents: HTTP/1.1, HTTP/2 and gRPC on one port.
//!
//! This crate does everything that happens before a request handler runs: TLS, authentication, limits,
//! timeouts, request ids and graceful shutdown. It also has the few handlers that masters and agents share.
//!
//! Main items:
//! - [`serve`]: accepts connections until shutdown; start reading here
//! - [`ConnectionService`]: the interface to the request handlers, implemented by the master and the agent
//! - [`Admission`]: TLS, authentication, and the limits of each principal
//! - [`Limits`]: limits for connections and request heads, with connections reserved for non-framework
//!   clients
//! - [`ConnectionTimeouts`]: idle and slow-client timeouts of a connection
//! - [`BodyReader`]: reads request bodies within size, time and memory limits
//! - [`ByteBudget`]: memory limit for the data in a queue
//! - [`CrossOriginPolicy`]: protection against foreign web pages
//! - [`RequestContext`]: facts about a request, such as its caller; created once
//! - [`request_id`]: request ids
//! - [`grpc`]: gRPC calls with deadlines, under the same limits
//! - [`node_api`]: requests that masters and agents answer in the same way
//!
//! Invariants:
//! - A client cannot hold connections or memory without a limit. Every rejection names the limit.
//! - A request is authenticated before its body is read, unless its [`EndpointAccess`] says otherwise.
//! - The response to a request and all log lines of its handler have the same request id.
//! - On shutdown, [`serve`] returns within [`Limits::drain_wait`]. Requests that need more time are aborted.

mod admission;
mod body;
mod byte_budget;
mod caller;
mod connection_timeouts;
mod content_encoding;
mod cross_origin;
pub mod grpc;
mod http_version;
mod input_cost;
mod limits;
mod message_stream;
mod metrics;
pub mod node_api;
mod options;
mod request_context;
pub mod request_id;
mod request_stream;
mod server;
mod stranger_budget;
mod strangers;
mod subscriptions;
mod unread_responses;

pub use admission::{Admission, EndpointAccess};
pub use body::{BodyError, BodyLimits, BodyReader, BufferedBody};
pub use byte_budget::ByteBudget;
pub use caller::{AuthenticationError, Caller, CallerKind, Client};
pub use connection_timeouts::{ConnectionTimeouts, RequestGuard};
pub use content_encoding::ContentEncoding;
pub use cross_origin::{CrossOriginPolicy, is_same_name};
pub use limits::{Limits, connection_capacity, raise_open_files};
pub use options::{InvalidPort, PortOptions, TUNING};
pub use request_context::{Consistency, RequestContext};
pub use request_stream::RequestStream;
pub use server::{ClientKind, ConnectionService, OutlastsCredential, refusal, serve};
pub use subscriptions::SubscriptionId;
pub use unread_responses::BufferedBytes;
