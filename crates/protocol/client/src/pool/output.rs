//! Reads the output of a task from its agent. The masters remember only the last 1,000 tasks of a framework,
//! but a sandbox lasts much longer.

use bytes::Bytes;

use crate::v1::FrameworkId;
use crate::{Access, MachineRole, OperatorError};

/// Reason why the output of a task cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// The agent has no such file.
    #[error("the task has no output; it has not started, or its agent has deleted the sandbox")]
    Missing,
    /// The agent cannot be reached, or has refused the request.
    #[error("cannot read the output of the task")]
    Agent(#[from] OperatorError),
}

/// The framework of a pool, and the access with which it reads sandboxes.
#[derive(Clone, Debug)]
pub(super) struct OutputReader {
    pub(super) framework: FrameworkId,
    pub(super) access: Access,
}

impl PartialEq for OutputReader {
    fn eq(&self, other: &Self) -> bool {
        self.framework == other.framework
    }
}

impl Eq for OutputReader {}

impl OutputReader {
    /// Returns a file of a task's sandbox, after its rotated predecessor.
    pub(super) async fn read(&self, agent: &str, task: &str, name: &str) -> Result<Vec<u8>, OutputError> {
        let access = self.access.reloaded();
        // The masters and the pool have generated these ids, which need no escaping.
        let file = format!("/frameworks/{}/executors/{task}/runs/latest/{name}", self.framework.value);

        let older = download(&access, agent, &format!("{file}.1")).await?.unwrap_or_default();
        let newer = download(&access, agent, &file).await?.ok_or(OutputError::Missing)?;
        if !older.is_empty() {
            tracing::warn!(
                "the agent {agent} has rotated {file}, so the beginning of this output may be missing"
            );
        }
        Ok([older, newer].concat())
    }
}

async fn download(access: &Access, agent: &str, file: &str) -> Result<Option<Bytes>, OperatorError> {
    let path = format!("/files/download?path={file}");
    let reply = access.get(MachineRole::Agent, agent, &path).await?;
    match reply.status {
        200 => Ok(Some(reply.body)),
        404 => Ok(None),
        status => {
            let reason = String::from_utf8_lossy(&reply.body).trim().to_owned();
            Err(OperatorError::Status { address: agent.to_owned(), path, status, reason })
        }
    }
}
