//! Calculates when a stack needs its next decision, although the stack itself has not changed.
//!
//! The other stages only ask whether a time has come. This stage lists all those times, and takes the
//! earliest one in the future. **A rule that waits for a time, or for a change of other agents, needs an
//! entry here.** A needless entry costs a decision without a step. A missing entry leaves the stack stuck.
//! A test in `tests/rules` fails if a step becomes due while a stack sleeps.
//!
//! The result matters only if the decision has no step. The wait reasons in the state are then up to date.

use mesarch_state::model::stack::{JobSpec, SlotId, WaitReason};
use mesarch_types::{Millis, WallMillis};

use crate::{
    agents::filter,
    context::{Context, Member, ServiceView},
    data, job, level_1, placement, queue,
    replacement::{awaited_until, blocked_until, restart_time},
    rollout,
    schedule::Schedule,
    stalls, survey, transition,
};

/// Interval of decisions that depend on agents whose changes do not wake the stack.
const AGENTS_POLL: Millis = Millis(500);
/// The part of [`queue_poll`] for each stack of the cluster, in milliseconds.
const QUEUE_POLL_MS_PER_STACK: usize = 20;
/// Number of agents that add a millisecond to that part, because a decision looks at all of them.
const AGENTS_PER_POLL_MS: usize = 200;
/// Interval of decisions while the masters lack disk space or memory.
const SHORTAGE_POLL: Millis = Millis::from_secs(1);
/// Longest sleep before a time of day, because the clock may jump.
const CLOCK_POLL: Millis = Millis::from_secs(10);

/// The earliest cluster times for the next decision. Both are in the future, so a stack cannot spin.
pub(crate) struct Wakeup {
    now: Millis,
    wall: WallMillis,
    /// The next end of a delay or a deadline.
    pub(crate) timer: Option<Millis>,
    /// The next check of inputs that change without notice.
    pub(crate) poll: Option<Millis>,
}

impl Wakeup {
    /// Starts with the times that belong to no service.
    pub(crate) fn of_stack(context: &Context<'_>) -> Self {
        let mut wakeup = Self { now: context.inputs.now, wall: context.inputs.wall, timer: None, poll: None };

        if context.has_shortage() {
            wakeup.poll_in(SHORTAGE_POLL);
        }
        if survey::is_needed(context) {
            wakeup.poll_in(AGENTS_POLL);
        }
        for task in &context.unknown {
            if let Some(deadline) = context.drain_deadline(&task.agent) {
                wakeup.wake_at(deadline);
            }
        }
        wakeup
    }

    /// Adds the times of a service or job.
    pub(crate) fn add_service(&mut self, view: &ServiceView<'_>) {
        let context = view.context;
        for (task, instance) in &view.service.instances {
            if let Some((_, kill_at)) = instance.retirement
                && context.is_killable(task)
            {
                self.wake_at(kill_at);
            }
            if let Some(deadline) = context.drain_deadline(&instance.agent) {
                self.wake_at(deadline);
            }
            if awaits_stability(view, instance.slot)
                && let Some(stable_at) = view.stable_at(instance)
            {
                self.wake_at(stable_at);
            }
        }
        for (_, limit) in job::time_limits(view) {
            self.wake_at(limit);
        }
        if context.is_paused() {
            return;
        }

        for instance in view.service.instances.values().filter(|instance| !instance.is_reachable) {
            self.wake_at(awaited_until(view, instance));
        }
        if context.stack.is_removing_service(view.name) {
            return;
        }

        self.add_rollout(view);
        self.add_starting_instances(view);
        self.add_waiting_slots(view);
        match &view.spec.job {
            Some(job) => self.add_runs(view, job),
            None => self.add_repairs(view),
        }
    }

    fn add_rollout(&mut self, view: &ServiceView<'_>) {
        let is_active = view.service.rollout.phase.is_active();
        if !is_active && view.service.next.is_some() {
            self.wake_at(rollout::dependency_deadline(view));
        }
        if is_active && view.spec.job.is_none() {
            self.wake_at(rollout::next_slot_at(view));
            self.wake_at(rollout::progress_deadline(view));

            // An agent may block the rollout, or recover.
            let awaits_instance = view.reachable().any(|member| !member.instance.is_ready());
            if awaits_instance || view.service.rollout.blocked_since.is_some() {
                self.poll_in(AGENTS_POLL);
            }
        }
    }

    fn add_starting_instances(&mut self, view: &ServiceView<'_>) {
        for member in view.in_service().filter(|member| !member.instance.has_run) {
            // The Docker Engine of the agent may stop answering.
            self.poll_in(AGENTS_POLL);
            if let Some(deadline) = transition::start_deadline(view, member) {
                self.wake_at(deadline);
            }
        }
    }

    fn add_waiting_slots(&mut self, view: &ServiceView<'_>) {
        let room_poll = if queue::waits_in_queue(view) { queue_poll(view.context) } else { AGENTS_POLL };
        for (id, slot) in &view.service.slots {
            let Some((reason, _)) = slot.wait else { continue };
            if reason == WaitReason::RestartDelay {
                self.wake_at(restart_time(&view.spec.restart, slot));
            }
            if matches!(reason, WaitReason::Predecessor | WaitReason::AbandonedWriter)
                && let Some(target) = view.target(*id)
            {
                self.wake_at(blocked_until(view, target));
                self.wake_at(level_1::end_of_grace(view, target));
            }
            if let Some(target) = view.target(*id) {
                self.wake_at(stalls::delayed_until(view, target));
            }
            if let Some(deadline) = placement::choice::best_offer_deadline(slot) {
                self.wake_at(deadline);
            }
            if depends_on_agents(view, *id, reason) {
                let awaits_room = reason == WaitReason::Offer || reason.is_unplaceable();
                self.poll_in(if awaits_room { room_poll } else { AGENTS_POLL });
            }
        }
    }

    /// Adds the times at which a service may have to replace, move or add instances.
    fn add_repairs(&mut self, view: &ServiceView<'_>) {
        if view.spec.is_global && !view.service.is_stopped {
            self.poll_in(AGENTS_POLL);
        }

        for Member { instance, .. } in view.in_service() {
            if let Some(deadline) = transition::recovery_deadline(view, instance) {
                self.wake_at(deadline);
            }

            // An instance that can move leaves an agent with a drawback as soon as a better agent exists.
            let Some(agent) = view.context.state.agent(&instance.agent) else { continue };
            let Some(target) = view.target(instance.slot) else { continue };
            if let Some(maintenance) = filter::leaving_time(agent)
                && !data::is_bound(view, instance)
            {
                self.poll_until(maintenance.start);
            }
            if filter::drawback(view, target, agent).is_some() && !data::is_bound(view, instance) {
                self.poll_in(AGENTS_POLL);
            }
        }
    }

    fn add_runs(&mut self, view: &ServiceView<'_>, job: &JobSpec) {
        for run in view.service.active_runs() {
            if let Some(timeout) = job.timeout
                && !queue::waits_in_queue(view)
            {
                self.wake_at(job::timeout_at(view, run, timeout));
            }
            if let Some(deadline) = job::start_deadline(view, run) {
                self.wake_at(deadline);
            }
            if job::lacks_agents(view, run) {
                self.poll_in(AGENTS_POLL);
            }
        }

        if let Some(schedule) = Schedule::of(view.spec)
            && let Some(time) = schedule.next_after(view.service.last_scheduled)
        {
            self.poll_until(time);
        }
        if let Some(time) = job::removal_time(view) {
            self.poll_until(time);
        }
    }

    /// Sets the timer, unless the time has come or never comes.
    fn wake_at(&mut self, at: Millis) {
        if self.now < at && at < self.timer.unwrap_or(Millis::FOREVER) {
            self.timer = Some(at);
        }
    }

    fn poll_in(&mut self, delay: Millis) {
        let at = self.now.saturating_add(delay);
        if self.poll.is_none_or(|poll| at < poll) {
            self.poll = Some(at);
        }
    }

    /// Polls the clock until a time of day has come.
    fn poll_until(&mut self, time: WallMillis) {
        if self.wall < time {
            self.poll_in(Millis(time.0 - self.wall.0).min(CLOCK_POLL));
        }
    }
}

/// Interval of the decisions of a job in the queue. An offer wakes the job when its turn comes, so it polls
/// only for agents that its request for offers excludes. All jobs together poll at a fixed rate, however long
/// the queue is.
fn queue_poll(context: &Context<'_>) -> Millis {
    let per_stack = QUEUE_POLL_MS_PER_STACK + context.state.counts().agents / AGENTS_PER_POLL_MS;
    Millis((per_stack * context.state.stack_count()) as u64).max(AGENTS_POLL)
}

/// Returns true if a rollout, or the stop of another task, waits for a stable instance in this slot. A timer
/// for every instance would use up the work limit of a plan.
fn awaits_stability(view: &ServiceView<'_>, id: SlotId) -> bool {
    let is_incomplete = view.service.slots.get(&id).is_some_and(|slot| slot.is_unproven());
    let has_several_instances = view.members(id).count() > 1;
    (view.spec.job.is_none() && is_incomplete) || has_several_instances || !view.context.unknown.is_empty()
}

/// Returns true if a change of agents, which does not wake the stack, may end the wait of a slot.
fn depends_on_agents(view: &ServiceView<'_>, slot: SlotId, reason: WaitReason) -> bool {
    match reason {
        WaitReason::Predecessor if view.context.awaits_agents() => true,
        WaitReason::Unreachable if view.context.state.unheard_agent().is_some() => true,
        // These waits end with a timer or a change of the stack. But with a limit per agent, the spare agents
        // decide whether the slot's instance stops first.
        WaitReason::OtherSlots
        | WaitReason::RestartDelay
        | WaitReason::SingleWriter
        | WaitReason::AbandonedWriter
        | WaitReason::Predecessor
        | WaitReason::Unreachable
        | WaitReason::Availability => view.spec.limit_per_agent().is_some() && view.has_ready_instance(slot),
        _ => true,
    }
}
