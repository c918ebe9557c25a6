//! The decision about one service or job, and the rules that both share.

use std::{collections::BTreeMap, rc::Rc};

use mesarch_state::{
    command::ServiceAction,
    model::{
        Agent,
        stack::{
            Fingerprint, Instance, RestartPolicy, Service, ServiceSpec, Slot, SlotId, StopReason, WaitReason,
        },
    },
};
use mesarch_types::{AgentId, Millis, TaskId, TaskState};

use crate::decision::Context;

/// Interval between two looks at the agents while a decision depends on agents without an instance of the stack.
pub(crate) const AGENTS_POLL: Millis = Millis(500);
/// The least restart delay from which the doubling starts.
const BACKOFF_BASE_MIN: Millis = Millis(100);

/// An instance with its id.
pub(crate) type Member<'a> = (&'a TaskId, &'a Instance);

/// Decides about one service or job.
///
/// An action that changes the meaning of other records, such as the start of a rollout, ends the decision. The next decision
/// reads the result from the state.
pub(crate) struct Reconciler<'a, 'c> {
    pub(crate) context: &'c mut Context<'a>,
    pub(crate) name: &'a str,
    pub(crate) service: &'a Service,
    /// The definition in force. It has the policies for all instances, whatever their template is.
    pub(crate) spec: &'a ServiceSpec,
    by_slot: BTreeMap<SlotId, Vec<Member<'a>>>,
    waits: BTreeMap<SlotId, WaitReason>,
    /// Number of instances on each agent, including those that this step has placed.
    pub(crate) per_agent: BTreeMap<&'a AgentId, u32>,
    /// The eligible agents of slots that are bound to none, by template.
    pub(crate) eligible_cache: BTreeMap<Fingerprint, Result<Rc<[&'a Agent]>, WaitReason>>,
}

/// Returns the cluster time before which a slot gets no new instance.
pub fn restart_time(policy: &RestartPolicy, slot: &Slot) -> Millis {
    let Some(end) = slot.last_end.as_ref().filter(|_| slot.failures > 0) else { return Millis::ZERO };
    let base = if slot.failures == 1 { policy.delay } else { policy.delay.max(BACKOFF_BASE_MIN) };
    let doubled = Millis(base.0.saturating_mul(2_u64.saturating_pow(slot.failures - 1)));
    end.at.saturating_add(doubled.min(policy.backoff_max.max(policy.delay)))
}

impl<'a, 'c> Reconciler<'a, 'c> {
    /// Returns `None` for a service that was removed before its first rollout.
    pub(crate) fn new(context: &'c mut Context<'a>, name: &'a str, service: &'a Service) -> Option<Self> {
        let spec = context.stack.current_spec(name)?;
        let (mut by_slot, mut per_agent) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for (id, instance) in &service.instances {
            by_slot.entry(instance.slot).or_default().push((id, &**instance));
            *per_agent.entry(&instance.agent).or_default() += 1;
        }
        Some(Self {
            context,
            name,
            service,
            spec,
            by_slot,
            waits: BTreeMap::new(),
            per_agent,
            eligible_cache: BTreeMap::new(),
        })
    }

    pub(crate) fn run(context: &'c mut Context<'a>, name: &'a str, service: &'a Service) {
        let stack = context.stack;
        let Some(mut this) = Reconciler::new(context, name, service) else {
            return context.step.actions.push((name.to_owned(), ServiceAction::Remove));
        };
        if this.retire_overdue() || this.retire_without_slot() || this.context.is_paused() {
            return;
        }
        if stack.is_removing_service(name) {
            return this.remove();
        }
        if let Some(action) = this.next_rollout() {
            return this.act(action);
        }
        if this.retire_hanging() {
            return;
        }
        match (service.revision, &this.spec.job) {
            (None, _) => {}
            (Some(revision), None) => this.reconcile_service(revision),
            (Some(_), Some(job)) => this.reconcile_job(job),
        }
    }

    pub(crate) fn act(&mut self, action: ServiceAction) {
        self.context.step.actions.push((self.name.to_owned(), action));
    }

    /// Adds actions, and returns true if there were any.
    pub(crate) fn act_all(&mut self, actions: Vec<ServiceAction>) -> bool {
        let any = !actions.is_empty();
        actions.into_iter().for_each(|action| self.act(action));
        any
    }

    pub(crate) fn wait(&mut self, slot: SlotId, reason: WaitReason) {
        self.waits.insert(slot, reason);
    }

    /// Stores the reasons that have changed. Ends a decision that has looked at all slots.
    pub(crate) fn record_waits(&mut self) {
        for (id, slot) in &self.service.slots {
            let reason = self.waits.get(id).copied();
            if reason != slot.wait.map(|(known, _)| known) {
                self.act(ServiceAction::SetWait(*id, reason));
            }
        }
    }

    /// All instances of a slot.
    pub(crate) fn members(&self, slot: SlotId) -> impl Iterator<Item = Member<'a>> + '_ {
        self.by_slot.get(&slot).into_iter().flatten().copied()
    }

    /// The reachable instances of the service.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = Member<'a>> + use<'a> {
        self.service
            .instances
            .iter()
            .map(|(id, instance)| (id, &**instance))
            .filter(|(_, instance)| instance.is_reachable)
    }

    /// The definition of the service in a revision that is in use.
    pub(crate) fn spec_in(&self, revision: u32) -> &'a ServiceSpec {
        self.context.stack.spec(self.name, revision).expect("the state keeps the revisions in use")
    }

    pub(crate) fn is_draining(&self, agent: &AgentId) -> bool {
        self.context.state.agent(agent).is_some_and(|agent| agent.administration.drain.is_some())
    }

    /// Returns true if the slot's restart delay is over. Otherwise the slot waits.
    pub(crate) fn may_restart(&mut self, id: SlotId, slot: &Slot) -> bool {
        let is_due = self.context.is_due(restart_time(&self.spec.restart, slot));
        if !is_due {
            self.wait(id, WaitReason::RestartDelay);
        }
        is_due
    }

    /// Retires the instances for which `reason` returns one. Returns true if there were any.
    pub(crate) fn retire_where(
        &mut self,
        reason: impl Fn(&mut Self, &'a Instance) -> Option<StopReason>,
    ) -> bool {
        let in_service = self.reachable().filter(|(_, instance)| instance.retirement.is_none());
        let actions = in_service
            .filter_map(|(id, instance)| Some(ServiceAction::Retire(id.clone(), reason(self, instance)?)))
            .collect();
        self.act_all(actions)
    }

    /// Ends the instances on agents whose drain has reached its deadline, without a further shutdown delay.
    fn retire_overdue(&mut self) -> bool {
        let now = self.context.now;
        let overdue = self.reachable().filter(|(_, instance)| {
            instance
                .retirement
                .is_none_or(|(reason, kill_at)| kill_at > now && reason != StopReason::DrainDeadline)
                && self.context.is_drain_overdue(&instance.agent)
        });
        let actions =
            overdue.map(|(id, _)| ServiceAction::Retire(id.clone(), StopReason::DrainDeadline)).collect();
        self.act_all(actions)
    }

    /// Retires the instances whose program has not started within the deadline. Returns true if there were any.
    fn retire_hanging(&mut self) -> bool {
        let (state, stack) = (self.context.state, self.context.stack);
        let is_starting = |(id, instance): &Member<'_>| {
            let task = state.task(&stack.framework, id);
            instance.ready_since.is_none()
                && instance.retirement.is_none()
                && task.is_some_and(|task| matches!(task.state, TaskState::Staging | TaskState::Starting))
                && state.agent(&instance.agent).is_some_and(|agent| state.is_attached(agent))
        };
        let overdue = self.reachable().filter(is_starting).filter(|(_, instance)| {
            // Each failure adds a deadline, so that a download that is only slow succeeds in the end.
            let failures = self.service.slots.get(&instance.slot).map_or(0, |slot| slot.failures);
            let added = Millis(self.spec.update.deadline.0.saturating_mul(failures.into()));
            self.is_past_deadline(instance.launched_at.saturating_add(added))
        });
        let actions =
            overdue.map(|(id, _)| ServiceAction::Retire(id.clone(), StopReason::StartDeadline)).collect();
        self.act_all(actions)
    }

    /// Retires the instances of ended runs and of removed replicas, also in a paused stack. Returns true if there were any.
    fn retire_without_slot(&mut self) -> bool {
        // A task that was adopted after a restore may belong to no run, or to a service that has no slots yet.
        let has_replicas = self.spec.job.is_none() && !self.spec.is_global && self.service.revision.is_some();
        self.retire_where(|this, instance| {
            let reason = if instance.slot.run > 0 {
                Some(StopReason::RunEnded)
            } else {
                has_replicas.then_some(StopReason::ScaledDown)
            };
            reason.filter(|_| !this.service.slots.contains_key(&instance.slot))
        })
    }

    fn remove(&mut self) {
        self.retire_where(|_, _| Some(StopReason::Removed));
        // The same service could be deployed again, and would not know about an unreachable instance on its volume.
        let away = self
            .service
            .instances
            .values()
            .filter(|instance| !instance.is_reachable && self.must_return(instance, self.spec));
        self.waits = away.map(|instance| (instance.slot, WaitReason::Unreachable)).collect();
        if self.reachable().next().is_none() && self.waits.is_empty() {
            self.act(ServiceAction::Remove);
        } else {
            self.record_waits();
        }
    }
}
