//! Tests that read Compose files and the apps of Marathon through the public API.

mod deployer;
mod fields;
mod files;
mod marathon;
mod project;
