//! Tests of the public API: resources, names, conversions and permissions.

mod acl;
mod conversions;
mod fuzz;
mod resources;
mod team;
mod texts;
mod vocabulary;
