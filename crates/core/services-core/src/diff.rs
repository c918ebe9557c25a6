//! Describes the differences between two definitions of a service, without their sealed values.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo};
use mesarch_state::model::stack::{Port, ServiceSpec, Template};
use mesarch_types::{
    Millis,
    duration::{UnitStyle, format_exact},
};

use crate::template::template_task;

/// Maximum length of a value in a difference, in characters. Longer values are only reported as changed.
const VALUE_CHARS_MAX: usize = 120;

/// Formats a duration as Compose files write it.
pub(crate) fn duration(Millis(millis): Millis) -> String {
    format_exact(millis, UnitStyle::Short)
}

fn duration_or_never(time: Millis) -> String {
    if time == Millis::FOREVER { "never".to_owned() } else { duration(time) }
}

/// Returns one line for each field that differs.
pub(crate) fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let old_fields = Fields::of(old);
    let new_fields = Fields::of(new);
    let names: BTreeSet<_> = old_fields.0.keys().chain(new_fields.0.keys()).collect();

    let mut lines = Vec::new();
    for name in names {
        lines.push(match (old_fields.0.get(name), new_fields.0.get(name)) {
            (old, new) if old == new => continue,
            (Some(Value::Shown(old)), Some(Value::Shown(new))) => format!("{name} {old} -> {new}"),
            (None, Some(Value::Shown(new))) => format!("{name} added: {new}"),
            (None, _) => format!("{name} added"),
            (_, None) => format!("{name} removed"),
            _ => format!("{name} changed"),
        });
    }

    if new.template.pulled_in > old.template.pulled_in {
        lines.push("the image is pulled again, because its tag has a new or unknown digest".to_owned());
    } else if new.template.pulled_in < old.template.pulled_in && new.template.image() == old.template.image()
    {
        lines.push("the image returns to an earlier digest of its tag, which may be a downgrade".to_owned());
    } else if lines.is_empty() && old.template != new.template {
        lines.push(
            if old.template.task == new.template.task { "restarted" } else { "the task changed" }.to_owned(),
        );
    }
    lines
}

#[derive(PartialEq)]
enum Value {
    Shown(String),
    /// Only compared.
    Hidden(String),
}

/// The fields of a definition, under their names in Compose files.
#[derive(Default)]
struct Fields(BTreeMap<String, Value>);

impl Fields {
    fn of(spec: &ServiceSpec) -> Self {
        let ServiceSpec { update, restart, .. } = spec;
        let mut fields = Self::default();
        fields.template(&spec.template);
        fields.hide("depends_on", &spec.depends_on);
        fields.hide("placement", &spec.placement);
        fields.hide("deploy.labels", &spec.labels);
        fields.show("discovery", spec.is_discoverable);
        fields.show("replicas_share_data", spec.replicas_share_data);

        for (port, target) in &spec.published {
            let address = spec.published_addresses.get(port).map(|address| format!(" from {address}"));
            fields.show(
                &format!("published port {port}"),
                format!("leads to {target}{}", address.unwrap_or_default()),
            );
        }
        for alias in &spec.aliases {
            fields.hide(&format!("alias {alias}"), ());
        }

        fields.show("parallelism", update.parallelism);
        fields.show("monitor", update.monitor.map_or("default".to_owned(), duration));
        fields.show("order", if update.stop_first { "stop-first" } else { "start-first" });
        let failure_action = if update.pause_on_failure {
            "pause"
        } else if update.roll_back_on_failure {
            "rollback"
        } else {
            "default"
        };
        fields.show("failure_action", failure_action);
        fields.show("restart", if restart.only_on_failure { "on-failure" } else { "any" });
        if let Some(time) = restart.replace_after {
            fields.show("replace_after", duration_or_never(time));
        }
        fields.show("replace_unhealthy_after", duration_or_never(restart.replace_unhealthy_after));

        let durations = [
            ("update_config.delay", update.delay),
            ("deadline", update.deadline),
            ("restart_policy.delay", restart.delay),
            ("backoff_max", restart.backoff_max),
        ];
        for (name, value) in durations {
            fields.show(name, duration(value));
        }
        let bound = if spec.may_stop_early { "at most " } else { "" };
        fields.show("shutdown_delay", format!("{bound}{}", duration(spec.shutdown_delay)));

        if let Some(job) = &spec.job {
            fields.show("schedule", job.schedule.as_deref().unwrap_or("none"));
            fields.show("time_zone", &job.time_zone);
            fields.show("overlap", format!("{:?}", job.overlap).to_lowercase());
            fields.show("start_within", duration(job.start_within));
            fields.show("timeout", job.timeout.map_or("none".to_owned(), duration));
            fields.show("max_attempts", job.max_attempts);
            fields.show("max_concurrent", job.max_concurrent);
            fields.show("retry_unreachable", job.retry_unreachable);
            fields.show("gang", job.is_gang);
        }
        fields
    }

    fn show(&mut self, name: &str, value: impl ToString) {
        let text = value.to_string();
        let is_short = text.chars().count() <= VALUE_CHARS_MAX && !text.contains('\n');
        self.0.insert(name.to_owned(), if is_short { Value::Shown(text) } else { Value::Hidden(text) });
    }

    fn hide(&mut self, name: &str, value: impl std::fmt::Debug) {
        self.0.insert(name.to_owned(), Value::Hidden(format!("{value:?}")));
    }

    fn template(&mut self, template: &Template) {
        let task = template_task(template);
        let instructions = template.decode_instructions();
        self.show("image", template.image().unwrap_or("none"));
        let ports: Vec<_> = template.ports.iter().map(port).collect();
        self.show("ports", format!("[{}]", ports.join(", ")));
        if !template.exposed_ports.is_empty() {
            self.hide("expose", &template.exposed_ports);
        }
        for (name, amount) in template.resources.iter() {
            self.show(&format!("reservation of {name}"), amount);
        }
        for (name, limit) in task.limits.iter().filter(|(_, limit)| limit.value.is_finite()) {
            self.show(&format!("limit of {name}"), limit.value);
        }

        self.hide("data", (&template.volumes, template.may_keep_anonymous_volumes));
        for (alias, link) in &template.links {
            self.show(&format!("link {alias}"), &link.service);
        }
        for name in &template.networks {
            self.hide(&format!("network {name}"), ());
        }
        self.show("names of other services", if template.lacks_names { "none" } else { "resolved" });
        self.show("user namespace", template.user_namespace.name());
        self.hide("healthcheck", (&task.health_check, instructions.start_interval_ms));
        self.hide("stop_grace_period", task.kill_policy);

        if let Some(command) = &task.command {
            self.command(command);
        }
        if let Some(container) = &task.container {
            self.container(container, &instructions);
        }
        self.hide("entrypoint", template.entrypoint_words);
        for path in &instructions.anonymous_volumes {
            self.hide(&format!("volume {path:.255}"), ());
        }
    }

    fn command(&mut self, command: &CommandInfo) {
        let program = command.value.iter().filter(|value| command.arguments.first() != Some(value));
        let words: Vec<_> = program.chain(&command.arguments).cloned().collect();
        self.show("command", format!("`{}`", words.join(" ")));
        // URLs can contain passwords.
        self.hide("fetch", &command.uris);

        for variable in command.environment.iter().flat_map(|environment| &environment.variables) {
            let name = format!("variable {:.64}", variable.name);
            match &variable.secret {
                Some(secret) => self.hide(&name, secret),
                None => self.show(&name, variable.value()),
            }
        }
    }

    fn container(&mut self, container: &ContainerInfo, instructions: &Instructions) {
        for volume in &container.volumes {
            let path = &volume.container_path;
            let value = (volume, instructions.file_options.get(path), instructions.mount_options.get(path));
            if let Some(name) = path.strip_prefix(mesarch_types::archive::SEED_PATH_PREFIX) {
                self.hide(&format!("first content of {name:.255} (an existing volume keeps its own)"), value);
                continue;
            }

            let is_file = volume.source.as_ref().is_some_and(|source| source.secret.is_some());
            self.hide(&format!("{} {path:.255}", if is_file { "file" } else { "volume" }), value);
        }

        let mut parameters = BTreeMap::<_, Vec<_>>::new();
        for parameter in container.docker.iter().flat_map(|docker| &docker.parameters) {
            parameters.entry(&parameter.key).or_default().push(parameter.value.as_str());
        }
        for (key, values) in parameters {
            self.show(&format!("Docker's {key:.64}"), values.join(", "));
        }
    }
}

fn port(port: &Port) -> String {
    let protocol = if port.is_udp { "/udp" } else { "" };
    let address = port.address.map(|address| format!("{address}:")).unwrap_or_default();
    if port.is_container_only {
        return format!("{address}{}{protocol}", port.target.unwrap_or_default());
    }

    let host = port.host.map_or("any".to_owned(), |host| host.to_string());
    let target = port.target.map(|target| format!(":{target}")).unwrap_or_default();
    format!("{address}{host}{target}{protocol}")
}
