//! Collects the consents for a change. The masters decide which ones it needs.

use std::io::{self, IsTerminal};

use anyhow::Result;
use mesarch_proto::cluster::Consent;

use crate::confirmation::{Confirmation, ask_terminal};

/// Flags that give consents in advance.
#[derive(clap::Args, Clone, Default, PartialEq)]
pub(super) struct ConsentFlags {
    /// Accept a risk for data:NAME, or let the stack take something that is not its own: file:PATH (also a
    /// folder), variable:NAME, secret:NAME, link:STACK/SERVICE or volume:NAME. privileged:SERVICE accepts a
    /// change of a service with privileges that its team lacks; may be repeated
    #[arg(long, value_name = "KIND:NAME", value_parser = parse_name)]
    pub(super) allow: Vec<String>,
    /// Do not ask for confirmation. A change that needs --allow is then refused
    #[arg(long, short)]
    yes: bool,
}

/// Accepts any kind, because the masters may have another version. Their refusal names the right flag.
fn parse_name(text: &str) -> Result<String, String> {
    match text.split_once(':') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() => Ok(text.to_owned()),
        _ => Err("expected KIND:NAME, such as data:shop_db; `mesarch stack plan` shows what a change needs"
            .to_owned()),
    }
}

impl ConsentFlags {
    /// The answer to questions that need no `--allow`.
    pub(super) fn confirmation(&self) -> Confirmation {
        Confirmation { yes: self.yes }
    }

    pub(super) fn can_ask(&self) -> bool {
        !self.yes && io::stdin().is_terminal()
    }

    /// Asks for each missing consent. Without a terminal, the refusal of the masters names the flags.
    pub(super) fn ask(&mut self, missing: &[Consent]) -> Result<()> {
        if !self.can_ask() {
            return Ok(());
        }

        for Consent { name, reason } in missing {
            ask_terminal(&format!("{reason}. Allow {name}?"))?;
            self.allow.push(name.clone());
        }
        Ok(())
    }
}
