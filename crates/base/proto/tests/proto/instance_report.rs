//! The bounds of the report of an instance.

use bytes::Bytes;
use mesarch_proto::{mesos::v1::TaskStatus, report::InstanceReport};
use prost::Message;

fn read(data: Bytes) -> InstanceReport {
    InstanceReport::of_status(&TaskStatus { data: Some(data), ..TaskStatus::default() }.encode_to_vec())
}

#[test]
fn the_reader_does_not_trust_the_writer() {
    let sent = InstanceReport {
        image_digest: Some("evil/image".to_owned()),
        pull_failure: Some("\n".repeat(501)),
        anonymous_volumes: vec![String::new(); 65],
        ..InstanceReport::default()
    };

    let report = read(sent.encode_to_vec().into());
    assert_eq!(report.image_digest, None);
    assert_eq!(report.pull_failure, Some(" ".repeat(500)));
    assert_eq!(report.anonymous_volumes.len(), 64);

    let large = InstanceReport { pull_failure: Some("a".repeat(4096)), ..sent };
    assert_eq!(read(large.encode_to_vec().into()), InstanceReport::default());
    assert_eq!(read(Bytes::from_static(b"\xff")), InstanceReport::default());
}

#[test]
fn long_paths_still_show_that_there_are_anonymous_volumes() {
    let anonymous_volumes = vec!["a".repeat(4096); 2];
    let report = read(InstanceReport { anonymous_volumes, ..InstanceReport::default() }.into_data());
    assert_eq!(report.anonymous_volumes, ["a".repeat(500)]);
}
