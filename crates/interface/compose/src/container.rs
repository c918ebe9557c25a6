//! The image of a service, and the fields that become parameters of Docker.

use mesarch_proto::mesos::v1::container_info::{DockerInfo, MesosInfo, Type, docker_info::Network};
use mesarch_proto::mesos::v1::{ContainerInfo, Image, Parameter, image};

use crate::field::{Field, Mapping};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Runtime {
    /// A command on the agent, without an image.
    Command,
    Docker,
    Runc,
}

type Conversion = fn(&Field) -> Vec<String>;

/// Fields, their parameters, and the conversion to the values of these.
const PARAMETERS: &[(&str, &str, Conversion)] = &[
    ("cap_add", "cap-add", list),
    ("cap_drop", "cap-drop", list),
    ("devices", "device", list),
    ("dns", "dns", list),
    ("extra_hosts", "add-host", hosts),
    ("hostname", "hostname", single),
    ("init", "init", switch),
    ("labels", "label", pairs),
    ("read_only", "read-only", switch),
    ("security_opt", "security-opt", list),
    ("shm_size", "shm-size", |field| field.bytes().iter().map(u64::to_string).collect()),
    ("stop_signal", "stop-signal", single),
    ("sysctls", "sysctl", pairs),
    ("tmpfs", "tmpfs", list),
    ("ulimits", "ulimit", ulimits),
    ("user", "user", single),
    ("working_dir", "workdir", single),
];

/// The limits that Docker knows.
const ULIMITS: &str =
    "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";

pub(crate) const NEEDS_DOCKER: &str = "needs `image` and the runtime docker";

/// Reads the container without its volumes.
pub(crate) fn read(fields: &mut Mapping, runtime: &Field) -> (Runtime, ContainerInfo) {
    let image = fields.take("image");
    let pull_policy = fields.take("pull_policy");
    fields.take("container_name").ignore("the agents name the containers");
    let runtime = if image.is_set() {
        fields.take("build").ignore("the agents pull `image` from its registry");
        runtime.choice(&[("docker", Runtime::Docker), ("runc", Runtime::Runc)]).unwrap_or(Runtime::Docker)
    } else {
        fields
            .take("build")
            .refuse("Mesarch builds no images; push the image to a registry, and name it in `image`");
        runtime.refuse("needs `image`");
        pull_policy.refuse("needs `image`");
        Runtime::Command
    };
    let name = image.text().unwrap_or_default();
    if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:@[]".contains(letter)) {
        image.error(format!("{name:?} is not the name of an image"));
    }
    let always_pulls =
        pull_policy.choice(&[("always", true), ("missing", false), ("if_not_present", false)]) == Some(true);
    let network_mode = fields.take("network_mode");
    if runtime == Runtime::Docker {
        let network = network_mode.choice(&[("bridge", Network::Bridge), ("host", Network::Host)]);
        let docker = DockerInfo {
            image: name,
            network: Some(network.unwrap_or(Network::Bridge).into()),
            privileged: fields.take("privileged").is_true().then_some(true),
            force_pull_image: always_pulls.then_some(true),
            parameters: parameters(fields),
            ..DockerInfo::default()
        };
        return (
            runtime,
            ContainerInfo { r#type: Type::Docker.into(), docker: Some(docker), ..ContainerInfo::default() },
        );
    }
    network_mode.choice(&[("host", ())]);
    for key in PARAMETERS.iter().map(|(key, ..)| *key).chain(["privileged", "logging"]) {
        fields.take(key).refuse(NEEDS_DOCKER);
    }
    let image = Image {
        r#type: image::Type::Docker.into(),
        docker: Some(image::Docker { name, ..Default::default() }),
        cached: always_pulls.then_some(false),
        appc: None,
    };
    let mesos = (runtime == Runtime::Runc).then_some(MesosInfo { image: Some(image) });
    (runtime, ContainerInfo { r#type: Type::Mesos.into(), mesos, ..ContainerInfo::default() })
}

fn parameters(fields: &mut Mapping) -> Vec<Parameter> {
    let mut logging = fields.take("logging").mapping();
    let logging =
        [("log-driver", single(&logging.take("driver"))), ("log-opt", pairs(&logging.take("options")))];
    let all =
        PARAMETERS.iter().map(|(field, key, convert)| (*key, convert(&fields.take(field)))).chain(logging);
    all.flat_map(|(key, values)| values.into_iter().map(|value| Parameter { key: key.to_owned(), value }))
        .collect()
}

fn single(field: &Field) -> Vec<String> {
    Vec::from_iter(field.text())
}

fn list(field: &Field) -> Vec<String> {
    field.texts()
}

fn switch(field: &Field) -> Vec<String> {
    field.boolean().iter().map(bool::to_string).collect()
}

fn pairs(field: &Field) -> Vec<String> {
    field.labels().iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn hosts(field: &Field) -> Vec<String> {
    let hosts = if field.is_mapping() { pairs(field) } else { field.texts() };
    let convert = |text: &String| match text.split_once(['=', ':']) {
        Some((host, address)) if !address.is_empty() => {
            Some(format!("{host}:{}", address.trim_matches(['[', ']'])))
        }
        _ => field.fail(format!("expected HOST=ADDRESS, found {text:?}")),
    };
    hosts.iter().filter_map(convert).collect()
}

fn ulimits(field: &Field) -> Vec<String> {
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
