//! `mesarch stack convert`: prints a Compose file for Marathon's apps.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::exit_status::usage;
use crate::format::count;
use crate::messages::eprint;
use crate::process::print;

/// Maximum size of the input. Responses that embed tasks are much larger than their apps.
const INPUT_BYTES_MAX: u64 = 16 << 20;

const EXAMPLES: &str = "\
Examples:
  mesarch stack convert web.json >web.yml
  curl http://marathon:8080/v2/groups/shop | mesarch stack convert - >shop.yml
  mesarch stack plan shop.yml               checks the result against your cluster

The input is an app, a list of apps, a group, or a response of /v2/apps or /v2/groups. Pods are refused. All apps become services
of one stack: /shop/web becomes the service web of the stack shop.

Standard error names every field that is dropped or changes its meaning, and what to do instead. Read it before you deploy.
The command needs no cluster. The exit status is 0 if it has printed a file, and 2 if the input is invalid.";

/// Prints a Compose file for apps of Marathon, and names the fields that are lost
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// Marathon's JSON, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
}

pub(super) fn run(Arguments { file }: &Arguments) -> Result<()> {
    let json = read(file).map_err(|error| usage(format!("cannot read {}: {error}", file.display())))?;
    let conversion = mesarch_compose::marathon::convert(&json).map_err(|errors| {
        for error in &errors {
            eprint(error);
        }
        usage(format!("{}; nothing was converted", count(errors.len(), "error")))
    })?;

    print(&conversion.compose)?;
    for note in &conversion.notes {
        eprint(note);
    }
    Ok(())
}

fn read(path: &Path) -> io::Result<String> {
    let input: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let text = io::read_to_string(input.take(INPUT_BYTES_MAX + 1))?;
    if text.len() as u64 > INPUT_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it is larger than {} MiB; convert one group at a time",
            INPUT_BYTES_MAX >> 20
        )));
    }
    Ok(text)
}
