//! Asks before a dangerous change.

use std::io::{self, IsTerminal, Write};

use anyhow::{Result, bail};

use crate::admin_request::Target;
use crate::exit_status::usage;
use crate::format::printable;

/// The flag that answers the question in advance.
#[derive(clap::Args, Default)]
pub(super) struct Confirmation {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
}

impl Confirmation {
    /// Names the cluster, and fails unless the user agrees to `consequence`, which continues the words
    /// "This".
    pub(super) fn ask(&self, target: &Target, consequence: &str) -> Result<()> {
        let consequence = printable(consequence);
        if !self.yes && !io::stdin().is_terminal() {
            return Err(usage(format!("this {consequence}; confirm with --yes")));
        }
        target.announce_change()?;
        if self.yes {
            return Ok(());
        }
        ask_terminal(&format!("This {consequence}. Continue?"))
    }
}

/// Fails unless the user answers with yes.
pub(super) fn ask_terminal(question: &str) -> Result<()> {
    write!(io::stderr(), "{} [y/N] ", printable(question))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if !matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        bail!("nothing was changed");
    }
    Ok(())
}
