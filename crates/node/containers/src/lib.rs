//! Runs the programs of tasks on one machine: as plain commands, in images with `runc`, or in a Docker
//! Engine.
//!
//! Callers describe a [`Container`], and this crate selects its runtime. A built-in executor
//! [starts](Container::start) the container and waits for its end. Any process that has the same description,
//! such as a restarted agent, can [run commands](Container::exec) in the container. [`RunContainers`]
//! measures and removes all containers of an executor run.
//!
//! `runtime.rs` has the trait of the runtimes, and `command/`, `images/` and `docker/` implement it. The
//! public modules are the parts with which the agent also starts and tracks executors.
//!
//! # Invariants
//!
//! - Only `runtime.rs` names the runtimes. No other code asks which one a task uses. [`data`] knows only
//!   where named volumes are.
//! - No container starts on missing data, see [`data`].
//! - Nothing that a framework chooses has an effect on a process with the agent's privileges, see
//!   [`launcher`].
//! - A signal interrupts the download of files and images, and every wait for a Docker Engine during a start.

mod command;
mod container;
mod docker;
mod exec;
mod exec_tree;
mod fetch_cache;
mod fetcher;
mod image_check;
mod images;
mod init_shell;
mod last_digest;
mod logins;
mod obsolete_record;
mod output;
mod runtime;
mod secret_files;
mod settings;
mod terminal;
mod validation;
mod volumes;

pub mod cgroup;
pub mod data;
pub mod downloads;
pub mod environment;
pub mod files;
pub mod inherited;
pub mod launcher;
pub mod mount_table;
pub mod nested;
pub mod oom_score;
pub mod process;
pub mod usage;
pub mod users;
pub mod volume_paths;

pub use container::{
    Container, ContainerKind, DigestSender, Ending, Running, Signals, Started, task_directory,
};
pub use docker::{network, probe};
pub use exec::{Chunk, Exec, ExecError, ExecMode, ExecStreams, KILLED, OutputStream, Resize};
pub use fetch_cache::clear_fetch_caches;
pub use fetcher::refusal as refusal_of_uris;
pub use image_check::ImageCheck;
pub use obsolete_record::ObsoleteRecord;
pub use runtime::{
    ImageCollection, Properties, Removal, RunContainers, RunEnd, collect_images, image_names, properties,
    prune_images, prune_obsolete_images, pull_image, resolve_image, resume_removals,
};
pub use settings::Settings;
pub use validation::{GPUS, gpu_count, refusal};
