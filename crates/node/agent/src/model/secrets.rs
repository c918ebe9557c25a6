//! The values of the secrets of tasks.
//!
//! The leader sends them with the launch. The agent seals them and appends them to the stored `TaskInfo`, as a field that
//! Mesos does not have. They thus reach the checkpoint together with their task, and disappear wherever the `TaskInfo` is
//! decoded and written again.

use bytes::Bytes;
use mesarch_mesos_api::secrets::{secret_variables_mut, secrets, secrets_mut};
use mesarch_proto::{
    link::{SecretValue, secret_value::Value},
    mesos::v1::{Secret, TaskInfo, environment::variable, secret},
    wire,
};
use mesarch_security::SealingKey;
use prost::Message;

const PURPOSE: &str = "secret of a task";
/// Number of the field in [`SealedValues`].
const FIELD: u32 = 50_000;

#[derive(Clone, PartialEq, Message)]
struct SealedValues {
    #[prost(bytes = "vec", repeated, tag = "50000")]
    values: Vec<Vec<u8>>,
}

/// Seals and opens the values.
#[derive(Clone, Debug)]
pub(crate) struct TaskSecrets(SealingKey);

impl TaskSecrets {
    pub(crate) fn new(nonce: [u8; 16]) -> Self {
        Self(SealingKey::derive(&nonce))
    }

    /// Returns `info`, the encoding of `task`, with the values of its secrets. Fails with the reason if a value is missing.
    pub(crate) fn attach(
        &self,
        info: &Bytes,
        task: &TaskInfo,
        given: &[SecretValue],
    ) -> Result<Bytes, String> {
        let seal = |(index, _)| match given.get(index).and_then(|given: &SecretValue| given.value.as_ref()) {
            Some(Value::Text(text)) => Ok(self.0.seal(PURPOSE, text)),
            Some(Value::Error(reason)) => Err(reason.clone()),
            None => Err("the leader's version does not support files or variables of type SECRET".to_owned()),
        };
        let values: Vec<_> = secrets(task).enumerate().map(seal).collect::<Result<_, _>>()?;
        Ok(if values.is_empty() {
            info.clone()
        } else {
            [&info[..], &SealedValues { values }.encode_to_vec()].concat().into()
        })
    }

    /// Decodes a stored task. Its variables of type SECRET become plain variables, and its files get plain values.
    pub(crate) fn reveal(&self, info: &Bytes) -> Result<TaskInfo, prost::DecodeError> {
        let mut task = TaskInfo::decode(info.clone())?;
        for (secret, sealed) in secrets_mut(&mut task).zip(SealedValues::decode(info.clone())?.values) {
            let value =
                Some(secret::Value { data: self.0.open(PURPOSE, &sealed).unwrap_or_default().into() });
            *secret = Secret { r#type: Some(secret::Type::Value as i32), reference: None, value };
        }
        for variable in secret_variables_mut(&mut task) {
            let text = variable.secret.take().and_then(|secret| secret.value).unwrap_or_default().data;
            variable.value = Some(String::from_utf8_lossy(&text).into_owned());
            variable.r#type = Some(variable::Type::Value as i32);
        }
        Ok(task)
    }
}

/// Returns a stored `TaskInfo` as the masters have sent it.
pub(crate) fn without_values(info: Bytes) -> Bytes {
    wire::without(&info, &[FIELD]).map_or(info, Bytes::from)
}

#[cfg(test)]
mod tests {
    use mesarch_client::builders::TaskBuilder;

    use super::*;

    #[test]
    fn only_reveal_shows_a_value() {
        let task = TaskBuilder::command("t", "true").secret("PASSWORD", "db").on(&Default::default());
        let secrets = TaskSecrets::new([1; 16]);
        let info = Bytes::from(task.encode_to_vec());
        let given = [SecretValue { value: Some(Value::Text("hunter2".into())) }];
        let stored = secrets.attach(&info, &task, &given).unwrap();
        assert!(!stored.windows(7).any(|bytes| bytes == b"hunter2"));
        assert_eq!(
            (TaskInfo::decode(stored.clone()).unwrap(), without_values(stored.clone())),
            (task.clone(), info.clone())
        );
        let revealed = secrets.reveal(&stored).unwrap().command.unwrap().environment.unwrap();
        assert_eq!(revealed.variables[0].value(), "hunter2");
        assert!(secrets.attach(&info, &task, &[]).is_err());
    }
}
