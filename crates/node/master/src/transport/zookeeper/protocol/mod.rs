//! The protocol, without I/O. `mesarch-fuzz` compiles this folder too, so it must not import the rest of the
//! crate.

mod codec;
mod session;
mod tree;

pub(super) use session::{Outcome, Session, SessionError};
pub(super) use tree::Tree;
