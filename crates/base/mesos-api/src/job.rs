//! The parts of a job's task that are the same in a Compose file and in `mesarch run`.

use std::time::Duration;

use mesarch_proto::mesos::v1::{Label, Parameter, TaskInfo};
use mesarch_types::{OUTPUT_LABEL, WORKDIR_LABEL};

/// Default time between SIGTERM and SIGKILL, as in Compose.
pub const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The variable with the name of the job.
pub const JOB_VARIABLE: &str = "MESARCH_JOB";
/// The variable with the index of the task, from 0.
pub const INDEX_VARIABLE: &str = "MESARCH_TASK_INDEX";
/// The variable with the number of the task's CPU cores, which may have a fraction.
pub const CPUS_VARIABLE: &str = "MESARCH_CPUS";
/// The variable with the task's memory, in MB.
pub const MEMORY_VARIABLE: &str = "MESARCH_MEM_MB";

/// Lets the program of a task start in a directory. The task must have its container already.
pub fn set_workdir(task: &mut TaskInfo, directory: String) {
    match task.container.as_mut().and_then(|container| container.docker.as_mut()) {
        Some(docker) => docker.parameters.push(Parameter { key: "workdir".to_owned(), value: directory }),
        None => add_label(task, WORKDIR_LABEL, directory),
    }
}

/// Lets a plain command append its output to a file; see [`mesarch_types::expand_output`].
pub fn set_output(task: &mut TaskInfo, pattern: String) {
    add_label(task, OUTPUT_LABEL, pattern);
}

/// Returns the directory of a task that does not run in Docker.
pub fn workdir(task: &TaskInfo) -> Option<&str> {
    label(task, WORKDIR_LABEL)
}

/// Returns the pattern of a task's output file.
pub fn output(task: &TaskInfo) -> Option<&str> {
    label(task, OUTPUT_LABEL)
}

fn add_label(task: &mut TaskInfo, key: &str, value: String) {
    task.labels.get_or_insert_default().labels.push(Label { key: key.to_owned(), value: Some(value) });
}

fn label<'a>(task: &'a TaskInfo, key: &str) -> Option<&'a str> {
    task.labels.as_ref()?.labels.iter().find(|label| label.key == key)?.value.as_deref()
}
