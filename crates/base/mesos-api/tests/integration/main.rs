//! Tests of the codecs and conversions, with recorded and random messages.

mod calls;
mod fuzz;
mod golden;
mod properties;
