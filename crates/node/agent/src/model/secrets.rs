//! The values of the secrets of tasks, and the logins for their images.
//!
//! The leader sends them with the launch. The agent seals them and appends them to the stored `TaskInfo`, as
//! fields that Mesos does not have. They thus reach the checkpoint together with their task, and disappear
//! wherever the `TaskInfo` is decoded and written again.

use bytes::Bytes;
use mesarch_mesos_api::secrets::{secret_variables_mut, secrets, secrets_mut};
use mesarch_proto::{
    instructions::{Instructions, TeamLogin},
    link::{SecretValue, secret_value::Value},
    mesos::v1::{Secret, TaskInfo, environment::variable, secret},
    wire,
};
use mesarch_security::SealingKey;
use prost::Message;

const PURPOSE: &str = "secret of a task";
/// Numbers of the fields in [`SealedValues`].
const FIELDS: [u32; 2] = [50_000, 50_001];

#[derive(Clone, PartialEq, Message)]
struct SealedValues {
    #[prost(bytes = "vec", repeated, tag = "50000")]
    values: Vec<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "50001")]
    registry_login: Option<Vec<u8>>,
}

/// Seals and opens the values.
#[derive(Clone, Debug)]
pub(crate) struct TaskSecrets(SealingKey);

impl TaskSecrets {
    pub(crate) fn new(nonce: [u8; 16]) -> Self {
        Self(SealingKey::derive(&nonce))
    }

    /// Returns `info`, the encoding of `task`, with the values of its secrets. Fails with the reason if a
    /// value is missing.
    pub(crate) fn attach(
        &self,
        info: &Bytes,
        task: &TaskInfo,
        given: &[SecretValue],
        registry_login: Option<&TeamLogin>,
    ) -> Result<Bytes, String> {
        let seal = |(index, _)| match given.get(index).and_then(|given: &SecretValue| given.value.as_ref()) {
            Some(Value::Text(text)) => Ok(self.0.seal(PURPOSE, text)),
            Some(Value::Error(reason)) => Err(reason.clone()),
            None => Err("the leader's version does not support files or variables of type SECRET".to_owned()),
        };
        let values: Vec<_> = secrets(task).enumerate().map(seal).collect::<Result<_, _>>()?;
        let registry_login = registry_login.map(|login| self.0.seal(PURPOSE, &login.encode_to_vec()));
        Ok(if values.is_empty() && registry_login.is_none() {
            info.clone()
        } else {
            [&info[..], &SealedValues { values, registry_login }.encode_to_vec()].concat().into()
        })
    }

    /// Decodes a stored task. Its variables of type SECRET become plain variables, and its files get plain
    /// values. A built-in executor also gets the instructions, with the login for the image.
    pub(crate) fn reveal(&self, info: &Bytes) -> Result<TaskInfo, prost::DecodeError> {
        let mut task = TaskInfo::decode(info.clone())?;
        let SealedValues { values, registry_login } = SealedValues::decode(info.clone())?;
        let login = registry_login.and_then(|sealed| self.0.open(PURPOSE, &sealed));
        let registry_login = login.and_then(|login| TeamLogin::decode(login.as_slice()).ok());
        Instructions { registry_login, ..Instructions::of_task(info) }.hand_over(&mut task);

        for (secret, sealed) in secrets_mut(&mut task).zip(values) {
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
    FIELDS.iter().fold(info, |info, field| wire::without(&info, &[*field]).map_or(info, Bytes::from))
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
        let stored = secrets.attach(&info, &task, &given, None).unwrap();
        assert!(!stored.windows(7).any(|bytes| bytes == b"hunter2"));
        assert_eq!(
            (TaskInfo::decode(stored.clone()).unwrap(), without_values(stored.clone())),
            (task.clone(), info.clone())
        );
        let revealed = secrets.reveal(&stored).unwrap().command.unwrap().environment.unwrap();
        assert_eq!(revealed.variables[0].value(), "hunter2");
        assert!(secrets.attach(&info, &task, &[], None).is_err());
    }

    #[test]
    fn only_the_leader_gives_a_task_instructions_and_a_login() {
        let login =
            TeamLogin { owner: "shop".into(), registry: "reg.io".into(), credentials: "ci:hunter2".into() };
        let mut task = TaskBuilder::command("t", "true").on(&Default::default());
        let secrets = TaskSecrets::new([1; 16]);
        let sent = Instructions { stack: "shop".into(), ..Instructions::default() };
        let info = sent.attach(task.encode_to_vec().into());
        let stored = secrets.attach(&info, &task, &[], Some(&login)).unwrap();
        assert!(!stored.windows(7).any(|bytes| bytes == b"hunter2"));
        let expected = Instructions { registry_login: Some(login), ..sent };
        assert_eq!(Instructions::received(&secrets.reveal(&stored).unwrap()), expected);
        assert_eq!(without_values(stored), info);

        // A framework can write `data`. Only its own executor gets that.
        task.data = Some(expected.encode_to_vec().into());
        for executor in [None, Some(Default::default())] {
            task.executor = executor;
            let revealed = secrets.reveal(&task.encode_to_vec().into()).unwrap();
            assert_eq!(Instructions::received(&revealed), Instructions::default());
            assert_eq!(revealed.data.is_some(), task.executor.is_some());
        }
    }
}
