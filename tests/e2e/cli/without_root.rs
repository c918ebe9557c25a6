//! The first commands of a new user, who has no root rights, makes mistakes, and has a narrow terminal.

use std::fs::{File, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use anyhow::{Result, ensure};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::dev::Dev;
use crate::e2e::operations::data_dir::NOBODY;
use crate::support::command::{WITHIN, finish, mesarch};

const COLUMNS: u16 = 60;
const NO_LIMITS: &str = "CPU and memory limits are off on 1 agent";

fn drop_root(command: &mut Command) {
    if rustix::process::getuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
}

/// Returns all that a command prints on a narrow terminal.
async fn on_terminal(mut command: Command) -> Result<String> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let controller = openpt(flags)?;
    unlockpt(&controller)?;
    let terminal = ioctl_tiocgptpeer(&controller, flags)?;
    tcsetwinsize(&terminal, Winsize { ws_row: 24, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 })?;
    let _child = command.env("NO_COLOR", "1").stdout(terminal.try_clone()?).stderr(terminal).spawn()?;
    drop(command);
    let output = spawn_blocking(move || {
        let mut output = Vec::new();
        // Reading ends with an error when the command has closed the terminal.
        let _ = File::from(controller).read_to_end(&mut output);
        output
    });
    Ok(String::from_utf8(timeout(WITHIN, output).await??)?)
}

async fn first_commands() -> Result<()> {
    let place = Arc::new(tempfile::tempdir()?);
    std::fs::set_permissions(&*place, Permissions::from_mode(0o777))?;
    let mut command = mesarch("", &["dev", "--masters", "1"])?;
    drop_root(&mut command);
    let dev = Dev::spawn(place, command).await?;
    let command = |line: &str| {
        let mut command = dev.beside(&line.split(' ').collect::<Vec<_>>())?;
        drop_root(command.current_dir(dev.place.path()));
        anyhow::Ok(command)
    };
    let prints = async |status, line: &str, text: &str| {
        let ended = finish(command(line)?).await?;
        ensure!(
            ended.status == status && format!("{}{}", ended.out, ended.err).contains(text),
            "{line}: {ended:?}"
        );
        Ok(())
    };

    // A user to whom control groups are delegated has limits without root.
    let agents = finish(command("get agents -o json")?).await?.out;
    let has_limits = serde_json::from_str::<serde_json::Value>(&agents)?[0]["has_limits"] == true;
    for line in ["run --mem 32M true", "status", "doctor"] {
        let ended = finish(command(line)?).await?;
        let warns = format!("{}{}", ended.out, ended.err).contains(NO_LIMITS);
        ensure!(ended.status == 0 && warns != has_limits, "{line}: {ended:?}");
    }

    prints(127, "run ubuntu echo", "--image ubuntu").await?;
    prints(125, "run --image alpine --runtime runc echo", "needs an agent that runs as root").await?;
    prints(127, "run ehco", "No such file").await?;
    prints(0, "status", "No problems.").await?;

    prints(2, "stack deploy", "have none of compose.yaml").await?;
    let file = dev.place.path().join("compose.yaml");
    std::fs::write(&file, "{ name: shop, services: { web: { command: sleep 600 } } }")?;
    std::fs::set_permissions(&file, Permissions::from_mode(0o644))?;
    prints(0, "stack plan", "+ web").await?;

    for line in
        ["--help", "run --help", "run ehco", "status", "doctor", "events", "describe framework run/ubuntu"]
    {
        let output = on_terminal(command(line)?).await?;
        let fits = |line: &str| line.chars().count() <= COLUMNS.into();
        // No line can be broken inside a word, such as a path.
        let ends_with_long_word = |line: &str| line.rsplit(' ').next().is_some_and(|word| word.len() > 30);
        ensure!(output.lines().count() > 2, "{line}:\n{output}");
        ensure!(output.lines().all(|line| fits(line) || ends_with_long_word(line)), "{line}:\n{output}");
    }
    prints(0, "stack deploy --detach", "+ web").await
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_explain_what_needs_root_and_fit_a_narrow_terminal() {
    first_commands().await.unwrap();
}
