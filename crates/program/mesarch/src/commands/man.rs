//! `mesarch man`: writes the man pages.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};

use mesarch_cli::process::print;

const EXAMPLES: &str = "\
Examples:
  mesarch man ~/.local/share/man/man1 && man mesarch-run";

/// Writes a man page for each command
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Directory for the pages. It is created if it is missing
    directory: PathBuf,
}

pub(crate) fn run(arguments: &Arguments, command: clap::Command) -> Result<ExitCode> {
    let directory = &arguments.directory;
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(command, directory))
        .with_context(|| format!("cannot write to {}", directory.display()))?;
    print(&format!("wrote the man pages to {}\n", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}
