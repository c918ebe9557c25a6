//! Tests that run the program. Because they exist, `cargo test` builds it for the end-to-end tests too.

mod admin_commands;
mod simulate;
