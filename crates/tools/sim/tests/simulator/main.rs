//! Runs of the simulator with fixed seeds.

#[cfg(feature = "faults")]
mod faults;
mod findings;
mod search;
mod seeds;
mod sharing;
