//! Tests for event streams: encoding, first events, errors and replacement.

use std::time::Duration;

use mesarch_proto::mesos::v1::scheduler::{Event, event::Type};
use prost::Message;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    client::{EventStream, JSON, SCHEDULER, Scheduler, framework_info, open, request},
    cluster::{Cluster, soon},
};

#[tokio::test(flavor = "multi_thread")]
async fn subscribed_and_a_heartbeat_come_first() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let (reply, mut events) = open(address, &[("Connection", "close")], &framework_info("gr\u{fc}n")).await;
    assert_eq!((reply.status, reply.header("content-type")), (200, Some("application/json")));
    assert_eq!(reply.header("transfer-encoding"), Some("chunked"));
    assert_eq!(reply.header("mesos-stream-id").map(str::len), Some(36));
    let subscribed = events.event().await.expect("SUBSCRIBED");
    assert_eq!(subscribed["type"], "SUBSCRIBED");
    assert_eq!(subscribed["subscribed"]["heartbeat_interval_seconds"], 15.0);
    let master = &subscribed["subscribed"]["master_info"];
    assert_eq!((&master["version"], &master["port"]), (&json!("1.11.0"), &json!(address.port())));
    assert_eq!(events.event().await.expect("HEARTBEAT"), json!({"type": "HEARTBEAT"}));
}

#[tokio::test(flavor = "multi_thread")]
async fn protobuf_streams_use_the_same_framing() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let (reply, mut events) =
        open(address, &[("Accept", "application/x-protobuf")], &framework_info("pb")).await;
    assert_eq!(reply.header("content-type"), Some("application/x-protobuf"));
    for expect in [Type::Subscribed, Type::Heartbeat] {
        let event = Event::decode(&*events.record().await.expect("a record")).expect("an event");
        assert_eq!(event.r#type(), expect);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_framework_gets_an_error_event_before_the_end() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut bad_role = framework_info("bad");
    bad_role["roles"] = json!(["-bad"]);
    let mut both = framework_info("bad");
    both["role"] = json!("a");
    for info in [bad_role, both] {
        let (reply, mut events) = open(address, &[], &info).await;
        assert_eq!(reply.status, 200);
        assert!(reply.header("mesos-stream-id").is_some());
        let error = events.event().await.expect("an event");
        assert_eq!(error["type"], "ERROR", "{error}");
        assert!(events.event().await.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_subscription_replaces_the_first() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut first = Scheduler::subscribe(address, framework_info("twice"), &[]).await;
    let again = first.info_again(framework_info("twice"));
    let second = Scheduler::subscribe(address, again, &[]).await;
    assert_eq!(second.framework, first.framework);
    assert_eq!(first.next("ERROR").await["message"], "Framework failed over");
    assert!(first.event().await.is_none());
    assert_eq!(first.call("REVIVE", json!(null)).await.status, 400);
    second.accepted("REVIVE", json!(null)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_expects_another_cluster_is_rejected() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let scheduler = Scheduler::subscribe(address, framework_info("own"), &[]).await;
    // Framework ids begin with the cluster id.
    let own = &scheduler.framework[..36];
    Scheduler::subscribe(address, framework_info("own"), &[("Mesarch-Cluster", own)]).await;
    let other = uuid::Uuid::nil().to_string();
    let subscribe = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": framework_info("other")}});
    let headers = [JSON, ("Mesarch-Cluster", other.as_str())];
    let reply = request(address, "POST", SCHEDULER, &headers, subscribe.to_string().as_bytes()).await;
    assert_eq!(reply.status, 400);
    assert!(reply.text().contains(own) && reply.text().contains(&other), "{}", reply.text());
    let frameworks = request(address, "GET", "/frameworks", &[], b"").await.text();
    assert!(!frameworks.contains("other"), "{frameworks}");
}

/// libmesos opens two connections at once and subscribes again if one of them is closed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_idle_connection_of_a_subscribed_scheduler_stays_open() {
    const IDLE_TIMEOUT_MS: u64 = 1000;
    let cluster = Cluster::start_with(1, |options| {
        options.port.first_request_timeout_ms = IDLE_TIMEOUT_MS;
        options.port.idle_timeout_ms = IDLE_TIMEOUT_MS;
    })
    .await;
    let address = cluster.address(cluster.leader().await);
    let mut calls = TcpStream::connect(address).await.expect("a connection");
    let scheduler = Scheduler::subscribe(address, framework_info("idle"), &[]).await;
    let body = json!({"type": "REVIVE", "framework_id": {"value": scheduler.framework}}).to_string();
    let request = format!(
        "POST {SCHEDULER} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nMesos-Stream-Id: {}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        scheduler.stream_id,
        body.len()
    );
    for idle in ["before the first call", "between two calls"] {
        tokio::time::sleep(Duration::from_millis(5 * IDLE_TIMEOUT_MS / 2)).await;
        calls.write_all(request.as_bytes()).await.expect("an open connection");
        let mut answer = vec![0; 1024];
        let count = soon("an answer", calls.read(&mut answer)).await.expect("an open connection");
        assert!(answer[..count].starts_with(b"HTTP/1.1 202"), "the master closed the connection {idle}");
    }
}

/// Returns true if the stream contains an update for this task before it ends.
async fn tells_of(mut events: EventStream, task: &str) -> bool {
    while let Some(event) = events.event().await {
        if event["update"]["status"]["task_id"]["value"] == task {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_duplicate_subscriptions_create_one_framework() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    for round in 0..30 {
        let stream_id = uuid::Uuid::new_v4().to_string();
        let headers = [("Mesarch-Stream-Id", stream_id.as_str())];
        let info = framework_info(&format!("hasty-{round}"));
        let (mut one, mut other) =
            tokio::join!(open(address, &headers, &info), open(address, &headers, &info));
        // Wait for the first event, which is sent before other requests can find the stream, or for the end
        // of the stream.
        let begun = tokio::join!(one.1.event(), other.1.event());
        let frameworks = request(address, "GET", "/frameworks", &[], b"").await.json();
        let named = |framework: &&Value| framework["name"] == info["name"];
        let known: Vec<_> =
            frameworks["frameworks"].as_array().expect("a list").iter().filter(named).collect();
        assert_eq!(known.len(), 1, "round {round}");
        let call = json!({"type": "RECONCILE", "framework_id": {"value": known[0]["id"]},
            "reconcile": {"tasks": [{"task_id": {"value": "nothing"}}]}});
        let headers = [JSON, ("Mesos-Stream-Id", stream_id.as_str())];
        let reply = request(address, "POST", SCHEDULER, &headers, call.to_string().as_bytes()).await;
        assert_eq!(reply.status, 202, "round {round}: {}", reply.text());
        let received = tokio::join!(async { begun.0.is_some() && tells_of(one.1, "nothing").await }, async {
            begun.1.is_some() && tells_of(other.1, "nothing").await
        },);
        assert!(received.0 != received.1, "round {round}: {received:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resuming_with_a_stream_id_does_not_replace_a_newer_stream() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let first = Scheduler::subscribe(address, framework_info("heirs"), &[]).await;
    let again = first.info_again(framework_info("heirs"));
    let second = Scheduler::subscribe(address, again.clone(), &[]).await;
    let resume = ("Mesarch-Resume", first.stream_id.as_str());
    let requested_id = uuid::Uuid::new_v4().to_string();
    let (_, mut events) = open(address, &[resume, ("Mesarch-Stream-Id", &requested_id)], &again).await;
    assert_eq!(events.event().await.expect("ERROR")["error"]["message"], "Framework failed over");
    second.accepted("REVIVE", json!(null)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn teardown_ends_the_stream_and_the_framework() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut scheduler = Scheduler::subscribe(address, framework_info("done"), &[]).await;
    scheduler.accepted("TEARDOWN", json!(null)).await;
    while let Some(event) = scheduler.event().await {
        assert_ne!(event["type"], "ERROR", "{event}");
    }
    let reply = scheduler.call("REVIVE", json!(null)).await;
    assert_eq!((reply.status, reply.text().as_str()), (400, "Framework cannot be found"));
    let (reply, mut events) = open(address, &[], &scheduler.info_again(framework_info("done"))).await;
    assert_eq!(reply.status, 200);
    assert_eq!(events.event().await.expect("ERROR")["error"]["message"], "Framework has been removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_teardown_during_subscribe_ends_the_stream() {
    // Without the check of the subscription when its stream opens, about a third of the streams stay open.
    const ROUNDS: usize = 40;
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    for round in 0..ROUNDS {
        let mut info = framework_info("short");
        let id = format!("short-{round}");
        info["id"] = json!({"value": id});
        let form = format!("frameworkId={id}");
        let torn_down = async {
            while request(address, "POST", "/teardown", &[], form.as_bytes()).await.status != 200 {}
        };
        let ((_, mut events), ()) = tokio::join!(open(address, &[], &info), torn_down);
        assert!(soon("the end of the stream", events.ends_in_order()).await, "{id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_framework_id_is_accepted_unchanged() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut info = framework_info("own");
    info["id"] = json!({"value": "my-own-id-1"});
    let scheduler = Scheduler::subscribe(address, info, &[]).await;
    assert_eq!(scheduler.framework, "my-own-id-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_requests_fail_with_503_after_a_delay() {
    // The master belongs to no cluster, so it never has a leader.
    let cluster = Cluster::start_with(1, |options| options.initial_masters.clear()).await;
    let address = cluster.address(0);
    for path in [SCHEDULER, "/state", "/redirect"] {
        let began = std::time::Instant::now();
        let reply = request(address, "POST", path, &[JSON], b"{}").await;
        assert_eq!((reply.status, reply.text().as_str()), (503, "No leader elected"), "{path}");
        assert!(reply.header("retry-after").is_some());
        assert!(began.elapsed() >= std::time::Duration::from_millis(200), "{path} was answered at once");
    }
    for path in ["/health", "/version", "/metrics/snapshot"] {
        assert_eq!(request(address, "GET", path, &[], b"").await.status, 200, "{path}");
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long"]
    async fn an_unread_stream_is_closed_without_an_error_event() {
        // More updates than the queue and the socket buffers can hold.
        const ASKED: usize = 100_000;
        const CALLS: usize = 16;
        let cluster = Cluster::start(1).await;
        let address = cluster.address(cluster.leader().await);
        let mut slow = Scheduler::subscribe(address, framework_info("slow"), &[]).await;
        let requested: Vec<_> =
            (0..ASKED).map(|number| json!({"task_id": {"value": format!("t{number}")}})).collect();
        let requested = json!({"tasks": requested});
        let mut refused = None;
        for _ in 0..CALLS {
            let reply = slow.call("RECONCILE", requested.clone()).await;
            if reply.status != 202 {
                refused = Some((reply.status, reply.text()));
                break;
            }
        }
        assert_eq!(refused, Some((403, "Framework is not subscribed".to_owned())));
        let mut read = 0;
        while let Some(event) = slow.event().await {
            assert_ne!(event["type"], "ERROR", "{event}");
            read += 1;
        }
        assert!(read < ASKED, "queued events must be dropped, but {read} were sent");
        let info = slow.info_again(framework_info("slow"));
        let mut again = Scheduler::subscribe(address, info, &[]).await;
        again.accepted("RECONCILE", json!({"tasks": [{"task_id": {"value": "t1"}}]})).await;
        assert_eq!(again.update().await["state"], "TASK_UNKNOWN");
    }
}
