//! Runs of the simulator with fixed seeds.

#[cfg(feature = "faults")]
mod faults;
mod findings;
mod seeds;
mod sharing;
