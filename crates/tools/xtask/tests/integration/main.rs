//! Checks of the structure of the workspace.

mod features;
mod folders;
mod layers;
mod targets;
