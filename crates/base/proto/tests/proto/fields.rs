//! Reading single fields of encoded messages.

use mesarch_proto::fields::{AgentInfo, FrameworkInfo, TaskInfo, TaskStatus};
use mesarch_proto::mesos::v1;
use prost::Message;
use serde_json::json;

fn encoded<M: Message + serde::de::DeserializeOwned>(value: serde_json::Value) -> Vec<u8> {
    serde_json::from_value::<M>(value).expect("a valid message").encode_to_vec()
}

#[test]
fn the_field_numbers_are_those_of_the_messages() {
    let domain = json!({ "fault_domain": { "region": { "name": "eu" }, "zone": { "name": "eu-1" } } });
    let agent = encoded::<v1::AgentInfo>(json!({ "hostname": "h", "domain": domain }));
    assert_eq!(AgentInfo(&agent).fault_domain(), Some(("eu", "eu-1")));
    assert_eq!(AgentInfo(b"broken").fault_domain(), None);

    let labels = json!({ "labels": [{ "key": "a" }, { "key": "k", "value": "v" }] });
    let info = json!({ "user": "u", "name": "n", "hostname": "h", "webui_url": "w", "labels": labels });
    let framework = encoded::<v1::FrameworkInfo>(info);
    let framework = FrameworkInfo(&framework);
    assert_eq!(
        [framework.hostname(), framework.webui_url(), framework.label("k")],
        ["h", "w", "v"].map(Some)
    );

    let id = json!({ "value": "id" });
    for container in [
        json!({ "type": "DOCKER", "docker": { "image": "i" } }),
        json!({ "type": "MESOS", "mesos": { "image": { "type": "DOCKER", "docker": { "name": "i" } } } }),
    ] {
        let task = encoded::<v1::TaskInfo>(json!({
            "name": "n", "task_id": id, "agent_id": id, "command": { "user": "u" }, "container": container, "labels": labels,
        }));
        let task = TaskInfo(&task);
        assert_eq!((task.name(), task.user(), task.image()), ("n", Some("u"), Some("i")));
        assert_eq!(task.labels().collect::<Vec<_>>(), [("a", ""), ("k", "v")]);
    }

    let container = json!({ "container_id": { "value": "inner", "parent": { "value": "other", "parent": { "value": "outer" } } } });
    let status = encoded::<v1::TaskStatus>(json!({
        "task_id": id, "state": "TASK_RUNNING", "message": "m", "healthy": false, "container_status": container,
    }));
    let status = TaskStatus(&status);
    assert_eq!((status.message(), status.healthy()), (Some("m"), Some(false)));
    assert_eq!(status.containers(), Some(("outer", Some("inner"))));
}
