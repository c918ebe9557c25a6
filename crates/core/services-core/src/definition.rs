//! Checks the definition that a client has sent, and fills in its defaults. Errors name the fields as Compose
//! files do.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use mesarch_mesos_api::{
    convert::{ResourceForm, constraints_from_v1, requested_resources_from_v1, resource_to_v1},
    privileges::{needs_user_namespace, uses_agent_network},
};
use mesarch_proto::{
    fields,
    instructions::Instructions,
    mesos::v1::{
        self, TaskInfo,
        scheduler::{
            OfferConstraints,
            offer_constraints::{RoleConstraints, role_constraints::Group},
        },
    },
    stack as pb,
};
use mesarch_state::{
    command::FrameworkSpec,
    model::stack::{
        Condition, GANG_TASKS_MAX, JobSpec, Overlap, PRINCIPAL_PREFIX, Placement, Port, PortRange,
        REPLICAS_MAX, RUN_TASKS_MAX, RestartPolicy, ServiceLink, ServiceSpec, Stack, Template, UpdatePolicy,
    },
};
use mesarch_types::{
    FrameworkCapabilities, FrameworkCapability, Millis, Quantities, Resource, Resources, Role, Scalar, cbor,
    check_label_keys, text::split_slot,
};
use prost::Message;

use crate::{
    diff::duration,
    mounts::{self, StackData},
    schedule::Schedule,
    template::{has_own_network, has_reachable_port, is_behind_forwarder},
    traefik,
};

/// The services of a revision, by name.
pub(crate) type Services = BTreeMap<String, Arc<ServiceSpec>>;

const SERVICES_MAX: usize = 100;
const REVISION_BYTES_MAX: usize = 1 << 20;
const NAME_BYTES_MAX: usize = 63;
/// Maximum number of ports of a service. Docker starts a process for each.
const PORTS_MAX: usize = 512;
/// Maximum number of published ports of a stack. Each is a listener on every agent.
const PUBLISHED_MAX: usize = 512;
const MANY_PORTS_ADVICE: &str = "with `network_mode: host`, a program needs no `ports`";
const ALIASES_MAX: usize = 32;
const HOST_NAME_BYTES_MAX: usize = 253;
const LINKS_MAX: usize = 32;
const NETWORKS_MAX: usize = 8;
const LABELS_MAX: usize = 256;
const RESOURCES_MAX: usize = 16;
const CONSTRAINTS_MAX: usize = 32;
/// Maximum number of regular expressions in the constraints of a stack. Each decision compiles them.
const PATTERNS_MAX: usize = 8;
const SPREAD_MAX: usize = 8;
const SECOND: u64 = 1000;
const DAY: u64 = 86_400 * SECOND;
const DURATION_MAX: u64 = 366 * DAY;
/// An unhealthy instance gets no requests, so its replacement can wait until an overload or a slow start has
/// passed.
const REPLACE_UNHEALTHY_AFTER_DEFAULT: u64 = 120 * SECOND;
/// The reservation of an instance that names none: 0.1 cores and 128 MB, or its limit if that is lower.
const RESERVATION_DEFAULT: [(&str, Scalar); 2] = [("cpus", Scalar(100)), ("mem", Scalar(128_000))];

/// Returns true for a DNS label in lower case.
pub fn is_stack_name(name: &str) -> bool {
    is_label(name)
        && !name.ends_with('-')
        && !name.contains(|letter: char| letter == '_' || letter.is_ascii_uppercase())
}

fn is_service_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label)
}

/// Returns true for a part of a host name between two dots.
fn is_label(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_'))
}

/// Describes the framework of a stack.
pub fn framework_spec(name: &str, role: &Role, user: &str) -> FrameworkSpec {
    use FrameworkCapability::{
        GpuResources, MultiRole, PartitionAware, ReservationRefinement, TaskKillingState,
    };
    /// After a restore, agents report stacks that the backup lacks. Their tasks must run on until a deploy
    /// replaces them.
    const FAILOVER_SECONDS: u32 = 100 * 365 * 86_400;
    let capabilities = FrameworkCapabilities::from_iter([
        GpuResources,
        MultiRole,
        PartitionAware,
        ReservationRefinement,
        TaskKillingState,
    ]);
    let principal = format!("{PRINCIPAL_PREFIX}{name}");

    let info = v1::FrameworkInfo {
        name: name.to_owned(),
        user: user.to_owned(),
        principal: Some(principal.clone()),
        roles: vec![role.to_string()],
        checkpoint: Some(true),
        failover_timeout: Some(FAILOVER_SECONDS.into()),
        capabilities: capabilities
            .numbers()
            .map(|number| v1::framework_info::Capability { r#type: Some(number) })
            .collect(),
        ..v1::FrameworkInfo::default()
    };

    FrameworkSpec {
        info: info.encode_to_vec().into(),
        name: name.into(),
        user: user.into(),
        principal: Some(principal.into()),
        roles: [role.clone()].into(),
        capabilities,
        checkpoint: true,
        failover_timeout: Millis::from_secs(FAILOVER_SECONDS.into()),
        rules: Arc::default(),
    }
}

/// Converts the services of a definition to their stored form. `prepare` gets the name and the task of each,
/// with its resources. It validates the task, and seals its secrets.
///
/// # Errors
/// Returns all errors, each in the form `services.NAME: FIELD: message`.
pub fn compile(
    services: &[pb::Service],
    mut prepare: impl FnMut(&str, &mut TaskInfo) -> Result<(), String>,
) -> Result<Services, Vec<String>> {
    check_stack_limits(services).map_err(|error| vec![error])?;

    let data = StackData::of(services);
    let mut compiled = Services::new();
    let mut errors = Vec::new();
    for service in services {
        let mut compiler = Compiler { service, data: &data, errors: &mut errors };
        compiler.require(
            is_service_name(&service.name),
            "name",
            format_args!("must have at most {NAME_BYTES_MAX} letters, digits, -, _ and dots; each part between dots begins with a letter or digit"),
        );
        // Host names ignore the case.
        let is_new = !compiled.keys().any(|other| other.eq_ignore_ascii_case(&service.name));
        compiler.require(is_new, "name", "is used twice, perhaps in another case");
        if let (stem, Some(slot)) = split_slot(&service.name, |_| false)
            && services.iter().any(|other| other.name == stem)
        {
            compiler.fail(format_args!("name: also means slot {slot} of {stem:.64}; rename one of them"));
        }
        compiler.check_dependencies(services);

        let mut spec = compiler.spec(&mut prepare);
        if lacks_names(service, services) {
            spec.template.lacks_names = true;
            spec.template.update_fingerprint();
        }
        compiled.insert(service.name.clone(), Arc::new(spec));
    }

    if let Some(name) = first_in_cycle(&compiled) {
        errors.push(format!("services.{name:.64}: depends_on: the dependencies have a cycle"));
    }
    errors.extend(published_twice(&compiled));
    errors.extend(traefik::conflicts(&compiled));
    let bytes: usize = compiled.values().map(|spec| cbor::encoded_len(&**spec)).sum();
    if bytes > REVISION_BYTES_MAX {
        errors.push(format!(
            "services: {bytes} bytes with files and secrets exceed the limit of {REVISION_BYTES_MAX}"
        ));
    }

    if errors.is_empty() { Ok(compiled) } else { Err(errors) }
}

/// Checks the limits that apply to all services together, before any expensive work.
fn check_stack_limits(services: &[pb::Service]) -> Result<(), String> {
    if !(1..=SERVICES_MAX).contains(&services.len()) {
        return Err(format!("services: a stack has from 1 to {SERVICES_MAX}, and not {}", services.len()));
    }

    let patterns: Vec<_> =
        services.iter().flat_map(|service| &service.constraints).filter_map(pattern).collect();
    // With the flag `i`, a short pattern can take seconds to compile. The compiler drops empty quotations.
    let has_flags =
        |pattern: &str| pattern.replace(r"\Q\E", "").split("(?").skip(1).any(|group| !group.starts_with(':'));
    if patterns.len() > PATTERNS_MAX || patterns.iter().any(|pattern| has_flags(pattern)) {
        return Err(format!(
            "constraints: at most {PATTERNS_MAX} regular expressions are allowed, with no flags such as (?i)"
        ));
    }

    traefik::check_count(services.iter().map(|service| &service.labels))
}

/// Returns true for a global service in containers that has no other service to call. Jobs need no mark,
/// because each run has new containers.
fn lacks_names(service: &pb::Service, all: &[pb::Service]) -> bool {
    let mut servers = all.iter().filter(|other| other.job.is_none()).map(|other| &other.name);
    service.is_global
        && service.job.is_none()
        && service.links.is_empty()
        && service.networks.is_empty()
        && service.task.as_ref().is_some_and(has_own_network)
        && servers.all(|name| *name == service.name)
}

/// Replaces a task's reservation of memory by its limit. Under a quota, it could not use more than its
/// reservation.
pub fn reserve_memory_limit(task: &mut TaskInfo) {
    let limit = task.limits.get("mem").map(|limit| limit.value);
    if let Some(value) = limit.filter(|limit| limit.is_finite()) {
        task.resources.retain(|resource| resource.name != "mem");
        task.resources.push(v1::Resource {
            name: "mem".to_owned(),
            r#type: v1::value::Type::Scalar.into(),
            scalar: Some(v1::value::Scalar { value }),
            ..v1::Resource::default()
        });
    }
}

/// Converts one service by itself, and ignores its errors.
pub(crate) fn compile_unchecked(service: &pb::Service) -> ServiceSpec {
    Compiler { service, data: &StackData::of(&[]), errors: &mut Vec::new() }.spec(|_, _| Ok(()))
}

/// Keeps earlier restarts and pulls from making an equal template look new. The services in `pulled`
/// get new templates, which pull their images again.
pub fn carry_over(stack: Option<&Stack>, services: &mut Services, pulled: &BTreeSet<String>) {
    for (name, spec) in services {
        let template = &mut Arc::make_mut(spec).template;
        let known = stack.and_then(|stack| {
            let service = stack.services.get(name)?;
            Some(&stack.spec(name, service.next.or(service.revision)?)?.template)
        });

        template.pulled_in = match known {
            _ if pulled.contains(name) => stack.map_or(0, Stack::revision) + 1,
            Some(known) if known.image() == template.image() => known.pulled_in,
            _ => stack.and_then(|stack| last_pull(stack, template.image()?)).unwrap_or_default(),
        };
        template.restarted_in =
            known.filter(|known| known.runs_like(template)).map_or(0, |known| known.restarted_in);
        template.update_fingerprint();
    }
}

/// The last revision in which any service has pulled an image with success.
fn last_pull(stack: &Stack, image: &str) -> Option<u32> {
    let specs = stack
        .revisions
        .values()
        .filter(|revision| !revision.has_failed)
        .flat_map(|revision| revision.services.values());
    specs
        .filter(|spec| spec.template.pulled_in > 0 && spec.template.image() == Some(image))
        .map(|spec| spec.template.pulled_in)
        .max()
}

/// Returns true for a single instance whose clients would not follow it to a successor. Without ports, both
/// would do the work of a scheduler. With a fixed port, the successor would start on another agent, and thus
/// at another address.
pub(crate) fn stops_first_by_default(is_global: bool, replicas: Option<u32>, template: &Template) -> bool {
    let is_single = !is_global && replicas.is_none_or(|replicas| replicas <= 1);
    is_single && (!has_reachable_port(template) || template.ports.iter().any(|port| port.host.is_some()))
}

/// Returns true for a service with ports or a check of its own. Its exit status 0 completes nothing.
///
/// The HEALTHCHECK of an image does not count, because scripts often use the image of their server.
fn is_server(service: &pb::Service, template: &Template) -> bool {
    let has_check = service.task.as_ref().is_some_and(|task| task.health_check.is_some());
    has_check || !template.ports.is_empty() || !template.exposed_ports.is_empty()
}

fn pattern(constraint: &v1::scheduler::AttributeConstraint) -> Option<&str> {
    use v1::scheduler::attribute_constraint::predicate::Predicate::{TextMatches, TextNotMatches};
    match constraint.predicate.predicate.as_ref()? {
        TextMatches(text) => Some(&text.regex),
        TextNotMatches(text) => Some(&text.regex),
        _ => None,
    }
}

fn condition(number: i32) -> Condition {
    match pb::Condition::try_from(number).unwrap_or_default() {
        pb::Condition::Started => Condition::Started,
        pb::Condition::Healthy => Condition::Healthy,
        pb::Condition::Completed => Condition::Completed,
    }
}

fn given_address(port: &pb::Port) -> Option<IpAddr> {
    port.address.parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

/// Returns the address at which the port on the instance's own agent is published.
fn host_address(port: &pb::Port) -> Option<IpAddr> {
    if port.published != 0 {
        // A service on loopback must not be open to the cluster's network at its second port.
        return given_address(port).filter(IpAddr::is_loopback);
    }
    match given_address(port) {
        None if port.host != 0 => Some(Ipv4Addr::UNSPECIFIED.into()),
        given => given,
    }
}

/// Returns true if a port of a service needs a port on the agent of the instance. A container has one only on
/// request: the forwarder dials its own address, also for a port that is published on every agent.
fn needs_agent_port(service: &pb::Service, port: &pb::Port) -> bool {
    let listens_on_agent_port = port.target == 0 || !service.task.as_ref().is_some_and(has_own_network);
    if listens_on_agent_port {
        return true;
    }

    // With an address, the port is published either on its own agent, or on the loopback of every agent.
    // Discovery must not open the latter to the cluster.
    if host_address(port).is_some() { port.published == 0 } else { service.is_discoverable }
}

fn published_addresses(service: &pb::Service) -> BTreeMap<u16, IpAddr> {
    let published = service.ports.iter().take(PORTS_MAX).filter(|port| port.published != 0);
    published.filter_map(|port| Some((u16::try_from(port.published).ok()?, given_address(port)?))).collect()
}

fn published_twice(services: &Services) -> Vec<String> {
    let mut owners = BTreeMap::new();
    let mut errors = Vec::new();
    for (name, spec) in services {
        for port in spec.published.keys() {
            if let Some(other) = owners.insert(port, name) {
                errors.push(format!("services.{name:.64}: ports: {other:.64} publishes {port} too"));
            }
        }
    }

    for (name, spec) in services {
        let conflict = spec.fixed_tcp_ports().find_map(|port| Some((port, owners.get(&port)?)));
        if let Some((port, other)) = conflict {
            errors.push(format!("services.{name:.64}: ports: {other:.64} publishes {port} on every agent"));
        }
    }

    if owners.len() > PUBLISHED_MAX {
        errors.push(format!(
            "services: {} published ports exceed the limit of {PUBLISHED_MAX}; {MANY_PORTS_ADVICE}",
            owners.len()
        ));
    }
    errors
}

/// Returns a service that would wait forever, because it depends on a cycle.
fn first_in_cycle(services: &Services) -> Option<&String> {
    let mut waiting: BTreeSet<_> = services.keys().collect();
    while let Some(free) = waiting
        .iter()
        .copied()
        .find(|name| services[*name].depends_on.keys().all(|other| !waiting.contains(other)))
    {
        waiting.remove(free);
    }
    waiting.pop_first()
}

/// Converts one service, and collects its errors.
struct Compiler<'a> {
    service: &'a pb::Service,
    data: &'a StackData,
    errors: &'a mut Vec<String>,
}

impl Compiler<'_> {
    fn fail(&mut self, error: impl Display) {
        let line = format!("services.{:.64}: {:.1000}", self.service.name, error.to_string());
        self.errors.push(line.replace(char::is_control, " "));
    }

    /// Records an error unless a condition holds. Returns the condition.
    fn require(&mut self, holds: bool, field: &str, otherwise: impl Display) -> bool {
        if !holds {
            self.fail(format_args!("{field}: {otherwise}"));
        }
        holds
    }

    fn at_most(&mut self, field: &str, value: usize, max: usize) -> bool {
        self.require(value <= max, field, format_args!("{value} exceed the limit of {max}"))
    }

    fn duration(&mut self, field: &str, millis: u64, min: u64, max: u64) -> Millis {
        let from = duration(Millis(min));
        let to = duration(Millis(max));
        self.require((min..=max).contains(&millis), field, format_args!("must be from {from} to {to}"));
        Millis(millis)
    }

    fn duration_or_never(&mut self, field: &str, millis: u64) -> Millis {
        if Millis(millis) == Millis::FOREVER {
            Millis::FOREVER
        } else {
            self.duration(field, millis, 0, DURATION_MAX)
        }
    }

    fn check_dependencies(&mut self, all: &[pb::Service]) {
        if !self.at_most("depends_on", self.service.depends_on.len(), SERVICES_MAX) {
            return;
        }

        for (name, condition) in &self.service.depends_on {
            let job = all.iter().find(|other| other.name == *name).map(|other| other.job.as_ref());
            let problem = match (job, pb::Condition::try_from(*condition)) {
                (None, _) => "does not exist",
                (_, Err(_)) => "has an unknown condition",
                (Some(job), Ok(pb::Condition::Completed))
                    if job.is_none_or(|job| !job.schedule.is_empty()) =>
                {
                    "never completes; give it `restart: \"no\"` and no schedule"
                }
                _ => continue,
            };
            self.fail(format_args!("depends_on: {name:.64} {problem}"));
        }
    }

    fn spec(&mut self, prepare: impl FnOnce(&str, &mut TaskInfo) -> Result<(), String>) -> ServiceSpec {
        let service = self.service;
        let replicas_max = if service.job.is_some() { RUN_TASKS_MAX } else { REPLICAS_MAX };
        self.at_most("deploy.replicas", service.replicas.unwrap_or_default() as usize, replicas_max as usize);
        self.require(
            !service.is_global || service.replicas.is_none(),
            "deploy.replicas",
            "is not possible in a global mode",
        );
        self.require(
            !service.replicas_share_data || (service.job.is_none() && !service.is_global),
            "x-mesarch.replicas_share_data",
            "is only for replicated services; jobs and global services need no such line",
        );

        if let Err(error) = check_label_keys(service.labels.keys().map(String::as_str)) {
            self.fail(format_args!("deploy.labels: {error}"));
        }

        let template = self.template(prepare);
        let update = self.update(stops_first_by_default(service.is_global, service.replicas, &template));
        let may_complete = service.restart_only_on_failure && !is_server(service, &template);
        let gets_requests = has_reachable_port(&template) && service.job.is_none();
        let shutdown_delay = service.shutdown_delay_ms.unwrap_or(if gets_requests { 10 * SECOND } else { 0 });
        let may_stop_early =
            gets_requests && service.shutdown_delay_ms.is_none() && is_behind_forwarder(&template);

        ServiceSpec {
            template,
            published: self.published(),
            published_addresses: published_addresses(service),
            aliases: self.aliases(),
            is_discoverable: service.is_discoverable,
            is_global: service.is_global,
            replicas: service.replicas,
            depends_on: service
                .depends_on
                .iter()
                .take(SERVICES_MAX)
                .map(|(name, number)| (name.clone(), condition(*number)))
                .collect(),
            placement: self.placement(),
            update,
            restart: self.restart(may_complete),
            shutdown_delay: self.duration("x-mesarch.shutdown_delay", shutdown_delay, 0, 3600 * SECOND),
            may_stop_early,
            job: service.job.as_ref().map(|job| self.job(job)),
            labels: service.labels.clone(),
            replicas_share_data: service.replicas_share_data,
        }
    }

    fn restart(&mut self, may_complete: bool) -> RestartPolicy {
        let service = self.service;
        RestartPolicy {
            delay: self.duration(
                "deploy.restart_policy.delay",
                service.restart_delay_ms.unwrap_or(SECOND),
                0,
                DURATION_MAX,
            ),
            // Instances that crash at once must not fill the log.
            backoff_max: self.duration(
                "x-mesarch.backoff_max",
                service.backoff_max_ms.unwrap_or(60 * SECOND),
                SECOND,
                DURATION_MAX,
            ),
            only_on_failure: may_complete,
            replace_after: service
                .replace_after_ms
                .map(|millis| self.duration_or_never("x-mesarch.replace_after", millis)),
            replace_unhealthy_after: self.duration_or_never(
                "x-mesarch.replace_unhealthy_after",
                service.replace_unhealthy_after_ms.unwrap_or(REPLACE_UNHEALTHY_AFTER_DEFAULT),
            ),
        }
    }

    fn update(&mut self, stops_first_by_default: bool) -> UpdatePolicy {
        let update = self.service.update.unwrap_or_default();
        let monitor = self.duration(
            "deploy.update_config.monitor",
            update.monitor_ms.unwrap_or(UpdatePolicy::MONITOR_DEFAULT.0),
            0,
            DURATION_MAX,
        );
        let deadline =
            self.duration("x-mesarch.deadline", update.deadline_ms.unwrap_or(600 * SECOND), 1, DURATION_MAX);
        let is_possible = monitor < deadline || self.service.job.is_some();
        self.require(
            is_possible,
            "x-mesarch.deadline",
            format_args!("must be longer than `monitor`, which is {}", duration(monitor)),
        );

        UpdatePolicy {
            parallelism: update
                .parallelism
                .map_or(1, |slots| if slots == 0 { REPLICAS_MAX } else { slots.min(REPLICAS_MAX) }),
            delay: self.duration("deploy.update_config.delay", update.delay_ms, 0, DURATION_MAX),
            monitor: if update.monitor_ms.is_some() { Some(monitor) } else { None },
            stop_first: update.stop_first.unwrap_or(stops_first_by_default),
            pause_on_failure: update.pause_on_failure,
            roll_back_on_failure: update.roll_back_on_failure && !update.pause_on_failure,
            deadline,
        }
    }

    fn placement(&mut self) -> Placement {
        let service = self.service;
        self.at_most("deploy.placement.preferences", service.spread.len(), SPREAD_MAX);

        let mut constraints = Vec::new();
        if !service.constraints.is_empty()
            && self.at_most("deploy.placement.constraints", service.constraints.len(), CONSTRAINTS_MAX)
        {
            let groups = vec![Group { attribute_constraints: service.constraints.clone() }];
            match constraints_from_v1(&OfferConstraints {
                role_constraints: [(Role::any().to_string(), RoleConstraints { groups })].into(),
            }) {
                Ok(by_role) => {
                    constraints.extend(by_role.values().flat_map(|all| all.groups().flatten()).cloned())
                }
                Err(error) => self.fail(format_args!("deploy.placement.constraints: {error}")),
            }
        }

        let max_replicas_per_node = Some(service.max_replicas_per_node).filter(|limit| *limit > 0);
        Placement { constraints, spread: service.spread.clone(), max_replicas_per_node }
    }

    fn job(&mut self, job: &pb::Job) -> JobSpec {
        let schedule = Some(job.schedule.clone()).filter(|schedule| !schedule.is_empty());
        let time_zone = if job.time_zone.is_empty() { "UTC" } else { &job.time_zone };
        match schedule.as_ref().map(|schedule| Schedule::parse(schedule, time_zone)) {
            Some(Err(error)) => self.fail(error),
            Some(Ok(parsed)) if !parsed.recurs() => {
                self.fail("x-mesarch.schedule: no date matches it in four years")
            }
            _ => {}
        }
        self.require(job.max_attempts != Some(0), "deploy.restart_policy.max_attempts", "must be at least 1");
        self.require(pb::job::Overlap::try_from(job.overlap).is_ok(), "x-mesarch.overlap", "is unknown");

        let max_concurrent = job.max_concurrent.unwrap_or(REPLICAS_MAX);
        self.require(max_concurrent > 0, "x-mesarch.max_concurrent", "must be at least 1");
        self.at_most("x-mesarch.max_concurrent", max_concurrent as usize, REPLICAS_MAX as usize);
        let has_effect = job.max_concurrent.is_none() || !self.service.is_global;
        self.require(has_effect, "x-mesarch.max_concurrent", "is not possible in a global mode");
        if job.gang {
            self.check_gang(job);
        }

        JobSpec {
            schedule,
            time_zone: time_zone.to_owned(),
            overlap: match job.overlap() {
                pb::job::Overlap::Skip => Overlap::Skip,
                pb::job::Overlap::Allow => Overlap::Allow,
                pb::job::Overlap::Replace => Overlap::Replace,
            },
            start_within: self.duration(
                "x-mesarch.start_within",
                job.start_within_ms.unwrap_or(3600 * SECOND),
                SECOND,
                7 * DAY,
            ),
            timeout: job
                .timeout_ms
                .map(|timeout| self.duration("x-mesarch.timeout", timeout, 1, DURATION_MAX)),
            max_attempts: job.max_attempts.unwrap_or(1),
            max_concurrent,
            retry_unreachable: job.retry_unreachable.unwrap_or(true),
            is_gang: job.gang,
        }
    }

    fn check_gang(&mut self, job: &pb::Job) {
        let service = self.service;
        let tasks = service.replicas.unwrap_or_default();
        self.require(
            tasks <= GANG_TASKS_MAX,
            "deploy.replicas",
            format_args!("a gang has at most {GANG_TASKS_MAX} tasks, and not {tasks}"),
        );
        self.require(!service.is_global, "x-mesarch.gang", "is not possible in a global mode");
        self.require(
            job.max_concurrent.is_none(),
            "x-mesarch.max_concurrent",
            "is not possible in a gang, whose tasks all run at once",
        );
        // Changing the network here would bypass the check of permissions, which comes first.
        self.require(
            service.task.as_ref().is_none_or(uses_agent_network),
            "network_mode",
            "must be `host`, because the tasks of a gang talk over the agents' network",
        );
    }

    fn template(&mut self, prepare: impl FnOnce(&str, &mut TaskInfo) -> Result<(), String>) -> Template {
        let mut task = self.service.task.clone().unwrap_or_default();
        let is_plain =
            task.command.is_some() && task.executor.is_none() && task.data.is_none() && task.check.is_none();
        self.require(is_plain, "task", "must have a command, and no executor, data or check");
        // Each launch writes both to the log.
        let image_bytes = fields::TaskInfo(&task.encode_to_vec()).image().map_or(0, str::len);
        self.require(
            task.name.len().max(image_bytes) <= 1024,
            "image",
            "it and the name of the task must have at most 1024 bytes",
        );

        let words = task.command.as_ref().map_or(0, |command| command.arguments.len() + 1);
        self.at_most("entrypoint_words", self.service.entrypoint_words as usize, words);

        let exposed_ports = self.exposed_ports();
        let mut ports = self.ports(&exposed_ports);
        // All tasks of a gang get a port, so that they have the same size.
        if self.service.job.as_ref().is_some_and(|job| job.gang) {
            ports.push(Port::default());
        }
        let resources = self.resources(&mut task);
        self.complete_check(&mut task, &ports, image_bytes > 0);
        if let Err(error) = prepare(&self.service.name, &mut task) {
            self.fail(error);
        }
        // Each launch sets these fields.
        (task.task_id, task.agent_id, task.resources) = Default::default();

        let service = self.service;
        let volumes = match mounts::check(service) {
            Ok(()) => self.data.used_by(service),
            Err(error) => {
                self.fail(format_args!("volumes: {error}"));
                BTreeMap::new()
            }
        };
        let mut template = Template {
            task: task.encode_to_vec().into(),
            instructions: self.instructions(&task).encode_to_vec().into(),
            entrypoint_words: service.entrypoint_words,
            resources,
            ports,
            exposed_ports,
            volumes,
            mounts: mounts::by_container_path(service),
            scratch_paths: mounts::scratch_paths(service),
            anonymous_paths: mounts::anonymous_paths(service),
            writes_data: mounts::writes_data(service),
            may_keep_anonymous_volumes: image_bytes > 0 && service.job.is_none() && !service.is_ephemeral,
            needs_user_namespace: needs_user_namespace(&task),
            links: self.links(&task),
            networks: self.networks(),
            ..Template::default()
        };
        template.update_fingerprint();
        template
    }

    /// Returns the instructions that a definition can set.
    fn instructions(&mut self, task: &TaskInfo) -> Instructions {
        let service = self.service;
        if let Err(error) = mounts::check_options(service) {
            self.fail(format_args!("volumes: {error}"));
        }
        let start_interval_ms = if task.health_check.is_some() { service.start_interval_ms } else { None };
        if let Some(millis) = start_interval_ms {
            self.duration("healthcheck.start_interval", millis, 10, DURATION_MAX);
        }

        Instructions {
            file_options: service.file_options.clone(),
            mount_options: service.mount_options.clone(),
            anonymous_volumes: service.anonymous_volumes.clone(),
            start_interval_ms,
            ..Instructions::default()
        }
    }

    fn exposed_ports(&mut self) -> Vec<PortRange> {
        let given = &self.service.exposed_ports;
        self.at_most("expose", given.len(), PORTS_MAX);

        let mut ranges = Vec::new();
        for range in given.iter().take(PORTS_MAX) {
            match (u16::try_from(range.first), u16::try_from(range.last)) {
                (Ok(first @ 1..), Ok(last)) if first <= last => {
                    ranges.push(PortRange { first, last, is_udp: range.is_udp });
                }
                _ => self.fail("expose: must be ports from 1 to 65535, with the lower end of a range first"),
            }
        }
        ranges
    }

    fn ports(&mut self, exposed: &[PortRange]) -> Vec<Port> {
        let mut ports = Vec::new();
        let mut fixed = BTreeSet::new();
        let count = self.service.ports.len();
        self.require(
            count <= PORTS_MAX,
            "ports",
            format_args!("{count} exceed the limit of {PORTS_MAX}; {MANY_PORTS_ADVICE}"),
        );

        for port in self.service.ports.iter().take(PORTS_MAX) {
            self.require(port.target.max(port.host) <= u16::MAX.into(), "ports", "must be from 1 to 65535");
            if port.host != 0 {
                let is_new = fixed.insert((port.host, port.is_udp));
                self.require(is_new, "ports", format_args!("{} is published twice", port.host));
            }
            self.require(
                port.address.is_empty() || given_address(port).is_some(),
                "ports",
                format_args!("{:.64} is no IP address", port.address),
            );

            let target = u16::try_from(port.target).ok().filter(|number| *number > 0);
            let host = u16::try_from(port.host).ok().filter(|number| *number > 0);
            ports.push(Port {
                target,
                host,
                is_udp: port.is_udp,
                address: host_address(port),
                is_container_only: !needs_agent_port(self.service, port),
            });
        }

        for target in self.traefik_ports(&ports, exposed) {
            let declared = ports
                .iter_mut()
                .find(|port| !port.is_udp && port.target == Some(target) && !port.is_on_loopback());
            match declared {
                Some(port) => port.is_container_only = false,
                None => ports.push(Port { target: Some(target), ..Port::default() }),
            }
        }

        if self.service.is_discoverable && ports.iter().all(Port::is_on_loopback) {
            self.fail(
                "x-mesarch.discovery: needs an item of `ports` that is not on loopback, such as `3000`",
            );
        }
        ports
    }

    /// Returns the targets that the labels for Traefik name. The plan warns of invalid labels.
    fn traefik_ports(&mut self, ports: &[Port], exposed: &[PortRange]) -> Vec<u16> {
        const FIELD: &str = "deploy.labels";
        let service = self.service;
        if !self.at_most(FIELD, service.labels.len(), LABELS_MAX) {
            return Vec::new();
        }

        // Labels without a port mean the first TCP port, which may be an exposed one.
        let first_exposed = exposed.iter().find(|range| !range.is_udp).map(|range| range.first);
        let mut candidates = ports.to_vec();
        candidates.push(Port { target: first_exposed, ..Port::default() });
        let config =
            traefik::Config::parse(&service.name, &service.labels, &candidates, service.job.is_some());

        // That port must stay the first one when the targets are added to the template.
        let mut targets: Vec<_> = config.unwrap_or_default().targets().collect();
        targets.sort_by_key(|target| Some(*target) != first_exposed);
        if !targets.is_empty() {
            self.at_most("ports", ports.len().max(targets.len()), PORTS_MAX);
        }
        targets
    }

    fn published(&mut self) -> BTreeMap<u16, u16> {
        let service = self.service;
        let mut published = BTreeMap::new();
        for port in service.ports.iter().take(PORTS_MAX).filter(|port| port.published != 0) {
            let problem = match (u16::try_from(port.published), u16::try_from(port.target)) {
                _ if service.job.is_some() => "is not possible in a job",
                _ if port.is_udp || port.host != 0 => "works only with TCP, and not with `mode: host`",
                (Ok(number), Ok(target @ 1..)) => match published.insert(number, target) {
                    None => continue,
                    Some(_) => "is published twice",
                },
                _ => "and its target must be from 1 to 65535",
            };
            self.fail(format_args!("ports: the port {} on every agent {problem}", port.published));
        }
        published
    }

    fn aliases(&mut self) -> BTreeSet<String> {
        const FIELD: &str = "aliases";
        let aliases = &self.service.aliases;
        self.at_most(FIELD, aliases.len(), ALIASES_MAX);
        for alias in aliases.iter().take(ALIASES_MAX) {
            self.require(
                alias.len() <= HOST_NAME_BYTES_MAX && alias.split('.').all(is_label),
                FIELD,
                format_args!(
                    "{alias:.64} is no host name: its parts between dots have at most {NAME_BYTES_MAX} letters, digits, - and _"
                ),
            );
        }
        aliases.iter().take(ALIASES_MAX).map(|alias| alias.to_ascii_lowercase()).collect()
    }

    fn networks(&mut self) -> BTreeSet<String> {
        const FIELD: &str = "networks";
        let networks = &self.service.networks;
        self.at_most(FIELD, networks.len(), NETWORKS_MAX);
        for name in networks.iter().take(NETWORKS_MAX) {
            self.require(
                name.len() <= HOST_NAME_BYTES_MAX && name.split('.').all(is_label),
                FIELD,
                format_args!(
                    "{name:.64} is no name of a network: its parts between dots have at most {NAME_BYTES_MAX} letters, digits, - and _"
                ),
            );
        }
        networks.iter().take(NETWORKS_MAX).cloned().collect()
    }

    /// The masters fill in the roles.
    fn links(&mut self, task: &TaskInfo) -> BTreeMap<String, ServiceLink> {
        const FIELD: &str = "external_links";
        let links = &self.service.links;
        self.at_most(FIELD, links.len(), LINKS_MAX);
        self.require(
            links.is_empty() || has_own_network(task),
            FIELD,
            "only Docker containers on the bridge get names",
        );

        let mut checked = BTreeMap::new();
        for (alias, service) in links.iter().take(LINKS_MAX) {
            let is_valid = is_service_name(alias)
                && service
                    .split_once('/')
                    .is_some_and(|(stack, name)| is_stack_name(stack) && is_service_name(name));
            if self.require(
                is_valid,
                FIELD,
                format_args!("{service:.130}:{alias:.64} is not STACK/SERVICE:ALIAS"),
            ) {
                checked.insert(alias.clone(), ServiceLink { service: service.clone(), role: Role::any() });
            }
        }
        checked
    }

    /// Fills in the default reservations and limits, and returns the reservations.
    fn resources(&mut self, task: &mut TaskInfo) -> Quantities {
        const FIELD: &str = "deploy.resources";
        self.at_most(FIELD, task.resources.len(), RESOURCES_MAX);
        let given = match requested_resources_from_v1(&task.resources) {
            Ok(given) => given,
            Err(error) => {
                self.fail(format_args!("{FIELD}: {error}"));
                Resources::default()
            }
        };
        let is_plain = |resource: &Resource| {
            resource.counts_in_quota() && resource.disk.is_none() && resource.name.len() <= NAME_BYTES_MAX
        };
        self.require(given.iter().all(is_plain), FIELD, "must be plain amounts, without roles and disks");

        let mut amounts = given.quantities();
        for (name, default) in RESERVATION_DEFAULT {
            let limit =
                task.limits.entry(name.to_owned()).or_insert(v1::value::Scalar { value: f64::INFINITY });
            if amounts.get_exact(name).is_none() {
                let lower_limit =
                    Scalar::from_f64(limit.value).filter(|limit| (1..default.0).contains(&limit.0));
                amounts.set(name.into(), lower_limit.unwrap_or(default));
            }
        }

        task.resources = amounts
            .iter()
            .filter_map(|(name, amount)| {
                resource_to_v1(&Resource::new(name.clone(), amount), ResourceForm::New)
            })
            .collect();
        amounts
    }

    /// Validates the check. A service without a check gets one without a type, for which the executor chooses
    /// the HEALTHCHECK of the image or the TCP ports.
    fn complete_check(&mut self, task: &mut TaskInfo, ports: &[Port], has_image: bool) {
        let service = self.service;
        let tcp_targets = || {
            ports.iter().filter(|port| !port.is_udp).map(|port| u32::from(port.target.unwrap_or_default()))
        };
        let may_choose =
            !service.disable_check && service.job.is_none() && (has_image || tcp_targets().next().is_some());
        if may_choose {
            task.health_check.get_or_insert_default();
        }

        let is_mapped = has_own_network(task);
        let Some(check) = &mut task.health_check else { return };
        check.delay_seconds = Some(0.0);
        let has_only_timings = check.command.is_none() && check.http.is_none() && check.tcp.is_none();
        self.require(
            check.r#type.is_some() || (may_choose && has_only_timings),
            "healthcheck",
            "has no type",
        );

        // Each change of the result is a log entry, and nothing replaces an unhealthy instance of a job.
        let seconds_min = if service.job.is_some() { 1.0 } else { 0.1 };
        self.require(
            check.interval_seconds() >= seconds_min,
            "healthcheck.interval",
            format_args!("must be at least {seconds_min}s"),
        );

        if let Some(port) = check.http.as_ref().map(|http| http.port).or(check.tcp.map(|tcp| tcp.port)) {
            let is_known = tcp_targets().any(|target| target == port)
                || (is_mapped && (1..=u16::MAX.into()).contains(&port));
            self.require(
                is_known,
                "x-mesarch.check.port",
                format_args!("{port} is not among the TCP ports of the service"),
            );
        }
    }
}
