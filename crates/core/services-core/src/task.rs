//! The fields in which the task of an instance differs from its template.

use mesarch_mesos_api::{
    convert::{ResourceForm, agent_id, resources_to_v1},
    gang::RANK_VARIABLE,
    job,
};
use mesarch_proto::instructions::{AgentPort, DataVolume, Instructions, TaskKind, data_volume::Scope};
use mesarch_proto::mesos::v1::{
    self, CommandInfo, ContainerInfo, Environment, HealthCheck, TaskInfo,
    container_info::{DockerInfo, MesosInfo, docker_info::PortMapping},
    environment::Variable,
    health_check::{HttpCheckInfo, TcpCheckInfo},
};
use mesarch_state::{
    command::InstanceLaunch,
    model::stack::{Port, ServiceSpec, Stack, Template, VolumeUse},
};
use mesarch_types::{COMPOSE_LABEL_PREFIX, text::service_of_one_off, user_namespace::UserNamespace};
use prost::Message;

use crate::{
    context::Context,
    data,
    template::{checked_exposed_ports, has_own_network, is_memory_limited, template_task, uses_service_dns},
};

/// The addresses at which the tasks of a gang find each other.
pub(crate) struct Rendezvous<'a> {
    /// The address of each rank's agent.
    pub(crate) hosts: Vec<&'a str>,
    /// The port of rank 0.
    pub(crate) port: u16,
}

/// Encodes the overlay of the launch at this position in its step. Merging appends to lists, and replaces
/// other fields.
pub(crate) fn overlay(
    context: &Context<'_>,
    spec: &ServiceSpec,
    launch: &InstanceLaunch,
    position: u8,
    gang: Option<&Rendezvous<'_>>,
) -> Vec<u8> {
    let stack = context.stack;
    let template = &spec.template;
    let base = template_task(template);
    let id = stack.task_id(&launch.service, launch.slot, template.fingerprint, position);

    let ports: Vec<_> = template.agent_ports().copied().zip(launch.ports.iter().copied()).collect();
    let is_mapped = has_own_network(&base);

    let instructions = instructions(context, spec, launch, &base, &ports);

    let digest = if needs_newest_image(spec) { None } else { stack.launch_digest(&launch.service, template) };
    let must_pull = digest.is_none() && template.pulled_in > 0;
    let mapped_ports: &[(Port, u16)] = if is_mapped { &ports } else { &[] };
    let mut container = base.container.map(|base| container(base, digest.flatten(), must_pull, mapped_ports));
    if let Some(ContainerInfo { docker: Some(docker), .. }) = &mut container {
        docker.parameters.extend(compose_labels(stack, launch));
    }

    let name = if base.name.is_empty() {
        format!("{}_{}.{}", stack.name, launch.service, launch.slot.shown_number())
    } else {
        base.name
    };
    let mut task = TaskInfo {
        name,
        task_id: v1::TaskId { value: id.to_string() },
        agent_id: agent_id(&launch.agent),
        resources: resources_to_v1(&launch.resources, ResourceForm::New),
        command: Some(CommandInfo {
            environment: Some(environment(context, spec, launch, gang)),
            ..CommandInfo::default()
        }),
        health_check: base.health_check.map(|check| health_check(&check, &ports, is_mapped)),
        container,
        ..TaskInfo::default()
    };
    // The quota may be newer than the revision.
    if is_memory_limited(context.state, &stack.role) {
        let value = template.resources.get("mem").to_f64();
        task.limits.insert("mem".to_owned(), v1::value::Scalar { value });
    }
    instructions.attach(task.encode_to_vec().into()).into()
}

fn needs_newest_image(spec: &ServiceSpec) -> bool {
    spec.job.is_some() && spec.template.always_pulls()
}

/// Returns the instructions that no definition can set. `base` is the task of the template.
fn instructions(
    context: &Context<'_>,
    spec: &ServiceSpec,
    launch: &InstanceLaunch,
    base: &TaskInfo,
    ports: &[(Port, u16)],
) -> Instructions {
    let stack = context.stack;
    let template = &spec.template;
    let is_mapped = has_own_network(base);
    let kind = if spec.job.is_some() { TaskKind::Job } else { TaskKind::Service };
    let mut instructions = Instructions {
        kind: kind.into(),
        stack: stack.name.to_string(),
        service: launch.service.clone(),
        slot: launch.slot.shown_number(),
        hostname: context.state.host_of(&launch.agent).to_owned(),
        has_own_network: is_mapped,
        uses_service_dns: is_mapped && uses_service_dns(stack, &launch.service, spec),
        ports: ports.iter().map(agent_port).collect(),
        has_host_users: template.user_namespace == UserNamespace::Host,
        volumes: data_volumes(context, spec, launch),
        ..Instructions::default()
    };

    if base.health_check.as_ref().is_some_and(|check| check.r#type.is_none()) {
        instructions.check_ports = check_ports(template, ports, is_mapped);
    }
    if needs_newest_image(spec) {
        let of_last_run = stack.last_image(&launch.service, template).map(|image| image.digest.as_str());
        instructions.last_digest = of_last_run.or_else(|| stack.digest(template)).map(str::to_owned);
    }
    if launch.keeps_anonymous_volumes
        && let Some(service) = stack.services.get(&launch.service)
    {
        let covered = service.anonymous_paths.iter().filter(|path| template.covers(path));
        instructions.covered_paths = covered.cloned().collect();
    }
    instructions
}

/// Encodes a task of a service that names its image in the same way as the next launch. It is only good for a
/// pull.
pub fn pull_task(stack: &Stack, template: &Template) -> Vec<u8> {
    let digest = stack.digests.get(&template.image_key);
    let must_pull = digest.is_none() && template.pulled_in > 0;
    let base = template_task(template).container;
    let container = base.map(|base| container(base, digest.and_then(Option::as_deref), must_pull, &[]));

    let mut task = template.task.to_vec();
    task.extend(TaskInfo { container, ..TaskInfo::default() }.encode_to_vec());
    task
}

/// Returns the Docker labels that monitors and log shippers know from Compose. Compose itself manages only
/// containers that also have the label `config-hash`, so `docker compose down` on the agent leaves the
/// instances alone.
fn compose_labels(stack: &Stack, launch: &InstanceLaunch) -> [v1::Parameter; 4] {
    let of_one_off = service_of_one_off(&launch.service);
    // Compose counts containers from 1, also those of jobs.
    let number = launch.slot.number.to_string();
    let labels = [
        ("project", &*stack.name),
        ("service", of_one_off.unwrap_or(&launch.service)),
        ("container-number", number.as_str()),
        ("oneoff", if of_one_off.is_some() { "True" } else { "False" }),
    ];
    labels.map(|(key, value)| v1::Parameter {
        key: "label".to_owned(),
        value: format!("{COMPOSE_LABEL_PREFIX}{key}={value}"),
    })
}

/// Returns the data that the agent must guard.
fn data_volumes(context: &Context<'_>, spec: &ServiceSpec, launch: &InstanceLaunch) -> Vec<DataVolume> {
    let stack = context.stack;
    let mut volumes = Vec::new();
    for (id, usage) in stack.mounted_volumes(spec) {
        let record = context.state.volume(&id);
        let is_shared = !spec.is_global && record.is_some_and(|volume| volume.location.agent().is_none());
        let scope = match usage {
            VolumeUse::Own if !is_shared => Scope::Local,
            VolumeUse::External if !is_shared => Scope::External,
            VolumeUse::Ephemeral if !is_shared => continue,
            _ => Scope::Shared,
        };
        let was_used = record.is_some_and(|volume| volume.must_exist);
        volumes.push(DataVolume { id: id.to_string(), scope: scope.into(), was_used, is_unbound: false });
    }

    if launch.keeps_anonymous_volumes {
        let id = stack.slot_volume(&launch.service).to_string();
        let is_unbound =
            !data::needs_anonymous_volumes(context.state, stack, &launch.service, spec, launch.slot.number);
        volumes.push(DataVolume { id, scope: Scope::Local.into(), was_used: false, is_unbound });
    }
    volumes
}

fn environment(
    context: &Context<'_>,
    spec: &ServiceSpec,
    launch: &InstanceLaunch,
    gang: Option<&Rendezvous<'_>>,
) -> Environment {
    let mut variables = vec![
        variable("MESARCH_SLOT", launch.slot.shown_number().to_string()),
        variable("MESARCH_REVISION", launch.revision.to_string()),
        variable("MESARCH_HOST", context.state.host_of(&launch.agent).to_owned()),
    ];
    if spec.job.is_some() {
        let stack = context.stack;
        let name = if stack.is_detached_run {
            stack.name.to_string()
        } else {
            format!("{}_{}", stack.name, launch.service)
        };
        let amount = |resource| spec.template.resources.get(resource).to_string();
        variables.extend([
            variable(job::JOB_VARIABLE, name),
            variable(job::INDEX_VARIABLE, launch.slot.index().to_string()),
            variable(job::CPUS_VARIABLE, amount("cpus")),
            variable(job::MEMORY_VARIABLE, amount("mem")),
        ]);
    }
    if let Some(Rendezvous { hosts, port }) = gang {
        variables.extend([
            variable(RANK_VARIABLE, launch.slot.index().to_string()),
            variable("MESARCH_GANG_SIZE", hosts.len().to_string()),
            variable("MESARCH_GANG_HOSTS", hosts.join(",")),
            variable("MESARCH_GANG_ADDRESS", hosts[0].to_owned()),
            variable("MESARCH_GANG_PORT", port.to_string()),
        ]);
    }

    // The number in a name is the position in the file, so it stays when another port opens on the agent.
    let on_agent = spec.template.ports.iter().enumerate().filter(|(_, port)| !port.is_container_only);
    for ((index, _), port) in on_agent.zip(&launch.ports) {
        variables.push(variable(&format!("PORT{index}"), port.to_string()));
    }
    Environment { variables }
}

fn variable(name: &str, value: String) -> Variable {
    Variable { name: name.to_owned(), value: Some(value), ..Variable::default() }
}

fn agent_port((port, host): &(Port, u16)) -> AgentPort {
    let address = port.address.map(|address| address.to_string());
    AgentPort { number: (*host).into(), is_udp: port.is_udp, address }
}

/// The port on which the program listens.
fn listening_port((port, host): &(Port, u16), is_mapped: bool) -> u16 {
    if is_mapped { port.target.unwrap_or(*host) } else { *host }
}

fn check_ports(template: &Template, ports: &[(Port, u16)], is_mapped: bool) -> Vec<u32> {
    let tcp = ports.iter().filter(|(port, _)| !port.is_udp);
    let mut checked: Vec<_> = tcp.map(|port| listening_port(port, is_mapped)).collect();
    let in_container = template.ports.iter().filter(|port| port.is_container_only && !port.is_udp);
    checked.extend(in_container.filter_map(|port| port.target));
    checked.extend(checked_exposed_ports(template));
    checked.into_iter().map(u32::from).collect()
}

/// Points the check to the port on which the program listens.
fn health_check(base: &HealthCheck, ports: &[(Port, u16)], is_mapped: bool) -> HealthCheck {
    let actual = |target: u32| {
        let found = ports
            .iter()
            .find(|(port, _)| !port.is_udp && u32::from(port.target.unwrap_or_default()) == target);
        found.map_or(target, |port| listening_port(port, is_mapped).into())
    };

    HealthCheck {
        http: base
            .http
            .as_ref()
            .map(|http| HttpCheckInfo { port: actual(http.port), ..HttpCheckInfo::default() }),
        tcp: base.tcp.as_ref().map(|tcp| TcpCheckInfo { port: actual(tcp.port), protocol: None }),
        ..HealthCheck::default()
    }
}

fn container(
    base: ContainerInfo,
    digest: Option<&str>,
    must_pull: bool,
    ports: &[(Port, u16)],
) -> ContainerInfo {
    // A pull by digest brings nothing new, and would fail while the registry is down.
    let must_pull = if digest.is_some() {
        Some(false)
    } else if must_pull {
        Some(true)
    } else {
        None
    };

    let docker = base.docker.map(|docker| DockerInfo {
        image: pinned(docker.image, digest),
        force_pull_image: must_pull,
        port_mappings: ports.iter().map(port_mapping).collect(),
        ..DockerInfo::default()
    });
    let image = base.mesos.and_then(|mesos| mesos.image).map(|image| v1::Image {
        r#type: image.r#type,
        docker: image
            .docker
            .map(|docker| v1::image::Docker { name: pinned(docker.name, digest), ..Default::default() }),
        cached: must_pull.map(|must_pull| !must_pull),
        appc: None,
    });
    let mesos = image.map(|image| MesosInfo { image: Some(image) });
    ContainerInfo { r#type: base.r#type, docker, mesos, ..ContainerInfo::default() }
}

/// Adds the digest to the name of an image that has none.
fn pinned(image: String, digest: Option<&str>) -> String {
    match digest {
        Some(digest) if !image.contains('@') => format!("{image}@{digest}"),
        _ => image,
    }
}

fn port_mapping((port, host): &(Port, u16)) -> PortMapping {
    PortMapping {
        host_port: (*host).into(),
        container_port: port.target.unwrap_or(*host).into(),
        protocol: Some(if port.is_udp { "udp" } else { "tcp" }.to_owned()),
    }
}
