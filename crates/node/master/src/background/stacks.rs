//! Runs the scheduler of each stack ([`mesarch_services_core`]) while this master leads.
//!
//! Each stack has one task, with at most one step in flight. It sleeps until the stack changes or a timer ends. No stack can harm
//! the master or the others: decisions run on blocking threads one per team, a stack pauses in proportion to the time
//! that it has used, its steps have a rate limit, and a panic pauses only that stack.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mesarch_consensus::Handle;
use mesarch_services_core::decide;
use mesarch_state::{
    Command, Outcome, State,
    command::{ChangeStack, StackChange},
    model::stack::{Pause, Stack},
};
use mesarch_types::{Millis, Role, WallMillis, backoff::doubled};
use tokio::{
    sync::{Notify, Semaphore},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    blocking_pool::UserPermits,
    context::ServerContext,
    leader::LeaderHandle,
    replica::{
        clock::{Clock, wall_now},
        state_machine::{CommandResult, StateHandles},
    },
};

/// Maximum number of decisions that run at the same time.
const DECISIONS_MAX: usize = 2;
/// A stack may decide for one part in this many of the time.
const TIME_SHARE_DIVISOR: u32 = 10;
/// The least average interval between two steps of a stack.
const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// The time that an idle stack saves up for both limits.
const BURST: Duration = Duration::from_secs(4);
/// Pause after a step that was not applied. It doubles up to [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Interval between two decisions while the masters lack disk space or memory.
const SHORTAGE_POLL: Millis = Millis::from_secs(1);
/// Time at the start of a term in which only stacks with changes decide. Agents and frameworks return in it.
const START_DELAY: Duration = Duration::from_millis(100);
/// Interval between the first decisions of two stacks after that time.
const START_INTERVAL: Duration = Duration::from_micros(500);

/// Shared context of the stacks' tasks.
struct Driver {
    handles: StateHandles,
    clock: Arc<Clock>,
    leader: Arc<LeaderHandle>,
    permits: Semaphore,
    /// One team cannot take all permits, however many stacks it has.
    team_turns: UserPermits<1>,
    consensus: Handle<CommandResult>,
    /// The last cluster time at which the masters lacked disk space or memory, so that stacks got no offers and no updates.
    last_shortage: AtomicU64,
}

/// Keeps one task for each stack.
pub(super) async fn run(server: &ServerContext, leader: Arc<LeaderHandle>) -> Infallible {
    let handles = server.handles.clone();
    let clock = server.clock.clone();
    let driver = Arc::new(Driver {
        handles,
        clock,
        leader,
        permits: Semaphore::new(DECISIONS_MAX),
        team_turns: UserPermits::default(),
        consensus: server.consensus.clone(),
        last_shortage: AtomicU64::new(0),
    });
    let start = |name: &Arc<str>, delay| {
        let changed = Arc::new(Notify::new());
        (
            changed.clone(),
            AbortOnDropHandle::new(tokio::spawn(driver.clone().drive(name.clone(), changed, delay))),
        )
    };
    let first = |(position, stack): (u32, &Arc<Stack>)| {
        (stack.name.clone(), start(&stack.name, START_DELAY + START_INTERVAL * position))
    };
    let mut tasks: BTreeMap<_, _> = (0..).zip(server.newest().state.stacks()).map(first).collect();
    loop {
        for name in driver.leader.changed_stacks.take().await {
            if server.newest().state.stack(&name).is_some() {
                let (changed, _) = tasks.entry(name).or_insert_with_key(|name| start(name, Duration::ZERO));
                changed.notify_one();
            } else {
                tasks.remove(&name);
            }
        }
    }
}

impl Driver {
    async fn drive(self: Arc<Self>, name: Arc<str>, changed: Arc<Notify>, delay: Duration) {
        let _ = timeout(delay, changed.notified()).await;
        // The time until which the stack has used its share.
        let mut used_until = Instant::now();
        let mut retry_pause = RETRY_PAUSE;
        loop {
            let (next, took) = self.decide(&name).await;
            used_until = used_until.max(Instant::now()) + took * TIME_SHARE_DIVISOR;
            match next {
                Next::Commit(command) => {
                    used_until += STEP_INTERVAL;
                    retry_pause = self.commit(&name, &command, retry_pause).await;
                }
                Next::Sleep(until) => tokio::select! {
                    () = changed.notified() => {}
                    () = self.sleep_until(until) => {}
                },
            }
            if let Some(excess) = used_until.checked_duration_since(Instant::now() + BURST) {
                sleep(excess).await;
            }
        }
    }

    /// Returns the next thing to do, and the duration of the decision.
    async fn decide(&self, name: &str) -> (Next, Duration) {
        let role = self.handles.newest().state.stack(name).map(|stack| stack.role.clone());
        let Ok(_turn) = self.team_turns.acquire(role.as_ref().map_or("", Role::top_level)).await else {
            return (Next::Sleep(Some(Millis::ZERO)), Duration::ZERO);
        };
        let _permit = self.permits.acquire().await;
        let published = self.handles.newest();
        let now = self.clock.now();
        let nothing = (Next::Sleep(None), Duration::ZERO);
        let Some(stack) = published.state.stack(name).cloned() else { return nothing };
        if self.consensus.shortage().is_some() {
            self.last_shortage.fetch_max(now.0, Ordering::Relaxed);
        }
        let last_shortage = Millis(self.last_shortage.load(Ordering::Relaxed));
        let allocation = self.leader.allocation.load_full();
        let decided = spawn_blocking(move || {
            let began = Instant::now();
            let wall = wall_now();
            (
                next(&published.state, stack, &allocation.agents.full, now, wall, last_shortage),
                began.elapsed(),
            )
        });
        // This fails only while the runtime shuts down.
        decided.await.unwrap_or(nothing)
    }

    /// Commits a command, or pauses. The next decision finds the same work again. Returns the pause after the next failure.
    async fn commit(&self, stack: &str, command: &Command, pause: Duration) -> Duration {
        let result = async {
            let proposed = self.leader.propose_own(command).await.map_err(|error| error.to_string())?;
            match proposed.resolved().await.map_err(|error| error.to_string())?.outcome {
                Outcome::Refused(rejection) => Err(rejection.to_string()),
                Outcome::Denied(denial) => Err(denial.to_string()),
                _ => Ok(()),
            }
        };
        let Err(error) = result.await else { return RETRY_PAUSE };
        let next_pause = doubled(pause, RETRY_PAUSE_MAX);
        if pause < RETRY_PAUSE_MAX && next_pause == RETRY_PAUSE_MAX {
            tracing::warn!(stack, error, "the steps of a stack are not applied; the leader keeps trying");
        }
        sleep(pause).await;
        next_pause
    }

    async fn sleep_until(&self, time: Option<Millis>) {
        match time {
            Some(time) => sleep_until(self.clock.instant_of(time).into()).await,
            None => pending().await,
        }
    }
}

#[derive(Debug, PartialEq)]
enum Next {
    Commit(Box<Command>),
    /// Waits for a change of the stack, at most until this cluster time.
    Sleep(Option<Millis>),
}

/// Makes one decision. After a panic, the result pauses the stack. A decision only reads, so a panic leaves nothing broken.
///
/// A shortage works like a pause. The stack then retires nothing that it could not replace, and its deadlines start again.
fn next(
    state: &State,
    mut stack: Arc<Stack>,
    full: &BTreeSet<String>,
    now: Millis,
    wall: WallMillis,
    last_shortage: Millis,
) -> Next {
    let mut poll = None;
    if last_shortage > stack.resumed_at {
        let stack = Arc::make_mut(&mut stack);
        stack.resumed_at = last_shortage;
        if last_shortage >= now {
            (stack.pause, poll) = (Some(Pause::User), Some(now.saturating_add(SHORTAGE_POLL)));
        }
    }
    if let Ok(decision) =
        std::panic::catch_unwind(AssertUnwindSafe(|| decide(state, &stack, full, now, wall)))
    {
        let wake = decision.wake().into_iter().chain(poll).min();
        return decision
            .step
            .map_or(Next::Sleep(wake), |step| Next::Commit(Box::new(Command::StepStack(step))));
    }
    tracing::error!(
        stack = &*stack.name,
        "a fault in the scheduler pauses a stack; please report the panic above"
    );
    if stack.pause.is_some() || stack.is_removing {
        return Next::Sleep(None);
    }
    Next::Commit(Box::new(Command::ChangeStack(ChangeStack {
        stack: stack.name.to_string(),
        framework: stack.framework.clone(),
        base: stack.revision(),
        idempotency_key: String::new(),
        change: StackChange::Pause(Pause::Panic),
    })))
}

#[cfg(test)]
mod tests {
    use mesarch_services_core::Simulation;
    use mesarch_services_core::framework_spec;
    use mesarch_state::{command::BeginTerm, model::stack::Revision};
    use mesarch_types::ClusterId;

    use super::*;

    fn with_new_stack() -> Simulation {
        let (now, wall) = Default::default();
        let mut cluster = Simulation { state: State::new(), index: 0, full: Default::default(), now, wall };
        cluster.apply(Command::BeginTerm(BeginTerm {
            cluster: ClusterId([1; 16]),
            incarnation: 1,
            level: 1,
            policy: None,
        }));
        let revision =
            Revision { services: [("web".to_owned(), Arc::default())].into(), ..Revision::default() };
        let change = StackChange::Create {
            framework: framework_spec("shop", &Role::any(), ""),
            revision,
            is_run: false,
        };
        cluster.apply(Command::ChangeStack(ChangeStack {
            stack: "shop".into(),
            framework: "f".into(),
            base: 0,
            idempotency_key: String::new(),
            change,
        }));
        cluster
    }

    #[test]
    fn during_a_shortage_a_stack_waits_but_can_be_removed() {
        let mut cluster = with_new_stack();
        let now = Millis(5000);
        let decide = |state: &State, shortage| {
            next(state, state.stack("shop").unwrap().clone(), &BTreeSet::new(), now, WallMillis(0), shortage)
        };
        assert_eq!(decide(&cluster.state, now), Next::Sleep(Some(Millis(6000))));
        assert!(matches!(decide(&cluster.state, Millis(4000)), Next::Commit(_)));

        cluster.apply(Command::ChangeStack(ChangeStack {
            stack: "shop".into(),
            framework: "f".into(),
            base: 1,
            idempotency_key: String::new(),
            change: StackChange::Remove,
        }));
        let Next::Commit(step) = decide(&cluster.state, now) else { panic!("no step") };
        assert_eq!(
            crate::leader::requirements::requirements(&step).reserve,
            mesarch_consensus::ReserveUse::All
        );
    }

    #[test]
    fn a_panic_in_the_scheduler_pauses_the_stack() {
        let mut cluster = with_new_stack();
        let decide_with_missing_revision = |state: &State| {
            let mut stack = Stack::clone(state.stack("shop").unwrap());
            Arc::make_mut(stack.services.get_mut("web").unwrap()).next = Some(99);
            next(state, Arc::new(stack), &BTreeSet::new(), Millis::ZERO, WallMillis(0), Millis::ZERO)
        };

        let Next::Commit(command) = decide_with_missing_revision(&cluster.state) else {
            panic!("no command")
        };
        cluster.apply(*command);
        assert_eq!(cluster.state.stack("shop").unwrap().pause, Some(Pause::Panic));
        assert_eq!(decide_with_missing_revision(&cluster.state), Next::Sleep(None));
    }
}
