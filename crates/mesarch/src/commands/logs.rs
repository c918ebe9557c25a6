//! `mesarch logs`: prints the output of a task.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesarch_client::OperatorError;
use mesarch_client::builders::is_terminal;
use mesarch_client::v1::TaskState;
use mesarch_client::{Access, MachineRole};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::commands::admin_request::Target;
use crate::commands::task_location::{self, TaskLocation, list};
use crate::commands::{command_logs, command_runtime, eprint};

const EXAMPLES: &str = "\
Examples:
  mesarch logs build-17
  mesarch logs -f build-17              print new output until the task ends
  mesarch logs --stderr build-17

`mesarch get tasks` lists the ids of running tasks. The output of an ended task is available until the agent deletes its
sandbox.";

/// Maximum size of one response, in bytes.
const CHUNK_BYTES: u64 = 1 << 20;
/// Pause before the next look for new output.
const PAUSE: Duration = Duration::from_millis(500);

/// Prints the output of a task
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Id of the task
    task: String,
    /// Wait for more output until the task ends
    #[arg(long, short)]
    follow: bool,
    /// Print the standard error instead of the standard output
    #[arg(long)]
    stderr: bool,
    #[command(flatten)]
    target: Target,
}

/// A file in the sandbox of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OutputFile {
    agent: String,
    path: String,
    /// The task has ended.
    is_complete: bool,
}

pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    match command_runtime()?.block_on(copy(&arguments)) {
        // The reader of the output, such as `head`, has seen enough.
        Err(error) if error.downcast_ref::<io::Error>().is_some_and(is_closed) => Ok(ExitCode::SUCCESS),
        copied => copied.map(|()| ExitCode::SUCCESS),
    }
}

fn is_closed(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}

async fn copy(arguments: &Arguments) -> Result<()> {
    let operator = arguments.target.masters()?.operator();
    let name = if arguments.stderr { "stderr" } else { "stdout" };
    let mut offset = None;
    loop {
        let file = find(&operator.state().await?, &arguments.task, name)?;
        let waits = arguments.follow && !file.is_complete;
        match copy_new(operator.access(), &file, &mut offset).await {
            Err(error) if waits && error.is::<OperatorError>() => {
                eprint(&format!("{error}; the agent may be restarting, trying again"));
            }
            copied => copied?,
        }
        // The state was read before the file, so nothing can follow if the task had ended then.
        if !waits {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
}

/// Prints everything after `offset`, or all output if nothing was printed yet.
async fn copy_new(access: &Access, file: &OutputFile, offset: &mut Option<u64>) -> Result<()> {
    // The agent renames a full file. Without one, there is nothing older.
    let older = OutputFile { path: format!("{}.1", file.path), ..file.clone() };
    let mut position = match *offset {
        Some(position) => position,
        None => {
            let _ = copy_from(access, &older, 0).await;
            0
        }
    };
    let (_, size) = read(access, file, position).await?;
    if size < position {
        let _ = copy_from(access, &older, position).await;
        position = 0;
    }
    *offset = Some(copy_from(access, file, position).await?);
    Ok(())
}

/// Prints a file from `offset` to its end. Returns the new offset.
async fn copy_from(access: &Access, file: &OutputFile, mut offset: u64) -> Result<u64> {
    loop {
        let (data, _) = read(access, file, offset).await?;
        if data.is_empty() {
            return Ok(offset);
        }
        offset += data.len() as u64;
        let mut output = io::stdout().lock();
        output.write_all(&data)?;
        output.flush()?;
    }
}

/// Reads the next part of a file, and its size. The part is empty at the end of the file.
async fn read(access: &Access, file: &OutputFile, offset: u64) -> Result<(Vec<u8>, u64)> {
    let OutputFile { agent, path, .. } = file;
    let arguments = json!({ "path": path, "offset": offset, "length": CHUNK_BYTES });
    let reply = access
        .call(MachineRole::Agent, agent, &json!({ "type": "READ_FILE", "read_file": arguments }))
        .await?;
    if reply.status != 200 {
        bail!("the agent {agent} cannot read the output: {}", String::from_utf8_lossy(&reply.body).trim());
    }
    let reply: Value = serde_json::from_slice(&reply.body).context("the agent's response is not JSON")?;
    let data = reply["read_file"]["data"].as_str().unwrap_or_default();
    let data = STANDARD.decode(data).context("the agent's response is not base64")?;
    Ok((data, reply["read_file"]["size"].as_u64().unwrap_or(offset)))
}

/// Finds an output file of a task.
fn find(state: &Value, id: &str, name: &str) -> Result<OutputFile> {
    let TaskLocation { task, agent } = task_location::find(state, id)?;
    let text = |key: &str| task[key].as_str().unwrap_or_default();
    // The executor of a command task has the id of the task.
    let executor = if text("executor_id").is_empty() { id } else { text("executor_id") };
    let statuses = list(&task, "statuses");
    let is_nested =
        statuses.iter().any(|status| !status["container_status"]["container_id"]["parent"].is_null());
    let directory = if is_nested { format!("tasks/{id}/") } else { String::new() };
    let framework = text("framework_id");
    Ok(OutputFile {
        agent,
        path: format!("/frameworks/{framework}/executors/{executor}/runs/latest/{directory}{name}"),
        is_complete: TaskState::from_str_name(text("state")).is_some_and(is_terminal),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_live_tasks_is_found_before_that_of_ended_ones() {
        let task = |id: &str, executor: &str, state: &str| {
            json!({ "id": id, "framework_id": "F", "executor_id": executor,
            "slave_id": "S", "state": state, "statuses": [] })
        };
        let mut member = task("member", "group", "TASK_RUNNING");
        member["statuses"] =
            json!([{ "container_status": { "container_id": { "value": "c", "parent": { "value": "p" } } } }]);
        let state = json!({
            "slaves": [{ "id": "S", "pid": "slave(1)@10.0.0.1:5051" }],
            "frameworks": [{ "tasks": [task("t", "", "TASK_RUNNING"), member],
                             "completed_tasks": [task("t", "old", "TASK_FINISHED"), task("u", "", "TASK_KILLED")] }],
        });
        let found = |id: &str| find(&state, id, "stdout").map(|file| (file.path, file.is_complete)).unwrap();
        assert_eq!(found("t"), ("/frameworks/F/executors/t/runs/latest/stdout".to_owned(), false));
        assert_eq!(found("u"), ("/frameworks/F/executors/u/runs/latest/stdout".to_owned(), true));
        assert_eq!(
            found("member"),
            ("/frameworks/F/executors/group/runs/latest/tasks/member/stdout".to_owned(), false)
        );
        assert!(find(&state, "x", "stdout").unwrap_err().to_string().contains("\"x\""));
    }
}
