//! Formats the command of a task.

use std::borrow::Cow;

use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, TaskInfo};
use prost::Message;

/// Maximum length of a formatted command, in bytes. The rest is cut.
const BYTES_MAX: usize = 4096;

/// Returns the [`command_line`] of an encoded `TaskInfo`, or nothing if the task has an executor of its own.
pub(crate) fn of_task(info: &[u8]) -> String {
    let info = TaskInfo::decode(info).unwrap_or_default();
    info.command.map(|command| command_line(&command, info.container.as_ref())).unwrap_or_default()
}

/// Returns a command as one would type it in a shell, cut after 4 KiB. Omits the variables, which may contain secrets.
pub fn command_line(command: &CommandInfo, container: Option<&ContainerInfo>) -> String {
    let line = if command.shell() {
        command.value().to_owned()
    } else {
        // Except with Docker, the first argument is the name of the program.
        let is_docker = container.is_some_and(|container| container.docker.is_some());
        let arguments = command.arguments.iter().skip(usize::from(command.value.is_some() && !is_docker));
        let words = command.value.iter().chain(arguments);
        words.map(|word| shlex::try_quote(word).unwrap_or(Cow::Borrowed(word))).collect::<Vec<_>>().join(" ")
    };
    if line.len() > BYTES_MAX { format!("{}…", &line[..line.floor_char_boundary(BYTES_MAX)]) } else { line }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_runtime_shows_the_words_that_it_runs() {
        let (long, cut) = ("ä".repeat(BYTES_MAX), "ä".repeat(BYTES_MAX / 2) + "…");
        for (shell, value, is_docker, expected) in [
            (true, Some("make && ls"), false, "make && ls"),
            (true, Some(&*long), false, &*cut),
            (false, Some("/bin/echo"), false, "/bin/echo 'a b'"),
            (false, Some("env"), true, "env echo 'a b'"),
            (false, None, false, "echo 'a b'"),
        ] {
            let (value, arguments) = (value.map(str::to_owned), vec!["echo".to_owned(), "a b".to_owned()]);
            let info = TaskInfo {
                command: Some(CommandInfo { shell: Some(shell), value, arguments, ..CommandInfo::default() }),
                container: Some(ContainerInfo {
                    docker: is_docker.then(Default::default),
                    ..Default::default()
                }),
                ..TaskInfo::default()
            };
            assert_eq!(of_task(&info.encode_to_vec()), expected);
        }
    }
}
