//! The facts that all stages of a decision read. Reading them has no side effects.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
};

use mesarch_state::{
    State,
    model::{
        Task,
        stack::{Fingerprint, Instance, Phase, Service, ServiceSpec, Slot, SlotId, Stack},
    },
};
use mesarch_types::{AgentId, ConditionsByAgent, Millis, PatternCache, TaskId, WallMillis, data::DataUse};

use crate::{routes::may_have_stale_routes, template::has_reliable_check};

/// Time in which agents return to a new leader. After a time without any master, they try to connect every
/// ten seconds.
const RETURN_TIME: Millis = Millis::from_secs(15);

/// Time in which agents follow the first one out of a common outage. Their networks may return 15 s apart,
/// and each agent then needs [`RETURN_TIME`].
const COMMON_RETURN_TIME: Millis = Millis::from_secs(30);

/// The inputs of a decision that are not in the state.
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    /// Cluster time.
    pub now: Millis,
    /// Time of day, for schedules and maintenance.
    pub wall: WallMillis,
    /// The agents that have conditions.
    pub conditions: &'a ConditionsByAgent,
    /// The last cluster time at which the masters lacked disk space or memory. Stacks get no offers and no
    /// updates then, so a shortage works like a pause. It lasts while this time is not before `now`.
    pub last_shortage: Option<Millis>,
    /// The results for the pulls of the last decision. `None` means that all agents have all images, as in a
    /// plan.
    pub pulls: Option<&'a PullResults>,
}

/// The request that an agent pulls the image of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pull {
    /// Name of the service.
    pub service: String,
    /// The revision that names the image.
    pub revision: u32,
    /// The agent of the next instance.
    pub agent: AgentId,
}

/// The pulls that have ended, each with the reason of its failure.
pub type PullResults = BTreeMap<Pull, Result<(), String>>;

/// The facts about one stack.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) stack: &'a Stack,
    pub(crate) inputs: Inputs<'a>,
    /// See [`State::unknown_instances`].
    pub(crate) unknown: Vec<&'a Task>,
    /// See [`State::stranded_uses`].
    pub(crate) stranded: Vec<DataUse>,
    /// Cache of the compiled regular expressions of constraints.
    pub(crate) patterns: RefCell<PatternCache>,
    /// Cache of [`may_have_stale_routes`].
    may_have_stale_routes: OnceCell<bool>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(state: &'a State, stack: &'a Stack, inputs: Inputs<'a>) -> Self {
        let unknown: Vec<_> = state.unknown_instances(stack).collect();
        let stranded = state.stranded_uses(stack);
        Self {
            state,
            stack,
            inputs,
            unknown,
            stranded,
            patterns: RefCell::default(),
            may_have_stale_routes: OnceCell::new(),
        }
    }

    /// Returns true if this cluster time has come. `wakeup.rs` must list each time for which a stage waits.
    pub(crate) fn is_due(&self, at: Millis) -> bool {
        at <= self.inputs.now
    }

    /// Cluster time of the end of the last pause or shortage.
    pub(crate) fn resumed_at(&self) -> Millis {
        self.stack.resumed_at.max(self.inputs.last_shortage.unwrap_or_default())
    }

    /// The cluster time at which a deadline takes effect. If the deadline has passed without a leader or in a
    /// pause, agents first get time to deliver their updates.
    pub(crate) fn effective_deadline(&self, deadline: Millis) -> Millis {
        let resumed_at = self.state.term_began().max(self.resumed_at());
        if deadline < resumed_at { resumed_at.saturating_add(RETURN_TIME) } else { deadline }
    }

    /// Cluster time by which all living agents have found this leader.
    pub(crate) fn agents_back_at(&self) -> Millis {
        self.state.term_began().saturating_add(RETURN_TIME)
    }

    /// Cluster time shortly after the last return of an excused agent. Other excused agents may have been
    /// silent for the same reason, and return by then.
    pub(crate) fn excused_agents_back_at(&self) -> Option<Millis> {
        self.state.last_excused_return().map(|at| at.saturating_add(COMMON_RETURN_TIME))
    }

    /// Returns true while the masters lack disk space or memory.
    pub(crate) fn has_shortage(&self) -> bool {
        self.inputs.last_shortage.is_some_and(|at| at >= self.inputs.now)
    }

    pub(crate) fn is_paused(&self) -> bool {
        (self.has_shortage() || self.stack.pause.is_some()) && !self.stack.is_removing
    }

    /// Returns true after a restore, while agents that the backup lacks have time to return, and while agents
    /// end the tasks of replaced frameworks.
    pub(crate) fn awaits_agents(&self) -> bool {
        self.state.awaits_unknown_agents_at(self.inputs.now) || self.state.is_ending_replaced_framework()
    }

    fn may_have_stale_routes(&self) -> bool {
        *self.may_have_stale_routes.get_or_init(|| may_have_stale_routes(self.state))
    }

    pub(crate) fn is_draining(&self, agent: &AgentId) -> bool {
        self.state.agent(agent).is_some_and(|agent| agent.administration.drain.is_some())
    }

    pub(crate) fn drain_deadline(&self, agent: &AgentId) -> Option<Millis> {
        Some(self.state.agent(agent)?.administration.drain?.deadline)
    }

    /// Returns true if the agent's drain has reached its deadline.
    pub(crate) fn is_drain_overdue(&self, agent: &AgentId) -> bool {
        self.drain_deadline(agent).is_some_and(|deadline| self.is_due(deadline))
    }

    /// Returns true if a task of the stack has not ended, and has no request to stop.
    pub(crate) fn is_killable(&self, id: &TaskId) -> bool {
        let task = self.state.task(&self.stack.framework, id);
        task.is_some_and(|task| task.kill.is_none() && !task.state.is_terminal())
    }
}

/// An instance with its id.
#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    pub(crate) task: &'a TaskId,
    pub(crate) instance: &'a Instance,
}

/// A slot, with the definition of its next instance.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) id: SlotId,
    pub(crate) slot: &'a Slot,
    pub(crate) revision: u32,
    pub(crate) spec: &'a ServiceSpec,
}

/// The facts about one service or job.
pub(crate) struct ServiceView<'a> {
    pub(crate) context: &'a Context<'a>,
    pub(crate) name: &'a str,
    pub(crate) service: &'a Service,
    /// The definition in force. It has the policies for all instances, whatever their template is.
    pub(crate) spec: &'a ServiceSpec,
    by_slot: BTreeMap<SlotId, Vec<Member<'a>>>,
    /// The slots with an instance or a place on each agent, once for each instance.
    by_agent: BTreeMap<&'a AgentId, Vec<SlotId>>,
    /// Cache of [`Self::trusts_readiness`], which reads all slots and decodes the template.
    trusts_readiness: OnceCell<bool>,
    /// Cache of `stalls.rs`, which may read all agents.
    pub(crate) suspects: OnceCell<BTreeMap<Fingerprint, Millis>>,
}

impl<'a> ServiceView<'a> {
    /// Returns `None` for a service that was removed before its first rollout.
    pub(crate) fn new(context: &'a Context<'a>, name: &'a str) -> Option<Self> {
        let service = context.stack.services.get(name)?;
        let spec = context.stack.current_spec(name)?;

        let mut by_slot = BTreeMap::<_, Vec<_>>::new();
        let mut by_agent = BTreeMap::<_, Vec<_>>::new();
        for (task, instance) in &service.instances {
            by_slot.entry(instance.slot).or_default().push(Member { task, instance });
            by_agent.entry(&instance.agent).or_default().push(instance.slot);
        }
        for (id, slot) in &service.slots {
            let Some(place) = &slot.place else { continue };
            if !by_slot.get(id).into_iter().flatten().any(|member| member.instance.agent == place.agent) {
                by_agent.entry(&place.agent).or_default().push(*id);
            }
        }

        Some(Self {
            context,
            name,
            service,
            spec,
            by_slot,
            by_agent,
            trusts_readiness: OnceCell::new(),
            suspects: OnceCell::new(),
        })
    }

    /// All instances of a slot.
    pub(crate) fn members(&self, slot: SlotId) -> impl Iterator<Item = Member<'a>> + '_ {
        self.by_slot.get(&slot).into_iter().flatten().copied()
    }

    pub(crate) fn has_ready_instance(&self, slot: SlotId) -> bool {
        self.members(slot).any(|member| member.instance.is_ready())
    }

    /// Returns true if a slot has no reachable instance.
    pub(crate) fn is_vacant(&self, slot: SlotId) -> bool {
        self.members(slot).all(|member| !member.instance.is_reachable)
    }

    /// The reachable instances of the service.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = Member<'a>> + use<'a> {
        let all = self.service.instances.iter().map(|(task, instance)| Member { task, instance });
        all.filter(|member| member.instance.is_reachable)
    }

    /// Returns true if the instance counts for the N + P instances of the service.
    pub(crate) fn counts(&self, instance: &Instance) -> bool {
        self.spec.counts(instance, self.context.inputs.now)
    }

    /// The instances whose tasks count for frameworks: the reachable ones, and those on silent agents.
    pub(crate) fn with_task(&self) -> impl Iterator<Item = Member<'a>> + '_ {
        let all = self.service.instances.iter().map(|(task, instance)| Member { task, instance });
        all.filter(|member| self.task(*member).is_some())
    }

    /// The reachable instances that are not retired.
    pub(crate) fn in_service(&self) -> impl Iterator<Item = Member<'a>> + use<'a> {
        self.reachable().filter(|member| member.instance.retirement.is_none())
    }

    /// The slots with an instance or a place on an agent, once for each instance.
    pub(crate) fn slots_on(&self, agent: &AgentId) -> &[SlotId] {
        self.by_agent.get(agent).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn task(&self, member: Member<'_>) -> Option<&'a Task> {
        self.context.state.task(&self.context.stack.framework, member.task)
    }

    /// The definition of the service in a revision that is in use.
    pub(crate) fn spec_in(&self, revision: u32) -> &'a ServiceSpec {
        self.context.stack.spec(self.name, revision).expect("the state keeps the revisions in use")
    }

    /// Returns `None` before the first rollout. A slot that a rollout has not reached is repaired with its
    /// old revision.
    pub(crate) fn target(&self, id: SlotId) -> Option<Target<'a>> {
        let service = self.service;
        let slot = service.slots.get(&id)?;

        let of_run = service.active_runs().find(|run| run.number == id.run).map(|run| run.revision);
        let after_failure = if service.rollout.phase == Phase::Failed { service.fallback() } else { None };
        let own = if slot.is_updating { None } else { slot.revision };
        let revision = of_run.or(own).or(after_failure).or(service.revision)?;
        Some(Target { id, slot, revision, spec: self.spec_in(revision) })
    }

    /// The cluster time by which the next progress must follow this one. A pause restarts the period.
    pub(crate) fn deadline_after(&self, progress_at: Millis) -> Millis {
        let start = progress_at.max(self.context.resumed_at());
        self.context.effective_deadline(start.saturating_add(self.spec.update.deadline))
    }

    /// Returns true if the instance has been ready for the time `monitor`, and its agent could report a
    /// failure.
    pub(crate) fn is_stable(&self, instance: &Instance) -> bool {
        self.stable_at(instance).is_some_and(|at| self.context.is_due(at))
    }

    /// The cluster time from which an instance is stable; `None` if it is not ready or its agent is detached.
    pub(crate) fn stable_at(&self, instance: &Instance) -> Option<Millis> {
        let state = self.context.state;
        let is_attached = state.agent(&instance.agent).is_some_and(|agent| state.is_attached(agent));
        if !instance.is_ready() || !is_attached {
            return None;
        }

        Some(instance.ready_since?.saturating_add(self.spec.update.stable_after()))
    }

    /// Returns true if the instance may take over from its predecessor before it is stable.
    pub(crate) fn is_trusted(&self, instance: &Instance) -> bool {
        self.is_current(instance)
            && self.stable_at(instance).is_some()
            && *self.trusts_readiness.get_or_init(|| self.trusts_readiness())
            && !self.context.may_have_stale_routes()
    }

    /// Returns true if the template in force is proven, and a ready instance can serve. Without a check, an
    /// instance is ready before its program listens.
    fn trusts_readiness(&self) -> bool {
        let slots = &self.service.slots;
        let has_been_stable = slots.values().any(|slot| self.has_current_template(slot.revision));
        let is_failing = slots.values().any(|slot| self.has_recent_failure(slot));
        has_been_stable
            && !is_failing
            && self.spec.update.monitor.is_none()
            && has_reliable_check(&self.spec.template)
    }

    /// Returns true if the template in force has failed in a new slot, or during the present rollout.
    fn has_recent_failure(&self, slot: &Slot) -> bool {
        if slot.is_unproven() {
            return slot.own_failures > 0;
        }

        // A rollout resets the failures when it begins. Interruptions count too, because a crash looks like
        // one if the Docker Engine is slow to report it.
        self.service.rollout.phase.is_active()
            && slot.failures > 0
            && self.has_current_template(slot.revision)
    }

    /// Returns true if the instance has the template that is in force.
    pub(crate) fn is_current(&self, instance: &Instance) -> bool {
        instance.fingerprint == self.spec.template.fingerprint
    }

    /// Returns true if a revision has the template that is in force.
    pub(crate) fn has_current_template(&self, revision: Option<u32>) -> bool {
        let fingerprint = revision.map(|revision| self.spec_in(revision).template.fingerprint);
        fingerprint == Some(self.spec.template.fingerprint)
    }
}
