//! Reads single fields of encoded task messages, without decoding the whole message and without copying.
//!
//! The master has encoded all these messages itself, so they are valid.

use mesarch_proto::wire::{Records, Value};
use mesarch_state::model::Report;

use crate::status::seconds;

/// The displayed fields of a `mesos.v1.TaskInfo`. Nested messages stay encoded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TaskInfoRef<'a> {
    info: &'a [u8],
    pub(crate) name: &'a [u8],
    /// The encoded `mesos.v1.ExecutorInfo`.
    executor: Option<&'a [u8]>,
    command: Option<&'a [u8]>,
    pub(crate) health_check: Option<&'a [u8]>,
    pub(crate) container: Option<&'a [u8]>,
    pub(crate) labels: Option<&'a [u8]>,
    pub(crate) discovery: Option<&'a [u8]>,
    pub(crate) kill_policy: Option<&'a [u8]>,
    pub(crate) has_limits: bool,
}

impl<'a> TaskInfoRef<'a> {
    pub(crate) fn of(info: &'a [u8]) -> Self {
        let mut fields = Self { info, ..Self::default() };
        for (number, value) in Records::of(info) {
            let Value::Bytes(bytes) = value else { continue };
            match number {
                1 => fields.name = bytes,
                5 => fields.executor = Some(bytes),
                7 => fields.command = Some(bytes),
                8 => fields.health_check = Some(bytes),
                9 => fields.container = Some(bytes),
                10 => fields.labels = Some(bytes),
                11 => fields.discovery = Some(bytes),
                12 => fields.kill_policy = Some(bytes),
                15 => fields.has_limits = true,
                _ => {}
            }
        }
        fields
    }

    /// Returns the encoded `mesos.v1.ExecutorID`. Command tasks have none, because the agent provides their
    /// executor.
    pub(crate) fn executor_id(&self) -> Option<&'a [u8]> {
        inner(self.executor?, 1)
    }

    /// Returns the user of the task's command or, if the task has none, of its executor's command.
    pub(crate) fn user(&self) -> Option<&'a [u8]> {
        let command = self.command.or_else(|| inner(self.executor?, 7));
        inner(command?, 5)
    }

    /// Returns the encoded entries of the `limits` map.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        each(self.info, 15)
    }
}

/// The fields of a `mesos.v1.TaskStatus` that the v0 API displays. Nested messages stay encoded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TaskStatusRef<'a> {
    timestamp: Option<f64>,
    pub(crate) healthy: Option<bool>,
    pub(crate) labels: Option<&'a [u8]>,
    pub(crate) container: Option<&'a [u8]>,
}

impl<'a> TaskStatusRef<'a> {
    /// Reads a status update of an agent. All fields are empty for reports that the masters have generated.
    pub(crate) fn of(report: &'a Report) -> Self {
        let mut fields = Self::default();
        for (number, value) in Records::of(report.uuid.map_or(&[], |_| &report.status)) {
            match (number, value) {
                (6, Value::Fixed64(bits)) => fields.timestamp = Some(f64::from_bits(bits)),
                (8, Value::Varint(number)) => fields.healthy = Some(number != 0),
                (12, Value::Bytes(bytes)) => fields.labels = Some(bytes),
                (13, Value::Bytes(bytes)) => fields.container = Some(bytes),
                _ => {}
            }
        }
        fields
    }

    /// Returns the time of the status update, in seconds. Uses the time at which the report was stored if the
    /// agent sent none.
    pub(crate) fn made(&self, report: &Report) -> f64 {
        self.timestamp.unwrap_or_else(|| seconds(report.at))
    }
}

/// Returns the first value of a string or message field.
pub(crate) fn inner(message: &[u8], number: u32) -> Option<&[u8]> {
    each(message, number).next()
}

/// Returns all values of a repeated field.
pub(crate) fn each(message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    Records::of(message).filter(move |(found, _)| *found == number).filter_map(|(_, value)| value.bytes())
}

/// Converts bytes to a string. The master has encoded the bytes, so they are valid UTF-8.
pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{CommandInfo, ExecutorId, ExecutorInfo, Labels, TaskInfo, value::Scalar};
    use prost::Message;

    use super::*;

    #[test]
    fn displayed_fields_are_read_from_the_encoded_task() {
        let user = |user: &str| CommandInfo { user: Some(user.into()), ..CommandInfo::default() };
        let executor = ExecutorInfo {
            executor_id: ExecutorId { value: "executor".into() },
            command: Some(user("theirs")),
            ..ExecutorInfo::default()
        };
        let info = TaskInfo {
            name: "näme".into(),
            executor: Some(executor.clone()),
            labels: Some(Labels::default()),
            limits: [("cpus".to_owned(), Scalar { value: 1.0 })].into(),
            ..TaskInfo::default()
        };
        let bytes = info.encode_to_vec();
        let fields = TaskInfoRef::of(&bytes);
        assert_eq!(text(fields.name), "näme");
        assert_eq!(fields.executor_id(), Some(&executor.executor_id.encode_to_vec()[..]));
        assert_eq!(fields.user(), Some(&b"theirs"[..]));
        assert_eq!((fields.labels, fields.container), (Some(&[][..]), None));
        assert!(fields.has_limits && fields.limits().count() == 1);

        let own = TaskInfo { command: Some(user("own")), ..info.clone() }.encode_to_vec();
        assert_eq!(TaskInfoRef::of(&own).user(), Some(&b"own"[..]));
        let nobody = TaskInfo { command: Some(CommandInfo::default()), ..info }.encode_to_vec();
        assert_eq!(TaskInfoRef::of(&nobody).user(), None);
        let nothing = TaskInfoRef::of(&[]);
        assert!(nothing.user().is_none() && nothing.executor_id().is_none() && !nothing.has_limits);
    }
}
