//! Runs tasks as plain commands, which see the files and the network of the machine.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use mesarch_mesos_api::job;
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, TaskInfo};
use mesarch_types::expand_output;

use crate::{
    Container, ContainerKind, DigestSender, Exec, ExecError, ExecMode, Properties, Running, Signals, Started,
    container::{gone_error, unless_killed},
    data::{self, Store},
    environment::{CUDA_DEVICES, NVIDIA_DEVICES},
    launcher::{
        exec::{Launched, LauncherExec},
        task::TaskProcess,
    },
    process::ProcessId,
    runtime::Runtime,
    secret_files,
    validation::{ContainerUse, refusal_of_launcher},
};

/// File of a run with the identity of the first process in a container with volumes.
const PROGRAM: &str = "program";

/// The runtime for containers without an image.
pub(crate) struct CommandRuntime;

#[async_trait]
impl Runtime for CommandRuntime {
    fn accepts(&self, _: &ContainerInfo) -> bool {
        true
    }

    fn properties(&self) -> Properties {
        let gpu_variables = &[NVIDIA_DEVICES, CUDA_DEVICES];
        Properties { noun: "Command", has_image: false, uses_shutdown_grace: false, gpu_variables }
    }

    fn refusal(
        &self,
        _: &TaskInfo,
        _: &Instructions,
        info: &ContainerInfo,
        used: ContainerUse,
    ) -> Option<String> {
        if info.hostname.is_some() {
            return Some("not implemented: hostnames of containers without an image".to_owned());
        }

        if let Some(refusal) = refusal_of_launcher(info, used) {
            return Some(refusal);
        }

        let paths = || info.volumes.iter().map(|volume| Path::new(&volume.container_path));
        for path in paths() {
            if paths().any(|other| path != other && path.starts_with(other)) {
                let path = path.display();
                return Some(format!("container.volumes: {path} is in another volume, which needs an image"));
            }
        }
        None
    }

    async fn start(
        &self,
        container: Arc<Container>,
        mut signals: Signals,
        _: DigestSender,
    ) -> io::Result<Started> {
        unless_killed(&mut signals, container.fetch()).await?;
        let watch = unless_killed(&mut signals, data::prepare(&container, Store::WorkDir, &[], &[])).await?;

        let command = CommandInfo { uris: Vec::new(), ..container.task.command.clone().unwrap_or_default() };
        let mut process = TaskProcess::start(&container, &mut signals, move |container, owner| {
            secret_files::write_and_link(container, owner)?;
            let mut program = container.main_program(&command)?;
            program.workdir = job::workdir(&container.task).map(PathBuf::from);
            program.output = output_file(container)?;
            Ok(program)
        })
        .await?;
        record_process(&container, process.pid());

        let running = Running { pid: Some(process.pid()), ..Running::default() };
        let wait = Box::pin(async move {
            let ending = process.wait(&mut signals, TaskProcess::signal).await;
            process.finish(&container).await;
            ending
        });
        Ok(watch.attach(Started { running, wait }))
    }

    async fn exec(
        &self,
        container: Arc<Container>,
        command: CommandInfo,
        mode: ExecMode,
    ) -> Result<Box<dyn Exec>, ExecError> {
        let exec =
            LauncherExec::prepare(&container, command, mode, Launched::Command, |container, command, _| {
                let recorded = || ProcessId::from_file(&container.run.meta().join(PROGRAM));
                let process =
                    || container.process.clone().or_else(recorded).ok_or_else(|| gone_error("the task"));

                let info = container.info_with_read_only_volumes()?;
                let user = container.user(None);
                let mut program = container.program(command);
                // The task could make another user run the programs in its directory.
                if container.user(Some(command)) == user {
                    program.workdir = job::workdir(&container.task).map(PathBuf::from);
                }
                program.beside(info.as_ref(), user.as_deref(), process)
            });
        exec.await
    }
}

/// Returns the file to which the task wants its output appended.
fn output_file(container: &Container) -> io::Result<Option<PathBuf>> {
    let Some(pattern) = job::output(&container.task) else { return Ok(None) };

    let variables = container.variables();
    let variable = |name| variables.get(name).and_then(|value| value.to_str());
    let job = variable(job::JOB_VARIABLE).unwrap_or(&container.task.task_id.value);
    let name = expand_output(pattern, job, variable(job::INDEX_VARIABLE).unwrap_or("0"));
    Ok(Some(name.map_err(io::Error::other)?.into()))
}

/// Records the process whose volumes further commands must see. Tasks of a group name it in their status
/// updates instead.
fn record_process(container: &Container, pid: i32) {
    let has_volumes =
        container.info_with_read_only_volumes().ok().flatten().is_some_and(|info| !info.volumes.is_empty());
    if !has_volumes || container.kind != ContainerKind::Task {
        return;
    }

    if let Ok(process) = ProcessId::of(pid)
        && let Err(error) = fs::write(container.run.meta().join(PROGRAM), process.to_string())
    {
        tracing::warn!(%error, "no commands can run next to the task");
    }
}

#[cfg(test)]
mod tests;
