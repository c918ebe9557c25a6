//! Settings that are the same for all containers of an agent.

use std::{collections::BTreeMap, path::PathBuf};

use mesarch_mesos_api::ports::AgentAddresses;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::{
    cgroup::{CGROUP, Cgroup},
    downloads::{DOWNLOADS, DownloadSettings},
};

/// Settings for the containers of an agent, which passes them to its built-in executors. All paths are
/// absolute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Work directory of the agent.
    pub work_dir: PathBuf,
    /// Program with the subcommands of [`launcher`](crate::launcher), and its arguments before the
    /// subcommand.
    pub program: Vec<PathBuf>,
    /// Socket of the Docker Engine.
    pub docker_socket: PathBuf,
    /// File with credentials for the registries of images.
    pub docker_config: Option<PathBuf>,
    /// Environment variables of the credential helpers that this file names.
    pub helper_variables: BTreeMap<String, String>,
    /// Source of the images that run without Docker. `None` means that the name of each image contains its
    /// registry.
    pub docker_registry: Option<String>,
    /// The addresses for the ports of stacks and teams.
    pub addresses: AgentAddresses,
    /// True if the Docker containers of stacks and teams get [networks of their own](crate::network).
    pub has_own_networks: bool,
    /// Directories that several agents mount from the same network file system.
    pub shared_paths: Vec<PathBuf>,
    /// Settings for the download of files and images.
    pub downloads: DownloadSettings,
    /// Maximum size of each user's cache for fetched files, in bytes. 0 disables the cache.
    pub fetch_cache_bytes_max: u64,
    /// Maximum size of an output file, in bytes. At this size, the file is rotated.
    pub output_bytes_max: u64,
    /// Soft limit of open files for the programs of frameworks; `None` means that they inherit the limit. The
    /// agent's own, raised limit would break programs that use `select`, or that close all possible files
    /// when they start.
    pub open_files: Option<u64>,
}

impl Settings {
    /// Prepares a subcommand of [`Settings::program`] that enters `group` and inherits no environment
    /// variables.
    pub fn command(&self, subcommand: &str, group: Option<&Cgroup>) -> Command {
        let mut command = Command::new(self.program.first().cloned().unwrap_or_default());
        command.arg0("mesarch").args(self.program.iter().skip(1)).arg(subcommand).env_clear();
        command.envs(group.map(|group| (CGROUP, group.to_variable())));
        command.env(DOWNLOADS, self.downloads.to_variable());
        command
    }
}
