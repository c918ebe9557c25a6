//! Tests of the state machine with random and recorded logs. `support` generates the commands.

mod golden;
mod random;
mod support;
