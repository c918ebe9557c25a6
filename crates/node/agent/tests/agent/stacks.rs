//! The files and health checks that stacks use.

use std::{fs, os::unix::fs::MetadataExt};

use mesarch_proto::instructions::{Instructions, TaskKind};
use mesarch_proto::mesos::v1::{TaskInfo, TaskState::*};
use serde_json::json;

use crate::{
    master::{AGENT, Master},
    process::{Process, executor_of, kill_session, until},
};

const VALUES: [&[u8]; 3] = [b"word", b"\xff\0", b""];
const SANDBOX: &str = "executors/t/runs/latest";

/// A task with a variable and two files. It is healthy while its sandbox has no file `sick`.
fn task() -> TaskInfo {
    let secret = json!({ "type": "VALUE", "value": { "data": "c2VhbGVk" } });
    let files = ["secrets/db", "empty"].map(|path| json!({ "mode": "RO", "container_path": path, "source": { "type": "SECRET", "secret": secret } }));
    let task = json!({ "name": "t", "task_id": { "value": "t" }, "agent_id": { "value": AGENT },
        "limits": { "cpus": { "value": "Infinity" }, "mem": { "value": "Infinity" } },
        "container": { "type": "MESOS", "volumes": files },
        "command": { "value": "exec sleep 1000", "user": "nobody",
            "environment": { "variables": [{ "name": "A", "type": "SECRET", "secret": secret }] } },
        "health_check": { "type": "COMMAND", "interval_seconds": 0.05, "consecutive_failures": 1,
            "command": { "value": "cat secrets/db empty && test $A = word -a ! -e sick" } } });
    serde_json::from_value(task).unwrap()
}

#[tokio::test]
async fn files_and_checks_survive_the_agent_and_end_with_the_task() {
    for executor_crashes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut master = Master::leading(1).await;
        let agent = Process::start(dir.path(), &[&master]).await;
        master.attach().await;
        let instructions = Instructions {
            kind: TaskKind::Service.into(),
            start_interval_ms: Some(10),
            ..Instructions::default()
        };
        master.run_with(&task(), &instructions, 1, &VALUES).await;
        let status = master.goes_through(&[TaskStarting, TaskRunning, TaskRunning]).await;
        assert_eq!(status.healthy, Some(true), "{status:?}");
        let path = format!("frameworks/{}/{SANDBOX}", crate::master::FRAMEWORK);
        let sandbox = dir.path().join("slaves").join(AGENT).join(&path);
        let file = fs::canonicalize(sandbox.join("secrets/db")).unwrap();
        assert_eq!(fs::read(&file).unwrap(), VALUES[1]);
        assert_eq!(file.metadata().unwrap().mode() & 0o7777, 0o400);

        let get =
            async |path: &str| mesarch_client::operator::get(&agent.address.to_string(), path).await.unwrap();
        let state = String::from_utf8(get("/state").await.body.into()).unwrap();
        assert!(
            state.contains("secrets/db") && !state.contains("c2VhbGVk") && !state.contains("/wA="),
            "{state}"
        );
        assert_eq!(get(&format!("/files/download?path=/{path}/stdout")).await.status, 200);
        assert_ne!(get(&format!("/files/download?path=/{path}/secrets/db")).await.status, 200);

        let _agent = agent.restart().await;
        master.attach().await;
        fs::write(sandbox.join("sick"), "").unwrap();
        assert_eq!(master.goes_through(&[TaskRunning]).await.message(), "Health check failed: exit status 1");
        fs::remove_file(sandbox.join("sick")).unwrap();
        assert_eq!(master.goes_through(&[TaskRunning]).await.healthy, Some(true));
        if executor_crashes {
            kill_session(executor_of(dir.path(), &status));
            until(|| (!file.exists()).then_some(())).await;
        } else {
            master.kill("t", 1, Default::default()).await;
            master.goes_through(&[TaskKilled]).await;
            assert!(!file.exists());
        }
    }
}
