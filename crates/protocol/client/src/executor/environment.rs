//! Settings that an agent passes to its executors in environment variables.

use std::path::PathBuf;
use std::time::Duration;

use crate::v1::{ExecutorId, FrameworkId};

/// Default for the time that an executor waits for its agent to come back.
const RECOVERY_DEFAULT: Duration = Duration::from_secs(15 * 60);
/// Default for the longest pause between attempts to subscribe.
const BACKOFF_DEFAULT: Duration = Duration::from_secs(2);
/// Default for the shutdown grace period.
const GRACE_DEFAULT: Duration = Duration::from_secs(5);

/// Reason why the environment is invalid for an executor.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    /// A variable is missing, because the process was not started by an agent.
    #[error("{0} is not set; an executor must be started by an agent")]
    Missing(&'static str),
    /// A variable does not contain a valid duration.
    #[error("{name} is {text:?}, which is not a duration such as 5secs")]
    Duration {
        /// Name of the variable.
        name: &'static str,
        /// Its value.
        text: String,
    },
}

/// The settings of an executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Environment {
    /// The agent's address, `host:port`.
    pub agent: String,
    /// The executor's framework.
    pub framework: FrameworkId,
    /// The executor's id.
    pub executor: ExecutorId,
    /// The credential with which the agent recognizes this executor. Do not pass it on to tasks.
    pub token: Option<Token>,
    /// Path of the sandbox.
    pub sandbox: Option<PathBuf>,
    /// The executor continues to run when the agent restarts.
    pub checkpoint: bool,
    /// Maximum time to wait for the agent to come back.
    pub recovery_max: Duration,
    /// Longest pause between attempts to subscribe.
    pub backoff_max: Duration,
    /// Time from SHUTDOWN until the agent kills the executor.
    pub shutdown_grace: Duration,
}

/// A bearer token. Its `Debug` output does not contain it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

impl Environment {
    /// Reads the environment of this process.
    pub fn from_process() -> Result<Self, EnvironmentError> {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads the settings from the variables that `get` returns.
    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Result<Self, EnvironmentError> {
        let required = |name: &'static str| {
            get(name).filter(|value| !value.is_empty()).ok_or(EnvironmentError::Missing(name))
        };
        let duration = |name: &'static str, default: Duration| match get(name) {
            None => Ok(default),
            Some(text) => {
                mesarch_types::duration::parse(&text).map_err(|_| EnvironmentError::Duration { name, text })
            }
        };

        Ok(Self {
            agent: required("MESOS_AGENT_ENDPOINT")?,
            framework: FrameworkId { value: required("MESOS_FRAMEWORK_ID")? },
            executor: ExecutorId { value: required("MESOS_EXECUTOR_ID")? },
            token: required("MESOS_EXECUTOR_AUTHENTICATION_TOKEN").ok().map(Token),
            sandbox: get("MESOS_SANDBOX").or_else(|| get("MESOS_DIRECTORY")).map(PathBuf::from),
            checkpoint: get("MESOS_CHECKPOINT").is_some_and(|value| value == "1"),
            recovery_max: duration("MESOS_RECOVERY_TIMEOUT", RECOVERY_DEFAULT)?,
            backoff_max: duration("MESOS_SUBSCRIPTION_BACKOFF_MAX", BACKOFF_DEFAULT)?,
            shutdown_grace: duration("MESOS_EXECUTOR_SHUTDOWN_GRACE_PERIOD", GRACE_DEFAULT)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Environment, EnvironmentError> {
        Environment::from_variables(|name| {
            variables.iter().find(|(other, _)| *other == name).map(|(_, value)| (*value).to_owned())
        })
    }

    const IDS: [(&str, &str); 3] =
        [("MESOS_AGENT_ENDPOINT", "a:5051"), ("MESOS_FRAMEWORK_ID", "f"), ("MESOS_EXECUTOR_ID", "e")];

    #[test]
    fn only_the_ids_and_the_agent_are_required() {
        let environment = read(&IDS).unwrap();
        assert_eq!(environment.agent, "a:5051");
        assert!(!environment.checkpoint);
        assert_eq!(environment.recovery_max, RECOVERY_DEFAULT);
        assert_eq!(read(&IDS[..2]), Err(EnvironmentError::Missing("MESOS_EXECUTOR_ID")));
    }

    #[test]
    fn durations_have_the_format_of_mesos() {
        let checkpointing =
            [&IDS[..], &[("MESOS_CHECKPOINT", "1"), ("MESOS_RECOVERY_TIMEOUT", "1mins")]].concat();
        let environment = read(&checkpointing).unwrap();
        assert!(environment.checkpoint);
        assert_eq!(environment.recovery_max, Duration::from_secs(60));
    }
}
