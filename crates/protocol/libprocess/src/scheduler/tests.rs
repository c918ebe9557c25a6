use prost::Message as _;

use super::*;

fn framework() -> FrameworkId {
    FrameworkId { value: "f".into() }
}

fn call_in(message: impl Into<Message>) -> Call {
    let message = message.into();
    match decode(message.name, &message.body) {
        Ok(Some(DriverMessage::Call { call, force: false })) => *call,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_subscription_has_other_field_numbers_than_in_v1() {
    // Type 1, and `subscribe` with the user "u", the name "n", `force`, and the suppressed role "r".
    let body = b"\x10\x01\x1a\x0d\x0a\x06\x0a\x01u\x12\x01n\x10\x01\x1a\x01r";
    let Ok(Some(DriverMessage::Call { call, force: true })) = decode(CALL, body) else { panic!() };
    assert_eq!(call.r#type(), Type::Subscribe);
    let subscribe = call.subscribe.unwrap();
    assert_eq!((&*subscribe.framework_info.name, subscribe.suppressed_roles), ("n", vec!["r".to_owned()]));
}

#[test]
fn legacy_messages_become_valid_calls() {
    let agent_id = v1::AgentId { value: "a".into() };
    let executor_id = v1::ExecutorId { value: "e".into() };
    let status = v1::TaskStatus { agent_id: Some(agent_id.clone()), ..Default::default() };
    let launch = |tasks| LaunchTasksMessage { framework_id: framework(), tasks, ..Default::default() };
    let info = v1::FrameworkInfo { id: Some(framework()), ..Default::default() };
    for (call, kind) in [
        (call_in(ReregisterFrameworkMessage { framework: info, failover: false }), Type::Subscribe),
        (call_in(UnregisterFrameworkMessage { framework_id: framework() }), Type::Teardown),
        (call_in(launch(Vec::new())), Type::Decline),
        (call_in(launch(vec![v1::TaskInfo::default()])), Type::Accept),
        (
            call_in(ReconcileTasksMessage { framework_id: framework(), statuses: vec![status] }),
            Type::Reconcile,
        ),
        (call_in(ReviveOffersMessage { framework_id: framework(), roles: Vec::new() }), Type::Revive),
        (call_in(ResourceRequestMessage { framework_id: framework(), requests: Vec::new() }), Type::Request),
        (
            call_in(FrameworkToExecutorMessage {
                agent_id,
                framework_id: framework(),
                executor_id,
                data: "x".into(),
            }),
            Type::Message,
        ),
    ] {
        assert_eq!(mesarch_mesos_api::scheduler::validate(&call, None), Ok(kind));
        assert_eq!(call.framework_id, Some(framework()));
    }
}

#[test]
fn decoding_checks_required_fields_and_limits_memory() {
    assert!(decode(KillTaskMessage::NAME, b"").unwrap_err().to_string().contains("framework_id: required"));
    let accept = Some(call::Accept { operations: vec![Default::default(); 10_000], ..Default::default() });
    let body = Call { accept, ..call_of(Type::Accept, framework()) }.encode_to_vec();
    assert!(decode(CALL, &body).unwrap_err().to_string().contains("bytes of memory"));
    assert_eq!(decode("mesos.internal.Other", b"\xff"), Ok(None));
}

#[test]
fn a_failure_names_an_executor_or_an_agent() {
    let master = "master@10.0.0.1:5050".parse().unwrap();
    let name = |executor_id| {
        let failure = Some(event::Failure { agent_id: Some(Default::default()), executor_id, status: None });
        let event = Event { r#type: Some(event::Type::Failure as i32), failure, ..Default::default() };
        encode(event, &framework(), &master).unwrap().name
    };
    assert_eq!(
        [name(Some(Default::default())), name(None)],
        [ExitedExecutorMessage::NAME, LostSlaveMessage::NAME]
    );
}

#[test]
fn a_user_cannot_act_as_another_one() {
    assert_eq!(plain_credential(b"ann\0ann\0a\0b"), Some(("ann", "a\0b")));
    assert_eq!(plain_credential(b"\0ann\0a\n"), Some(("ann", "a")));
    for wrong in [&b"bob\0ann\0a"[..], b"ann\0a", b"\0ann\0\xff"] {
        assert_eq!(plain_credential(wrong), None);
    }
}
