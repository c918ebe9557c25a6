//! Predicts the effect of a change by running the scheduler on a [`Simulation`]. The time of day stands still, so no schedule
//! comes due.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::cluster::{ServicePlan, StackPlan, service_plan::Change};
use mesarch_state::{
    State,
    command::{ServiceAction, StepStack},
    model::stack::{RunState, Service, ServiceSpec, Stack, StopReason, WaitReason},
};

use crate::{Simulation, diff::differences, is_memory_limited, next_run, template_task};

/// Limits the time of a plan. Each decision counts as the number of the stack's slots and of the agents, plus [`STEP_WORK`].
const WORK_MAX: usize = 500_000;
const STEP_WORK: usize = 100;
/// Launches count by the size of their templates.
const BYTES_PER_WORK: usize = 32;
/// Maximum number of starts and stops that a plan lists.
const LINES_MAX: usize = 200;

/// The course of one service in the simulation.
#[derive(Default)]
struct Course {
    starts: u32,
    stops: u32,
    replaced: u32,
    /// True if an instance was retired before its successor started.
    has_stopped_first: bool,
    least_ready: Option<usize>,
    /// The reason why the rollout or the run would fail. The plan leaves out what follows.
    failure: Option<String>,
}

#[derive(Default)]
struct Recorder {
    courses: BTreeMap<String, Course>,
    lines: Vec<String>,
}

/// Returns what the stack `name` does if every new instance works. `simulation` has the change, and `before` lacks it.
pub fn plan(before: Option<&Stack>, mut simulation: Simulation, name: &str) -> StackPlan {
    let Some(changed) = simulation.state.stack(name).cloned() else { return StackPlan::default() };
    let start = simulation.clone();
    let mut recorder = Recorder::default();
    let is_complete = recorder.simulate(&mut simulation, name);
    let names: BTreeSet<_> = changed.services.keys().chain(recorder.courses.keys()).cloned().collect();
    let describe = |service: &String| {
        let course = recorder.courses.remove(service).unwrap_or_default();
        let (change, differences) = compare(before, &changed, service);
        let at_end = simulation
            .state
            .stack(name)
            .and_then(|stack| stack.services.get(service))
            .filter(|_| is_complete);
        let obstacles = course
            .failure
            .clone()
            .map_or_else(|| at_end.map(|end| obstacles(end)).unwrap_or_default(), |failure| vec![failure]);
        if change == Change::Unchanged && course.starts + course.stops == 0 && obstacles.is_empty() {
            return None;
        }
        let notes =
            target(&changed, service).map(|spec| notes(&start, &changed, spec, &course)).unwrap_or_default();
        Some(ServicePlan {
            name: service.clone(),
            change: change.into(),
            differences,
            notes,
            obstacles,
            starts: course.starts,
            stops: course.stops,
        })
    };
    StackPlan { services: names.iter().filter_map(describe).collect(), steps: recorder.lines, is_complete }
}

impl Recorder {
    /// Returns false if the stack has not settled within the limit.
    fn simulate(&mut self, simulation: &mut Simulation, name: &str) -> bool {
        let mut work = 0;
        while work < WORK_MAX {
            let Some(stack) = simulation.state.stack(name).cloned() else { return true };
            let (decision, has_changed) = simulation.step(name);
            decision.step.iter().for_each(|step| self.record(&simulation.state, &stack, step));
            let slots: usize = stack.services.values().map(|service| service.slots.len()).sum();
            work += STEP_WORK
                + slots
                + simulation.state.counts().agents * (1 + decision.wanted.len() / STEP_WORK);
            let launched = decision
                .step
                .iter()
                .flat_map(|step| &step.launches)
                .filter_map(|launch| stack.spec(&launch.service, launch.revision));
            work += launched.map(|spec| spec.template.task.len() / BYTES_PER_WORK).sum::<usize>();
            if !has_changed && !simulation.run_programs(name) {
                let Some(timer) = decision.timer else { return true };
                simulation.now = timer;
            }
        }
        false
    }

    /// `stack` is from before the step.
    fn record(&mut self, state: &State, stack: &Stack, step: &StepStack) {
        for (name, action) in &step.actions {
            let (course, service) = (self.courses.entry(name.clone()).or_default(), &stack.services[name]);
            match action {
                _ if course.failure.is_some() => {}
                ServiceAction::Retire(task, reason) => {
                    let instance = &service.instances[task];
                    course.stops += 1;
                    if *reason == StopReason::Outdated {
                        let ready = state
                            .stack(&stack.name)
                            .and_then(|after| after.services.get(name))
                            .map(|after| after.ready());
                        let is_alone =
                            service.instances.values().filter(|other| other.slot == instance.slot).count()
                                == 1;
                        course.replaced += 1;
                        course.has_stopped_first |= is_alone && instance.is_ready();
                        course.least_ready = course.least_ready.into_iter().chain(ready).min();
                    }
                    self.lines.push(format!(
                        "stop {name}.{} on {}, because {reason}",
                        instance.slot.number,
                        state.host_of(&instance.agent)
                    ));
                }
                ServiceAction::RollBack(reason)
                | ServiceAction::FailRollout(reason)
                | ServiceAction::CancelRollout(reason)
                | ServiceAction::EndRun(_, RunState::Failed, reason) => {
                    course.failure = Some(format!("would fail: {reason}"))
                }
                _ => {}
            }
        }
        for launch in &step.launches {
            let course = self.courses.entry(launch.service.clone()).or_default();
            if course.failure.is_none() {
                course.starts += 1;
                self.lines.push(format!(
                    "start {}.{} on {}",
                    launch.service,
                    launch.slot.number,
                    state.host_of(&launch.agent)
                ));
            }
        }
        for task in step.kills.iter().filter(|task| stack.instance(task).is_none()) {
            let name = stack.parse_task_id(task).map_or(task.as_str(), |(name, ..)| name);
            self.courses.entry(name.to_owned()).or_default().stops += 1;
            self.lines.push(format!("stop {task}, because the definition does not have its service"));
        }
        self.lines.truncate(LINES_MAX);
    }
}

/// The definition that a service has or is about to get.
fn target<'a>(stack: &'a Stack, name: &str) -> Option<&'a ServiceSpec> {
    let service = stack.services.get(name).filter(|_| !stack.is_removing_service(name))?;
    stack.spec(name, service.next.or(service.revision)?).map(|spec| &**spec)
}

fn compare(before: Option<&Stack>, after: &Stack, name: &str) -> (Change, Vec<String>) {
    if after.is_removing_service(name) {
        return (Change::Removed, Vec::new());
    }
    let Some(new) = target(after, name) else { return (Change::Unchanged, Vec::new()) };
    let Some((before, old)) = before.and_then(|before| Some((before, target(before, name)?))) else {
        return (Change::Added, Vec::new());
    };
    let mut lines = differences(old, new);
    let [old_replicas, new_replicas] = [before, after].map(|stack| stack.services[name].replicas);
    lines
        .extend((old_replicas != new_replicas).then(|| format!("replicas {old_replicas} -> {new_replicas}")));
    (if lines.is_empty() { Change::Unchanged } else { Change::Changed }, lines)
}

fn obstacles(service: &Service) -> Vec<String> {
    let reasons = || service.slots.values().filter_map(|slot| slot.wait).map(|(reason, _)| reason);
    let describe = |reason: WaitReason| {
        format!(
            "{} of {} slots: {reason}",
            reasons().filter(|other| *other == reason).count(),
            service.slots.len()
        )
    };
    // A run waits for such an instance, and a global service has no slot for it.
    let lost = service
        .instances
        .values()
        .filter(|instance| {
            !instance.is_reachable && (instance.slot.run > 0) == service.slots.contains_key(&instance.slot)
        })
        .count();
    let lost = (lost > 0).then(|| format!("instances on unreachable agents without a replacement: {lost}"));
    reasons().collect::<BTreeSet<_>>().into_iter().rev().map(describe).chain(lost).collect()
}

fn notes(simulation: &Simulation, stack: &Stack, spec: &ServiceSpec, course: &Course) -> Vec<String> {
    let (state, template, mut notes) = (&simulation.state, &spec.template, Vec::new());
    if let Some(least_ready) = course.least_ready {
        let pace = match spec.update.parallelism {
            1 => "one by one".to_owned(),
            slots => format!("{} at a time", slots.min(course.replaced)),
        };
        notes.push(format!(
            "{} replaced {pace}, {}; at least {least_ready} stay ready",
            course.replaced,
            order(spec, course)
        ));
    }
    notes.extend(competition(state, stack).filter(|_| course.has_stopped_first).map(str::to_owned));
    for volume in template.volumes.iter().filter(|_| !spec.is_global) {
        let host = state
            .volume_pin(volume)
            .map_or("the agent of its first instance", |pin| state.host_of(&pin.agent));
        notes.push(format!("pinned to {host} by volume {volume}"));
    }
    let reserved = template.resources.get("mem");
    let has_higher_limit =
        template_task(template).limits.get("mem").is_some_and(|limit| limit.value > reserved.to_f64());
    if has_higher_limit && is_memory_limited(state, &stack.role) {
        notes.push(format!(
            "memory is limited to the reservation of {reserved} MB, because the quota limits memory"
        ));
    }
    notes.extend(next_run(spec, simulation.wall).map(|(_, time)| format!("next run at {time}")));
    notes
}

/// Warns if another stack waits for something that the instances of this one release.
fn competition(state: &State, stack: &Stack) -> Option<&'static str> {
    let unreserved = state
        .tasks_of(&stack.framework)
        .filter(|task| task.spec.resources.unreserved().size_of("cpus").0 > 0);
    let agents: BTreeSet<_> = unreserved.map(|task| &task.agent).collect();
    let sizes =
        Vec::from_iter(agents.into_iter().filter_map(|id| Some(state.agent(id)?.total().quantities())));
    let warning = |other: &Stack, name: &str, service: &Service| {
        let waits_for =
            |reason| service.slots.values().any(|slot| slot.wait.is_some_and(|(own, _)| own == reason));
        let needed = &other.current_spec(name)?.template.resources;
        if waits_for(WaitReason::Quota)
            && other.role.top_level() == stack.role.top_level()
            && !sizes.is_empty()
        {
            Some("another stack of the team waits for quota, and may get that of a stopped instance")
        } else if waits_for(WaitReason::Resources) && sizes.iter().any(|size| size.contains(needed)) {
            Some(
                "another stack waits for resources, and may get those of a stopped instance; `mesarch reserve` keeps them from other roles",
            )
        } else {
            None
        }
    };
    let mut others = state.stacks().filter(|other| other.name != stack.name);
    others.find_map(|other| other.services.iter().find_map(|(name, service)| warning(other, name, service)))
}

fn order(spec: &ServiceSpec, course: &Course) -> &'static str {
    if spec.update.stop_first {
        "stop first"
    } else if spec.template.writes_outside {
        "stop first because of its volumes"
    } else if !course.has_stopped_first {
        "start first"
    } else if spec.template.ports.iter().any(|port| port.host.is_some()) {
        "stop first because no spare agent has its host ports"
    } else {
        "stop first because `max_replicas_per_node` leaves no spare agent"
    }
}
