//! Protobuf bytes, record by record.

use bytes::Bytes;
use mesarch_proto::mesos::v1::{ExecutorInfo, Labels, TaskInfo, TaskStatus, TimeInfo};
use mesarch_proto::wire::{Malformed, Records, Value, record, with, without};
use prost::Message;

#[test]
fn wire_records_contain_the_encoded_fields() {
    let status = TaskStatus { timestamp: Some(1.5), healthy: Some(true), ..TaskStatus::default() };
    let bytes = status.encode_to_vec();
    let records: Vec<_> = Records::of(&bytes).collect();
    let expect = [
        (1, Value::Bytes(&[10, 0])),
        (2, Value::Varint(6)),
        (6, Value::Fixed64(1.5_f64.to_bits())),
        (8, Value::Varint(1)),
    ];
    assert_eq!(records, expect);
    let time = TimeInfo { nanoseconds: -1 }.encode_to_vec();
    assert_eq!(Records::of(&time).collect::<Vec<_>>(), [(1, Value::Varint(u64::MAX))]);
}

#[test]
fn removing_a_field_keeps_all_other_bytes() {
    let executor = |data: Option<&'static [u8]>| ExecutorInfo {
        name: Some("executor".into()),
        data: data.map(Bytes::from_static),
        source: Some("source".into()),
        ..ExecutorInfo::default()
    };
    let task = |data: Option<&'static [u8]>| TaskInfo {
        name: "task".into(),
        data: data.map(Bytes::from_static),
        executor: Some(executor(data)),
        labels: Some(Labels::default()),
        ..TaskInfo::default()
    };
    let full = task(Some(b"data")).encode_to_vec();
    let without_own = without(&full, &[6]).expect("there is data");
    let without_any = without(&without_own, &[5, 4]).expect("the executor has data");
    assert_eq!(without_any, task(None).encode_to_vec());
    assert_eq!((without(&without_any, &[6]), without(&without_any, &[5, 4])), (None, None));
    let cut_off = &full[..full.len() - 1];
    assert_eq!((without(cut_off, &[6]), without(&full, &[])), (None, None));
}

#[test]
fn setting_a_field_keeps_all_other_bytes_and_their_order() {
    let status =
        |state, timestamp, healthy| TaskStatus { state, timestamp, healthy, ..TaskStatus::default() };
    let old = status(1, None, Some(true)).encode_to_vec();
    let running = with(&old, 2, Value::Varint(2)).expect("valid");
    assert_eq!(running, status(2, None, Some(true)).encode_to_vec());
    let timed = with(&running, 6, Value::Fixed64(1.5_f64.to_bits())).expect("valid");
    assert_eq!(timed, status(2, Some(1.5), Some(true)).encode_to_vec());
    // A later version has added field 1000.
    let unknown = with(&timed, 1000, Value::Bytes(b"new")).expect("valid");
    let changed = with(&unknown, 2, Value::Varint(3)).expect("valid");
    assert!(changed.ends_with(b"new") && changed.len() == unknown.len());
    assert_eq!(with(b"\xff", 2, Value::Varint(1)), None);
}

#[test]
fn malformed_bytes_end_the_wire_records() {
    for bytes in [&[][..], &[10], &[10, 2, 0], &[9, 0], &[0, 0], &[11], &[0x80; 11], &[8]] {
        let mut rest = bytes;
        assert_eq!(record(&mut rest), Err(Malformed), "{bytes:?}");
        assert_eq!(Records::of(bytes).count(), 0, "{bytes:?}");
    }
}
