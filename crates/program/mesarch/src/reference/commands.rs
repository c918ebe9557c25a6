//! The pages about commands and settings, from the definitions of clap.

use clap::{Arg, Command};

use super::{prose, table};

/// Commands whose flags are on the page about settings.
const SERVICES: [&str; 2] = ["master", "agent"];
/// Flags that the introduction describes once for all commands.
const COMMON_FLAGS: [&str; 4] = ["help", "log", "master", "context"];

pub(super) fn commands(cli: &Command) -> String {
    let mut commands: Vec<_> = subcommands(cli).collect();
    commands.sort_by_key(|command| command.get_name());
    let row = |command: &&Command| [format!("[`{0}`](#mesarch-{0})", command.get_name()), about(command)];
    let sections: String = commands.iter().map(|command| section(command, "mesarch", "##")).collect();
    format!(
        "# Commands\n\n[Daily work in the terminal](../how-to/cli.md) introduces the most common commands. All commands accept \
         `--help` and `--log FILTER`.\nThose that connect to a cluster also accept `--master ADDRESSES` and `--context NAME`, which \
         [select the cluster](operating.md#how-commands-find-the-cluster).\n\
         Every `list` can be written as `ls`, and every `remove` as `rm`.\n\n{}{sections}",
        table(["command", "purpose"], commands.iter().map(row))
    )
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| command.get_name() != "help")
}

fn about(command: &Command) -> String {
    prose(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

/// Describes a command and its subcommands. `parent` is the words before its name.
fn section(command: &Command, parent: &str, heading: &str) -> String {
    let name = format!("{parent} {}", command.get_name());
    let usage = command.clone().render_usage().to_string();
    let mut text = format!("{heading} {name}\n\n{}.\n\n```text\n{usage}\n```\n\n", about(command));
    let is_listed = |argument: &&Arg| {
        !argument.is_hide_set() && !argument.get_long().is_some_and(|flag| COMMON_FLAGS.contains(&flag))
    };
    let rows = command.get_arguments().filter(is_listed);
    let rows: Vec<_> = rows.map(row).collect();
    if SERVICES.iter().any(|service| name == format!("mesarch {service}")) {
        text += &format!("[Settings](settings.md#{}) lists the flags.\n\n", command.get_name());
    } else if !rows.is_empty() {
        text += &table(["argument", "default", "meaning"], rows);
    }
    if let Some(examples) = command.get_after_help() {
        text += &format!("```text\n{examples}\n```\n\n");
    }
    text.extend(subcommands(command).map(|subcommand| section(subcommand, &name, "###")));
    text
}

/// The argument as the user types it, such as `-o, --output <FORMAT>`.
fn spelling(argument: &Arg) -> String {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    format!("`{}{argument}`", short.map(|short| format!("-{short}, ")).unwrap_or_default())
}

fn row(argument: &Arg) -> [String; 3] {
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    // A default that is no fixed value is at the end of the help text.
    let described = help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: "));
    let (mut meaning, mut default) =
        described.map_or((prose(&help), String::new()), |(help, default)| (prose(help), prose(default)));
    if argument.get_action().takes_values() {
        let values = argument.get_default_values().iter().filter(|value| !value.is_empty());
        default.extend(values.map(|value| format!("`{}`", value.display())));
        let choices = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let choices: Vec<_> = choices.map(|value| format!("`{}`", value.get_name())).collect();
        if !choices.is_empty() {
            meaning += &format!(". One of {}", choices.join(", "));
        }
    }
    if let Some(variable) = argument.get_env() {
        meaning += &format!(". Also `{}`", variable.display());
    }
    [spelling(argument), default, meaning]
}

pub(super) fn settings(cli: &Command) -> String {
    let mut text = String::from(
        "# Settings of masters and agents\n\nEach setting is a flag, a variable, and a key in the file that `--config` names. For a \
         master, `--node-id` is also\n`MESARCH_MASTER_NODE_ID`, and `node-id` in the table `[master]`. \
         [Settings in a file](operating.md#settings-in-a-file) says which one wins.\n\n",
    );
    for service in SERVICES {
        let command = cli.find_subcommand(service).expect("masters and agents are commands");
        let flags: Vec<_> = crate::settings::flags(command).map(|(_, argument)| argument).collect();
        let mut headings = vec![None];
        for heading in flags.iter().map(|flag| flag.get_help_heading()) {
            if !headings.contains(&heading) {
                headings.push(heading);
            }
        }
        text += &format!("## {}{}\n\n", service[..1].to_uppercase(), &service[1..]);
        for heading in headings {
            text.extend(heading.map(|heading| format!("### {heading}\n\n")));
            let flags = flags.iter().filter(|flag| flag.get_help_heading() == heading);
            text += &table(["flag", "default", "meaning"], flags.map(|flag| row(flag)));
        }
    }
    text
}
