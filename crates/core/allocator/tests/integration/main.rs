//! Tests of the allocator through its public API. `world` drives it, and `reference` is a simple model to
//! compare with.

mod explain;
mod fairness;
mod gangs;
mod holds;
mod hung_frameworks;
mod laws;
mod pacing;
mod quota;
mod reader;
mod reading;
mod reference;
mod scenario_files;
mod scripts;
mod shared;
mod world;
