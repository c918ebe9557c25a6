//! The exit status of a command as text. Frameworks expect this text in the message of the status update,
//! which has no other field for it.

use std::{fmt, os::unix::process::ExitStatusExt, process::ExitStatus, str::FromStr};

/// Names of signals as frameworks expect them, with the Linux signal numbers.
const SIGNALS: [(i32, &str); 12] = [
    (1, "Hangup"),
    (2, "Interrupt"),
    (3, "Quit"),
    (4, "Illegal instruction"),
    (6, "Aborted"),
    (7, "Bus error"),
    (8, "Floating point exception"),
    (9, "Killed"),
    (11, "Segmentation fault"),
    (13, "Broken pipe"),
    (14, "Alarm clock"),
    (15, "Terminated"),
];
const EXITED: &str = "Command exited with status ";
const SIGNALLED: &str = "Command terminated with signal ";

/// The exit status of a command.
///
/// Its text is the message of the task's last status update. [`FromStr`] parses the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandExit {
    /// The command exited with this status.
    Exited(i32),
    /// The command was terminated by this signal.
    Signalled(i32),
}

/// The text is not an exit status of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not the exit status of a command")]
pub struct InvalidCommandExit;

impl CommandExit {
    /// Converts the status of a process. Returns `None` if the process has not ended.
    pub fn of(status: ExitStatus) -> Option<Self> {
        status.code().map(Self::Exited).or_else(|| status.signal().map(Self::Signalled))
    }
}

impl fmt::Display for CommandExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) => write!(f, "{EXITED}{status}"),
            Self::Signalled(number) => match SIGNALS.iter().find(|(known, _)| known == number) {
                Some((_, name)) => write!(f, "{SIGNALLED}{name}"),
                None => write!(f, "{SIGNALLED}{number}"),
            },
        }
    }
}

impl FromStr for CommandExit {
    type Err = InvalidCommandExit;

    fn from_str(text: &str) -> Result<Self, InvalidCommandExit> {
        // Tasks in Docker containers have the same messages with another first word, as in Mesos.
        let text = text.replacen("Container ", "Command ", 1);
        if let Some(rest) = text.strip_prefix(EXITED) {
            // The circumstances may follow.
            let status = rest.split_once(" while ").map_or(rest, |(status, _)| status);
            return status.parse().map(Self::Exited).map_err(|_| InvalidCommandExit);
        }
        let signal = text.strip_prefix(SIGNALLED).ok_or(InvalidCommandExit)?;
        let named = SIGNALS.iter().find(|(_, name)| *name == signal).map(|(number, _)| *number);
        named.or_else(|| signal.parse().ok()).map(Self::Signalled).ok_or(InvalidCommandExit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_are_parsed_from_their_text() {
        let table = [
            (0, "Command exited with status 0"),
            (3 << 8, "Command exited with status 3"),
            (9, "Command terminated with signal Killed"),
            (11, "Command terminated with signal Segmentation fault"),
            (15, "Command terminated with signal Terminated"),
            (34, "Command terminated with signal 34"),
        ];
        for (raw, text) in table {
            let ending = CommandExit::of(ExitStatus::from_raw(raw)).unwrap();
            assert_eq!(ending.to_string(), text);
            assert_eq!(text.parse(), Ok(ending));
        }
        for (number, name) in SIGNALS {
            assert_eq!(format!("{SIGNALLED}{name}").parse(), Ok(CommandExit::Signalled(number)));
        }
        let explained = "Container exited with status 3 while the engine was not running";
        assert_eq!(explained.parse(), Ok(CommandExit::Exited(3)));
        for other in
            ["", "Executor terminated", "Command exited with status x", "Command terminated with signal "]
        {
            assert_eq!(other.parse::<CommandExit>(), Err(InvalidCommandExit), "{other:?}");
        }
    }
}
