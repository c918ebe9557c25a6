//! Tests of topics that span several modules.

mod data;
mod shared_volume;
