//! The image of a service, and the fields that become parameters of Docker.

use std::collections::BTreeMap;

use mesarch_proto::mesos::v1::container_info::{DockerInfo, Type, docker_info::Network};
use mesarch_proto::mesos::v1::{ContainerInfo, Parameter};

use crate::field::Field;
use crate::service::{Draft, Row};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Runtime {
    /// A command on the agent, without an image.
    #[default]
    Command,
    Docker,
}

/// The limits that Docker knows.
const ULIMITS: &str =
    "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";

pub(crate) const NO_SIDECARS: &str = "services may run on different agents, so they cannot share a namespace; \
                                      connect them by name, or put both programs into one image";

pub(crate) const LOGGING: &[Row] = &[
    Row::text("driver", |field, draft| draft.pass(field, "log-driver", field.text())),
    Row::read("options", |field, draft| draft.pass(field, "log-opt", pairs(field))),
];

impl Draft {
    /// Passes the values of a field to Docker. `key` is a flag of `docker run`.
    pub(crate) fn pass(&mut self, field: &Field, key: &str, values: impl IntoIterator<Item = impl ToString>) {
        self.require_image(field);
        let parameters =
            values.into_iter().map(|value| Parameter { key: key.to_owned(), value: value.to_string() });
        self.docker.parameters.extend(parameters);
    }

    /// Files for a single Docker Engine have the labels for Traefik on the container, so the service gets
    /// them too.
    pub(crate) fn add_labels(&mut self, field: &Field, labels: BTreeMap<String, String>) {
        self.pass(field, "label", labels.iter().map(|(name, value)| format!("{name}={value}")));
        self.service.labels.extend(labels.into_iter().filter(|(name, _)| name.starts_with("traefik.")));
    }

    fn require_image(&self, field: &Field) {
        if self.runtime == Runtime::Command {
            field.error("needs `image`");
        }
    }
}

/// Builds the container without its volumes.
pub(crate) fn finish(runtime: Runtime, mut docker: DockerInfo) -> ContainerInfo {
    if runtime == Runtime::Docker {
        docker.network.get_or_insert(Network::Bridge.into());
        return ContainerInfo {
            r#type: Type::Docker.into(),
            docker: Some(docker),
            ..ContainerInfo::default()
        };
    }

    ContainerInfo { r#type: Type::Mesos.into(), ..ContainerInfo::default() }
}

pub(crate) fn image(field: &Field, draft: &mut Draft) {
    let name = field.text().unwrap_or_default();
    if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:@[]".contains(letter)) {
        field.error(format!("{name:?} is not the name of an image"));
    }

    draft.runtime = Runtime::Docker;
    draft.docker.image = name;
}

pub(crate) fn pull_policy(field: &Field, draft: &mut Draft) {
    draft.require_image(field);
    let policy = field.text().unwrap_or_default();
    let is_periodic =
        ["daily", "weekly", "refresh"].contains(&policy.as_str()) || policy.starts_with("every_");

    match policy.as_str() {
        "missing" | "if_not_present" => {}
        "build" => field.remark("`build` means `missing`, because Mesarch builds no images"),
        "never" => draft.pass(field, "pull", ["never"]),
        "always" => draft.docker.force_pull_image = Some(true),
        _ if is_periodic => {
            field.remark("a period means `always`: each deploy asks the registry");
            draft.docker.force_pull_image = Some(true);
        }
        _ => field.error(format!("expected always, missing or never, found \"{policy:.80}\"")),
    }
}

pub(crate) fn privileged(field: &Field, draft: &mut Draft) {
    draft.require_image(field);
    draft.docker.privileged = field.is_true().then_some(true);
}

pub(crate) fn open_input(field: &Field, draft: &mut Draft) {
    let is_open = draft.docker.parameters.iter().any(|parameter| parameter.key == "interactive");
    if field.is_true() && !is_open {
        draft.pass(field, "interactive", [true]);
    }
}

/// A terminal would merge stdout and stderr. Most files want it only to keep a shell alive, which an open
/// input does too.
pub(crate) fn tty(field: &Field, draft: &mut Draft) {
    if field.is_true() {
        field.remark("the input stays open, but is no terminal; `mesarch exec` has one");
    }
    open_input(field, draft);
}

pub(crate) fn integer(field: &Field) -> Option<i64> {
    field.parse("a whole number", |text| text.parse().ok())
}

pub(crate) fn swap(field: &Field) -> Option<i64> {
    field.parse("a size such as 512M, or -1", |text| match text {
        "-1" => Some(-1),
        _ => mesarch_types::size::parse_bytes(text).ok().and_then(|bytes| i64::try_from(bytes).ok()),
    })
}

pub(crate) fn cgroup(field: &Field) -> Option<&'static str> {
    field.choice(&[("host", "host"), ("private", "private")])
}

/// The mode of a namespace, such as `host`.
pub(crate) fn namespace(field: &Field) -> Option<String> {
    let mode = field.text()?;
    if mode.contains(':') { field.fail(NO_SIDECARS) } else { Some(mode) }
}

pub(crate) fn pairs(field: &Field) -> Vec<String> {
    field.labels().iter().map(|(name, value)| format!("{name}={value}")).collect()
}

pub(crate) fn security(field: &Field) -> Vec<String> {
    let option = |item: &Field| {
        let text = item.text()?;
        let is_file =
            matches!(text.split_once([':', '=']), Some(("seccomp", profile)) if profile != "unconfined");
        if is_file {
            return item.fail("seccomp profiles in files are not read; set the profile in the Docker Engine");
        }
        Some(text)
    };

    field.items().iter().filter_map(option).collect()
}

pub(crate) fn devices(field: &Field) -> Vec<String> {
    let device = |item: &Field| {
        if !item.is_mapping() {
            return item.text();
        }

        let mut fields = item.mapping();
        let source = fields.require("source").text();
        let target = fields.take("target").text().or(source.clone());
        let permissions = fields.take("permissions").text().unwrap_or_else(|| "rwm".to_owned());
        Some(format!("{}:{}:{permissions}", source?, target?))
    };

    field.items().iter().filter_map(device).collect()
}

pub(crate) fn hosts(field: &Field) -> Vec<String> {
    let of_entry = |(host, addresses): (&str, Field)| {
        addresses.texts().iter().map(|address| format!("{host}={address}")).collect::<Vec<_>>()
    };
    let hosts: Vec<String> = if field.is_mapping() {
        field.entries().into_iter().flat_map(of_entry).collect()
    } else {
        field.texts()
    };

    let convert = |text: &String| match text.split_once(['=', ':']) {
        Some((host, address)) if !address.is_empty() => {
            Some(format!("{host}:{}", address.trim_matches(['[', ']'])))
        }
        _ => field.fail(format!("expected HOST=ADDRESS, found {text:?}")),
    };
    hosts.iter().filter_map(convert).collect()
}

pub(crate) fn ulimits(field: &Field) -> Vec<String> {
    let number = |field: Field| {
        field.parse("a number, or -1", |text| text.parse::<i64>().ok().filter(|limit| *limit >= -1))
    };
    let convert = |(name, entry): (&str, Field)| {
        if !ULIMITS.split(' ').any(|known| known == name) {
            entry.error(format!("expected one of: {ULIMITS}"));
        }

        if entry.is_set() && !entry.is_mapping() {
            return Some(format!("{name}={}", number(entry)?));
        }

        let mut limits = entry.mapping();
        let soft = number(limits.require("soft"));
        let hard = number(limits.require("hard"));
        Some(format!("{name}={}:{}", soft?, hard?))
    };

    field.entries().into_iter().filter_map(convert).collect()
}
