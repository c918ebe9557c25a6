//! Predicts the effect of a change by running the scheduler on a [`Simulation`]. The time of day stands
//! still, so no schedule comes due.
//!
//! People stop reading a text that every deploy repeats. A plan therefore also describes the stack before the
//! change, and keeps the notes and warnings that both descriptions have apart from the new ones.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_mesos_api::privileges::is_confined;
use mesarch_proto::cluster::{ServicePlan, StackPlan, service_plan::Change};
use mesarch_state::{
    State, Viewer,
    command::{ServiceAction, StepStack},
    model::stack::{
        Instance, Location, PortRange, RunState, Service, ServiceSpec, SlotId, Stack, StopReason, VolumeUse,
        WaitReason,
    },
};
use mesarch_types::{
    AgentCondition, AgentId, Quantities,
    acl::Permissions,
    data::VolumeKind,
    text::{first_few, port_ranges},
    user_namespace::UserNamespace,
};

use crate::{
    agents::resources::quota_of,
    data,
    decision::Decision,
    definition::stops_first_by_default,
    diff::differences,
    explain::{REMAPPING_HIDES, explain},
    headroom::Headroom,
    mounts, preemptible, pull,
    routes::ExternalNetworks,
    schedule::next_run,
    simulation::Simulation,
    template::{has_own_network, is_memory_limited, template_task},
    traefik, unknown,
    user_namespaces::UserNamespaces,
};

/// Limits the time of a plan. Each decision counts as the number of the stack's slots and of the agents, plus
/// [`STEP_WORK`].
const WORK_MAX: usize = 500_000;
const STEP_WORK: usize = 100;
/// Launches count by the size of their templates.
const BYTES_PER_WORK: usize = 32;
/// Maximum number of starts and stops that a plan lists.
const LINES_MAX: usize = 200;

/// The events of one service in the simulation.
#[derive(Default)]
struct ServiceTrace {
    starts: u32,
    stops: u32,
    replaced: u32,
    /// Number of stopped tasks with data and without a record.
    unknown_writers: usize,
    /// True if an instance was retired before its successor started.
    has_stopped_first: bool,
    keeps_anonymous_volumes: bool,
    least_ready: Option<usize>,
    /// The reason why the rollout or the run would fail. The plan leaves out what follows.
    failure: Option<String>,
    /// The reason why a slot gets no offer, at the failure or else at the end.
    withheld_offer: Option<String>,
}

#[derive(Default)]
struct Recorder {
    traces: BTreeMap<String, ServiceTrace>,
    lines: Vec<String>,
    /// The agents that get an instance or a place.
    agents: BTreeSet<AgentId>,
}

/// Returns what the stack `name` does if every new instance works. `simulation` has the change, and `before`
/// lacks it.
pub fn plan(before: Option<&Stack>, simulation: Simulation, name: &str) -> StackPlan {
    plan_for(Viewer(&Permissions::all()), before, simulation, name)
}

/// Like [`plan()`], but only counts the preempted tasks that `viewer` may not see.
pub fn plan_for(
    viewer: Viewer<'_>,
    before: Option<&Stack>,
    mut simulation: Simulation,
    name: &str,
) -> StackPlan {
    let Some(changed) = simulation.state.stack(name).cloned() else { return StackPlan::default() };
    let start = simulation.clone();
    let mut recorder = Recorder::default();
    let is_complete = recorder.simulate(&mut simulation, name);

    let names: BTreeSet<_> = changed.services.keys().chain(recorder.traces.keys()).cloned().collect();
    let networks = ExternalNetworks::around(&start.state, name, &changed.role);

    let mut services = Vec::new();
    for service in &names {
        let trace = recorder.traces.remove(service).unwrap_or_default();
        let (change, differences) = compare(before, &changed, service);
        let mut obstacles = match &trace.failure {
            Some(failure) => vec![failure.clone()],
            None if is_complete => obstacles(&simulation, name, service).unwrap_or_default(),
            None => Vec::new(),
        };
        obstacles.extend(trace.withheld_offer.clone());
        if change == Change::Unchanged && trace.starts + trace.stops == 0 && obstacles.is_empty() {
            continue;
        }

        let mut notes = Vec::new();
        let mut details = Vec::new();
        if let Some(spec) = changed.target_spec(service) {
            notes.extend(rollout_notes(&start, spec, &trace));
            notes.extend(late_pull(before.and_then(|before| before.target_spec(service)), spec, &trace));
            details.extend(
                stop_first_reason(spec, &trace).map(|reason| format!("stops first because {reason}")),
            );
        }

        let known = before.map(|before| definition_notes(&start, &start.state, before, service, &networks));
        for note in definition_notes(&start, &simulation.state, &changed, service, &networks) {
            if known.as_ref().is_some_and(|known| known.contains(&note)) {
                details.push(note);
            } else {
                notes.push(note);
            }
        }

        services.push(ServicePlan {
            name: service.clone(),
            change: change.into(),
            differences,
            notes,
            details,
            obstacles,
            starts: trace.starts,
            stops: trace.stops,
        });
    }
    add_notes_about_users(&start, before, &changed, &mut services);

    let known = before.map(definition_warnings).unwrap_or_default();
    let (known_warnings, new_warnings): (Vec<_>, Vec<_>) =
        definition_warnings(&changed).into_iter().partition(|warning| known.contains(warning));

    StackPlan {
        services,
        steps: recorder.lines,
        is_complete,
        role: changed.role.to_string(),
        consents: Vec::new(),
        inputs: Vec::new(),
        kept_images: kept_images(&changed),
        warnings: [
            limits_from_quota(&start.state, &changed),
            preemptions(viewer, &start.state, &simulation.state, &recorder.agents),
            new_warnings,
        ]
        .concat(),
        known_warnings,
    }
}

fn definition_warnings(stack: &Stack) -> Vec<String> {
    [preemptible::warnings(stack), udp_warnings(stack), name_warnings(stack)].concat()
}

/// Describes the memory, data, routes and networks that a service has in the state `end`.
fn definition_notes(
    start: &Simulation,
    end: &State,
    stack: &Stack,
    name: &str,
    networks: &ExternalNetworks<'_>,
) -> Vec<String> {
    let Some(spec) = stack.target_spec(name) else { return Vec::new() };
    let template = &spec.template;

    let mut notes = Vec::new();
    if is_memory_limited(&start.state, &stack.role) && template.limit_from_quota().is_none() {
        let reserved = template.resources.get("mem");
        notes.push(format!(
            "each instance reserves its limit of {reserved} MB, because the quota limits memory"
        ));
    }
    notes.extend(data_notes(start, end, stack, name, spec));
    notes.extend(traefik::warning(name, spec));
    notes.extend(template.networks.iter().map(|network| networks.describe(network)));
    notes
}

/// Warns of the tasks on these agents that become victims between `start` and `end`.
fn preemptions(viewer: Viewer<'_>, start: &State, end: &State, agents: &BTreeSet<AgentId>) -> Vec<String> {
    let keys = agents.iter().filter_map(|id| start.agent(id)).flat_map(|agent| &agent.tasks);
    let victims = keys
        .filter(|(framework, id)| end.task(framework, id).is_some_and(|task| task.is_victim()))
        .filter_map(|(framework, id)| start.task(framework, id))
        .filter(|task| !task.is_victim());

    let mut visible = BTreeMap::<&str, Vec<String>>::new();
    let mut hidden = 0;
    for task in victims {
        if start.framework(&task.framework).is_some_and(|framework| viewer.sees_task(framework, task)) {
            let name = format!("{} on {}", task.spec.id, start.host_of(&task.agent));
            visible.entry(task.role.as_str()).or_default().push(name);
        } else {
            hidden += 1;
        }
    }

    let mut warnings = Vec::new();
    for (role, tasks) in visible {
        warnings.push(format!("would preempt in the role {role}: {}", first_few(tasks)));
    }
    if hidden > 0 {
        let noun = if hidden == 1 { "task" } else { "tasks" };
        warnings.push(format!("would preempt {hidden} {noun} that you may not see"));
    }
    warnings
}

/// Warns of limits that the definition does not name. Unchanged services count too, because the quota may be
/// newer than their instances.
fn limits_from_quota(state: &State, stack: &Stack) -> Vec<String> {
    if !is_memory_limited(state, &stack.role) {
        return Vec::new();
    }

    let mut by_limit = BTreeMap::<String, Vec<&str>>::new();
    for (name, _) in stack.services.iter().filter(|(_, service)| service.one_off.is_none()) {
        if let Some(limit) = stack.target_spec(name).and_then(|spec| spec.template.limit_from_quota()) {
            by_limit.entry(limit).or_default().push(name);
        }
    }
    by_limit.into_iter().map(|(limit, names)| format!("{}: {limit}", names.join(", "))).collect()
}

/// Warns of services that get no names, but probably call another service.
fn name_warnings(stack: &Stack) -> Vec<String> {
    let is_callable = |name: &str| stack.target_spec(name).is_some_and(|spec| spec.job.is_none());

    let mut warnings = Vec::new();
    for (name, _) in stack.services.iter().filter(|(_, service)| service.one_off.is_none()) {
        let Some(spec) = stack.target_spec(name) else { continue };
        let targets: Vec<_> = spec.depends_on.keys().filter(|target| is_callable(target)).collect();
        if targets.is_empty() || has_own_network(&template_task(&spec.template)) {
            continue;
        }

        warnings.push(format!(
            "{name}: does not reach {} by name, and such a name may resolve to a host outside of the cluster; \
             only Docker containers on the bridge get names, so run it as one, or call a published port",
            first_few(targets)
        ));
    }
    warnings
}

/// Warns of UDP ports that are meant for other services. Their senders would get no error.
fn udp_warnings(stack: &Stack) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in stack.services.keys() {
        let ports = stack.target_spec(name).map(unpublished_udp_ports).unwrap_or_default();
        let Some(example) = ports.first() else { continue };
        warnings.push(format!(
            "{name}: other services do not reach the UDP port {} by name, because only TCP is forwarded; use \
             TCP, or publish it with `{example}:{example}/udp` and send to the address of its agent",
            first_few(&ports)
        ));
    }
    warnings
}

/// Lists ports and ranges from both `ports` and `expose`.
fn unpublished_udp_ports(spec: &ServiceSpec) -> BTreeSet<String> {
    let udp = spec.template.ports.iter().filter(|port| port.is_udp);
    let published: BTreeSet<u16> =
        udp.clone().filter(|port| port.address.is_some()).filter_map(|port| port.target).collect();
    let targets = udp.filter_map(|port| port.target).filter(|target| !published.contains(target));
    let mut ports: BTreeSet<String> = port_ranges(targets).into_iter().collect();

    for &PortRange { first, last, is_udp } in &spec.template.exposed_ports {
        if is_udp && (first..=last).any(|port| !published.contains(&port)) {
            ports.insert(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
    }
    ports
}

fn kept_images(stack: &Stack) -> Vec<String> {
    let templates =
        stack.services.keys().filter_map(|name| stack.target_spec(name)).map(|spec| &spec.template);
    let pinned = templates
        .filter(|template| !template.always_pulls())
        .filter_map(|template| Some(format!("{}@{}", template.tag()?, stack.digest(template)?)));
    let distinct: BTreeSet<_> = pinned.collect();
    distinct.into_iter().collect()
}

/// Estimates the cost of a decision, in the unit of [`WORK_MAX`].
fn work_of(state: &State, stack: &Stack, decision: &Decision) -> usize {
    let slots: usize = stack.services.values().map(|service| service.slots.len()).sum();
    let agents = state.counts().agents * (1 + decision.wanted.len() / STEP_WORK);
    let launches = decision.step.iter().flat_map(|step| &step.launches);
    let launched = launches.filter_map(|launch| stack.spec(&launch.service, launch.revision));
    let templates: usize = launched.map(|spec| spec.template.task_bytes() / BYTES_PER_WORK).sum();
    STEP_WORK + slots + agents + templates
}

impl ServiceTrace {
    /// Records the stop of an outdated instance. `ready` is the number of ready instances after the step.
    fn record_replacement(&mut self, service: &Service, instance: &Instance, ready: Option<usize>) {
        self.replaced += 1;
        self.keeps_anonymous_volumes |= instance.keeps_anonymous_volumes;
        self.least_ready = self.least_ready.into_iter().chain(ready).min();

        let is_alone = service.instances.values().filter(|other| other.slot == instance.slot).count() == 1;
        if is_alone && instance.is_ready() {
            self.has_stopped_first = true;
        }
    }
}

impl Recorder {
    /// Returns false if the stack has not settled within the limit.
    fn simulate(&mut self, simulation: &mut Simulation, name: &str) -> bool {
        let mut work = 0;
        while work < WORK_MAX {
            let Some(stack) = simulation.state.stack(name).cloned() else { return true };
            let (decision, has_changed) = simulation.step(name);
            if let Some(step) = &decision.step {
                self.record(&simulation.state, &stack, step);
            }
            work += work_of(&simulation.state, &stack, &decision);

            if !has_changed && !simulation.run_programs(name) {
                self.record_withheld_offers(&simulation.state, &stack, &decision);
                let Some(timer) = decision.timer else { return true };
                simulation.now = timer;
            }
        }
        false
    }

    /// Records why a stack that has come to rest does not get the offers that it wants.
    fn record_withheld_offers(&mut self, state: &State, stack: &Stack, decision: &Decision) {
        let wanted = decision.wanted.iter().map(|(_, resources)| quota_of(resources));
        let needs = wanted.fold(Quantities::default(), |sum, needs| sum.saturating_add(&needs));
        let shortage = Headroom::of(state).unreserved_shortage(&stack.role, &needs);

        for (name, service) in &stack.services {
            let trace = self.traces.entry(name.clone()).or_default();
            let awaits_offer =
                service.slots.values().any(|slot| matches!(slot.wait, Some((WaitReason::Offer, _))));
            if trace.failure.is_none() {
                trace.withheld_offer = if awaits_offer { shortage.clone() } else { None };
            }
        }
    }

    /// `stack` is from before the step.
    fn record(&mut self, state: &State, stack: &Stack, step: &StepStack) {
        for (name, action) in &step.actions {
            let trace = self.traces.entry(name.clone()).or_default();
            let service = &stack.services[name];
            match action {
                _ if trace.failure.is_some() => {}
                ServiceAction::Retire(task, reason) => {
                    let instance = &service.instances[task];
                    trace.stops += 1;
                    if *reason == StopReason::Outdated {
                        let after = state.stack(&stack.name).and_then(|after| after.services.get(name));
                        trace.record_replacement(service, instance, after.map(|after| after.ready()));
                    }
                    self.lines.push(format!(
                        "stop {name}.{} on {}, because {reason}",
                        instance.slot.shown_number(),
                        state.host_of(&instance.agent)
                    ));
                }
                ServiceAction::RollBack(reason)
                | ServiceAction::FailRollout(reason)
                | ServiceAction::CancelRollout(reason)
                | ServiceAction::EndRun(_, RunState::Failed, reason) => {
                    trace.failure = Some(format!("would fail if nothing else changes: {reason}"))
                }
                _ => {}
            }
        }

        let places = step.places.iter().flat_map(|change| &change.place);
        self.agents.extend(places.map(|place| place.agent.clone()));
        for launch in &step.launches {
            self.agents.insert(launch.agent.clone());
            let trace = self.traces.entry(launch.service.clone()).or_default();
            if trace.failure.is_none() {
                trace.starts += 1;
                self.lines.push(format!(
                    "start {}.{} on {}",
                    launch.service,
                    launch.slot.shown_number(),
                    state.host_of(&launch.agent)
                ));
            }
        }

        for task in step.kills.iter().filter(|task| stack.instance(task).is_none()) {
            let name = stack.parse_task_id(task).map_or(task.as_str(), |(name, ..)| name);
            let trace = self.traces.entry(name.to_owned()).or_default();
            trace.stops += 1;
            if state.task(&stack.framework, task).is_some_and(unknown::has_data) {
                trace.unknown_writers += 1;
            }
            self.lines.push(format!("stop {task}, because the masters have no record of it"));
        }

        self.lines.truncate(LINES_MAX);
    }
}

fn compare(before: Option<&Stack>, after: &Stack, name: &str) -> (Change, Vec<String>) {
    if after.is_removing_service(name) {
        return (Change::Removed, Vec::new());
    }
    let Some(new) = after.target_spec(name) else { return (Change::Unchanged, Vec::new()) };
    let Some((before, old)) = before.and_then(|before| Some((before, before.target_spec(name)?))) else {
        return (Change::Added, Vec::new());
    };

    let mut lines = differences(old, new);
    let old_replicas = before.services[name].replicas;
    let new_replicas = after.services[name].replicas;
    if old_replicas != new_replicas {
        lines.push(format!("replicas {old_replicas} -> {new_replicas}"));
    }
    (if lines.is_empty() { Change::Unchanged } else { Change::Changed }, lines)
}

/// Describes the slots that still wait at the end of the simulation, the most severe reason first.
fn obstacles(simulation: &Simulation, stack: &str, name: &str) -> Option<Vec<String>> {
    let state = &simulation.state;
    let stack = state.stack(stack)?;
    let service = stack.services.get(name)?;

    let mut waiting = BTreeMap::<u8, Vec<SlotId>>::new();
    for (id, slot) in &service.slots {
        if let Some((reason, _)) = slot.wait {
            waiting.entry(reason.severity()).or_default().push(*id);
        }
    }

    let mut lines = Vec::new();
    for slots in waiting.values().rev() {
        if let Some(text) = explain(state, &simulation.conditions, stack, name, slots[0]) {
            lines.push(format!("{} of {} slots: {text}", slots.len(), service.slots.len()));
        }
    }

    // A run waits for such an instance, and a global service has no slot for it.
    let lost = service
        .instances
        .values()
        .filter(|instance| {
            !instance.is_reachable
                && !instance.is_given_up()
                && (instance.slot.run > 0) == service.slots.contains_key(&instance.slot)
        })
        .count();
    if lost > 0 {
        lines.push(format!("instances on unreachable agents without a replacement: {lost}"));
    }
    Some(lines)
}

/// Describes the pace of the update, and the next run.
fn rollout_notes(simulation: &Simulation, spec: &ServiceSpec, trace: &ServiceTrace) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(least_ready) = trace.least_ready {
        let pace = match spec.update.parallelism {
            _ if trace.replaced == 1 => String::new(),
            1 => " one by one".to_owned(),
            slots => format!(" {} at a time", slots.min(trace.replaced)),
        };
        let order = if stop_first_reason(spec, trace).is_some() { "stop first" } else { "start first" };
        let effect = match least_ready {
            0 => "the service is down meanwhile".to_owned(),
            1 => "at least 1 stays ready".to_owned(),
            ready => format!("at least {ready} stay ready"),
        };
        notes.push(format!("{} replaced{pace}, {order}; {effect}", trace.replaced));
    }
    if trace.unknown_writers > 1 {
        notes.push(format!(
            "{} instances that the backup lacks stop at once, before their successors start",
            trace.unknown_writers
        ));
    }

    if let Some((_, time)) = next_run(spec, simulation.wall) {
        notes.push(format!("next run at {time}"));
    }
    notes
}

/// Warns if a service is down while its agent pulls the new image.
fn late_pull(old: Option<&ServiceSpec>, new: &ServiceSpec, trace: &ServiceTrace) -> Option<String> {
    let is_late = trace.has_stopped_first
        && pull::has_new_image(&old?.template, &new.template)
        && !pull::can_pull_early(&new.template);
    if !is_late {
        return None;
    }

    Some(
        "an instance stops before the new image is pulled, because a fetched file may have the registry's login; without \
         `x-mesarch.fetch`, the pull comes first"
            .to_owned(),
    )
}

/// Adds each new note of [`user_in_container`] only to the first service to which it applies, because these
/// notes are long.
fn add_notes_about_users(
    simulation: &Simulation,
    before: Option<&Stack>,
    stack: &Stack,
    services: &mut [ServicePlan],
) {
    let mut by_note = BTreeMap::<String, Vec<&mut ServicePlan>>::new();
    for service in services {
        let Some(note) = user_in_container(simulation, stack, &service.name) else { continue };
        let known = before.and_then(|before| user_in_container(simulation, before, &service.name));
        if known.as_ref() == Some(&note) {
            service.details.push(note);
        } else {
            by_note.entry(note).or_default().push(service);
        }
    }

    for (note, mut affected) in by_note {
        let others = first_few(affected.iter().skip(1).map(|service| &service.name));
        affected[0].notes.push(if others.is_empty() { note } else { format!("{note} (also for {others})") });
    }
}

/// Names the agents on which a Docker container does not run as its image expects.
fn user_in_container(simulation: &Simulation, stack: &Stack, name: &str) -> Option<String> {
    let spec = stack.target_spec(name)?;
    let task = template_task(&spec.template);
    let is_docker = task.container.as_ref().is_some_and(|container| container.docker.is_some());
    if !is_docker || spec.template.needs_user_namespace {
        return None;
    }

    let is_confined = is_confined(&task);
    if !is_confined && spec.template.user_namespace == UserNamespace::Remapped {
        return None;
    }

    let unsuited = simulation.state.agents().filter(|agent| {
        let conditions = simulation.conditions.get(agent.id.as_str()).copied().unwrap_or_default();
        !conditions.contains(AgentCondition::NoEngine)
            && conditions.contains(AgentCondition::RemapsUsers) != is_confined
    });
    let hosts = first_few(unsuited.map(|agent| &agent.spec.hostname));
    if hosts.is_empty() {
        return None;
    }

    Some(if is_confined {
        format!(
            "on {hosts} it runs as the team's Unix user, which fails with images that start as root; an administrator sets \
             \"userns-remap\": \"default\" in /etc/docker/daemon.json there, as in the installation guide; {REMAPPING_HIDES}"
        )
    } else {
        let namespaces = UserNamespaces { state: &simulation.state, stack: &stack.name, role: &stack.role };
        let reason = namespaces.reason_for_host(name, &spec.template);
        format!(
            "on {hosts} Docker remaps users, but {reason} needs those of the host, so only root can write to the files of its \
             image and to its new volumes; if the image has another user, set `user: root`, or do without that"
        )
    })
}

/// Says where each volume of a service is, or will be at the `end` of the simulation.
fn data_notes(start: &Simulation, end: &State, stack: &Stack, name: &str, spec: &ServiceSpec) -> Vec<String> {
    let needs_anonymous = data::needs_anonymous_volumes(end, stack, name, spec, 1);
    let seeded = mounts::seeded(&spec.template);

    let mut notes = Vec::new();
    for (id, usage) in data::located_volumes(end, stack, name, spec, needs_anonymous) {
        let before = start.state.volume(&id).map(|volume| &volume.location);
        let mut findings = start.survey.findings.get(&id).into_iter().flat_map(BTreeMap::values);
        let is_new = before.is_none() && !findings.any(|finding| finding.has_data);
        let note = match end.volume(&id).map(|volume| volume.location.agent().map(|agent| end.host_of(agent)))
        {
            Some(Some(host)) if is_new && seeded.iter().any(|name| name == id.as_str()) => {
                format!("its data {id} starts as a copy of its folder, probably on {host}")
            }
            Some(Some(host)) if is_new => format!("its data {id} starts empty, probably on {host}"),
            Some(Some(host)) => format!("its data {id} is on {host}"),
            Some(None) => format!("its data {id} is shared"),
            None if id.kind() == VolumeKind::Slot || usage == VolumeUse::Ephemeral => continue,
            None => format!("its data {id} has no agent yet"),
        };

        let silent =
            first_few(start.survey.unanswered(&id).into_iter().map(|agent| start.state.host_of(agent)));
        let is_certain =
            silent.is_empty() || matches!(before, Some(Location::Local(_) | Location::Shared(_)));
        notes.push(if is_certain {
            note
        } else {
            format!("{note}; no answer from {silent}, which may have it")
        });
    }
    notes
}

/// Returns `None` if no instance is replaced, or if the successors start first.
fn stop_first_reason(spec: &ServiceSpec, trace: &ServiceTrace) -> Option<&'static str> {
    if trace.replaced == 0 {
        return None;
    }

    let others_start_first = trace.replaced > 1 && !spec.is_global && !spec.is_always_stop_first();
    if trace.keeps_anonymous_volumes && others_start_first {
        Some("of its anonymous volumes, but only in the first slot")
    } else if spec.template.writes_data || trace.keeps_anonymous_volumes {
        Some("of its volumes")
    } else if spec.update.stop_first && stops_first_by_default(spec.is_global, spec.replicas, &spec.template)
    {
        Some("it is a single instance with no ports or a fixed one; `order: start-first` changes that")
    } else if spec.update.stop_first {
        Some("its `order` is `stop-first`")
    } else if !trace.has_stopped_first {
        None
    } else if spec.template.ports.iter().any(|port| port.host.is_some()) {
        Some("no spare agent has its host ports")
    } else {
        Some("`max_replicas_per_node` leaves no spare agent")
    }
}
