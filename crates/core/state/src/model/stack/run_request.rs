//! The command and the variables that a user gives to one run.

use bytes::Bytes;
use mesarch_proto::mesos::v1::{CommandInfo, Environment, TaskInfo};
use mesarch_types::{Scalar, cbor};
use minicbor::{Decode, Encode};
use prost::{DecodeError, Message};
use serde::Serialize;

use crate::command::json;

/// A request for a run. Its instances differ from their template by the command and the variables.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct RunRequest {
    /// Name of the job or service.
    #[n(0)]
    pub service: String,
    /// The words that replace the command after its entry point, unless there are none.
    #[n(1)]
    pub command: Vec<String>,
    /// Encoding of a `mesos.v1.Environment` with sealed values.
    #[serde(serialize_with = "json::message::<Environment, _>")]
    #[cbor(n(2), with = "cbor")]
    pub environment: Bytes,
    /// True if only the tasks run that have not succeeded in the job's last run.
    #[cbor(n(3), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "cbor::is_default")]
    pub only_failed: bool,
    /// The memory of each task from now on, in MB. Only for a detached run. Needs feature level 2.
    #[n(4)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Scalar>,
}

impl From<&str> for RunRequest {
    fn from(job: &str) -> Self {
        Self { service: job.to_owned(), ..Self::default() }
    }
}

impl RunRequest {
    /// Returns true if the run has a command or variables of its own.
    pub fn changes_task(&self) -> bool {
        !self.command.is_empty() || !self.environment.is_empty()
    }

    /// Returns the service, the names of the variables and the command in one line, for the audit trail.
    pub(crate) fn summary(&self) -> String {
        let variables = Environment::decode(self.environment.clone()).unwrap_or_default().variables;
        let mut words = vec![self.service.as_str()];
        words.extend(self.only_failed.then_some("--failed"));
        let memory = self.memory.map(|megabytes| format!("--mem {megabytes}"));
        words.extend(memory.as_deref());
        words.extend(variables.iter().flat_map(|variable| ["-e", variable.name.as_str()]));
        words.extend((!self.command.is_empty()).then_some("--"));
        words.extend(self.command.iter().map(String::as_str));
        words.join(" ").replace(char::is_control, " ")
    }

    /// Changes the task of a template.
    pub(crate) fn apply(&self, task: &mut TaskInfo, entrypoint_words: u32) -> Result<(), DecodeError> {
        let is_docker = task.container.as_ref().is_some_and(|container| container.docker.is_some());
        let command = task.command.get_or_insert_default();
        if !self.command.is_empty() {
            self.replace_words(command, entrypoint_words as usize, is_docker);
        }
        let added = Environment::decode(self.environment.clone())?.variables;
        let variables = &mut command.environment.get_or_insert_default().variables;
        variables.retain(|own| added.iter().all(|variable| variable.name != own.name));
        variables.extend(added);
        Ok(())
    }

    /// As in Mesos, the arguments begin with the name of the program, except in Docker.
    fn replace_words(&self, command: &mut CommandInfo, kept: usize, is_docker: bool) {
        let program = command.value.iter().filter(|_| is_docker);
        let entry_point = program.chain(&command.arguments).take(kept);
        let words: Vec<_> = entry_point.chain(&self.command).cloned().collect();
        command.shell = Some(false);
        command.value = words.first().cloned();
        command.arguments = words.into_iter().skip(is_docker.into()).collect();
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::environment::Variable;

    use super::*;

    #[test]
    fn a_summary_has_the_command_but_no_values() {
        let day = Variable { name: "DAY".into(), value: Some("monday".into()), ..Variable::default() };
        let request = RunRequest {
            service: "web".into(),
            command: vec!["echo".into(), "a\nb".into()],
            environment: Environment { variables: vec![day] }.encode_to_vec().into(),
            ..RunRequest::default()
        };
        assert_eq!(request.summary(), "web -e DAY -- echo a b");
        assert_eq!(RunRequest::from("report").summary(), "report");
    }
}
