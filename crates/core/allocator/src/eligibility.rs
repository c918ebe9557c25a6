//! Decides whether an agent's free resources can be offered to a client, and which of them. The order of
//! clients is decided elsewhere.

use std::cell::RefCell;

use mesarch_types::{
    FrameworkCapability, FrameworkView, Millis, PatternCache, Resource, Resources, Role, Scalar, can_handle,
    is_allocatable,
};

use crate::{
    Config,
    agent::Agent,
    client::Clients,
    filter::{blocked_until, just_declined},
    index::{ClientIx, QuotaIx},
    quota::{QuotaBounds, Quotas, counts},
    resource_kinds::{Amount, FreeResources, ResourceKinds},
};

/// Reason for which nothing can be offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    FrameworkUnknown,
    NeedsGpuCapability,
    OtherRegion,
    AgentTooOld,
    Constraint,
    SparesBorrowers,
    NothingForRole,
    TooSmall,
    OverLimit,
    Headroom,
    Refused { until: Millis },
    JustDeclined,
}

/// The reason for no offer. If quota `withheld` resources, the answer can change without a change of the
/// agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ineligible {
    pub(crate) refusal: Refusal,
    pub(crate) withheld: bool,
}

/// The part of quota that reduced an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuotaCut {
    Limit,
    Headroom,
}

/// The resources to offer. `withheld` is true if quota reduced them.
#[derive(Clone, Debug)]
pub(crate) struct OfferableResources {
    pub(crate) resources: Resources,
    pub(crate) withheld: bool,
}

/// All inputs of the decision.
pub(crate) struct EligibilityContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) clients: &'a Clients,
    pub(crate) kinds: &'a ResourceKinds,
    pub(crate) quotas: &'a Quotas,
    pub(crate) patterns: &'a RefCell<PatternCache>,
    pub(crate) agent: &'a Agent,
    pub(crate) now: Millis,
}

impl EligibilityContext<'_> {
    /// Returns the resources that the second stage can offer to `client`.
    pub(crate) fn offerable_to(
        &self,
        client: ClientIx,
        free_resources: &FreeResources,
    ) -> Result<OfferableResources, Ineligible> {
        let (view, role) = self.admit(client).map_err(Ineligible::lasting)?;
        let fitting = fitting(view, role, free_resources);
        let quota = self.clients.get(client).quota;
        let (resources, cut) = if self.quotas.is_empty() {
            (fitting, None)
        } else {
            self.within_room(fitting, quota, free_resources)
        };
        self.check_offer(client, (view, role), resources, cut, free_resources)
    }

    /// Returns the resources that the first stage can offer to `client`, whose role has unmet guarantees.
    ///
    /// The offer consists of the lacking resources, reserved resources, resources that quota does not count,
    /// and more as far as limits and other guarantees allow. If the agent has nothing that the guarantees
    /// lack, the offer contains only reserved resources.
    pub(crate) fn guaranteed_offerable_to(
        &self,
        client: ClientIx,
        quota: QuotaIx,
        free_resources: &FreeResources,
    ) -> Result<OfferableResources, Ineligible> {
        let (view, role) = self.admit(client).map_err(Ineligible::lasting)?;
        let fitting = fitting(view, role, free_resources);
        let lacking = self.quotas.lacking(quota);
        let mut room = self.quotas.room(Some(quota));

        // Fast path: the role gets all free resources, so nothing must be split.
        if free_resources.traits.is_offerable_to_all
            && guarantee_takes_all(&lacking, &room, &free_resources.traits.amounts)
        {
            return self.check_offer(client, (view, role), fitting, None, free_resources);
        }

        // Take the part that the guarantees lack.
        let countable = fitting.filter(counts);
        let named = lacking.iter().map(|(kind, amount)| (self.kinds.name(*kind).clone(), Scalar(*amount)));
        let needed = countable.shrink_to(&named.collect());
        if needed.is_empty() {
            let reserved = fitting.filter(|resource| !resource.reservations.is_empty());
            return self.check_offer(client, (view, role), reserved, Some(QuotaCut::Limit), free_resources);
        }

        // Add as much of the rest as the remaining limit and the headroom allow.
        for (kind, left) in &mut room.limit {
            let given = needed.quantities().get(self.kinds.name(*kind)).0;
            *left = left.saturating_sub(given).max(0);
        }
        let rest = countable.saturating_sub(&needed);
        let more = match room.target(self.kinds) {
            Some(target) => rest.shrink_to_limits(&target),
            None => rest.clone(),
        };

        let cut = if more == rest { None } else { Some(QuotaCut::Limit) };
        let uncounted = fitting.saturating_sub(&countable);
        let resources = &(&uncounted + &needed) + &more;
        self.check_offer(client, (view, role), resources, cut, free_resources)
    }

    /// Returns the resources that the first or else the second stage can offer to `client`.
    pub(crate) fn in_any_stage(
        &self,
        client: ClientIx,
        free_resources: &FreeResources,
    ) -> Result<OfferableResources, Ineligible> {
        let unmet = self.clients.get(client).quota.filter(|quota| self.quotas.has_unmet_guarantee_of(*quota));
        let Some(quota) = unmet else {
            return self.offerable_to(client, free_resources);
        };

        // If both stages refuse, report the reason of the first stage.
        self.guaranteed_offerable_to(client, quota, free_resources)
            .or_else(|first| self.offerable_to(client, free_resources).map_err(|_| first))
    }

    /// Shrinks `fitting` to the role's limit and the headroom. Also returns the bound that reduced it, if
    /// any.
    fn within_room(
        &self,
        fitting: Resources,
        quota: Option<QuotaIx>,
        free_resources: &FreeResources,
    ) -> (Resources, Option<QuotaCut>) {
        let room = self.quotas.room(quota);
        if fitting.ptr_eq(&free_resources.resources)
            && free_resources.traits.is_offerable_to_all
            && fits_in_room(&room, &free_resources.traits.amounts)
        {
            return (fitting, None);
        }

        let Some(target) = room.target(self.kinds) else {
            return (fitting, None);
        };
        let countable = fitting.filter(counts);
        let kept = countable.shrink_to_limits(&target);
        if kept == countable {
            return (fitting, None);
        }

        // If both bounds reduce the offer, report the limit.
        let limit = QuotaBounds { headroom: Default::default(), ..room }.target(self.kinds);
        let by_limit = limit.is_some_and(|limit| countable.shrink_to_limits(&limit) != countable);
        let resources = &fitting.saturating_sub(&countable) + &kept;
        (resources, Some(if by_limit { QuotaCut::Limit } else { QuotaCut::Headroom }))
    }

    /// Checks whether the agent may be offered to the client at all. Returns the client's framework and role.
    pub(crate) fn admit(&self, client: ClientIx) -> Result<(&FrameworkView, &Role), Refusal> {
        let view = self.clients.view_of(client).ok_or(Refusal::FrameworkUnknown)?;
        let role = &self.clients.get(client).role;
        self.check_agent(view, role)?;
        if self.agent.has_borrowers && self.clients.sparing.contains_key(&client) {
            return Err(Refusal::SparesBorrowers);
        }
        Ok((view, role))
    }

    fn check_agent(&self, framework: &FrameworkView, role: &Role) -> Result<(), Refusal> {
        let framework_has = |capability| framework.capabilities.has(capability);
        let agent = self.agent.hot;
        if self.config.filter_gpus && agent.gpus && !framework_has(FrameworkCapability::GpuResources) {
            return Err(Refusal::NeedsGpuCapability);
        }
        if agent.is_remote && !framework_has(FrameworkCapability::RegionAware) {
            return Err(Refusal::OtherRegion);
        }

        let lacks_multi_role = !agent.multi_role && framework_has(FrameworkCapability::MultiRole);
        let lacks_hierarchical_role = !agent.hierarchical_role && role.parent().is_some();
        if lacks_multi_role || lacks_hierarchical_role {
            return Err(Refusal::AgentTooOld);
        }

        if let Some(constraints) = framework.constraints.get(role)
            && let Some(view) = &self.agent.view
            && !constraints.admit(view, &mut self.patterns.borrow_mut())
        {
            return Err(Refusal::Constraint);
        }
        Ok(())
    }

    /// Checks that the resources meet the minimum offer and that no filter of the client blocks them.
    fn check_offer(
        &self,
        client: ClientIx,
        (view, role): (&FrameworkView, &Role),
        resources: Resources,
        cut: Option<QuotaCut>,
        free_resources: &FreeResources,
    ) -> Result<OfferableResources, Ineligible> {
        let withheld = cut.is_some();
        let refuse = |refusal| Err(Ineligible { refusal, withheld });

        // If quota has reduced the offer, quota is the reason for an offer that is empty or too small.
        let quota_refusal = cut.map(|cut| match cut {
            QuotaCut::Limit => Refusal::OverLimit,
            QuotaCut::Headroom => Refusal::Headroom,
        });
        if resources.is_empty() {
            return refuse(quota_refusal.unwrap_or(Refusal::NothingForRole));
        }
        let enough = match view.min_allocatable.get(role) {
            Some(own) => is_allocatable(&resources, own),
            None if resources.ptr_eq(&free_resources.resources) => free_resources.traits.meets_min_offer,
            None => is_allocatable(&resources, &self.config.min_allocatable),
        };
        if !enough {
            return refuse(quota_refusal.unwrap_or(Refusal::TooSmall));
        }

        if let Some(until) = blocked_until(self.agent, self.clients, client, &resources, self.now) {
            return refuse(Refusal::Refused { until });
        }
        if just_declined(self.agent, self.clients, client, &resources) {
            return refuse(Refusal::JustDeclined);
        }

        Ok(OfferableResources { resources, withheld })
    }
}

impl Ineligible {
    /// Creates a refusal that does not depend on quota.
    fn lasting(refusal: Refusal) -> Self {
        Self { refusal, withheld: false }
    }
}

/// Returns the free resources that are unreserved or reserved for the role, and that the framework can
/// handle.
fn fitting(view: &FrameworkView, role: &Role, free_resources: &FreeResources) -> Resources {
    let fits =
        |resource: &Resource| resource.is_allocatable_to(role) && can_handle(view.capabilities, resource);
    if free_resources.traits.is_offerable_to_all {
        free_resources.resources.clone()
    } else {
        free_resources.resources.filter(fits)
    }
}

/// Returns true if the amounts include something that is lacking, and all other amounts are lacking too or
/// not limited.
fn guarantee_takes_all(lacking: &[Amount], room: &QuotaBounds, amounts: &[Amount]) -> bool {
    let is_bounded = |kind: usize| room.limit.iter().chain(&room.headroom).any(|(named, _)| *named == kind);
    let fits = |kind: usize| match lacking.iter().find(|(named, _)| *named == kind) {
        Some((_, lack)) => sum_of(amounts, kind) <= *lack,
        None => !is_bounded(kind),
    };
    lacking.iter().any(|(kind, _)| sum_of(amounts, *kind) > 0) && amounts.iter().all(|(kind, _)| fits(*kind))
}

pub(crate) fn sum_of(amounts: &[Amount], kind: usize) -> i64 {
    let named = amounts.iter().filter(|(named, _)| *named == kind);
    named.fold(0, |sum: i64, (_, amount)| sum.saturating_add(*amount))
}

/// Returns true if all amounts fit into `room`.
fn fits_in_room(room: &QuotaBounds, amounts: &[Amount]) -> bool {
    room.limit.iter().chain(&room.headroom).all(|(kind, room)| sum_of(amounts, *kind) <= *room)
}
