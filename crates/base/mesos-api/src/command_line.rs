//! Formats the command of a task.

use std::borrow::Cow;

use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, TaskInfo};
use mesarch_types::COMMAND_LABEL;
use prost::Message;

/// Maximum length of a formatted command, in bytes. The rest is cut.
const BYTES_MAX: usize = 4096;

/// The command of the task of `mesarch run -i`. It exits with the status that `run` writes to a named pipe in
/// the sandbox, and sleeps if it cannot create that. It ignores SIGTERM, so that the real command gets the
/// grace period.
pub const WAITING_SCRIPT: &str = r#"trap '' TERM; pipe=$MESOS_SANDBOX/.exit-status; command -p mkfifo "$pipe"; read -r status <"$pipe" && exit "$status"; command -p sleep 2147483647"#;

/// Like [`task_command_line`], for an encoded `TaskInfo`.
pub fn encoded_task_command_line(info: &[u8]) -> String {
    task_command_line(&TaskInfo::decode(info).unwrap_or_default())
}

/// Returns the [`command_line`] of a task, or nothing if the task has an executor of its own.
pub fn task_command_line(info: &TaskInfo) -> String {
    let own = info.command.as_ref().map(|command| command_line(command, info.container.as_ref()));
    let mut labels = info.labels.iter().flat_map(|labels| &labels.labels);
    // Any framework can set the label, so it must not hide another command.
    let label =
        labels.find(|label| label.key == COMMAND_LABEL).filter(|_| own.as_deref() == Some(WAITING_SCRIPT));
    label.map(|label| cut(label.value().to_owned())).or(own).unwrap_or_default()
}

/// Returns a command as one would type it in a shell, cut after 4 KiB. Omits the variables, which may contain
/// secrets.
pub fn command_line(command: &CommandInfo, container: Option<&ContainerInfo>) -> String {
    let line = if command.shell() {
        command.value().to_owned()
    } else {
        // Except with Docker, the first argument is the name of the program.
        let docker = container.and_then(|container| container.docker.as_ref());
        let arguments =
            command.arguments.iter().skip(usize::from(command.value.is_some() && docker.is_none()));
        let entry_point =
            docker.and_then(|docker| docker.parameters.iter().rfind(|it| it.key == "entrypoint"));
        let entry_point = entry_point.map(|parameter| &parameter.value).filter(|program| !program.is_empty());
        let words = entry_point.into_iter().chain(&command.value).chain(arguments);
        words.map(|word| shlex::try_quote(word).unwrap_or(Cow::Borrowed(word))).collect::<Vec<_>>().join(" ")
    };
    cut(line)
}

fn cut(line: String) -> String {
    if line.len() > BYTES_MAX { format!("{}…", &line[..line.floor_char_boundary(BYTES_MAX)]) } else { line }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{Parameter, container_info::DockerInfo};

    use super::*;

    #[test]
    fn a_docker_command_begins_with_its_entry_point() {
        let parameters = vec![Parameter { key: "entrypoint".into(), value: "/bin/sh".into() }];
        let container = ContainerInfo {
            docker: Some(DockerInfo { parameters, ..Default::default() }),
            ..Default::default()
        };
        let command = CommandInfo {
            shell: Some(false),
            arguments: vec!["-c".into(), "a b".into()],
            ..Default::default()
        };
        assert_eq!(command_line(&command, Some(&container)), "/bin/sh -c 'a b'");
    }

    #[test]
    fn each_runtime_shows_the_words_that_it_runs() {
        let long = "ä".repeat(BYTES_MAX);
        let cut = "ä".repeat(BYTES_MAX / 2) + "…";
        for (shell, value, is_docker, expected) in [
            (true, Some("make && ls"), false, "make && ls"),
            (true, Some(&*long), false, &*cut),
            (false, Some("/bin/echo"), false, "/bin/echo 'a b'"),
            (false, Some("env"), true, "env echo 'a b'"),
            (false, None, false, "echo 'a b'"),
        ] {
            let value = value.map(str::to_owned);
            let arguments = vec!["echo".to_owned(), "a b".to_owned()];
            let info = TaskInfo {
                command: Some(CommandInfo { shell: Some(shell), value, arguments, ..CommandInfo::default() }),
                container: Some(ContainerInfo {
                    docker: is_docker.then(Default::default),
                    ..Default::default()
                }),
                ..TaskInfo::default()
            };
            assert_eq!(encoded_task_command_line(&info.encode_to_vec()), expected);
        }
    }
}
