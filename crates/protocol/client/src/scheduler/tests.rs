use std::time::{Duration, Instant};

use bytes::Bytes;
use mesarch_proto::grpc::{Outgoing, routes};
use mesarch_proto::link::{
    self,
    agent_link_server::{self, AgentLink},
};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::fake_master::{FakeMaster, FakeRequest, of_type};
use super::{Calls, EVENTS_QUEUED_MAX, Event, Options, Scheduler};
use crate::builders::framework;
use crate::error::{CallError, Ended, Retry};
use crate::event_budget::EVENTS_QUEUED_BYTES_MAX;
use crate::v1;
use crate::v1::scheduler::{Call, call, event};

const WITHIN: Duration = Duration::from_secs(10);

/// Subscribes to `master`. The stream closes when the returned request is dropped.
async fn subscribed(master: &mut FakeMaster) -> (Scheduler, FakeRequest) {
    subscribed_with(Options::new(vec![master.address.clone()], framework("f")), master).await
}

async fn subscribed_with(options: Options, master: &mut FakeMaster) -> (Scheduler, FakeRequest) {
    let connect = tokio::spawn(Scheduler::connect(options));
    let stream = master.request().await;
    stream.subscribed("s1", "F1").await;
    let mut scheduler = connect.await.unwrap().unwrap();
    let Event::Subscribed { framework, resumed, .. } = scheduler.next().await.unwrap() else {
        panic!("SUBSCRIBED comes first");
    };
    assert_eq!((framework.value.as_str(), resumed), ("F1", false));
    (scheduler, stream)
}

fn launch(calls: &Calls) -> tokio::task::JoinHandle<Result<(), CallError>> {
    let calls = calls.clone();
    tokio::spawn(async move { calls.launch([v1::OfferId { value: "O1".to_owned() }], []).await })
}

fn update(uuid: &[u8; 16]) -> v1::scheduler::Event {
    let status = v1::TaskStatus {
        task_id: v1::TaskId { value: "t".to_owned() },
        agent_id: Some(v1::AgentId { value: "S1".to_owned() }),
        state: v1::TaskState::TaskRunning as i32,
        uuid: Some(Bytes::copy_from_slice(uuid)),
        ..v1::TaskStatus::default()
    };
    v1::scheduler::Event { update: Some(event::Update { status }), ..of_type(event::Type::Update) }
}

#[tokio::test]
async fn a_redirect_is_followed_and_calls_carry_the_stream_id() {
    let mut follower = FakeMaster::start().await;
    let mut leader = FakeMaster::start().await;
    let options = Options::new(vec![follower.address.clone()], framework("f"));
    let connect = tokio::spawn(Scheduler::connect(options));
    let location = format!("location: //{}/master/api/v1/scheduler\r\n", leader.address);
    follower.request().await.answer("307 Temporary Redirect", &location, "").await;
    let stream = leader.request().await;
    assert_eq!(stream.header("mesarch-resume"), None);
    stream.subscribed("s1", "F1").await;
    let scheduler = connect.await.unwrap().unwrap();
    let launched = launch(&scheduler.calls());
    let accept = leader.request().await;
    assert_eq!(accept.header("mesos-stream-id"), Some("s1"));
    assert_eq!(accept.call().framework_id.unwrap().value, "F1");
    accept.answer("202 Accepted", "", "").await;
    launched.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_broken_stream_is_resumed_with_its_id_and_the_frameworks() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    drop(stream);
    assert!(matches!(scheduler.next().await.unwrap(), Event::Disconnected { .. }));
    let again = master.request().await;
    assert_eq!(again.header("mesarch-resume"), Some("s1"));
    let call = again.call();
    assert_eq!(call.framework_id.unwrap().value, "F1");
    assert_eq!(call.subscribe.unwrap().framework_info.id.unwrap().value, "F1");
    again.subscribed("s1", "F1").await;
    let Event::Subscribed { resumed, .. } = scheduler.next().await.unwrap() else {
        panic!("subscribed again")
    };
    assert!(resumed, "the same stream id means that the stream goes on");
}

#[tokio::test]
async fn a_subscription_keeps_its_stream_id_until_it_is_answered() {
    let mut master = FakeMaster::start().await;
    let (_scheduler, stream) = subscribed(&mut master).await;
    let first = stream.header("mesarch-stream-id").map(str::to_owned);
    drop(stream);
    let lost = master.request().await;
    let name = lost.header("mesarch-stream-id").map(str::to_owned);
    drop(lost);
    let again = master.request().await;
    assert_eq!(again.header("mesarch-stream-id"), name.as_deref());
    assert!(name.is_some() && name != first, "a new stream is another one");
}

#[tokio::test]
async fn an_update_is_acknowledged_by_the_next_call_of_next() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    stream.record(&update(&[7; 16])).await;
    let Event::Update(status) = scheduler.next().await.unwrap() else { panic!("an update") };
    assert!(timeout(Duration::from_millis(50), scheduler.next()).await.is_err(), "no further event");
    let acknowledge = master.request().await;
    let call = acknowledge.call();
    assert_eq!(call.r#type(), call::Type::Acknowledge);
    assert_eq!(Some(call.acknowledge.unwrap().uuid), status.uuid);
    acknowledge.answer("202 Accepted", "", "").await;
}

#[tokio::test]
async fn acknowledgements_are_batched_if_the_master_supports_it() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    for number in 1..=4 {
        stream.record(&update(&[number; 16])).await;
        scheduler.next().await.unwrap();
    }
    assert!(timeout(Duration::from_millis(50), scheduler.next()).await.is_err(), "no further event");
    let uuid = |call: Call| call.acknowledge.unwrap().uuid[0];
    let first = master.request().await;
    assert_eq!(uuid(first.call()), 1);
    first.answer("202 Accepted", "", "").await;
    let together = master.request().await;
    assert_eq!(together.header("content-type"), Some("application/recordio"));
    assert_eq!(together.header("message-content-type"), Some("application/x-protobuf"));
    assert_eq!(together.calls().into_iter().map(uuid).collect::<Vec<_>>(), [2, 3, 4]);
    together.answer("415 Unsupported Media Type", "", "").await;
    let mut alone = Vec::new();
    for _ in 2..=4 {
        let request = master.request().await;
        alone.push(uuid(request.call()));
        request.answer("202 Accepted", "", "").await;
    }
    alone.sort_unstable();
    assert_eq!(alone, [2, 3, 4]);
}

#[tokio::test]
async fn a_launch_whose_answer_is_lost_is_not_repeated_but_a_decline_is() {
    let mut master = FakeMaster::start().await;
    let (scheduler, _stream) = subscribed(&mut master).await;
    let launched = launch(&scheduler.calls());
    drop(master.request().await);
    let error = launched.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::OutcomeUnknown { .. }), "{error}");

    let calls = scheduler.calls();
    let declined =
        tokio::spawn(async move { calls.decline([v1::OfferId { value: "O1".to_owned() }], None).await });
    drop(master.request().await);
    let second = master.request().await;
    assert_eq!(second.call().r#type(), call::Type::Decline);
    second.answer("202 Accepted", "", "").await;
    declined.await.unwrap().unwrap();
}

#[tokio::test]
async fn calls_are_retried_if_the_leader_is_busy_but_not_if_rejected() {
    let mut master = FakeMaster::start().await;
    let (scheduler, _stream) = subscribed(&mut master).await;
    let launched = launch(&scheduler.calls());
    master.request().await.answer("503 Service Unavailable", "retry-after: 0\r\n", "busy").await;
    master.request().await.answer("202 Accepted", "", "").await;
    launched.await.unwrap().unwrap();

    let launched = launch(&scheduler.calls());
    master.request().await.answer("400 Bad Request", "", "no such offer form").await;
    match launched.await.unwrap().unwrap_err() {
        CallError::Refused { status: 400, reason } => assert_eq!(reason, "no such offer form"),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_full_leader_is_reported_after_the_deadline() {
    let master = FakeMaster::start().await;
    let mut options = Options::new(vec![master.address.clone()], framework("f"));
    let mut master = master;
    // The timeout is shorter than the requested pause, so there is no third attempt.
    options.call_max = Duration::from_secs(2);
    let (scheduler, _stream) = subscribed_with(options, &mut master).await;
    let launched = launch(&scheduler.calls());
    let full = |seconds: u32| format!("retry-after: {seconds}\r\nmesarch-full: disk space\r\n");
    master.request().await.answer("503 Service Unavailable", &full(0), "no room").await;
    master.request().await.answer("503 Service Unavailable", &full(3600), "no room").await;
    let error = launched.await.unwrap().unwrap_err();
    let CallError::Full { what, reason, .. } = &error else { panic!("{error}") };
    assert_eq!((what.as_str(), reason.as_str()), ("disk space", "no room"));
    assert_eq!(error.retry(), Retry::SameNode);
    // The pause is bounded, whatever the leader requests.
    assert_eq!(error.retry_after(), Some(Duration::from_secs(5)));
}

#[tokio::test]
async fn a_launch_with_unknown_outcome_is_not_repeated() {
    let mut master = FakeMaster::start().await;
    let (scheduler, _stream) = subscribed(&mut master).await;
    let launched = launch(&scheduler.calls());
    master.request().await.answer("503 Service Unavailable", "", "the outcome is unknown").await;
    let error = launched.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::OutcomeUnknown { .. }), "{error}");
}

#[tokio::test]
async fn a_call_made_between_two_leaders_waits_for_the_next() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    drop(stream);
    assert!(matches!(scheduler.next().await.unwrap(), Event::Disconnected { .. }));
    let launched = launch(&scheduler.calls());
    let again = master.request().await;
    assert_eq!(again.call().r#type(), call::Type::Subscribe, "no call goes out without a subscription");
    again.subscribed("s2", "F1").await;
    let accept = master.request().await;
    assert_eq!(accept.header("mesos-stream-id"), Some("s2"));
    accept.answer("202 Accepted", "", "").await;
    launched.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_unanswered_call_is_repeated_at_the_next_leader() {
    let mut master = FakeMaster::start().await;
    let (scheduler, stream) = subscribed(&mut master).await;
    let calls = scheduler.calls();
    let revive = tokio::spawn(async move { calls.revive(&[]).await });
    let _silent = master.request().await;
    drop(stream);
    let stream = master.request().await;
    stream.subscribed("s2", "F1").await;
    let again = master.request().await;
    assert_eq!((again.call().r#type(), again.header("mesos-stream-id")), (call::Type::Revive, Some("s2")));
    again.answer("202 Accepted", "", "").await;
    revive.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_new_subscription_contains_the_latest_framework_info() {
    let mut master = FakeMaster::start().await;
    let (scheduler, stream) = subscribed(&mut master).await;
    let calls = scheduler.calls();
    let info = v1::FrameworkInfo { roles: vec!["a".to_owned()], ..framework("g") };
    let constraints =
        v1::scheduler::OfferConstraints { role_constraints: [("a".to_owned(), Default::default())].into() };
    let updated =
        tokio::spawn(async move { calls.update_framework(info, &["a".to_owned()], Some(constraints)).await });
    let request = master.request().await;
    let update = request.call().update_framework.unwrap();
    assert_eq!(update.framework_info.id.as_ref().unwrap().value, "F1");
    request.answer("200 OK", "", "").await;
    updated.await.unwrap().unwrap();
    drop(stream);
    let expect = call::Subscribe {
        framework_info: update.framework_info,
        suppressed_roles: update.suppressed_roles,
        offer_constraints: update.offer_constraints,
    };
    assert_eq!(master.request().await.call().subscribe, Some(expect));
}

#[tokio::test]
async fn a_change_during_a_subscribe_is_sent_again() {
    let mut master = FakeMaster::start().await;
    let (scheduler, stream) = subscribed(&mut master).await;
    let calls = scheduler.calls();
    let mut suppress = tokio::spawn(async move { calls.suppress(&[]).await });
    let accepted = master.request().await;
    drop(stream);
    let stream = master.request().await;
    assert!(stream.call().subscribe.unwrap().suppressed_roles.is_empty());
    accepted.answer("202 Accepted", "", "").await;
    assert!(timeout(Duration::from_millis(50), &mut suppress).await.is_err(), "it is not settled yet");
    stream.subscribed("s2", "F1").await;
    let again = master.request().await;
    assert_eq!((again.call().r#type(), again.header("mesos-stream-id")), (call::Type::Suppress, Some("s2")));
    again.answer("202 Accepted", "", "").await;
    suppress.await.unwrap().unwrap();
}

#[tokio::test]
async fn error_ends_the_subscription_for_good() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    let error = event::Error { message: "Framework has been removed".to_owned() };
    stream.record(&v1::scheduler::Event { error: Some(error), ..of_type(event::Type::Error) }).await;
    let expect = Ended::Refused("Framework has been removed".to_owned());
    assert_eq!(scheduler.next().await.unwrap_err(), expect);
    let Err(CallError::Ended(ended)) = scheduler.calls().revive(&[]).await else { panic!("calls end too") };
    assert_eq!(ended, expect);
    scheduler.calls().teardown().await.expect("the removal is all that a teardown asks for");
}

#[tokio::test]
async fn silence_for_several_heartbeats_counts_as_a_lost_leader() {
    let mut master = FakeMaster::start().await;
    let mut options = Options::new(vec![master.address.clone()], framework("f"));
    options.heartbeats_missed_max = 1;
    let connect = tokio::spawn(Scheduler::connect(options));
    let stream = master.request().await;
    stream.stream("mesos-stream-id: s1\r\n").await;
    let subscribed = event::Subscribed {
        framework_id: v1::FrameworkId { value: "F1".to_owned() },
        heartbeat_interval_seconds: Some(0.05),
        master_info: None,
    };
    let record = v1::scheduler::Event { subscribed: Some(subscribed), ..of_type(event::Type::Subscribed) };
    stream.record(&record).await;
    let mut scheduler = connect.await.unwrap().unwrap();
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));
    let broken = timeout(WITHIN, scheduler.next()).await.expect("noticed in time").unwrap();
    assert!(matches!(broken, Event::Disconnected { .. }), "{broken:?}");
}

#[tokio::test]
async fn a_master_address_that_serves_something_else_is_skipped() {
    let mut other = FakeMaster::start().await;
    let mut master = FakeMaster::start().await;
    let connect = Scheduler::connect(Options::new(vec![other.address.clone()], framework("f")));
    let mut connect = tokio::spawn(connect);
    // The scheduler asks again if an answer is slower than its pause between two rounds.
    let ended = loop {
        tokio::select! {
            request = other.request() => request.answer("404 Not Found", "", "no such page").await,
            ended = &mut connect => break ended,
        }
    };
    let Err(Ended::Refused(reason)) = ended.unwrap() else { panic!("there is no master at all") };
    assert!(reason.contains(&format!("{} is not a master", other.address)), "{reason}");

    let options = Options::new(vec![other.address.clone(), master.address.clone()], framework("f"));
    let connect = tokio::spawn(Scheduler::connect(options));
    let stream = loop {
        tokio::select! {
            request = other.request() => request.answer("404 Not Found", "", "").await,
            request = master.request() => break request,
        }
    };
    stream.subscribed("s1", "F1").await;
    let mut scheduler = connect.await.unwrap().unwrap();
    drop(stream);
    // The lost master is asked last. Both masters reject the subscription once, but a framework that was
    // subscribed before retries.
    other.request().await.answer("404 Not Found", "", "").await;
    master.request().await.answer("403 Forbidden", "", "").await;
    let again = loop {
        tokio::select! {
            request = other.request() => request.answer("404 Not Found", "", "").await,
            request = master.request() => break request,
        }
    };
    again.subscribed("s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { resumed: false, .. }));
    assert!(matches!(scheduler.next().await.unwrap(), Event::Disconnected { .. }));
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { resumed: true, .. }));
}

const OWN_MASTER: &str = "01010101-0101-0101-0101-010101010101-M1";
const FOREIGN_CLUSTER: &str = "02020202-0202-0202-0202-020202020202";

#[tokio::test]
async fn masters_of_another_cluster_are_ignored() {
    let mut foreign = FakeMaster::start().await;
    let mut master = FakeMaster::start().await;
    let connect = Scheduler::connect(Options::new(vec![master.address.clone()], framework("f")));
    let connect = tokio::spawn(connect);
    let stream = master.request().await;
    assert_eq!(stream.header("mesarch-cluster"), None);
    stream.subscribed_by(OWN_MASTER, "s1", "F1").await;
    let mut scheduler = connect.await.unwrap().unwrap();
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));
    drop(stream);
    let location = format!("location: //{}/\r\n", foreign.address);
    master.request().await.answer("307 Temporary Redirect", &location, "").await;
    // A proxy may drop the header, so that the master accepts the subscription.
    let stream = foreign.request().await;
    assert_eq!(stream.header("mesarch-cluster"), Some("01010101-0101-0101-0101-010101010101"));
    stream.subscribed_by(&format!("{FOREIGN_CLUSTER}-M1"), "s9", "F9").await;
    let again = master.request().await;
    assert_eq!(again.header("mesarch-resume"), Some("s1"));
    again.subscribed_by(OWN_MASTER, "s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Disconnected { .. }));
    let Event::Subscribed { framework, .. } = scheduler.next().await.unwrap() else {
        panic!("the own master")
    };
    assert_eq!(framework.value, "F1");
}

#[tokio::test]
async fn an_event_may_be_larger_than_a_call() {
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    let mut large = update(&[7; 16]);
    large.update.as_mut().unwrap().status.data = Some(vec![0; 9 << 20].into());
    stream.record(&large).await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Update(_)));
}

#[tokio::test]
async fn a_stream_that_breaks_repeatedly_is_reopened_with_backoff() {
    const ROUNDS: u32 = 6;
    let mut master = FakeMaster::start().await;
    let (_scheduler, mut stream) = subscribed(&mut master).await;
    let began = Instant::now();
    for _ in 0..ROUNDS {
        // The header of a record of about 100 GB.
        stream.raw("c\r\n99999999999\n\r\n").await;
        stream = master.request().await;
        stream.subscribed("s1", "F1").await;
    }
    // Each pause is at least half of its bound, which doubles.
    let least = crate::backoff::FIRST / 2 * (2_u32.pow(ROUNDS) - 1);
    assert!(began.elapsed() >= least, "{:?}", began.elapsed());
}

#[tokio::test]
async fn masters_that_hang_do_not_delay_a_subscription() {
    // They accept connections and never answer.
    let hung = futures::future::join_all((0..4).map(|_| FakeMaster::start())).await;
    let mut master = FakeMaster::start().await;
    let masters = hung.iter().chain([&master]).map(|master| master.address.clone()).collect();
    let connect = tokio::spawn(Scheduler::connect(Options::new(masters, framework("f"))));
    let stream = timeout(WITHIN, master.request()).await.expect("asked in time");
    stream.subscribed("s1", "F1").await;
    connect.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_missing_leader_is_reported_with_addresses_and_cause() {
    // The socket is bound but does not listen. Connections are refused, and no other process can take the
    // port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = closed.local_addr().unwrap().to_string();
    let mut options = Options::new(vec![address.clone()], framework("f"));
    options.connect_max = Duration::from_millis(100);
    let error = Scheduler::connect(options).await.unwrap_err();
    assert!(matches!(&error, Ended::NoLeader { masters, .. } if *masters == address), "{error}");
}

/// A master that only reports the leader.
struct Teller(tokio::sync::watch::Receiver<link::LeaderChange>);

impl AgentLink for Teller {
    async fn connect(
        &self,
        _: tonic::Request<tonic::Streaming<link::FromAgent>>,
    ) -> Result<tonic::Response<Outgoing<link::ToAgent>>, tonic::Status> {
        Err(tonic::Status::unimplemented("it only tells who leads"))
    }

    async fn check_in(
        &self,
        _: tonic::Request<link::CheckInRequest>,
    ) -> Result<tonic::Response<link::CheckInReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("it only tells who leads"))
    }

    async fn report_shutdown(
        &self,
        _: tonic::Request<link::ReportShutdownRequest>,
    ) -> Result<tonic::Response<link::ReportShutdownReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("it only tells who leads"))
    }

    async fn watch_leader(
        &self,
        _: tonic::Request<link::WatchLeaderRequest>,
    ) -> Result<tonic::Response<Outgoing<link::LeaderChange>>, tonic::Status> {
        let changes = futures::stream::unfold(self.0.clone(), async |mut changes| {
            changes.changed().await.ok()?;
            let now = changes.borrow_and_update().clone();
            Some((Ok(now), changes))
        });
        Ok(tonic::Response::new(Box::pin(changes)))
    }
}

/// Starts the server. Returns its address and a sender for the reported leader.
async fn start_teller() -> (String, tokio::sync::watch::Sender<link::LeaderChange>) {
    let (sender, receiver) = tokio::sync::watch::channel(link::LeaderChange::default());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    let routes = routes(&[agent_link_server::server(Teller(receiver))]);
    tokio::spawn(tonic::transport::Server::builder().add_routes(routes).serve_with_incoming(incoming));
    (address, sender)
}

/// Subscribes to `leader`, next to a second master that reports the leader. The returned sender changes the
/// report.
async fn subscribed_beside_a_teller(
    leader: &mut FakeMaster,
) -> (Scheduler, FakeRequest, tokio::sync::watch::Sender<link::LeaderChange>) {
    let (teller, leads) = start_teller().await;
    leads.send_replace(link::LeaderChange { term: 1, leader: leader.address.clone(), ..Default::default() });
    // The second master serves only the leader watch, so the subscription always reaches `leader`.
    let options = Options::new(vec![teller, leader.address.clone()], framework("f"));
    let connect = tokio::spawn(Scheduler::connect(options));
    let stream = leader.request().await;
    stream.subscribed("s1", "F1").await;
    (connect.await.unwrap().unwrap(), stream, leads)
}

#[tokio::test]
async fn a_silent_leader_is_left_when_another_master_names_a_new_one() {
    let mut dead = FakeMaster::start().await;
    let mut next = FakeMaster::start().await;
    let (mut scheduler, stream, leads) = subscribed_beside_a_teller(&mut dead).await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));
    leads.send_replace(link::LeaderChange { term: 2, leader: next.address.clone(), ..Default::default() });
    let Event::Disconnected { reason } = scheduler.next().await.unwrap() else {
        panic!("the stream is given up")
    };
    assert!(reason.contains(&next.address), "{reason}");
    let again = next.request().await;
    assert_eq!(again.header("mesarch-resume"), Some("s1"));
    again.subscribed("s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { resumed: true, .. }));
    drop(stream);
}

#[tokio::test]
async fn only_the_leader_of_a_later_term_ends_a_stream() {
    // A slow follower reports an earlier leader, this leader under another name, and then an election.
    only_term_3_ends_the_stream(Some(2), &[(1, "earlier:5050"), (2, "alias:5050"), (3, "")]).await;
}

#[tokio::test]
async fn the_first_report_stands_for_a_term_that_the_leader_does_not_name() {
    only_term_3_ends_the_stream(None, &[(1, ""), (2, "alias:5050"), (3, "")]).await;
}

/// Subscribes in `term`, and then sends reports with these terms and leaders, and one of a leader in term 3.
async fn only_term_3_ends_the_stream(term: Option<u64>, reports: &[(u64, &str)]) {
    let mut leader = FakeMaster::start().await;
    let (teller, leads) = start_teller().await;
    let mut scheduler = Scheduler::start(Options::new(vec![teller, leader.address.clone()], framework("f")));
    let stream = leader.request().await;
    stream.subscribed_in_term(term, "s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));

    for &(term, name) in reports {
        leads.send_replace(link::LeaderChange { term, leader: name.to_owned(), ..Default::default() });
        let event = timeout(Duration::from_millis(300), scheduler.next()).await;
        assert!(event.is_err(), "after the report of term {term}: {event:?}");
    }

    leads.send_replace(link::LeaderChange { term: 3, leader: "next:5050".to_owned(), ..Default::default() });
    let event = timeout(WITHIN, scheduler.next()).await.unwrap().unwrap();
    assert!(matches!(&event, Event::Disconnected { reason } if reason.contains("next:5050")), "{event:?}");
}

#[tokio::test]
async fn a_sick_follower_does_not_hide_a_new_leader() {
    let mut old = FakeMaster::start().await;
    let mut next = FakeMaster::start().await;
    let report = |term, leader: &FakeMaster| link::LeaderChange {
        term,
        leader: leader.address.clone(),
        ..Default::default()
    };
    let mut followers = Vec::new();
    for _ in 0..4 {
        followers.push(start_teller().await);
    }
    for (_, leads) in &followers {
        leads.send_replace(report(1, &old));
    }
    let masters = followers.iter().map(|(address, _)| address.clone()).chain([old.address.clone()]);
    let options = Options::new(masters.collect(), framework("f"));
    let (_scheduler, mut _stream) = subscribed_with(options, &mut old).await;
    // Each follower in turn is the only one that reports a change.
    for ((_, leads), term) in followers.iter().zip(2..) {
        leads.send_replace(report(term, &next));
        let again = next.request().await;
        again.subscribed("s1", "F1").await;
        _stream = again;
        std::mem::swap(&mut old, &mut next);
    }
}

#[tokio::test]
async fn a_launch_does_not_wait_for_a_leader_that_was_replaced() {
    let mut sick = FakeMaster::start().await;
    let mut next = FakeMaster::start().await;
    let (scheduler, _stream, leads) = subscribed_beside_a_teller(&mut sick).await;
    let launched = launch(&scheduler.calls());
    let _unanswered = sick.request().await;
    leads.send_replace(link::LeaderChange { term: 2, leader: next.address.clone(), ..Default::default() });
    let again = next.request().await;
    again.subscribed("s1", "F1").await;
    let result = timeout(WITHIN, launched).await.unwrap().unwrap();
    assert!(matches!(result, Err(CallError::OutcomeUnknown { .. })), "{result:?}");
}

#[tokio::test]
async fn a_slow_leader_with_two_names_gets_one_subscription() {
    let mut leader = FakeMaster::start().await;
    // A short form of the same address, which the system's resolver expands.
    let names = vec![leader.address.clone(), leader.address.replace("127.0.0.1", "127.1")];
    let _scheduler = Scheduler::start(Options::new(names, framework("f")));
    let first = leader.request().await;
    assert!(timeout(Duration::from_secs(1), leader.request()).await.is_err());
    drop(first);
    leader.request().await;
}

#[tokio::test]
async fn a_slow_leader_with_two_addresses_keeps_the_later_subscription() {
    let mut one = FakeMaster::start().await;
    let mut other = FakeMaster::start().await;
    let options = Options::new(vec![one.address.clone(), other.address.clone()], framework("f"));
    let mut scheduler = Scheduler::start(options);
    let first = one.request().await;
    let second = other.request().await;
    // A commit on slow disks.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    first.subscribed("s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { resumed: false, .. }));
    second.subscribed("s1", "F1").await;
    drop(first);
    assert!(matches!(scheduler.next().await.unwrap(), Event::Disconnected { .. }));
    let event = timeout(WITHIN, scheduler.next()).await.unwrap().unwrap();
    assert!(matches!(event, Event::Subscribed { resumed: true, .. }));
}

#[tokio::test]
async fn the_next_leader_gets_no_request_of_an_earlier_search() {
    // With a full listen backlog, the kernel drops a connection attempt, which is repeated after a second.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let slow_address = listener.local_addr().unwrap();
    let _queued = TcpStream::connect(slow_address).await.unwrap();

    // The leader answers so late that the SDK also connects to the slow master.
    let mut leader = FakeMaster::start().await;
    let masters = vec![leader.address.clone(), slow_address.to_string()];
    let mut scheduler = Scheduler::start(Options::new(masters, framework("f")));
    let stream = leader.request().await;
    tokio::time::sleep(Duration::from_millis(400)).await;
    stream.subscribed("s1", "F1").await;
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));

    // The slow master accepts that connection. The runtime is blocked, so that the attempt does not time out.
    rustix::net::listen(&listener, 16).unwrap();
    let mut next_leader = FakeMaster::with_listener(listener);
    std::thread::sleep(Duration::from_millis(1500));

    drop(stream);
    assert_eq!(next_leader.request().await.header("mesarch-resume"), Some("s1"));
}

#[tokio::test]
async fn the_leader_of_another_cluster_is_ignored() {
    let mut leader = FakeMaster::start().await;
    let (teller, leads) = start_teller().await;
    let told = link::LeaderChange { term: 1, leader: leader.address.clone(), ..Default::default() };
    leads.send_replace(told.clone());
    let options = Options::new(vec![teller, leader.address.clone()], framework("f"));
    let connect = tokio::spawn(Scheduler::connect(options));
    let stream = leader.request().await;
    stream.subscribed_by(OWN_MASTER, "s1", "F1").await;
    let mut scheduler = connect.await.unwrap().unwrap();
    assert!(matches!(scheduler.next().await.unwrap(), Event::Subscribed { .. }));
    let foreign = "127.0.0.1:9".to_owned();
    let cluster = FOREIGN_CLUSTER.to_owned();
    leads.send_replace(link::LeaderChange { term: 99, leader: foreign, cluster, ..told });
    let event = timeout(Duration::from_millis(300), scheduler.next()).await;
    assert!(event.is_err(), "the stream goes on: {event:?}");
}

#[tokio::test]
async fn unread_events_use_limited_memory_and_none_is_lost() {
    const MESSAGES: usize = 12;
    const MESSAGE_BYTES: usize = 8 << 20;
    let mut master = FakeMaster::start().await;
    let (mut scheduler, stream) = subscribed(&mut master).await;
    let data = Bytes::from(vec![0; MESSAGE_BYTES]);
    let message = event::Message { data, ..event::Message::default() };
    let message = v1::scheduler::Event { message: Some(message), ..of_type(event::Type::Message) };
    for _ in 0..MESSAGES {
        stream.record(&message).await;
    }
    let fitting = EVENTS_QUEUED_BYTES_MAX / MESSAGE_BYTES - 1;
    while scheduler.events.len() < fitting {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(scheduler.events.len(), fitting);
    for _ in 0..MESSAGES {
        let event = timeout(WITHIN, scheduler.next()).await.expect("the stream goes on").unwrap();
        assert!(matches!(event, Event::Message { .. }));
    }
}

#[tokio::test]
async fn a_call_finds_the_next_leader_while_events_are_not_read() {
    let mut dead = FakeMaster::start().await;
    let mut next = FakeMaster::start().await;
    let (mut scheduler, stream, leads) = subscribed_beside_a_teller(&mut dead).await;
    for _ in 0..=EVENTS_QUEUED_MAX {
        stream.record(&update(&[7; 16])).await;
    }
    let calls = scheduler.calls();
    let revive = tokio::spawn(async move { calls.revive(&[]).await });
    let _silent = dead.request().await;
    leads.send_replace(link::LeaderChange { term: 2, leader: next.address.clone(), ..Default::default() });
    let stream = next.request().await;
    assert_eq!(stream.header("mesarch-resume"), Some("s1"));
    stream.subscribed("s1", "F1").await;
    let again = next.request().await;
    assert_eq!(again.call().r#type(), call::Type::Revive);
    again.answer("202 Accepted", "", "").await;
    revive.await.unwrap().unwrap();
    let mut changes = Vec::new();
    while changes.len() < 3 {
        match scheduler.next().await.unwrap() {
            Event::Subscribed { resumed, .. } => changes.push(if resumed { "resumed" } else { "begun" }),
            Event::Disconnected { .. } => changes.push("broken"),
            _ => {}
        }
    }
    assert_eq!(changes, ["begun", "broken", "resumed"]);
}
