//! Tests of the log and the data directory on a real disk.

mod damaged_files;
mod golden;
mod model;
mod support;
