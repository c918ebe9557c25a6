//! Runs of the simulator with fixed seeds.

#[cfg(feature = "faults")]
mod faults;
mod seeds;
mod sharing;
