//! Finds the sandbox directory of a task.

use mesarch_client::{Access, MachineRole};
use mesarch_proto::cluster::Task;
use serde_json::Value;

use crate::model::executor_container;

/// Asks the agent for the absolute path of the task's directory. Returns `None` if it does not answer or
/// know.
pub(super) async fn find(access: &Access, agent: &str, task: &Task) -> Option<String> {
    let container = executor_container(task)?;
    let reply = access.get(MachineRole::Agent, agent, "/state").await.ok()?;
    let directory = directory(&serde_json::from_slice(&reply.body).ok()?, container)?;
    Some(if !task.nested_container_id.is_empty() {
        format!("{directory}/tasks/{}", task.id)
    } else {
        directory
    })
}

/// Finds the directory of the executor in `container`. The executor and its framework may have ended.
fn directory(state: &Value, container: &str) -> Option<String> {
    let frameworks = concat_arrays(state, ["frameworks", "completed_frameworks"]);
    let mut executors = frameworks
        .iter()
        .flat_map(|framework| concat_arrays(framework, ["executors", "completed_executors"]));
    let wanted = executors.find(|executor| executor["container"] == container)?;
    Some(wanted["directory"].as_str()?.to_owned())
}

fn concat_arrays(object: &Value, keys: [&str; 2]) -> Vec<Value> {
    keys.iter().filter_map(|key| object[*key].as_array()).flatten().cloned().collect()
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
