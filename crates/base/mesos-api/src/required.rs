//! Check for required fields in protobuf messages. The tables are part of the generated code.

pub use mesarch_proto::required::{DEPTH_MAX, Required, RequiredError, check, complete};
