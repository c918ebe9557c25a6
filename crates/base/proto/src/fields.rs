//! Reads and removes single fields of encoded Mesos messages. Decoding whole messages is too slow for 100,000
//! tasks.
//!
//! The types of this module know the field numbers, so that their users do not. A malformed message has no
//! fields.

use prost::Message;

use crate::{
    mesos::v1::{DurationInfo, KillPolicy, container_info::DockerInfo},
    wire::{self, Records, Value},
};

fn field<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    path.iter().try_fold(message, |outer, number| each(outer, *number).next())
}

fn each(message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    Records::of(message).filter(move |(found, _)| *found == number).filter_map(|(_, value)| value.bytes())
}

/// Returns a text that is not empty.
fn text<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a str> {
    std::str::from_utf8(field(message, path)?).ok().filter(|text| !text.is_empty())
}

/// Returns the keys and values of the `Labels` in a field.
fn labels(message: &[u8], number: u32) -> impl Iterator<Item = (&str, &str)> {
    let labels = each(field(message, &[number]).unwrap_or_default(), 1);
    labels.map(|label| (text(label, &[1]).unwrap_or_default(), text(label, &[2]).unwrap_or_default()))
}

/// An encoded `mesos.v1.AgentInfo`.
#[derive(Clone, Copy, Debug)]
pub struct AgentInfo<'a>(pub &'a [u8]);

impl<'a> AgentInfo<'a> {
    /// The names of region and zone.
    pub fn fault_domain(self) -> Option<(&'a str, &'a str)> {
        let domain = field(self.0, &[10, 1])?;
        Some((text(domain, &[1, 1]).unwrap_or_default(), text(domain, &[2, 1]).unwrap_or_default()))
    }

    /// Returns the message without `resources`; `None` if it has none.
    pub fn without_resources(self) -> Option<Vec<u8>> {
        wire::without(self.0, &[3])
    }
}

/// An encoded `mesos.v1.FrameworkInfo`.
#[derive(Clone, Copy, Debug)]
pub struct FrameworkInfo<'a>(pub &'a [u8]);

impl<'a> FrameworkInfo<'a> {
    /// `hostname`
    pub fn hostname(self) -> Option<&'a str> {
        text(self.0, &[7])
    }

    /// `webui_url`
    pub fn webui_url(self) -> Option<&'a str> {
        text(self.0, &[9])
    }

    /// The value of the first label with this key.
    pub fn label(self, key: &str) -> Option<&'a str> {
        labels(self.0, 11).find(|(found, _)| *found == key).map(|(_, value)| value)
    }
}

/// An encoded `mesos.v1.ExecutorInfo`.
#[derive(Clone, Copy, Debug)]
pub struct ExecutorInfo<'a>(pub &'a [u8]);

impl<'a> ExecutorInfo<'a> {
    /// `command.user`
    pub fn user(self) -> Option<&'a str> {
        text(self.0, &[7, 5])
    }

    /// Returns the message without `data`; `None` if it has none.
    pub fn without_data(self) -> Option<Vec<u8>> {
        wire::without(self.0, &[4])
    }

    /// Returns the message with only `executor_id`, `framework_id` and `type`.
    pub fn only_ids(self) -> Vec<u8> {
        wire::only(self.0, &[1, 8, 15])
    }
}

/// An encoded `mesos.v1.TaskInfo`.
#[derive(Clone, Copy, Debug)]
pub struct TaskInfo<'a>(pub &'a [u8]);

impl<'a> TaskInfo<'a> {
    /// `name`
    pub fn name(self) -> &'a str {
        text(self.0, &[1]).unwrap_or_default()
    }

    /// `command.user`
    pub fn user(self) -> Option<&'a str> {
        text(self.0, &[7, 5])
    }

    /// `container.docker.image`, or `container.mesos.image.docker.name`.
    pub fn image(self) -> Option<&'a str> {
        text(self.0, &[9, 3, 1]).or_else(|| text(self.0, &[9, 5, 1, 3, 1]))
    }

    /// `container.docker`
    pub fn docker(self) -> Option<DockerInfo> {
        DockerInfo::decode(field(self.0, &[9, 3])?).ok()
    }

    /// The keys and values of `labels`.
    pub fn labels(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        labels(self.0, 10)
    }

    /// `kill_policy`
    pub fn kill_policy(self) -> Option<KillPolicy> {
        KillPolicy::decode(field(self.0, &[12])?).ok()
    }

    /// `max_completion_time`
    pub fn max_completion_time(self) -> Option<DurationInfo> {
        DurationInfo::decode(field(self.0, &[14])?).ok()
    }

    /// Returns the message without `data`, `executor.data` and the contents of files
    /// (`container.volumes.source.secret.value`); `None` if it has none of them.
    pub fn without_data(self) -> Option<Vec<u8>> {
        let paths: [&[u32]; 3] = [&[6], &[5, 4], &[9, 2, 5, 4, 3]];
        paths
            .into_iter()
            .fold(None, |short, path| wire::without(short.as_deref().unwrap_or(self.0), path).or(short))
    }

    /// Returns the message with only `name`, `task_id`, `agent_id` and `resources`.
    pub fn only_basics(self) -> Vec<u8> {
        wire::only(self.0, &[1, 2, 3, 4])
    }

    /// Returns the message with only `task_id` and `agent_id`.
    pub fn only_ids(self) -> Vec<u8> {
        wire::only(self.0, &[2, 3])
    }
}

/// An encoded `mesos.v1.TaskStatus`.
#[derive(Clone, Copy, Debug)]
pub struct TaskStatus<'a>(pub &'a [u8]);

impl<'a> TaskStatus<'a> {
    const MESSAGE: u32 = 4;

    /// `message`
    pub fn message(self) -> Option<&'a str> {
        std::str::from_utf8(field(self.0, &[Self::MESSAGE])?).ok()
    }

    /// `healthy`
    pub fn healthy(self) -> Option<bool> {
        let (_, value) = Records::of(self.0).find(|(number, _)| *number == 8)?;
        match value {
            Value::Varint(healthy) => Some(healthy != 0),
            _ => None,
        }
    }

    /// `data`
    pub fn data(self) -> Option<&'a [u8]> {
        field(self.0, &[3])
    }

    /// `container_status.container_id`: the container of the executor, and the nested one of the task if it
    /// has one.
    pub fn containers(self) -> Option<(&'a str, Option<&'a str>)> {
        let id = field(self.0, &[13, 4])?;
        let own = text(id, &[1])?;
        // An executor chooses all levels but the root, which its agent has checked.
        match std::iter::successors(field(id, &[2]), |level| field(level, &[2])).last() {
            Some(root) => Some((text(root, &[1])?, Some(own))),
            None => Some((own, None)),
        }
    }

    /// Returns the message without `data`; `None` if it has none.
    pub fn without_data(self) -> Option<Vec<u8>> {
        wire::without(self.0, &[3])
    }

    /// Returns the message with only its ids and numbers, and with at most `message_bytes_max` of `message`.
    pub fn shortened(self, message_bytes_max: usize) -> Vec<u8> {
        let short = wire::only(self.0, &[1, 2, 5, 6, 7, 8, 9, 10, 11, 14]);
        let Some(message) = self.message() else { return short };
        let message = &message[..message.floor_char_boundary(message_bytes_max)];
        wire::with(&short, Self::MESSAGE, Value::Bytes(message.as_bytes())).unwrap_or_default()
    }
}
