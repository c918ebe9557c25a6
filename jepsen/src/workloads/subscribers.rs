//! Operators that follow the event stream of each master, and record its changes of tasks.
//!
//! They ask for `stale` streams, which every master serves and which continue when the leader changes.

use std::time::Duration;

use anyhow::{Context, ensure};
use mesarch_client::Access;
use mesarch_testkit::Cluster;
use serde_json::Value;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    checkers::event_streams::{StreamEvent, TaskUpdate},
    cluster::client,
    history::{Event, Kind, Recorder},
};

/// Pause between the end of a stream and the next subscription.
const SUBSCRIBE_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Starts one subscriber for each master. Dropping the result ends them.
pub(crate) fn start(cluster: &Cluster, recorder: &Recorder) -> JoinSet<()> {
    let mut subscribers = JoinSet::new();
    for master in cluster.addresses() {
        let access = cluster.access().clone();
        let recorder = recorder.clone();
        subscribers.spawn(async move {
            loop {
                // Faults end streams and refuse new ones. A run without any event proves nothing.
                let _ = follow(&access, &master, &recorder).await;
                sleep(SUBSCRIBE_AGAIN_AFTER).await;
            }
        });
    }
    subscribers
}

/// Subscribes, and records the events until the stream ends.
async fn follow(access: &Access, master: &str, recorder: &Recorder) -> anyhow::Result<()> {
    let mut connection = client::connect(access, master).await?;
    let call = br#"{"type":"SUBSCRIBE"}"#;
    let head = client::request(access, &mut connection, "/api/v1?consistency=stale", call).await?;
    ensure!(head.status == 200, "the subscription is refused");

    let record = |event| recorder.record(Kind::Info, Event::Streamed { master: master.to_owned(), event });
    let mut unread = Vec::new();
    while let Some(chunk) = connection.read_chunk().await? {
        unread.extend(chunk);
        while let Some(taken) = take_record(&mut unread).transpose() {
            match taken.map(|json| parse(&json)) {
                Ok(Some(event)) => record(event),
                Ok(None) => {}
                Err(error) => {
                    record(StreamEvent::Unreadable { error: error.to_string() });
                    return Err(error);
                }
            }
        }
    }
    Ok(())
}

/// Removes the first record of RecordIO from `unread`, if it is complete.
fn take_record(unread: &mut Vec<u8>) -> anyhow::Result<Option<Value>> {
    let Some(line_end) = unread.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let length: usize = str::from_utf8(&unread[..line_end])?.parse().context("a record has no length")?;
    let start = line_end + 1;
    let Some(record) = unread.get(start..start + length) else { return Ok(None) };

    let record = serde_json::from_slice(record)?;
    unread.drain(..start + length);
    Ok(Some(record))
}

/// Returns what an event says about tasks, or `None` if it is about something else.
fn parse(event: &Value) -> Option<StreamEvent> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let id = |object: &Value| text(&object["task_id"]["value"]);

    match event["type"].as_str()? {
        "SUBSCRIBED" => {
            let lists = &event["subscribed"]["get_state"]["get_tasks"];
            let lists = ["tasks", "unreachable_tasks"].map(|name| lists[name].as_array());
            Some(StreamEvent::Subscribed { tasks: lists.into_iter().flatten().flatten().map(id).collect() })
        }
        "TASK_ADDED" => Some(StreamEvent::Added { task: id(&event["task_added"]["task"]) }),
        "TASK_UPDATED" => {
            let updated = &event["task_updated"];
            Some(StreamEvent::Updated(TaskUpdate {
                task: id(&updated["status"]),
                state: text(&updated["state"]),
                reported: text(&updated["status"]["state"]),
                timestamp: updated["status"]["timestamp"].to_string(),
            }))
        }
        _ => None,
    }
}
