//! Checks of the structure of the workspace.

mod conventions;
mod features;
mod folders;
mod layers;
mod targets;
