//! The command of an interactive run.
//!
//! Tasks have no input, so the command runs next to its task, as with `mesarch exec`. The task runs
//! [`WAITING_SCRIPT`](mesarch_mesos_api::command_line::WAITING_SCRIPT), and ends with the exit status that
//! this module passes to it.

use std::time::Duration;

use anyhow::Result;
use mesarch_client::exec::Session;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::outcome;
use crate::commands::exec::{self, RemoteCommand, SHELL};
use crate::exit_status::causes;
use crate::messages::eprint;

/// Maximum time to pass the exit status to the task.
const PASS_WITHIN: Duration = Duration::from_secs(5);

/// Runs the command, and ends its task. Returns the exit status. The command gets SIGTERM when `terminate` is
/// dropped.
pub(super) async fn run(command: RemoteCommand, terminate: oneshot::Receiver<()>) -> Result<u8> {
    let access = command.access.clone();
    let agent = command.agent.clone();
    let container = command.container.clone();
    let program = command.words.first().cloned().unwrap_or_default();

    let status = match command.run(async { drop(terminate.await) }).await {
        Ok(status) => status,
        Err(error) => {
            let message = causes(&error);
            let status = outcome::start_status(&message, &program).ok_or(error)?;
            eprint(&message);
            status
        }
    };

    let script = format!(r#"echo {status} >"$MESOS_SANDBOX/.exit-status""#);
    let pass = async {
        let command = exec::command(vec![SHELL.to_owned(), "-c".to_owned(), script], false);
        Session::start(&access, &agent, container, command, None).await?.next().await
    };
    // If this fails, the task has ended already, or the scheduler kills it.
    let _ = timeout(PASS_WITHIN, pass).await;
    Ok(status)
}
