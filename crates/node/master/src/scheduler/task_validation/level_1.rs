//! Keeps tasks from the agents of version 0.1, which would ignore a part of them without an error.

use std::sync::Arc;

use mesarch_mesos_api::job;
use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_state::{LEVEL_2, model::Agent};

use super::Rule;

/// Returns the host name of the first agent that runs version 0.1.
pub(crate) fn first_old_host<'a>(agents: impl IntoIterator<Item = &'a Agent>) -> Option<Arc<str>> {
    let old = agents.into_iter().find(|agent| agent.spec.feature_level < LEVEL_2)?;
    Some(old.spec.hostname.clone())
}

pub(super) fn validate(task: &TaskInfo, old_host: Option<&str>) -> Rule {
    match old_host {
        Some(host) if job::workdir(task).is_some() || job::output(task).is_some() => Err(format!(
            "the agent on {host} runs version 0.1, and would ignore the working directory or the output \
             file; upgrade and restart it first"
        )),
        Some(_) | None => Ok(()),
    }
}
