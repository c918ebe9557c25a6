//! `mesarch context`: names for the configuration files of several clusters.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_client::config::{CONTEXT_VARIABLE, Config};
use mesarch_security::write_private;
use serde_json::json;

use crate::admin_request::{Output, listing};
use crate::commands::completion;
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::process::print;

const EXAMPLES: &str = "\
Examples:
  mesarch context add prod ~/prod/admin.toml     a file with the keys master, ca and token
  mesarch context use prod                       for all further commands
  mesarch status --context staging               for one command; also $MESARCH_CONTEXT
  mesarch context list

The names are stored in $MESARCH_CONFIG or ~/.config/mesarch/config.toml. These commands rewrite that file without comments.";

/// Switches between clusters
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Lists the contexts
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Gives the configuration file of a cluster a name
    Add {
        /// Name of the context: letters, digits, `-` and `_`
        name: String,
        /// Configuration file, such as security/admin.toml of the first master. It is not copied
        file: PathBuf,
    },
    /// Selects the context of all further commands
    Use {
        /// Name of the context
        #[arg(add = completion::contexts())]
        name: String,
    },
    /// Selects no context, so that commands find `mesarch dev` again
    Unset,
    /// Forgets a context, and keeps its file
    #[command(alias = "rm")]
    Remove {
        /// Name of the context
        #[arg(add = completion::contexts())]
        name: String,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    let invalid = |error: mesarch_client::ResolveError| usage(error.to_string());
    let mut config = Config::main_file().map_err(invalid)?;
    let result = match arguments.action {
        Action::List { output } => return print(&list(&config, output)?).map(|()| ExitCode::SUCCESS),
        Action::Add { name, file } => {
            let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
            if name.is_empty() || !name.chars().all(is_allowed) {
                return Err(usage(format!("the name {name:?} must consist of letters, digits, `-` and `_`")));
            }

            let file = std::path::absolute(file)?;
            let previous = config.contexts.insert(name.clone(), file.clone());
            if let Some(other) = previous
                && other != file
            {
                return Err(usage(format!("the context {name} is {}; remove it first", other.display())));
            }
            config.of_context(&name).map_err(invalid)?;
            format!("added the context {name}; `mesarch context use {name}` selects it")
        }
        Action::Use { name } => {
            let masters = config.of_context(&name).map_err(invalid)?.master.unwrap_or_default();
            let overriding = [CONTEXT_VARIABLE, mesarch_client::master_discovery::MASTERS_VARIABLE];
            for variable in overriding {
                if std::env::var_os(variable).is_some() {
                    eprint(&format!("${variable} is set, and takes precedence"));
                }
            }

            config.context = Some(name.clone());
            format!("using the context {name}: {masters}")
        }
        Action::Unset => {
            config.context = None;
            "using no context".to_owned()
        }
        Action::Remove { name } if !config.contexts.contains_key(&name) => {
            return print(&format!("there is no context {name:?}\n")).map(|()| ExitCode::SUCCESS);
        }
        Action::Remove { name } => {
            config.contexts.remove(&name);
            config.context.take_if(|current| *current == name);
            format!("removed the context {name}")
        }
    };

    let directory =
        config.path.parent().context("cannot find the configuration; set $HOME or $MESARCH_CONFIG")?;
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    save(&config)?;

    print(&format!("{result}\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn list(config: &Config, output: Output) -> Result<String> {
    let rows = config.contexts.iter().map(|(name, file)| {
        let masters =
            config.of_context(name).map_or_else(|error| Some(error.to_string()), |context| context.master);
        let is_current = config.current_context().as_ref() == Some(name);
        let current = if matches!(output, Output::Json) {
            json!(is_current)
        } else {
            json!(is_current.then_some("yes"))
        };
        json!({ "name": name, "current": current, "masters": masters, "file": file })
    });
    listing(output, &["name", "current", "masters", "file"], rows)
}

/// Replaces a configuration file atomically.
pub(super) fn save(config: &Config) -> Result<()> {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let ca = config
        .ca
        .as_deref()
        .map(|ca| if config.ca_file().is_some() { quoted(ca) } else { format!("'''\n{ca}'''") });
    let keys = [
        ("context", config.context.as_deref().map(quoted)),
        ("master", config.master.as_deref().map(quoted)),
        ("user", config.user.as_deref().map(quoted)),
        ("token", config.token.as_ref().map(|token| quoted(token.expose()))),
        ("master_keys", config.master_keys.as_ref().map(|dir| quoted(&dir.to_string_lossy()))),
        ("ca", ca),
    ];
    let keys = keys.into_iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", value?)));
    let contexts = config.contexts.iter();
    let contexts = contexts
        .map(|(name, file)| format!("contexts.{} = {}\n", quoted(name), quoted(&file.to_string_lossy())));

    Ok(write_private(&config.path, &keys.chain(contexts).collect::<String>())?)
}
