//! Finds the sandbox directory of a task.

use std::time::Duration;

use mesarch_client::v1::{Offer, TaskInfo, TaskStatus};
use mesarch_client::{Access, MachineRole};
use mesarch_mesos_api::url::authority;
use serde_json::Value;
use tokio::time::timeout;

/// Timeout for asking the agent. The information is optional, and the task may end sooner.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// Returns the sandbox directory of the task's executor.
///
/// The agent reports the absolute path. If the agent does not answer, the result is the path relative to its work
/// directory. Returns `None` if the task has no sandbox.
pub(super) async fn find(
    access: &Access,
    task: &TaskInfo,
    offer: &Offer,
    status: &TaskStatus,
) -> Option<String> {
    let container = status.container_status.as_ref()?.container_id.as_ref()?.value.as_str();
    let path = timeout(ASK_WITHIN, ask(access, offer, container)).await.ok().flatten();
    Some(path.unwrap_or_else(|| {
        format!("{} in the agent's work directory", below_work_dir(task, offer, container))
    }))
}

async fn ask(access: &Access, offer: &Offer, container: &str) -> Option<String> {
    let address = &offer.url.as_ref()?.address;
    let host = address.ip.as_deref().or(address.hostname.as_deref())?;
    let reply = access.get(MachineRole::Agent, &authority(host, address.port), "/state").await.ok()?;
    directory(&serde_json::from_slice(&reply.body).ok()?, container)
}

/// The path relative to the agent's work directory. The executor of a command task has the id of the task.
fn below_work_dir(task: &TaskInfo, offer: &Offer, container: &str) -> String {
    format!(
        "slaves/{}/frameworks/{}/executors/{}/runs/{container}",
        offer.agent_id.value, offer.framework_id.value, task.task_id.value,
    )
}

/// Finds the directory of the executor in `container`. The executor and its framework may have ended.
fn directory(state: &Value, container: &str) -> Option<String> {
    let lists = |value: &Value, keys: [&str; 2]| -> Vec<Value> {
        keys.iter().filter_map(|key| value[*key].as_array()).flatten().cloned().collect()
    };
    let frameworks = lists(state, ["frameworks", "completed_frameworks"]);
    let mut executors =
        frameworks.iter().flat_map(|framework| lists(framework, ["executors", "completed_executors"]));
    let wanted = executors.find(|executor| executor["container"] == container)?;
    Some(wanted["directory"].as_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_executor_is_found_while_it_runs_and_after() {
        let state = serde_json::json!({
            "frameworks": [{"executors": [{"directory": "/a", "container": "1"}, {"directory": "/b", "container": "2"}]}],
            "completed_frameworks": [{"completed_executors": [{"directory": "/c", "container": "3"}]}],
        });
        for (container, expect) in [("2", Some("/b")), ("3", Some("/c")), ("4", None)] {
            assert_eq!(directory(&state, container).as_deref(), expect);
        }
        assert_eq!(directory(&serde_json::json!({}), "1"), None);
    }
}
