//! Follows a stack through changes of the leader, until a change has had its effect.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    ErrorCode, Freshness, Kind, NameRequest, Stack, StackService, StackSlot, stack::State, stack_event,
    stack_service::Rollout, stack_slot,
};
use mesarch_proto::stack::ChangeReply;
use mesarch_types::text::first_few;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::lookup::{job_label, label, lacks_agents, revision, service_of};
use super::progress::Progress;
use super::readiness::{WaitLimits, is_ready};
use crate::commands::status::sentence;
use crate::duration::Span;
use crate::messages::eprint;
use crate::model::{first, named, newer_than};
use crate::process::print_line;

/// Minimum time between two requests.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time without an answer of a leader after which the command fails.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// Scaling is no rollout, so the masters never fail it. The command fails after this time at the latest.
const SCALING_TIMEOUT: Span = Span(Duration::from_secs(600));
pub(crate) const UNKNOWN_STATE: &str =
    "has a state that this program does not know; use the version of the masters";

/// Returns the states of a stack, one after another.
pub(crate) struct Follower<'a> {
    operator: &'a Operator,
    name: &'a str,
    /// The log index of the change. Older states are skipped.
    min_index: u64,
    freshness: Option<Freshness>,
    /// Distinguishes the stack from a later stack with the same name.
    framework_id: Option<String>,
    next_request: Instant,
    has_warned: bool,
}

impl<'a> Follower<'a> {
    pub(crate) fn new(operator: &'a Operator, name: &'a str, min_index: u64) -> Self {
        Self {
            operator,
            name,
            min_index,
            freshness: None,
            framework_id: None,
            next_request: Instant::now(),
            has_warned: false,
        }
    }

    /// Waits up to a second for a newer state. Returns `None` if the stack was removed.
    pub(crate) async fn next(&mut self) -> Result<Option<Stack>> {
        sleep_until(self.next_request).await;
        let began = Instant::now();
        let mut has_reported = false;
        self.next_request = began + INTERVAL;

        loop {
            let request = NameRequest { freshness: self.freshness, ..named(Kind::Stack, self.name, None) };
            let reason = match self.operator.find(&request).await {
                Ok(found) if found.source.as_ref().is_some_and(|source| source.index >= self.min_index) => {
                    self.freshness = newer_than(found.source.as_ref());
                    if let Some(problem) = found.problems.iter().find(|problem| problem.is_critical)
                        && !self.has_warned
                    {
                        self.has_warned = true;
                        eprint(&format!("warning: {}", sentence(problem)));
                    }

                    let stack = first(found.stacks)?;
                    let known = self.framework_id.get_or_insert_with(|| stack.framework_id.clone());
                    if *known != stack.framework_id {
                        return Ok(None);
                    }
                    return Ok(Some(stack));
                }
                Ok(_) => "the leader has not applied the change".to_owned(),
                Err(error) if error.code() == Some(ErrorCode::NotFound) => return Ok(None),
                Err(error) if error.code().is_some_and(is_final) => {
                    return Err(error).context("cannot follow the stack");
                }
                Err(error) => error.to_string(),
            };

            if began.elapsed() > OUTAGE_MAX {
                bail!("the state of {} is unknown: {reason}", self.name);
            }
            if began.elapsed() > INTERVAL && !has_reported {
                has_reported = true;
                eprint(&format!("{reason}; trying again"));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Like [`Self::next`], but a removal is an error.
    pub(crate) async fn next_existing(&mut self) -> Result<Stack> {
        let stack = self.next().await?;
        stack.with_context(|| format!("the stack {} was removed, or you may not see it", self.name))
    }
}

/// Returns true if a repeated request would fail too.
pub(super) fn is_final(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Invalid
            | ErrorCode::Forbidden
            | ErrorCode::FailedPrecondition
            | ErrorCode::Conflict
            | ErrorCode::NotFound
            | ErrorCode::NotImplemented
            | ErrorCode::TooLarge
    )
}

/// Flags of the commands that wait for the effect of their change.
#[derive(clap::Args)]
pub(super) struct Wait {
    /// Exit as soon as the change is stored
    #[arg(long, short)]
    pub(super) detach: bool,
    /// Fail after this time. The change stays in force
    /// [default: 10m for `service scale`, `stop` and `start`, else no limit]
    #[arg(long, value_name = "TIME", conflicts_with = "detach")]
    timeout: Option<Span>,
}

impl Wait {
    /// Prints the progress of a change until the stack has reached `goal`.
    pub(super) async fn until(
        &self,
        mut follower: Follower<'_>,
        reply: &ChangeReply,
        goal: Goal<'_>,
    ) -> Result<()> {
        let name = follower.name;
        if self.detach {
            return print_line(&format!(
                "the change is stored; `mesarch stack status {name}` shows its progress"
            ));
        }

        let mut progress = Progress::new(reply.first_event);
        let mut limits = WaitLimits::default();
        let mut has_announced_wait = false;
        let waiting = async {
            loop {
                let stack = if goal == Goal::Removed {
                    follower.next().await?
                } else {
                    Some(follower.next_existing().await?)
                };
                let Some(mut stack) = stack else { return print_line(&format!("removed the stack {name}")) };
                // A stopped run fails the rollout that waits for it, but the stop itself has succeeded.
                if matches!(goal, Goal::RunsEnded { .. }) {
                    stack.events.retain(|event| event.r#type() != stack_event::Type::Progress);
                }

                progress.print(follower.operator, &stack).await?;
                if let Some(result) = goal.result(&stack, reply.revision)? {
                    return print_line(&result);
                }
                limits.check(name, goal.services(&stack)?, Instant::now())?;

                if !has_announced_wait {
                    has_announced_wait = true;
                    eprint(&format!(
                        "the change continues after Ctrl-C; `mesarch stack status {name}` shows it"
                    ));
                }
            }
        };

        let is_scaling = matches!(goal, Goal::Scaled { .. } | Goal::Stopped { .. } | Goal::Started { .. });
        let default = if is_scaling { Some(SCALING_TIMEOUT) } else { None };
        Self { timeout: self.timeout.or(default), ..*self }.limit(waiting).await
    }

    /// Applies `--timeout`.
    pub(super) async fn limit(&self, waiting: impl Future<Output = Result<()>>) -> Result<()> {
        let Some(limit) = self.timeout else { return waiting.await };
        timeout(limit.0, waiting)
            .await
            .ok()
            .with_context(|| format!("not done after {limit}; the change stays in force"))?
    }
}

/// The state for which a command waits.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Goal<'a> {
    RolledOut,
    Resumed,
    Restarted { service: &'a str },
    Scaled { service: &'a str, replicas: u32 },
    Stopped { service: &'a str },
    Started { service: &'a str },
    RunsEnded { job: &'a str, runs: &'a [u32] },
    Removed,
}

impl Goal<'_> {
    /// The services that must become ready.
    fn services(self, stack: &Stack) -> Result<&[StackService]> {
        match self {
            Self::RolledOut | Self::Resumed => Ok(stack.services.as_slice()),
            Self::Restarted { service } | Self::Scaled { service, .. } | Self::Started { service } => {
                service_of(stack, service).map(std::slice::from_ref)
            }
            Self::Stopped { .. } | Self::RunsEnded { .. } | Self::Removed => Ok(&[]),
        }
    }

    /// Returns the last line of the command, or `None` while it has to wait. Fails if the goal cannot be
    /// reached.
    fn result(self, stack: &Stack, own_revision: u32) -> Result<Option<String>> {
        match self {
            Self::Removed => Ok(None),
            Self::Restarted { service } | Self::Started { service }
                if service_of(stack, service)?.is_stopped =>
            {
                bail!("another change has stopped {service} again")
            }
            Self::RolledOut | Self::Resumed | Self::Restarted { .. } => {
                rollout_result(stack, self, own_revision)
            }
            Self::Scaled { service, replicas } => {
                check_active(stack)?;
                let service = service_of(stack, service)?;
                check_known(service)?;
                let complete =
                    service.slots.iter().filter(|slot| slot.state() == stack_slot::State::Succeeded);
                if !service.is_job && service.desired + complete.count() as u32 != replicas {
                    bail!(
                        "another change has superseded this one; see `mesarch stack status {}`",
                        stack.name
                    );
                }

                Ok(scaling_result(service, replicas))
            }
            Self::Stopped { service } => {
                let result = Self::Scaled { service, replicas: 0 }.result(stack, own_revision)?;
                Ok(result.map(|_| format!("{service}: stopped")))
            }
            Self::Started { service } => {
                let found = service_of(stack, service)?;
                // The scheduler adds the slots of a global service.
                if lacks_agents(found) {
                    return Ok(None);
                }

                let complete = found.slots.iter().filter(|slot| slot.state() == stack_slot::State::Succeeded);
                Self::Scaled { service, replicas: found.desired + complete.count() as u32 }
                    .result(stack, own_revision)
            }
            Self::RunsEnded { job, runs } => {
                let service = service_of(stack, job)?;
                check_known(service)?;
                let is_active =
                    service.runs.iter().any(|run| runs.contains(&run.number) && run.end_time.is_none());
                // The scheduler begins to stop the tasks only after their run has ended.
                let has_task =
                    service.slots.iter().any(|slot| runs.contains(&slot.run) && has_live_task(slot));
                if is_active || has_task {
                    return Ok(None);
                }
                Ok(Some(format!("{}: stopped run {}", job_label(stack, job), first_few(runs))))
            }
        }
    }
}

/// Returns true if a slot has a task that has not ended, on an agent that answers.
fn has_live_task(slot: &StackSlot) -> bool {
    use stack_slot::State::{Ready, Starting, Stopping, Unhealthy};
    matches!(slot.state(), Starting | Ready | Unhealthy | Stopping)
}

/// Fails if the stack starts no instances.
pub(crate) fn check_active(stack: &Stack) -> Result<()> {
    let Stack { name, reason, .. } = stack;
    match stack.state() {
        State::Unknown => bail!("the stack {name} {UNKNOWN_STATE}"),
        State::Paused => {
            bail!("the stack {name} is paused ({reason}); `mesarch stack resume {name}` continues")
        }
        State::Removing => bail!("the stack {name} is being removed"),
        _ => Ok(()),
    }
}

/// Fails if the rollout or a slot has a state of a newer version, which may mean a failure.
pub(super) fn check_known(service: &StackService) -> Result<()> {
    let has_unknown_slot = service.slots.iter().any(|slot| slot.state() == stack_slot::State::Unknown);
    if service.rollout() == Rollout::Unknown || has_unknown_slot {
        bail!("{} {UNKNOWN_STATE}", service.name);
    }
    Ok(())
}

fn rollout_result(stack: &Stack, goal: Goal<'_>, own_revision: u32) -> Result<Option<String>> {
    check_active(stack)?;
    if revision(stack) > own_revision {
        bail!(
            "revision {} has superseded revision {own_revision}; see `mesarch stack history {}`",
            revision(stack),
            stack.name
        );
    }

    let services = goal.services(stack)?;
    let mut failures = Vec::new();
    for service in services {
        match service.rollout() {
            Rollout::Unknown => bail!("{} {UNKNOWN_STATE}", service.name),
            Rollout::Done => {}
            Rollout::RolledBack | Rollout::Failed => {
                failures.push(format!("{} ({})", service.name, service.summary))
            }
            Rollout::Waiting | Rollout::Updating | Rollout::RollingBack | Rollout::Removing => {
                return Ok(None);
            }
        }
    }
    if goal == Goal::Resumed && services.iter().any(has_final_failure) {
        bail!(
            "the stack is not paused, but `resume` repeats no update that was rolled back, and no job that \
             has run: {}. Deploy the file to try again, or give it up with `mesarch stack rollback {}`",
            first_few(failures),
            stack.name
        );
    }
    if !failures.is_empty() {
        bail!("the rollout has failed: {}", first_few(failures));
    }

    // After a restore, or after its rollout is done, nothing else would fail such a service.
    for service in services {
        if let Some(slot) = service.slots.iter().find(|slot| slot.needs_volume) {
            bail!("{}.{} cannot start: {}", service.name, slot.slot, slot.reason);
        }
    }

    if !services.iter().all(|service| service.is_job || is_ready(service)) {
        return Ok(None);
    }

    // `stack resume` starts no stopped service.
    let stopped =
        first_few(services.iter().filter(|service| service.is_stopped).map(|service| &service.name));
    let separator = if stopped.is_empty() { "" } else { "; stopped by `mesarch service stop`: " };
    Ok(Some(format!("{}: revision {own_revision} is deployed{separator}{stopped}", label(stack))))
}

/// Returns true for a failed rollout that only a deploy repeats.
fn has_final_failure(service: &StackService) -> bool {
    service.rollout() == Rollout::RolledBack || (service.is_job && service.rollout() == Rollout::Failed)
}

fn scaling_result(service: &StackService, replicas: u32) -> Option<String> {
    use stack_slot::State::{Ready, Silent, Succeeded, Unreachable};
    if service.is_job {
        return Some(format!("{}: scaled to {replicas}", service.name));
    }
    if service.slots.iter().any(|slot| slot.is_awaited) {
        return None;
    }

    // An instance without a check is ready until it crashes, so new slots must be stable, as in a rollout.
    let has_one_revision = matches!(service.rollout(), Rollout::Done | Rollout::RolledBack);
    if service.is_degraded || (has_one_revision && service.updated < service.desired) {
        return None;
    }

    let reachable: Vec<_> = service
        .slots
        .iter()
        .map(|slot| slot.state())
        .filter(|state| !matches!(state, Silent | Unreachable))
        .collect();
    let is_done = reachable.len() == replicas as usize
        && reachable.iter().all(|state| matches!(state, Ready | Succeeded));
    // A caller who may not see tasks gets no slots.
    let is_done = is_done || service.slots.is_empty() && service.ready == replicas;
    if !is_done {
        return None;
    }

    let succeeded = match reachable.iter().filter(|state| **state == Succeeded).count() {
        0 => String::new(),
        count => format!(", {count} ended with success; `mesarch service restart` starts all again"),
    };
    Some(format!("{}: {} of {replicas} ready{succeeded}", service.name, service.ready))
}

#[cfg(test)]
mod tests {
    use mesarch_proto::cluster::StackRevision;

    use super::*;

    #[test]
    fn a_rollout_succeeds_only_if_all_services_are_done() {
        use Rollout::*;
        for (state, number, rollouts, expected) in [
            (State::Running, 7, [Done, Done], "revision 7 is deployed"),
            (State::Running, 8, [Done, Done], "superseded"),
            (State::Paused, 7, [Done, Done], "is paused"),
            (State::Removing, 7, [Done, Done], "being removed"),
            (State::Failed, 7, [Done, RolledBack], "has failed"),
            (State::Failed, 7, [Failed, Done], "has failed"),
            (State::Failed, 7, [Failed, RollingBack], "Ok(None)"),
            (State::Updating, 7, [Done, Removing], "Ok(None)"),
        ] {
            let stack = Stack {
                state: state.into(),
                revision: Some(StackRevision { number, ..Default::default() }),
                services: rollouts
                    .map(|rollout| StackService { rollout: rollout.into(), ..Default::default() })
                    .into(),
                ..Stack::default()
            };
            let result = format!("{:?}", Goal::RolledOut.result(&stack, 7));
            assert!(result.contains(expected), "{result}");
        }
    }

    #[test]
    fn scaling_waits_for_starts_and_stops() {
        use stack_slot::State::*;
        for (second, replicas, is_done) in [
            (Ready, 2, true),
            (Succeeded, 2, true),
            (Silent, 1, true),
            (Unreachable, 1, true),
            (Starting, 2, false),
            (Ready, 1, false),
            (Stopping, 1, false),
        ] {
            let slots =
                [Ready, second].map(|state| StackSlot { state: state.into(), ..Default::default() }).into();
            let result = scaling_result(&StackService { slots, ..done() }, replicas);
            assert_eq!(result.is_some(), is_done);
            assert_eq!(result.is_some_and(|text| text.contains("service restart")), second == Succeeded);
        }
    }

    #[test]
    fn scaling_waits_for_a_removed_instance_that_may_still_write() {
        for is_awaited in [false, true] {
            let state = stack_slot::State::Silent.into();
            let slots = vec![StackSlot { state, is_awaited, ..Default::default() }];
            let result = scaling_result(&StackService { slots, ..done() }, 0);
            assert_eq!(result.is_none(), is_awaited, "{result:?}");
        }
    }

    fn done() -> StackService {
        StackService { rollout: Rollout::Done.into(), ..Default::default() }
    }

    fn result_of(goal: Goal<'_>, state: State, services: &[StackService]) -> String {
        format!(
            "{:?}",
            goal.result(&Stack { state: state.into(), services: services.into(), ..Stack::default() }, 0)
        )
    }

    #[test]
    fn a_restart_ignores_other_services() {
        let services = [("a", Rollout::RolledBack), ("b", Rollout::Done)].map(|(name, rollout)| {
            StackService { name: name.into(), rollout: rollout.into(), ..Default::default() }
        });
        let results =
            ["a", "b"].map(|service| result_of(Goal::Restarted { service }, State::Failed, &services));
        assert!(results[0].contains("has failed") && results[1].contains("is deployed"), "{results:?}");
    }

    #[test]
    fn a_resume_says_what_it_does_not_repeat() {
        for (rollout, is_job, expected) in [
            (Rollout::RolledBack, false, "Deploy the file"),
            (Rollout::Failed, true, "Deploy the file"),
            (Rollout::Failed, false, "the rollout has failed"),
        ] {
            let service = StackService { rollout: rollout.into(), is_job, ..Default::default() };
            let result = result_of(Goal::Resumed, State::Failed, &[service]);
            assert!(result.contains(expected), "{result}");
        }
    }

    #[test]
    fn an_unknown_state_is_no_success() {
        assert!(Goal::RolledOut.result(&Stack { state: 99, ..Stack::default() }, 0).is_err());

        let runs_ended = Goal::RunsEnded { job: "", runs: &[0] };
        for goal in [Goal::RolledOut, Goal::Stopped { service: "" }, runs_ended] {
            assert!(result_of(goal, State::Running, &[done()]).starts_with("Ok(Some("));
            let newer = StackService { rollout: 99, ..done() };
            assert!(result_of(goal, State::Running, &[newer]).contains(UNKNOWN_STATE));
        }

        let newer = StackService { slots: vec![StackSlot { state: 99, ..Default::default() }], ..done() };
        assert!(result_of(runs_ended, State::Running, &[newer]).contains(UNKNOWN_STATE));
    }

    #[test]
    fn a_deploy_fails_if_a_slot_lacks_its_volume() {
        let slots = vec![StackSlot { needs_volume: true, reason: "no volume".into(), ..Default::default() }];
        let service = StackService { desired: 1, slots, ..done() };
        assert!(result_of(Goal::RolledOut, State::Degraded, &[service]).contains("cannot start: no volume"));
    }

    #[test]
    fn scaling_waits_until_the_instances_are_stable() {
        for (updated, is_degraded, is_done) in [(1, false, true), (0, false, false), (1, true, false)] {
            let service = StackService { desired: 1, ready: 1, updated, is_degraded, ..done() };
            assert_eq!(scaling_result(&service, 1).is_some(), is_done);
        }
    }

    #[test]
    fn a_stopped_run_is_awaited_until_its_tasks_have_ended() {
        use stack_slot::State::{Failed, Ready, Starting, Stopping, Unhealthy};
        let is_awaited = |run, state: stack_slot::State| {
            let slots = vec![StackSlot { run, state: state.into(), ..Default::default() }];
            let job = StackService { slots, ..done() };
            result_of(Goal::RunsEnded { job: "", runs: &[1] }, State::Running, &[job]) == "Ok(None)"
        };

        for state in [Starting, Ready, Unhealthy, Stopping] {
            assert!(is_awaited(1, state), "{state:?}");
        }
        assert!(!is_awaited(1, Failed));
        assert!(!is_awaited(2, Ready));
    }

    #[test]
    fn a_run_of_a_paused_stack_can_end() {
        let job = StackService { runs: vec![Default::default()], ..done() };
        assert_eq!(result_of(Goal::RunsEnded { job: "", runs: &[0] }, State::Paused, &[job]), "Ok(None)");
    }

    #[test]
    fn scaling_ends_if_another_change_has_set_the_number() {
        let slots = vec![StackSlot { state: stack_slot::State::Succeeded.into(), ..Default::default() }];
        let services = [StackService { desired: 1, slots, ..done() }];
        let result = |replicas| result_of(Goal::Scaled { service: "", replicas }, State::Running, &services);
        assert_eq!([2, 3].map(|replicas| result(replicas).contains("superseded")), [false, true]);
    }

    #[test]
    fn a_deploy_succeeds_only_if_everything_is_ready() {
        let ready = StackService { desired: 1, ready: 1, ..done() };
        for service in [
            StackService { ready: 0, ..ready.clone() },
            StackService { is_degraded: true, ..ready.clone() },
            StackService { outdated: 1, ..ready.clone() },
        ] {
            assert_eq!(result_of(Goal::RolledOut, State::Degraded, &[service]), "Ok(None)");
        }
        assert!(result_of(Goal::RolledOut, State::Running, &[ready]).contains("is deployed"));
    }
}
