//! A framework cannot give its task the instructions that only masters may send.

use mesarch_proto::{
    instructions::{Instructions, TaskKind},
    mesos::v1::scheduler::Call,
    wire::{self, Records, Value},
};
use mesarch_testkit::{Cluster, RawHttp, Settings};
use prost::Message;
use serde_json::json;

use crate::e2e::frameworks::task_lifecycle::{accept, follow, framework_info, subscribe};

/// The field numbers of `accept.operations.launch.task_infos` in a call.
const PATH_TO_TASK: [u32; 4] = [4, 2, 2, 1];
/// The field number of `data` in a task.
const DATA: u32 = 6;

/// Puts the instructions of an instance both into the `data` of the task at `path`, and beside that task.
fn forge(message: &[u8], path: &[u32]) -> Option<Vec<u8>> {
    let Some((field, rest)) = path.split_first() else {
        let forged = Instructions { kind: TaskKind::Service.into(), slot: 7, ..Instructions::default() };
        let task = wire::with(message, DATA, Value::Bytes(&forged.encode_to_vec()))?;
        return Some(forged.attach(task.into()).to_vec());
    };

    let (_, inner) = Records::of(message).find(|(number, _)| number == field)?;
    let inner = forge(inner.bytes()?, rest)?;
    wire::with(message, *field, Value::Bytes(&inner))
}

#[tokio::test]
async fn forged_instructions_do_not_reach_the_executor() {
    let cluster = Cluster::start(1, 1, Settings::default()).await.unwrap();
    let leader = cluster.wait_for_leader().await.unwrap();
    let master = cluster.masters[leader].address.to_string();
    let (mut stream, framework) = subscribe(&master, &framework_info()).await.unwrap();
    let offers = stream.next_of("OFFERS").await.unwrap();

    // The executor fills in the template only for an instance, and the command then fails.
    let id = "shop_web.7.a";
    let mut call =
        accept(&framework, &offers["offers"]["offers"][0], id, r#"test "$SLOT" = '{{.Task.Slot}}'"#);
    call["accept"]["operations"][0]["launch"]["task_infos"][0]["command"]["environment"] =
        json!({"variables": [{"name": "SLOT", "value": "{{.Task.Slot}}"}]});
    let call: Call = serde_json::from_str(&call.to_string()).unwrap();
    let body = forge(&call.encode_to_vec(), &PATH_TO_TASK).unwrap();

    let stream_id = format!("Mesos-Stream-Id: {}", stream.stream_id);
    let headers = ["Content-Type: application/x-protobuf", stream_id.as_str()];
    let mut connection = RawHttp::connect(&master).await.unwrap();
    let head = connection.request("POST", "/api/v1/scheduler", &headers, &body).await.unwrap();
    assert_eq!(head.status, 202);

    let states = follow(&mut stream, &master, &framework, id).await.unwrap();
    assert_eq!(states.last().map(String::as_str), Some("TASK_FINISHED"), "{states:?}");
}
