//! Serializes embedded Mesos messages as JSON, so that people can read the commands of a log.

use std::marker::PhantomData;

use bytes::Bytes;
use mesarch_proto::{json::Json, mesos::v1::FrameworkInfo};
use mesarch_types::FrameworkId;
use serde::{Serialize, Serializer};

/// An encoded Mesos message. Bytes that do not decode are serialized as a list of numbers.
struct Message<'a, M>(&'a Bytes, PhantomData<M>);

impl<M: Json> Serialize for Message<'_, M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut text = Vec::new();
        let written = M::write_json_of(self.0, &mut text).ok();
        match written.and_then(|()| serde_json::from_slice::<serde_json::Value>(&text).ok()) {
            Some(message) => message.serialize(serializer),
            None => self.0.serialize(serializer),
        }
    }
}

pub(crate) fn message<M: Json, S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    Message::<M>(bytes, PhantomData).serialize(serializer)
}

pub(super) fn optional_message<M: Json, S: Serializer>(
    bytes: &Option<Bytes>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    bytes.as_ref().map(|bytes| Message::<M>(bytes, PhantomData)).serialize(serializer)
}

pub(super) fn frameworks<S: Serializer>(
    frameworks: &[(FrameworkId, Bytes)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer
        .collect_seq(frameworks.iter().map(|(id, info)| (id, Message::<FrameworkInfo>(info, PhantomData))))
}
