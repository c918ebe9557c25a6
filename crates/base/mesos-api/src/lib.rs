//! Codecs, validation and conversions for the Mesos API, without any I/O.
//!
//! [`decode`] and [`encode`] convert all messages of the v1 API between bytes and the generated types, as
//! JSON or protobuf. The other modules handle the rest of a request:
//! - [`content_type`]: content types and `Accept` headers
//! - [`recordio`]: frames of event streams
//! - [`scheduler`], [`executor`], [`operator`], [`agent`]: validation of calls, without access
//!   to the cluster's state
//! - [`convert`]: conversion between API messages and our own types
//! - [`link`]: conversion between our types and messages of the agent link
//! - [`essentials`]: short forms of long descriptions
//! - [`streaming_encoder`]: writes long responses in pieces
//! - [`v0`], [`query`] and [`url`]: the JSON, the queries and the paths of the older v0 API
//!
//! Invariants:
//! - Required fields are checked in both encodings. An error names the path of the field.
//! - Decoding takes time linear in the input size. The caller limits the size; [`recordio::RECORD_BYTES_MAX`]
//!   is also the default limit for request bodies.
//! - No input causes a panic.

pub mod acl;
pub mod agent;
pub mod codec;
pub mod command_exit;
pub mod command_line;
pub mod content_type;
pub mod convert;
pub mod essentials;
pub mod executor;
pub mod gang;
pub mod job;
pub mod json;
pub mod link;
mod master_identity;
pub mod operator;
pub mod output_index;
pub mod ports;
pub mod privileges;
pub mod protobuf_writer;
pub mod query;
pub mod recordio;
pub mod registry;
pub mod required;
pub mod scheduler;
pub mod secrets;
pub mod streaming_encoder;
pub mod team;
pub mod url;
pub mod usage;
pub mod v0;

pub use codec::{ApiMessage, DecodeError, decode, encode};
pub use content_type::ContentType;
pub use master_identity::{API_VERSION, MasterIdentity};
pub use query::Query;
