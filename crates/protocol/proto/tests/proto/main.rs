//! All tests of this crate in one program. Unit tests would compile all generated code a second time.

mod facts;
mod json;
mod oracle;
mod random;
mod text;
mod wire;
