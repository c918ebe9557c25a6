//! Converts a stored service back to a definition, without the values that `compile` would fill in again.
//!
//! The patterns name every field, so that a new one cannot be forgotten here.

use std::{collections::BTreeMap, net::IpAddr};

use mesarch_mesos_api::{
    convert::{ResourceForm, constraints_to_v1, resource_to_v1},
    team,
};
use mesarch_proto::{
    instructions::Instructions,
    mesos::v1::{HealthCheck, scheduler::AttributeConstraint},
    stack as pb,
};
use mesarch_state::model::stack::{
    Condition, JobSpec, Overlap, Placement, Port, PortRange, REPLICAS_MAX, RestartPolicy, ServiceSpec,
    Template, UpdatePolicy, VolumeUse,
};
use mesarch_types::{Constraint, Constraints, Resource, Role};

use crate::{
    definition::compile_unchecked,
    mounts,
    template::{is_behind_forwarder, template_task},
};

/// Returns a definition that compiles to `spec` in a stack with this role. Its secrets are still sealed.
pub fn decompile(name: &str, spec: &ServiceSpec, role: &Role) -> pb::Service {
    let ServiceSpec {
        template,
        is_global,
        replicas,
        depends_on,
        placement: Placement { constraints, spread, max_replicas_per_node },
        update,
        restart: RestartPolicy { delay, backoff_max, only_on_failure, replace_after, replace_unhealthy_after },
        shutdown_delay,
        may_stop_early,
        job,
        labels,
        published,
        published_addresses,
        aliases,
        is_discoverable,
        replicas_share_data,
    } = spec;

    // `compile` adds the last port of a gang.
    let declared_ports = template.ports.len().saturating_sub(usize::from(spec.is_gang()));
    let minimal = pb::Service {
        name: name.to_owned(),
        is_global: *is_global,
        replicas: *replicas,
        ports: ports(&template.ports[..declared_ports], published, published_addresses),
        job: job.as_ref().map(|_| pb::Job::default()),
        ..of_template(template, job.is_some(), role)
    };

    // Some defaults depend on the fields above.
    let defaults = compile_unchecked(&minimal);

    // A stated delay never ends early, even if it is as long as the default.
    let is_delay_stated = shutdown_delay.0 > 0 && !may_stop_early && is_behind_forwarder(template);
    let shutdown_delay_ms = if is_delay_stated {
        Some(shutdown_delay.0)
    } else {
        non_default(shutdown_delay.0, defaults.shutdown_delay.0)
    };

    pb::Service {
        depends_on: depends_on.iter().map(|(other, own)| (other.clone(), condition(*own).into())).collect(),
        constraints: constraints_of(constraints),
        spread: spread.clone(),
        max_replicas_per_node: max_replicas_per_node.unwrap_or(0),
        update: Some(update_of(update, &defaults.update)),
        restart_delay_ms: non_default(delay.0, defaults.restart.delay.0),
        backoff_max_ms: non_default(backoff_max.0, defaults.restart.backoff_max.0),
        restart_only_on_failure: *only_on_failure,
        replace_after_ms: replace_after.map(|time| time.0),
        replace_unhealthy_after_ms: non_default(
            replace_unhealthy_after.0,
            defaults.restart.replace_unhealthy_after.0,
        ),
        shutdown_delay_ms,
        job: job.as_ref().zip(defaults.job.as_ref()).map(|(job, defaults)| job_of(job, defaults)),
        labels: labels.clone(),
        aliases: aliases.iter().cloned().collect(),
        is_discoverable: *is_discoverable,
        replicas_share_data: *replicas_share_data,
        ..minimal
    }
}

fn non_default<T: PartialEq>(value: T, default: T) -> Option<T> {
    if value == default { None } else { Some(value) }
}

fn of_template(template: &Template, is_job: bool, role: &Role) -> pb::Service {
    // The ignored fields follow from the others, or from the history of the stack.
    let Template {
        task: _,
        instructions: _,
        entrypoint_words,
        resources,
        ports,
        exposed_ports,
        volumes,
        links,
        networks,
        may_keep_anonymous_volumes,
        writes_data: _,
        mounts: _,
        scratch_paths: _,
        anonymous_paths: _,
        pulled_in: _,
        restarted_in: _,
        fingerprint: _,
        image_key: _,
        needs_user_namespace: _,
        lacks_names: _,
        user_namespace: _,
    } = template;

    let mut task = template_task(template);
    if let Some(command) = &mut task.command {
        team::unmark(command, role.top_level());
    }
    task.limits.retain(|_, limit| limit.value.is_finite());
    task.resources = resources
        .iter()
        .filter_map(|(name, amount)| resource_to_v1(&Resource::new(name.clone(), amount), ResourceForm::New))
        .collect();

    let has_image = template.image().is_some();
    let gets_default_check = !is_job && (has_image || ports.iter().any(|port| !port.is_udp));
    let disable_check = gets_default_check && task.health_check.is_none();
    let Instructions { file_options, mount_options, anonymous_volumes, start_interval_ms, .. } =
        template.decode_instructions();
    let default_check = HealthCheck { delay_seconds: Some(0.0), ..HealthCheck::default() };
    task.health_check.take_if(|check| *check == default_check && start_interval_ms.is_none());

    let has_data = |source: &String| volumes.get(source).is_some_and(|usage| *usage != VolumeUse::Ephemeral);
    let may_lose_named_volume =
        mounts::sources(template).iter().any(|source| !source.starts_with('/') && !has_data(source));
    let external = volumes.iter().filter(|(_, usage)| **usage == VolumeUse::External);
    pb::Service {
        task: Some(task),
        exposed_ports: exposed_ports.iter().copied().map(port_range).collect(),
        disable_check,
        start_interval_ms,
        file_options,
        mount_options,
        anonymous_volumes,
        entrypoint_words: *entrypoint_words,
        is_ephemeral: (has_image && !is_job && !*may_keep_anonymous_volumes)
            || may_lose_named_volume
            || volumes.values().any(|usage| *usage == VolumeUse::Ephemeral),
        external_volumes: external.map(|(name, _)| name.clone()).collect(),
        links: links.iter().map(|(alias, link)| (alias.clone(), link.service.clone())).collect(),
        networks: networks.iter().cloned().collect(),
        ..pb::Service::default()
    }
}

/// Joins each port on every agent with the port of the instance to which it leads.
fn ports(ports: &[Port], published: &BTreeMap<u16, u16>, addresses: &BTreeMap<u16, IpAddr>) -> Vec<pb::Port> {
    let text = |address: Option<IpAddr>| address.map(|address| address.to_string()).unwrap_or_default();
    let on_every_agent = |(number, target): (u16, u16)| pb::Port {
        target: target.into(),
        published: number.into(),
        address: text(addresses.get(&number).copied()),
        ..pb::Port::default()
    };

    let mut unjoined: Vec<_> = published.iter().map(|(number, target)| (*number, *target)).collect();
    let mut all = Vec::new();
    for port in ports {
        let leads_here = |(number, target): &(u16, u16)| {
            let address = addresses.get(number).copied().filter(IpAddr::is_loopback);
            *port == Port { target: Some(*target), host: None, is_udp: false, address, ..*port }
        };
        all.push(match unjoined.iter().position(leads_here) {
            Some(position) => on_every_agent(unjoined.remove(position)),
            None => pb::Port {
                target: port.target.unwrap_or(0).into(),
                host: port.host.unwrap_or(0).into(),
                is_udp: port.is_udp,
                published: 0,
                address: text(port.address),
            },
        });
    }

    all.extend(unjoined.into_iter().map(on_every_agent));
    all
}

fn port_range(PortRange { first, last, is_udp }: PortRange) -> pb::PortRange {
    pb::PortRange { first: first.into(), last: last.into(), is_udp }
}

fn condition(condition: Condition) -> pb::Condition {
    match condition {
        Condition::Started => pb::Condition::Started,
        Condition::Healthy => pb::Condition::Healthy,
        Condition::Completed => pb::Condition::Completed,
    }
}

fn constraints_of(constraints: &[Constraint]) -> Vec<AttributeConstraint> {
    let by_role = BTreeMap::from([(Role::any(), Constraints::stored(vec![constraints.to_vec()]))]);
    let groups = constraints_to_v1(&by_role).role_constraints.into_values().flat_map(|role| role.groups);
    groups.flat_map(|group| group.attribute_constraints).collect()
}

fn update_of(update: &UpdatePolicy, defaults: &UpdatePolicy) -> pb::Update {
    let UpdatePolicy {
        parallelism,
        delay,
        monitor,
        stop_first,
        pause_on_failure,
        deadline,
        roll_back_on_failure,
    } = *update;
    pb::Update {
        parallelism: non_default(parallelism, defaults.parallelism)
            .map(|slots| if slots == REPLICAS_MAX { 0 } else { slots }),
        delay_ms: delay.0,
        monitor_ms: monitor.map(|time| time.0),
        stop_first: non_default(stop_first, defaults.stop_first),
        pause_on_failure,
        roll_back_on_failure,
        deadline_ms: non_default(deadline.0, defaults.deadline.0),
    }
}

fn job_of(job: &JobSpec, defaults: &JobSpec) -> pb::Job {
    let JobSpec {
        schedule,
        time_zone,
        overlap,
        start_within,
        timeout,
        max_attempts,
        max_concurrent,
        retry_unreachable,
        is_gang,
    } = job;
    let overlap = match overlap {
        Overlap::Skip => pb::job::Overlap::Skip,
        Overlap::Allow => pb::job::Overlap::Allow,
        Overlap::Replace => pb::job::Overlap::Replace,
    };
    pb::Job {
        schedule: schedule.clone().unwrap_or_default(),
        time_zone: non_default(time_zone, &defaults.time_zone).cloned().unwrap_or_default(),
        overlap: overlap.into(),
        start_within_ms: non_default(start_within.0, defaults.start_within.0),
        timeout_ms: timeout.map(|time| time.0),
        max_attempts: non_default(*max_attempts, defaults.max_attempts),
        max_concurrent: non_default(*max_concurrent, defaults.max_concurrent),
        retry_unreachable: non_default(*retry_unreachable, defaults.retry_unreachable),
        gang: *is_gang,
    }
}
