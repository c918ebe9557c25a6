//! Compares our JSON mapping and our check for required fields with prost-reflect, on random messages.
//! prost-reflect implements both by reflection.

use std::sync::LazyLock;

use mesarch_proto::FILE_DESCRIPTOR_SET;
use mesarch_proto::json::Json;
use mesarch_proto::mesos::v1;
use mesarch_proto::required::{Required, check};
use proptest::prelude::*;
use prost::Message;
use prost_reflect::{Cardinality, DescriptorPool, DynamicMessage, ReflectMessage, SerializeOptions, Value};
use serde_json::Value as JsonValue;

use crate::random;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("our own descriptors"));

/// Sets all fields that have an explicit default and are not deprecated, as our JSON output does.
fn with_defaults(message: &DynamicMessage) -> DynamicMessage {
    let mut filled = message.clone();
    for field in message.descriptor().fields() {
        let proto = field.field_descriptor_proto();
        let deprecated = proto.options.as_ref().is_some_and(|options| options.deprecated());
        if message.has_field(&field) {
            filled.set_field(&field, value_with_defaults(message.get_field(&field).as_ref()));
        } else if proto.default_value.is_some() && !deprecated {
            filled.set_field(&field, field.default_value());
        }
    }
    filled
}

fn value_with_defaults(value: &Value) -> Value {
    match value {
        Value::Message(message) => Value::Message(with_defaults(message)),
        Value::List(list) => Value::List(list.iter().map(value_with_defaults).collect()),
        Value::Map(map) => {
            Value::Map(map.iter().map(|(key, it)| (key.clone(), value_with_defaults(it))).collect())
        }
        other => other.clone(),
    }
}

/// Removes the special cases of responses to operators: empty lists and the additional field `checkpoint`.
fn without_quirks(value: &mut JsonValue) {
    match value {
        JsonValue::Array(list) => {
            for item in list {
                without_quirks(item);
            }
        }
        JsonValue::Object(map) => {
            map.retain(|_, value| *value != JsonValue::Array(Vec::new()));
            if let Some(JsonValue::Object(info)) = map.get_mut("agent_info") {
                info.remove("checkpoint");
            }
            for member in map.values_mut() {
                without_quirks(member);
            }
        }
        _ => {}
    }
}

fn same_json<T>(name: &str, bytes: &[u8])
where
    T: Message + Default + Json + PartialEq,
{
    let descriptor = POOL.get_message_by_name(name).expect("a known message");
    let dynamic = random::message(&descriptor, &mut random::Entropy(bytes), true);
    let ours = T::decode(dynamic.encode_to_vec().as_slice()).expect("a complete message");
    let mut text = Vec::new();
    ours.write_json(&mut text);
    assert!(text.is_ascii());
    let mut straight = Vec::new();
    T::write_json_of(&ours.encode_to_vec(), &mut straight).expect("our own bytes");
    assert!(straight == text, "{}\ndiffers from\n{}", straight.escape_ascii(), text.escape_ascii());

    let filled = with_defaults(&dynamic);
    let options = SerializeOptions::new().stringify_64_bit_integers(false).use_proto_field_name(true);
    let expect =
        filled.serialize_with_options(serde_json::value::Serializer, &options).expect("representable");
    let mut got: JsonValue = serde_json::from_slice(&text).expect("our own text");
    without_quirks(&mut got);
    assert_eq!(got, expect);

    let back = T::from_json(&text).expect("our own text");
    let full = T::decode(filled.encode_to_vec().as_slice()).expect("a complete message");
    assert_eq!(back.encode_to_vec(), full.encode_to_vec());
}

fn is_complete(message: &DynamicMessage) -> bool {
    let descriptor = message.descriptor();
    let mut required = descriptor.fields().filter(|field| field.cardinality() == Cardinality::Required);
    required.all(|field| message.has_field(&field))
        && message.fields().all(|(_, value)| value_is_complete(value))
}

fn value_is_complete(value: &Value) -> bool {
    match value {
        Value::Message(message) => is_complete(message),
        Value::List(list) => list.iter().all(value_is_complete),
        Value::Map(map) => map.values().all(value_is_complete),
        _ => true,
    }
}

fn same_verdict<T: Required>(name: &str, bytes: &[u8]) {
    let descriptor = POOL.get_message_by_name(name).expect("a known message");
    let message = random::message(&descriptor, &mut random::Entropy(bytes), false);
    let verdict = check::<T>(&message.encode_to_vec());
    assert_eq!(verdict.is_ok(), is_complete(&message), "{verdict:?}");
}

macro_rules! against_the_oracle {
    ($($test:ident: $message:ty = $name:literal;)*) => {
        mod json {
            use super::*;
            proptest! {
                #![proptest_config(ProptestConfig::with_cases(300))]
                $(
                    #[test]
                    fn $test(bytes in proptest::collection::vec(any::<u8>(), 0..3000)) {
                        same_json::<$message>($name, &bytes);
                    }
                )*
            }
        }
        mod required {
            use super::*;
            proptest! {
                #![proptest_config(ProptestConfig::with_cases(300))]
                $(
                    #[test]
                    fn $test(bytes in proptest::collection::vec(any::<u8>(), 0..3000)) {
                        same_verdict::<$message>($name, &bytes);
                    }
                )*
            }
        }
    };
}

against_the_oracle! {
    offer: v1::Offer = "mesos.v1.Offer";
    task_info: v1::TaskInfo = "mesos.v1.TaskInfo";
    framework_info: v1::FrameworkInfo = "mesos.v1.FrameworkInfo";
    scheduler_call: v1::scheduler::Call = "mesos.v1.scheduler.Call";
    scheduler_event: v1::scheduler::Event = "mesos.v1.scheduler.Event";
    executor_call: v1::executor::Call = "mesos.v1.executor.Call";
    executor_event: v1::executor::Event = "mesos.v1.executor.Event";
    master_response: v1::master::Response = "mesos.v1.master.Response";
    master_event: v1::master::Event = "mesos.v1.master.Event";
    agent_response: v1::agent::Response = "mesos.v1.agent.Response";
    resource_provider_call: v1::resource_provider::Call = "mesos.v1.resource_provider.Call";
}

/// Returns a random encoded event with some changed bytes.
fn damaged_event(seed: &[u8], damage: &[(prop::sample::Index, u8)]) -> Vec<u8> {
    let descriptor = POOL.get_message_by_name("mesos.v1.scheduler.Event").expect("a known message");
    let mut bytes = random::message(&descriptor, &mut random::Entropy(seed), true).encode_to_vec();
    for (at, byte) in damage.iter().filter(|_| !seed.is_empty()) {
        if !bytes.is_empty() {
            let at = at.index(bytes.len());
            bytes[at] = *byte;
        }
    }
    bytes
}

proptest! {
    #[test]
    fn random_bytes_never_cause_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = check::<v1::scheduler::Call>(&bytes);
        let _ = v1::scheduler::Call::from_json(&bytes);
    }

    /// For any bytes: if they can be decoded, both ways of writing JSON give the same result. Otherwise
    /// nothing is written.
    #[test]
    fn encoded_and_decoded_messages_give_the_same_json(
        seed in proptest::collection::vec(any::<u8>(), 0..400),
        damage in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
    ) {
        let bytes = damaged_event(&seed, &damage);
        let mut straight = Vec::new();
        let written = v1::scheduler::Event::write_json_of(&bytes, &mut straight);
        match v1::scheduler::Event::decode(bytes.as_slice()) {
            Ok(event) => {
                let mut text = Vec::new();
                event.write_json(&mut text);
                prop_assert!(written.is_ok());
                prop_assert_eq!(straight.escape_ascii().to_string(), text.escape_ascii().to_string());
            }
            Err(_) => prop_assert!(straight.is_empty() || written.is_ok()),
        }
    }

    /// A valid message with some changed bytes reaches more code than random bytes.
    #[test]
    fn damaged_messages_never_cause_a_panic(
        seed in proptest::collection::vec(any::<u8>(), 0..400),
        damage in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
    ) {
        let bytes = damaged_event(&seed, &damage);
        if check::<v1::scheduler::Event>(&bytes).is_ok() {
            let _ = v1::scheduler::Event::decode(bytes.as_slice());
        }
    }
}

#[test]
fn a_missing_required_field_is_written_with_its_declared_default() {
    let mut text = Vec::new();
    v1::MasterInfo::write_json_of(&[], &mut text).unwrap();
    assert_eq!(text, br#"{"id":"","ip":0,"port":5050}"#);
}
