//! Requests that masters and agents answer in the same way: their version, flags, metrics, log level and
//! help.
//!
//! - [`request_parsing`]: method, content type, body and accepted encodings of a v1 call
//! - [`endpoints`]: endpoints of the older v0 API
//! - [`calls`]: calls of the v1 operator API
//! - [`mesos_flags`]: values of flags in the forms that Mesos accepts
//!
//! # Invariants
//!
//! - Requests are checked in the order of Mesos, so that a client gets the same error.

pub mod calls;
pub mod endpoints;
pub mod mesos_flags;
pub mod request_parsing;
