//! Answers which agents suit an instance. Several stages ask, but only `placement` chooses an agent.

pub(crate) mod conditions;
pub(crate) mod filter;
pub(crate) mod resources;
