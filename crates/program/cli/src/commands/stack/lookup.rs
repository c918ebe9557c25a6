//! Finds stacks, services and instances.

use std::fmt;

use anyhow::{Context, Result, bail};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{ErrorCode, Kind, ListRequest, Stack, StackService, Task};
use mesarch_types::RUN_LABEL;
use mesarch_types::suggestion::closest;
use mesarch_types::text::{first_few, split_instance_id, split_slot};

use crate::admin_request::Target;
use crate::exit_status::{code, usage};
use crate::model;

/// A stack, one of its services, or one slot of that service.
pub(crate) struct Scope {
    pub(crate) stack: Stack,
    pub(crate) service: Option<String>,
    slot: Option<u32>,
}

impl Scope {
    /// Finds a stack, or else any name of a service.
    pub(crate) async fn of_stack_or_service(operator: &Operator, name: &str) -> Result<Self> {
        if name.contains('/') || means_service(&all_stacks(operator).await?, name) {
            return Self::of_service(operator, name).await;
        }
        Ok(Self { stack: model::stack(operator, name).await?, service: None, slot: None })
    }

    /// Finds any name of a service, with or without `.SLOT`. The tasks of a removed service keep its full
    /// name.
    pub(crate) async fn of_service(operator: &Operator, name: &str) -> Result<Self> {
        let Some((stack, name)) = name.split_once('/') else {
            let stacks = all_stacks(operator).await?;
            let (name, slot) = split_slot(name, |whole| is_service(&stacks, whole));
            let (stack, found) = service(operator, name).await?;
            return Ok(Self { stack, service: Some(found.name), slot });
        };

        let stack = model::stack(operator, stack).await?;
        let (name, slot) = split_slot(name, |whole| service_of(&stack, whole).is_ok());
        let scope = Self { stack, service: Some(name.to_owned()), slot };
        if let Err(unknown) = service_of(&scope.stack, name).map(drop)
            && scope.tasks(operator).await?.is_empty()
        {
            return Err(unknown);
        }
        Ok(scope)
    }

    /// Lists the live and ended instances, oldest first.
    pub(crate) async fn tasks(&self, operator: &Operator) -> Result<Vec<Task>> {
        let request = ListRequest {
            kind: Kind::Task.into(),
            all: true,
            framework: Some(self.stack.framework_id.clone()),
            search: if self.service.is_some() { self.to_string() } else { String::new() },
            ..ListRequest::default()
        };
        Ok(operator.list_all(&request).await?.tasks)
    }

    pub(super) fn includes(&self, task_id: &str) -> bool {
        parse_task_id(&self.stack.name, task_id).is_some_and(|(service, slot)| {
            self.service.as_ref().is_none_or(|own| own == service) && self.slot.is_none_or(|own| own == slot)
        })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.stack.name)?;
        if let Some(service) = &self.service {
            write!(f, "/{service}")?;
        }
        if let Some(slot) = self.slot {
            write!(f, ".{slot}")?;
        }
        Ok(())
    }
}

/// The number of the newest revision.
pub(crate) fn revision(stack: &Stack) -> u32 {
    stack.revision.as_ref().map_or(0, |revision| revision.number)
}

/// The name of a stack with its owner.
pub(super) fn label(Stack { name, role, .. }: &Stack) -> String {
    if role == "*" { name.clone() } else { format!("{name} (role {role})") }
}

/// The user who has made the newest revision; empty without security.
pub(crate) fn author(stack: &Stack) -> &str {
    stack.revision.as_ref().map_or("", |revision| &revision.author)
}

/// Returns true if the caller is this owner. Without security, the caller owns everything.
pub(crate) fn is_caller(operator: &Operator, owner: Option<&str>) -> bool {
    let caller = match operator.access().credential() {
        Some(credential) => Some(credential.user()),
        // The masters record this name for a holder of their keys, who does not own the runs of users.
        None if operator.access().uses_tls() => Some("(master)"),
        None => None,
    };
    owner.zip(caller).is_none_or(|(owner, caller)| owner == caller)
}

pub(crate) fn is_own_detached_run(operator: &Operator, stack: &Stack) -> bool {
    stack.is_run && is_caller(operator, Some(author(stack)).filter(|author| !author.is_empty()))
}

/// Returns true for the stack of a `mesarch run --detach` that has ended.
pub(crate) fn is_ended_run(stack: &Stack) -> bool {
    stack.is_run && stack.services.iter().all(|job| job.runs.last().is_some_and(|run| run.end_time.is_some()))
}

/// Returns true for a global service that has no slots.
pub(super) fn lacks_agents(service: &StackService) -> bool {
    service.is_global
        && !service.is_job
        && !service.is_stopped
        && service.desired == 0
        && service.slots.is_empty()
}

/// Lists all stacks, without their slots, events and revisions.
pub(crate) async fn all_stacks(operator: &Operator) -> Result<Vec<Stack>> {
    let request = ListRequest { kind: Kind::Stack.into(), all: true, ..ListRequest::default() };
    Ok(operator.list_all(&request).await?.stacks)
}

/// Lists all stacks except ended runs, for a remark. Returns none after an error, because the command works
/// without the remark.
pub(crate) async fn live_stacks(target: &Target) -> Vec<Stack> {
    let mut stacks = async { all_stacks(&target.operator()?).await }.await.unwrap_or_default();
    stacks.retain(|stack| !is_ended_run(stack));
    stacks
}

pub(crate) fn service_of<'a>(stack: &'a Stack, name: &str) -> Result<&'a StackService> {
    stack.services.iter().find(|service| service.name == name).with_context(|| {
        let names = first_few(stack.services.iter().map(|service| &service.name));
        format!("the stack {} has no service or job {name:?}; it has {names}", stack.name)
    })
}

/// Finds `STACK/SERVICE`, `STACK_SERVICE` as in the names of tasks, or a `SERVICE` that only one stack has.
pub(crate) async fn service(operator: &Operator, name: &str) -> Result<(Stack, StackService)> {
    let (stack, name) = match name.split_once('/') {
        Some((stack, service)) => (stack.to_owned(), service),
        None => {
            let stacks = all_stacks(operator).await?;
            match split_task_prefix(&stacks, name) {
                Some(parts) => parts,
                None => (only_stack_with(stacks, name)?, name),
            }
        }
    };

    let stack = model::stack(operator, &stack).await?;
    let service = service_of(&stack, name)?.clone();
    Ok((stack, service))
}

/// The name under which [`job`] finds a job.
pub(super) fn job_label(stack: &Stack, job: &str) -> String {
    if stack.is_run { stack.name.clone() } else { format!("{}/{job}", stack.name) }
}

/// Finds a job like a service. A job of `mesarch run` has the name of its stack, and that of its tasks.
pub(crate) async fn job(operator: &Operator, name: &str) -> Result<(Stack, StackService)> {
    if let Some(stack) = stack_of_run(operator, name).await? {
        let job = model::first(stack.services.clone())?;
        return Ok((stack, job));
    }

    let (stack, job) = service(operator, name).await?;
    if !job.is_job {
        return Err(usage(format!("{name} is a service, not a job; see `mesarch service --help`")));
    }
    Ok((stack, job))
}

/// Finds the stack of a `mesarch run` by its own name, or else by `--name`.
async fn stack_of_run(operator: &Operator, name: &str) -> Result<Option<Stack>> {
    if name.contains('/') {
        return Ok(None);
    }

    // A script may await thousands of jobs by their printed names, so these need no list of all stacks.
    match model::stack(operator, name).await {
        Ok(stack) if stack.is_run && stack.name == name => return Ok(Some(stack)),
        Err(error) if code(&error) != Some(ErrorCode::NotFound) => return Err(error),
        _ => {}
    }

    let stacks = all_stacks(operator).await?;
    match run_named(&stacks, name, |stack| is_own_detached_run(operator, stack))? {
        Some(stack) => model::stack(operator, &stack.name).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the caller's run with this `--name`: the active one, or else the newest. The default of `--name`
/// is the program, so the runs of different users often have the same name.
fn run_named<'a>(
    stacks: &'a [Stack],
    name: &str,
    is_own: impl Fn(&Stack) -> bool,
) -> Result<Option<&'a Stack>> {
    let has_name = |job: &StackService| job.labels.get(RUN_LABEL).is_some_and(|label| label == name);
    let (own, foreign): (Vec<&Stack>, Vec<&Stack>) = stacks
        .iter()
        .filter(|stack| stack.is_run && stack.services.iter().any(has_name))
        .partition(|stack| is_own(stack));
    let deployed: Vec<&Stack> = stacks
        .iter()
        .filter(|stack| !stack.is_run && service_of(stack, name).is_ok_and(|found| found.is_job))
        .collect();

    if own.is_empty() {
        if deployed.is_empty() && !foreign.is_empty() {
            let names = first_few(foreign.iter().map(|stack| format!("{} of {}", stack.name, author(stack))));
            return Err(usage(format!("only other users have a job {name:?}; use its full name: {names}")));
        }
        return Ok(None);
    }

    let (ended, mut candidates): (Vec<&Stack>, Vec<&Stack>) =
        own.into_iter().partition(|stack| is_ended_run(stack));
    if candidates.is_empty() {
        let submitted = |stack: &Stack| stack.revision.as_ref().map_or(0.0, |revision| revision.time);
        candidates
            .extend(ended.into_iter().max_by(|left, right| submitted(left).total_cmp(&submitted(right))));
    }
    candidates.extend(deployed);

    if candidates.len() > 1 {
        let names = first_few(candidates.iter().map(|stack| job_label(stack, name)));
        return Err(usage(format!("{} jobs have the name {name:?}; use one of {names}", candidates.len())));
    }
    Ok(candidates.pop())
}

/// Returns true if `SERVICE` or `STACK_SERVICE` exists.
fn is_service(stacks: &[Stack], name: &str) -> bool {
    stacks.iter().any(|stack| service_of(stack, name).is_ok()) || split_task_prefix(stacks, name).is_some()
}

/// Returns true for the name of a service, with or without `.SLOT`, unless a stack has this name.
fn means_service(stacks: &[Stack], name: &str) -> bool {
    let (name, _) = split_slot(name, |whole| is_service(stacks, whole));
    is_service(stacks, name) && stacks.iter().all(|stack| stack.name != name)
}

/// Splits `STACK_SERVICE`, unless a service has this whole name.
fn split_task_prefix<'a>(stacks: &[Stack], name: &'a str) -> Option<(String, &'a str)> {
    if stacks.iter().any(|stack| service_of(stack, name).is_ok()) {
        return None;
    }

    stacks.iter().filter(|stack| !stack.is_run).find_map(|stack| {
        let service = name.strip_prefix(&stack.name)?.strip_prefix('_')?;
        if service_of(stack, service).is_ok() { Some((stack.name.clone(), service)) } else { None }
    })
}

fn only_stack_with(mut stacks: Vec<Stack>, service: &str) -> Result<String> {
    stacks.retain(|stack| !stack.is_run);
    let names = stacks.iter().flat_map(|stack| &stack.services).map(|known| &*known.name);
    let advice = match closest(service, names) {
        Some(similar) => format!("did you mean {similar:?}?"),
        None => "`mesarch stack list` shows their names".to_owned(),
    };

    stacks.retain(|stack| service_of(stack, service).is_ok());
    match &stacks[..] {
        [] => bail!("no stack has a service or job {service:?}; {advice}"),
        [stack] => Ok(stack.name.clone()),
        _ => {
            let names = first_few(stacks.iter().map(|stack| format!("{}/{service}", stack.name)));
            Err(usage(format!("{} stacks have {service:?}; use one of {names}", stacks.len())))
        }
    }
}

/// Splits the id `STACK_SERVICE.SLOT.SUFFIX` of an instance into the service and the slot.
pub(crate) fn service_and_slot(task: &Task) -> Option<(&str, u32)> {
    parse_task_id(&task.framework_name, &task.id)
}

/// Returns true if `name` is one of the names of the service to which a task belongs.
pub(crate) fn is_instance_of(task: &Task, name: &str) -> bool {
    let without_stack =
        name.strip_prefix(&task.framework_name).and_then(|rest| rest.strip_prefix(['/', '_']));
    service_and_slot(task).is_some_and(|(service, _)| name == service || without_stack == Some(service))
}

fn parse_task_id<'a>(stack: &str, id: &'a str) -> Option<(&'a str, u32)> {
    let (service, slot, _) = split_instance_id(id.strip_prefix(stack)?.strip_prefix('_')?)?;
    Some((service, slot))
}

/// Says why the instances among the live tasks of an agent have not left it yet.
pub(crate) async fn reasons_to_stay(operator: &Operator, tasks: &[Task]) -> Vec<String> {
    /// Maximum number of services that are examined. Each takes a request.
    const SERVICES_MAX: usize = 10;
    let services: std::collections::BTreeSet<_> = tasks
        .iter()
        .filter_map(|task| service_and_slot(task).map(|(service, _)| (&task.framework_name, service)))
        .collect();

    let mut reasons = Vec::new();
    for (stack, service) in services.into_iter().take(SERVICES_MAX) {
        let Ok(stack) = model::stack(operator, stack).await else { continue };
        if let Ok(found) = service_of(&stack, service)
            && let Some(reason) = reason_to_stay(&stack, found, tasks)
        {
            reasons.push(format!("{}/{service} {reason}", stack.name));
        }
    }
    reasons
}

fn reason_to_stay(stack: &Stack, service: &StackService, tasks: &[Task]) -> Option<String> {
    use mesarch_proto::cluster::{
        stack::State::Paused,
        stack_slot::State::{Ready, Stopping, Waiting},
    };

    let mut stopping = service.slots.iter().filter(|slot| slot.state() == Stopping);
    if let Some(slot) = stopping.find(|slot| tasks.iter().any(|task| task.id == slot.task_id)) {
        return Some(format!("is stopping: {}", slot.reason));
    }
    if stack.state() == Paused {
        return Some("cannot move: its stack is paused".to_owned());
    }
    if service.is_job {
        return Some("is a job, and may finish until the deadline".to_owned());
    }

    let mut explained = service.slots.iter().filter(|slot| !slot.reason.is_empty());
    let waiting = explained
        .clone()
        .find(|slot| slot.state() == Waiting)
        .or_else(|| explained.find(|slot| slot.state() == Ready))?;
    Some(format!("cannot move yet: {}", waiting.reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_without_its_stack_must_be_unique() {
        let stacks = [("shop", "web"), ("blog", "web"), ("data", "db")].map(|(name, service)| Stack {
            name: name.into(),
            services: vec![StackService { name: service.into(), ..Default::default() }],
            ..Stack::default()
        });
        let find = |name| only_stack_with(stacks.to_vec(), name).unwrap_or_else(|error| error.to_string());
        assert_eq!(find("db"), "data");
        assert!(find("wbe").ends_with(r#"did you mean "web"?"#));
        assert!(find("web").ends_with("shop/web, blog/web") && find("x").starts_with("no stack"));
        assert!(service_of(&stacks[0], "db").unwrap_err().to_string().ends_with("it has web"));
        assert_eq!(split_task_prefix(&stacks, "blog_web"), Some(("blog".to_owned(), "web")));
        assert_eq!(split_task_prefix(&stacks, "blog_db"), None);
        let meanings = ["db", "blog_web", "shop", "shpo"].map(|name| means_service(&stacks, name));
        assert_eq!(meanings, [true, true, false, false]);
    }

    #[test]
    fn the_name_of_a_run_means_the_callers_active_one_or_else_the_newest() {
        use mesarch_proto::cluster::{StackRevision, StackRun};
        let stacks =
            [(2.0, Some(5.0)), (1.0, Some(5.0)), (0.0, None), (3.0, None)].map(|(time, end_time)| Stack {
                name: format!("run-{time}"),
                is_run: true,
                revision: Some(StackRevision { time, ..Default::default() }),
                services: vec![StackService {
                    labels: [(RUN_LABEL.to_owned(), "sweep".to_owned())].into(),
                    runs: vec![StackRun { end_time, ..Default::default() }],
                    ..Default::default()
                }],
                ..Stack::default()
            });
        let find =
            |stacks: &[Stack], foreign: &str| match run_named(stacks, "sweep", |stack| stack.name != foreign)
            {
                Ok(found) => found.map(|stack| stack.name.clone()).unwrap_or_default(),
                Err(error) => error.to_string(),
            };
        assert_eq!(find(&stacks[..2], ""), "run-2");
        assert_eq!(find(&stacks[..3], ""), "run-0");
        assert!(find(&stacks, "").ends_with("use one of run-0, run-3"));

        assert_eq!(find(&stacks[..3], "run-0"), "run-2");
        assert_eq!(find(&stacks, "run-0"), "run-3");
        assert!(find(&stacks[3..], "run-3").starts_with("only other users"));

        let job = StackService { name: "sweep".into(), is_job: true, ..Default::default() };
        let both =
            [stacks[3].clone(), Stack { name: "shop".into(), services: vec![job], ..Stack::default() }];
        assert!(find(&both, "").ends_with("use one of run-3, shop/sweep"));
        assert_eq!(find(&both, "run-3"), "");
    }

    #[test]
    fn a_drain_names_the_stop_of_its_own_instance() {
        use mesarch_proto::cluster::{StackSlot, stack_slot::State};
        let slots = [State::Waiting, State::Stopping].map(|state| StackSlot {
            state: state.into(),
            task_id: "a".into(),
            reason: "x".into(),
            ..Default::default()
        });
        let service = StackService { slots: slots.into(), ..Default::default() };
        let reason = |id: &str| {
            reason_to_stay(&Stack::default(), &service, &[Task { id: id.into(), ..Default::default() }])
                .unwrap()
        };
        assert_eq!(["a", "b"].map(reason), ["is stopping: x", "cannot move yet: x"]);
    }
}
