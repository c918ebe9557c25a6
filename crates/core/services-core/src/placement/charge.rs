//! The quota that a new instance adds to the charge of its team.

use mesarch_state::model::stack::StopReason;
use mesarch_types::{DemandKind, Quantities};

use crate::{
    context::{Member, ServiceView},
    orders::Request,
};

/// The cost of one request in quota.
pub(super) struct Charge {
    pub(super) kind: DemandKind,
    /// The amounts by which the charge of the slot grows.
    pub(super) growth: Quantities,
    /// The part of the growth that the team's limit must have left.
    pub(super) needed: Quantities,
}

impl Charge {
    /// The charge of a task that owns no quota.
    pub(super) fn of_new_work(view: &ServiceView<'_>, request: Request<'_>) -> Self {
        let target = request.target;
        let is_awaited =
            view.service.active_runs().any(|run| run.number == target.id.run && run.delays_deploy);
        let kind =
            if target.spec.job.is_none() || is_awaited { DemandKind::Service } else { DemandKind::Job };
        let size = &target.spec.template.resources;
        Self { kind, growth: size.clone(), needed: size.clone() }
    }

    /// Computes the charge of a request. `spare` is the quota that the rollout of its service owns.
    pub(super) fn of(view: &ServiceView<'_>, request: Request<'_>, spare: &Quantities) -> Self {
        let stack = view.context.stack;
        if !view.context.state.has_owed_slots(stack, view.name) {
            return Self::of_new_work(view, request);
        }

        let target = request.target;
        let running = || view.members(target.id).filter(|member| member.instance.is_reachable);
        let stays =
            |member: &Member<'_>| request.predecessor.is_none_or(|old| old.member.task != member.task);
        let revision = |member: Member<'_>| member.instance.revision;
        let before = stack.slot_charge(view.name, target.slot, running().map(revision));
        let with_successor = running().filter(stays).map(revision).chain([target.revision]);
        // The instance of a removed slot with the same number may still run, and keeps its quota.
        let growth = if target.slot.is_owed() {
            stack.slot_charge(view.name, target.slot, with_successor).saturating_sub(&before)
        } else {
            target.spec.template.resources.clone()
        };

        // An update is the user's choice, so it must not take the room of others like a repair.
        let reason = request.defect.or(request.predecessor.map(|old| old.reason));
        let is_update = matches!(reason, Some(StopReason::Outdated | StopReason::Misplaced));
        let kind = if !growth.is_empty() || is_update {
            DemandKind::Service
        } else if running().all(|member| member.instance.retirement.is_some()) {
            DemandKind::Replacement
        } else {
            DemandKind::Move
        };
        Self { kind, needed: growth.saturating_sub(spare), growth }
    }
}
