//! Tests for the conversion of the agents' messages.

use mesarch_proto::instructions::DataVolume;
use mesarch_types::UpdateUuid;

use super::*;

#[test]
fn an_inventory_gives_back_only_the_volumes_of_the_instructions() {
    let volumes = vec![DataVolume { id: "shop_data".into(), ..Default::default() }];
    let expected = Instructions { volumes, ..Default::default() };
    let of_agent = Instructions { has_host_users: true, ..expected.clone() };
    let info = v1::TaskInfo { task_id: v1::TaskId { value: "t".into() }, ..Default::default() };
    let listed = link::InventoryTask {
        key: Some(key(&"f".into(), &"t".into(), LaunchId::default())),
        info: of_agent.attach(info.encode_to_vec().into()),
        state: v1::TaskState::TaskRunning as i32,
        ..Default::default()
    };

    assert_eq!(Instructions::of_task(&inventory_task(listed).unwrap().spec.info), expected);
}

#[test]
fn invalid_content_of_an_executor_does_not_hide_the_state_of_tasks() {
    const NESTED: usize = 110;
    let parent = |parent| v1::ContainerId { value: "c".into(), parent };
    let nested = (0..NESTED).fold(None, |inner, _| Some(Box::new(parent(inner))));
    let container_status = v1::ContainerStatus { container_id: nested.map(|it| *it), ..Default::default() };
    let status = |uuid: &[u8]| v1::TaskStatus {
        task_id: v1::TaskId { value: "t".into() },
        state: v1::TaskState::TaskFinished as i32,
        uuid: Some(uuid.to_vec().into()),
        container_status: Some(container_status.clone()),
        ..Default::default()
    };
    let update = |uuid: &[u8]| link::Update {
        key: Some(key(&"f".into(), &"t".into(), LaunchId::default())),
        status: status(uuid).encode_to_vec().into(),
        latest: v1::TaskState::TaskFinished as i32,
    };
    let FromAgent::Updates(decoded) =
        updates(link::Updates { updates: vec![update(&[1]), update(&[2; 16])] })
    else {
        panic!("another kind of message");
    };
    let decoded: Vec<_> = decoded.iter().map(|update| (update.uuid, update.state)).collect();
    assert_eq!(decoded, [(UpdateUuid([2; 16]), TaskState::Finished)]);
}

#[test]
fn ids_and_host_names_of_agents_cannot_contain_paths_or_lines() {
    let attach = |agent: &str, hostname: &str, version: &str| {
        let info = v1::AgentInfo { hostname: hostname.into(), ..Default::default() }.encode_to_vec().into();
        let nonce = vec![1; 16].into();
        let digest = vec![0; 16].into();
        let agent = agent.into();
        let version = version.into();
        let process = Some(link::Process { id: vec![2; 16].into(), ..Default::default() });
        let attach = link::Attach { agent, version, info, nonce, digest, process, ..Default::default() };
        hello(link::from_agent::Kind::Attach(attach), &Client::new([127, 0, 0, 1].into(), Default::default()))
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(attach("S1", "node7.example.org", "1.0"), Ok(()));
    for bad in ["", "../../etc", "a\nERROR forged", &"a".repeat(256)] {
        assert!(attach(bad, "h", "1").unwrap_err().contains("`agent`"), "{bad:?}");
        assert!(attach("S1", bad, "1").unwrap_err().contains("hostname"), "{bad:?}");
        let frameworks = vec![link::InventoryFramework { framework: bad.into(), ..Default::default() }];
        assert!(inventory(link::Inventory { frameworks, ..Default::default() }).is_err(), "{bad:?}");
    }
    assert!(attach("S1", "h", "1\n").unwrap_err().contains("version"));
}

#[test]
fn a_status_names_the_task_of_its_key() {
    let task_id = v1::TaskId { value: "on-another-agent".into() };
    let status = v1::TaskStatus { task_id, uuid: Some(vec![2; 16].into()), ..Default::default() };
    let key = Some(key(&"f".into(), &"own".into(), LaunchId::default()));
    let update =
        status_update(link::Update { key, status: status.encode_to_vec().into(), latest: 0 }).unwrap();
    assert_eq!(v1::TaskStatus::decode(update.status).unwrap().task_id.value, "own");
}

#[test]
fn a_loopback_address_of_a_remote_agent_is_replaced_by_the_source_of_its_link() {
    let host = |hostname: &str, ip: &str, source: &str| {
        let info = v1::AgentInfo { hostname: hostname.into(), ..Default::default() };
        let spec = spec_conversion::agent_spec(&info.encode_to_vec(), "1", &[]).unwrap();
        let process = link::Process { ip: ip.into(), ..Default::default() };
        with_addresses(spec, Some(&process), &Client::new(source.parse().unwrap(), Default::default()))
            .host()
            .to_owned()
    };
    assert_eq!(host("a1", "10.0.0.7", "10.0.0.7"), "10.0.0.7");
    assert_eq!(host("a1", "10.0.0.7", "192.0.2.1"), "a1");
    assert_eq!(host("a1", "127.0.1.1", "10.0.0.7"), "10.0.0.7");
    assert_eq!(host("a1", "", "10.0.0.7"), "a1");
}

#[test]
fn a_status_that_no_executor_can_send_loses_its_data() {
    let data_bytes = |bytes: usize| {
        let status = v1::TaskStatus {
            uuid: Some(vec![1; 16].into()),
            data: Some(vec![0; bytes].into()),
            ..Default::default()
        };
        let key = Some(key(&"f".into(), &"t".into(), LaunchId::default()));
        let update =
            status_update(link::Update { key, status: status.encode_to_vec().into(), ..Default::default() });
        v1::TaskStatus::decode(update.unwrap().status).unwrap().data.map(|data| data.len())
    };
    assert_eq!([data_bytes(8 << 20), data_bytes(9 << 20)], [Some(8 << 20), None]);
}
