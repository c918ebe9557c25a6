//! The secrets of tasks.
//!
//! A task contains only the name of a stored secret, or a value that the leader has sealed before the log saw
//! it. The leader adds the plain values to the message that launches the task, and also the team's login for
//! the registry of its image.

use bytes::Bytes;
use mesarch_mesos_api::{
    registry::{image_of, registry_of, secret_name},
    secrets::{files, has_unsupported_secret, secrets, secrets_mut, variable_secrets},
};
use mesarch_proto::{
    instructions::TeamLogin,
    link::{RunTask, SecretValue, ToAgent, VolumeRequest, secret_value::Value, to_agent::Kind},
    mesos::v1::{Secret, TaskInfo, executor_info, secret},
};
use mesarch_security::SealingKey;
use mesarch_state::model::Security;
use mesarch_types::{Role, file_targets::FILES_BYTES_MAX};
use prost::Message;

use super::KeyRing;

/// Maximum size of a stored secret or a variable, in bytes. Linux limits a variable to 128 KiB.
pub(crate) const SECRET_BYTES_MAX: usize = 64 << 10;
/// Maximum number of variables of type SECRET and files in a task.
const TASK_SECRETS_MAX: usize = 1024;
/// Maximum size of the values of a task's variables of type SECRET, in bytes.
const VARIABLES_BYTES_MAX: usize = 128 << 10;
/// Maximum size of the values of all secrets of a task, including stored ones, in bytes.
const TASK_BYTES_MAX: usize = VARIABLES_BYTES_MAX + FILES_BYTES_MAX;
/// Maximum size of the values of all secrets of a task group, in bytes.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The purpose under which a stored secret is sealed.
pub(crate) fn stored_secret_purpose(name: &str) -> String {
    format!("secret {name}")
}

/// Equal values of different frameworks look different, so that no framework can confirm a guess.
fn inline_purpose(framework: &str) -> String {
    format!("variable of {framework}")
}

/// Checks that the secrets of a task are supported, exist and are within the limits. Their values must not be
/// sealed yet.
pub(crate) fn validate(task: &TaskInfo, security: &Security) -> Result<(), String> {
    if has_unsupported_secret(task) {
        return Err("Secrets are supported only in variables and in a task's volumes of type SECRET; remove those of \
                    images, of CSI volumes and of the executor's volumes"
            .to_owned());
    }
    if secrets(task).nth(TASK_SECRETS_MAX).is_some() {
        return Err(format!(
            "Task has more than {TASK_SECRETS_MAX} files and variables of type SECRET, such as those of `env_file`; remove unused ones"
        ));
    }
    for reference in secrets(task).filter_map(|secret| secret.reference.as_ref()) {
        if reference.key.is_some() {
            return Err("Secrets have no keys; remove 'reference.key'".to_owned());
        }
        if !security.secrets.contains_key(&reference.name) {
            return Err(unknown(&reference.name));
        }
    }
    let mut texts = variable_secrets(task).filter_map(|secret| secret.value.as_ref());
    if texts.any(|text| text.data.len() > SECRET_BYTES_MAX || str::from_utf8(&text.data).is_err()) {
        return Err(format!("The secret of a variable must be UTF-8 with at most {SECRET_BYTES_MAX} bytes"));
    }
    validate_size("variables of type SECRET", variable_secrets(task), VARIABLES_BYTES_MAX)?;
    validate_size("files", files(task).map(|(_, secret)| secret), FILES_BYTES_MAX)
}

fn validate_size<'a>(
    kind: &str,
    secrets: impl Iterator<Item = &'a Secret>,
    max: usize,
) -> Result<(), String> {
    let bytes: usize = secrets.filter_map(|secret| secret.value.as_ref()).map(|value| value.data.len()).sum();
    if bytes > max {
        return Err(format!("The {kind} of the task have {bytes} bytes; at most {max} are allowed"));
    }
    Ok(())
}

fn unknown(name: &str) -> String {
    format!(
        "There is no secret '{:.255}'; `mesarch secret set` stores one",
        name.escape_default().to_string()
    )
}

/// Seals all values of secrets in a task. `running` is the stored description of its executor, if that
/// exists.
pub(crate) fn seal(task: &mut TaskInfo, framework: &str, ring: &KeyRing, running: Option<&Bytes>) {
    for secret in secrets_mut(task) {
        let Some(value) = &mut secret.value else { continue };
        let with = |key: &SealingKey| key.seal(&inline_purpose(framework), &value.data);
        // The description of an executor must stay the same after the cluster key was replaced.
        let earlier = running.and_then(|running| {
            ring.earlier().iter().map(with).find(|sealed| memchr::memmem::find(running, sealed).is_some())
        });
        value.data = earlier.unwrap_or_else(|| with(ring.current())).into();
    }
}

/// Adds the values of their secrets to the launches in a message, and the login to launches and pulls.
pub(crate) fn add_values(message: &mut ToAgent, security: &Security, ring: &KeyRing) {
    let launches = match &mut message.kind {
        Some(Kind::RunTask(launch)) => std::slice::from_mut(launch),
        Some(Kind::RunTaskGroup(group)) => &mut group.tasks,
        Some(Kind::VolumeRequest(VolumeRequest { pull: Some(pull), .. })) => {
            pull.registry_login = registry_login(pull, security, ring);
            return;
        }
        _ => return,
    };
    let mut free = MESSAGE_BYTES_MAX;
    for launch in launches {
        let mut left = free.min(TASK_BYTES_MAX);
        free -= left;
        launch.secrets = values(launch, security, ring, &mut left);
        free += left;
        let login = registry_login(launch, security, ring);
        launch.registry_login = login.filter(|login| login.encoded_len() <= free);
        free -= launch.registry_login.as_ref().map_or(0, TeamLogin::encoded_len);
    }
}

/// Returns the login for the image of a task. The role selects the team, because a framework can write the
/// mark of any team.
fn registry_login(launch: &RunTask, security: &Security, ring: &KeyRing) -> Option<TeamLogin> {
    let team = security.teams.get(Role::from(launch.role.as_str()).top_level())?;
    let task = TaskInfo::decode(launch.info.clone()).ok()?;
    // A custom executor could read the login, also without the right to use the team's secrets.
    if task.executor.as_ref().is_some_and(|executor| executor.r#type() != executor_info::Type::Default) {
        return None;
    }
    let registry = registry_of(image_of(&task)?);
    let reference = secret::Reference { name: secret_name(&team.name, registry), key: None };
    let credentials =
        open(&Secret { reference: Some(reference), ..Secret::default() }, "", security, ring).ok()?;
    Some(TeamLogin {
        // A later team with the same name has another user.
        owner: format!("{}.{}", team.name, team.unix_user),
        registry: registry.to_owned(),
        credentials: String::from_utf8_lossy(&credentials).into_owned(),
    })
}

fn values(launch: &RunTask, security: &Security, ring: &KeyRing, free: &mut usize) -> Vec<SecretValue> {
    // The masters have encoded this message, so it is valid.
    let task = TaskInfo::decode(launch.info.clone()).unwrap_or_default();
    let framework = launch.key.as_ref().map_or("", |key| &key.framework);
    let value = |secret: &Secret| {
        let text = open(secret, framework, security, ring)?;
        *free = free.checked_sub(text.len()).ok_or_else(|| {
            format!("the secrets exceed {TASK_BYTES_MAX} bytes for a task, or {MESSAGE_BYTES_MAX} bytes for a group")
        })?;
        Ok(text)
    };
    let wrap = |value: Result<Bytes, String>| SecretValue {
        value: Some(value.map_or_else(Value::Error, Value::Text)),
    };
    secrets(&task).map(value).map(wrap).collect()
}

/// Returns the plain value of a reference, or of a value that is sealed for this framework.
pub(crate) fn open(
    secret: &Secret,
    framework: &str,
    security: &Security,
    ring: &KeyRing,
) -> Result<Bytes, String> {
    let (purpose, sealed) = match (&secret.reference, &secret.value) {
        (Some(reference), _) => {
            let stored = security.secrets.get(&reference.name).ok_or_else(|| unknown(&reference.name))?;
            (stored_secret_purpose(&reference.name), stored.value.clone())
        }
        (None, value) => (inline_purpose(framework), value.clone().unwrap_or_default().data),
    };
    // The secret may be from the time when the cluster ran without security.
    let opened = ring.open(&purpose, &sealed).or_else(|| SealingKey::PUBLIC.open(&purpose, &sealed));
    opened
        .map(Bytes::from)
        .ok_or_else(|| "the leader's cluster key does not open a secret of the task".to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_state::model::StoredSecret;
    use mesarch_types::{WallMillis, team::Team};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_task_gets_only_the_login_of_its_team_for_its_registry() {
        let ring = KeyRing::generate();
        let mut security = Security::default();
        for name in ["shop", "blog"] {
            let team = Team {
                name: name.to_owned(),
                unix_user: "7".to_owned(),
                may_publish: false,
                may_use_agent_network: false,
                may_borrow: false,
            };
            security.teams.insert(name.to_owned(), Arc::new(team));
        }
        let name = "shop/registry/reg.io_5000";
        let value = ring.current().seal(&stored_secret_purpose(name), b"ci:word").into();
        let stored = StoredSecret { value, version: 1, changed: WallMillis(0) };
        security.secrets.insert(name.to_owned(), Arc::new(stored));
        let login = |role: &str, image: &str, executor: Option<&str>| {
            let executor = executor.map(|kind| json!({"type": kind, "executor_id": {"value": "e"}}));
            let mut task = json!({"name": "t", "task_id": {"value": "t"}, "agent_id": {"value": "a"},
                "container": {"type": "MESOS", "mesos": {"image": {"type": "DOCKER", "docker": {"name": image}}}}});
            if let Some(executor) = executor {
                task["executor"] = executor;
            }
            let info = serde_json::from_value::<TaskInfo>(task).unwrap().encode_to_vec().into();
            registry_login(&RunTask { info, role: role.to_owned(), ..Default::default() }, &security, &ring)
        };
        let image = "reg.io:5000/app:1";
        let expected = TeamLogin {
            owner: "shop.7".into(),
            registry: "reg.io:5000".into(),
            credentials: "ci:word".into(),
        };
        assert_eq!(login("shop", image, None).as_ref(), Some(&expected));
        assert_eq!(login("shop/web", image, Some("DEFAULT")), Some(expected));
        assert_eq!(login("shop", image, Some("CUSTOM")), None);
        assert_eq!(login("shop", "reg.io/app:1", None), None);
        assert_eq!(login("blog", image, None), None);
        assert_eq!(login("*", image, None), None);
    }

    #[test]
    fn a_new_cluster_key_seals_everything_but_the_values_of_a_running_executor() {
        let variable =
            json!({"name": "A", "type": "SECRET", "secret": {"type": "VALUE", "value": {"data": "YQ=="}}});
        let executor =
            json!({"executor_id": {"value": "e"}, "command": {"environment": {"variables": [variable]}}});
        let task =
            json!({"name": "t", "task_id": {"value": "t"}, "agent_id": {"value": "a"}, "executor": executor});
        let sealed = |ring: &KeyRing, running: Option<&Bytes>| {
            let mut task: TaskInfo = serde_json::from_value(task.clone()).unwrap();
            seal(&mut task, "f", ring, running);
            Bytes::from(task.executor.unwrap().encode_to_vec())
        };
        let first = KeyRing::generate();
        let second = first.with_new_key();
        let running = sealed(&first, None);
        assert_eq!(sealed(&second, Some(&running)), running);
        assert_ne!(sealed(&second, None), running);
        assert_eq!(sealed(&second, Some(&Bytes::new())), sealed(&second, None));
    }

    /// Returns a task with variables and binary files of these sizes.
    fn task_with(variables: &[usize], files: &[usize]) -> TaskInfo {
        let secret = json!({"type": "VALUE", "value": {"data": ""}});
        let variable = json!({"name": "A", "type": "SECRET", "secret": secret});
        let file =
            json!({"mode": "RO", "container_path": "a", "source": {"type": "SECRET", "secret": secret}});
        let task = json!({"name": "t", "task_id": {"value": "t"}, "agent_id": {"value": "a"},
            "command": {"environment": {"variables": vec![variable; variables.len()]}},
            "container": {"type": "MESOS", "volumes": vec![file; files.len()]}});
        let mut task = serde_json::from_value(task).unwrap();
        let values =
            variables.iter().map(|size| vec![b'a'; *size]).chain(files.iter().map(|size| vec![255; *size]));
        for (secret, value) in secrets_mut(&mut task).zip(values) {
            secret.value.as_mut().unwrap().data = value.into();
        }
        task
    }

    #[test]
    fn variables_and_files_have_separate_limits() {
        let is_valid =
            |variables, files| validate(&task_with(variables, files), &Security::default()).is_ok();
        assert!(is_valid(&[64 << 10, 64 << 10], &[512 << 10, 0]));
        assert!(!is_valid(&[64 << 10, 64 << 10, 1], &[]));
        assert!(!is_valid(&[], &[512 << 10, 1]));
        assert!(is_valid(&[1; 1023], &[1]) && !is_valid(&[1; 1023], &[1, 1]));
    }

    #[test]
    fn the_largest_valid_task_gets_its_values() {
        let plain = task_with(&[64 << 10, 64 << 10], &[512 << 10, 0]);
        let ring = KeyRing::generate();
        let mut task = plain.clone();
        seal(&mut task, "", &ring, None);
        let launch = RunTask { info: task.encode_to_vec().into(), ..Default::default() };
        let mut free = TASK_BYTES_MAX;
        let sent = values(&launch, &Security::default(), &ring, &mut free).into_iter().map(|sent| sent.value);
        assert!(
            sent.eq(secrets(&plain).map(|secret| secret.value.clone().map(|value| Value::Text(value.data))))
        );
    }
}
