//! The command, the variables, the resources and the check of a task.

use std::mem::take;

use mesarch_mesos_api::job;
use mesarch_proto::mesos::v1::environment::Variable;
use mesarch_proto::mesos::v1::{CommandInfo, HealthCheck, TaskInfo};
use mesarch_proto::stack::Service;
use mesarch_types::{OUTPUT_LABEL, WORKDIR_LABEL};
use serde_json::{Value, json};

use super::{Draft, duration, number, yaml};
use crate::container::Runtime;
use crate::service::STOP_GRACE_PERIOD_MS;

/// Takes the words of a command without a shell. The inverse of `service::program`.
fn take_words(command: &mut CommandInfo, runtime: Runtime) -> Vec<String> {
    let mut words = take(&mut command.arguments);
    if runtime == Runtime::Docker || words.is_empty() {
        words = command.value.take().into_iter().chain(words).collect();
    } else if command.value.as_ref() == words.first() {
        command.value = None;
    }
    words
}

/// Takes the line of a command with a shell.
fn take_line(command: &mut CommandInfo) -> Option<String> {
    let has_shell = command.shell.take().unwrap_or(true);
    command.value.take_if(|_| has_shell)
}

impl Draft<'_> {
    pub(super) fn task(&mut self, service: &mut Service) {
        let mut task = service.task.take().unwrap_or_default();
        self.set("working_dir", job::workdir(&task));
        self.set("x-mesarch.output", job::output(&task));
        let mut labels = task.labels.take().unwrap_or_default().labels;
        labels.retain(|label| ![WORKDIR_LABEL, OUTPUT_LABEL].contains(&label.key.as_str()));
        let mut container = task.container.take().unwrap_or_default();
        self.mounts(take(&mut container.volumes), service);
        self.rest("labels", &labels);

        let (runtime, entrypoint) = self.container(container);
        self.command(
            task.command.take().unwrap_or_default(),
            runtime,
            entrypoint,
            take(&mut service.entrypoint_words) as usize,
        );

        self.resources(&mut task);
        self.set("healthcheck.disable", take(&mut service.disable_check).then_some(true));
        self.set("healthcheck.start_interval", service.start_interval_ms.take().map(duration));
        if let Some(check) = task.health_check.take() {
            self.check(check, runtime);
        }

        let grace_period = task.kill_policy.take().and_then(|policy| policy.grace_period);
        let millis = grace_period.map(|period| period.nanoseconds.max(0).unsigned_abs() / 1_000_000);
        self.set("stop_grace_period", millis.filter(|millis| *millis != STOP_GRACE_PERIOD_MS).map(duration));

        self.rest("task", &task);
    }

    /// `entrypoint` is the program in Docker's parameter. The first `entrypoint_words` of the command belong
    /// to it too.
    fn command(
        &mut self,
        mut command: CommandInfo,
        runtime: Runtime,
        entrypoint: Option<String>,
        entrypoint_words: usize,
    ) {
        let mut entrypoint = Vec::from_iter(entrypoint);
        match take_line(&mut command) {
            Some(line) if runtime == Runtime::Command => self.set("command", line),
            // With an image, the reader would split a text into words.
            Some(line) => self.set("command", json!(["/bin/sh", "-c", line])),
            None => {
                let mut words = take_words(&mut command, runtime);
                entrypoint.extend(words.drain(..entrypoint_words.min(words.len())));
                self.set("command", words);
            }
        }

        self.set("entrypoint", entrypoint);
        for variable in command.environment.take().unwrap_or_default().variables {
            self.variable(variable);
        }

        for mut uri in take(&mut command.uris) {
            self.push("x-mesarch.fetch", take(&mut uri.value));
            self.rest("fetch", &uri);
        }

        self.rest("command", &command);
    }

    /// As in the task, a later variable replaces an earlier one with its name.
    fn variable(&mut self, variable: Variable) {
        let Variable { name, r#type: _, value, secret } = variable;
        let text = match secret {
            Some(secret) => {
                let (_, text) = self.placeholder(&name, &secret);
                Value::String(text)
            }
            None => yaml::literal(Value::String(value.unwrap_or_default())),
        };
        self.field("environment")[name.as_str()] = text;
    }

    fn resources(&mut self, task: &mut TaskInfo) {
        let megabytes = |amount: f64| format!("{amount}M");
        // The masters accept only plain amounts.
        for resource in take(&mut task.resources) {
            let amount = resource.scalar.unwrap_or_default().value;
            match resource.name.as_str() {
                "cpus" => self.set("deploy.resources.reservations.cpus", number(amount)),
                "mem" => self.set("deploy.resources.reservations.memory", megabytes(amount)),
                "gpus" => self.push(
                    "deploy.resources.reservations.devices",
                    json!({ "capabilities": ["gpu"], "count": number(amount) }),
                ),
                kind => self.push(
                    "deploy.resources.reservations.generic_resources",
                    json!({ "discrete_resource_spec": { "kind": kind, "value": number(amount) } }),
                ),
            }
        }

        self.set("deploy.resources.limits.cpus", task.limits.remove("cpus").map(|limit| number(limit.value)));
        self.set(
            "deploy.resources.limits.memory",
            task.limits.remove("mem").map(|limit| megabytes(limit.value)),
        );
    }

    fn check(&mut self, mut check: HealthCheck, runtime: Runtime) {
        // The masters set the delay, and the type follows from the field that is set.
        check.delay_seconds = None;
        check.r#type = None;

        for (path, seconds) in [
            ("healthcheck.interval", check.interval_seconds.take()),
            ("healthcheck.timeout", check.timeout_seconds.take()),
            ("healthcheck.start_period", check.grace_period_seconds.take()),
        ] {
            self.set(path, seconds.map(|seconds| duration((seconds * 1000.0).round() as u64)));
        }
        self.set("healthcheck.retries", check.consecutive_failures.take());

        if let Some(mut command) = check.command.take() {
            match take_line(&mut command) {
                Some(line) => self.set("healthcheck.test", line),
                None => {
                    let words = std::iter::once("CMD".to_owned()).chain(take_words(&mut command, runtime));
                    self.set("healthcheck.test", words.collect::<Vec<_>>());
                }
            }
            self.rest("healthcheck.test", &command);
        } else if let Some(mut http) = check.http.take() {
            self.set("x-mesarch.check.http", http.path.take().unwrap_or_else(|| "/".to_owned()));
            self.set("x-mesarch.check.port", Some(take(&mut http.port)).filter(|port| *port > 0));
            self.rest("check.http", &http);
        } else if let Some(mut tcp) = check.tcp.take() {
            self.set("x-mesarch.check.tcp", true);
            self.set("x-mesarch.check.port", Some(take(&mut tcp.port)).filter(|port| *port > 0));
            self.rest("check.tcp", &tcp);
        }

        self.rest("healthcheck", &check);
    }
}
