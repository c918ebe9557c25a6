//! The documentation matches the programs: its commands work, and its guarantees have tests.

mod demo;
mod documented_commands;
mod documented_guarantees;
mod first_hour;
mod reference;
mod runbook;
pub(crate) mod stacks;
