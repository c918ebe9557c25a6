//! The book of claims: who waits for what, since when, and with which hold.
//!
//! [`Claims`] only records. The stages in `holds.rs` decide. A change of a hold changes what plans can offer,
//! so the methods that may cause one return true if the caller must revisit the booked agents.
//!
//! The leader copies waits to the state, from which its successor restores them. An outdated copy is safe:
//! its hold ends like any other.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops,
};

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{
    AgentId, ClaimId, Demand, DemandKind, FrameworkId, Hold, Millis, Quantities, Role, Wait,
};

use crate::index::{AgentIx, ClientIx};

const REVIEW_INTERVAL: Millis = Millis::from_secs(1);

/// Identifies a claim in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimKey {
    pub(crate) client: ClientIx,
    pub(crate) id: ClaimId,
}

/// A demand that waits.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) key: ClaimKey,
    pub(crate) framework: FrameworkId,
    pub(crate) role: Role,
    pub(crate) demand: Demand,
    pub(crate) since: Millis,
    pub(crate) hold: Option<Hold>,
    /// The time at which the agents of the hold are expected to have room.
    pub(crate) expected_start: Millis,
    /// The agents of the planned and outstanding offers that meet the demand. They stand in for the hold.
    offered: Vec<AgentIx>,
    pub(crate) offered_at: Millis,
    /// True if a client that is later in the order has launched a smaller task or been served a hold during
    /// the wait, or if any client has kept an offer that the claim could have used until it expired.
    pub(crate) is_overtaken: bool,
    /// True if the wait is long or has had a hold. Others are not worth a log entry.
    is_recorded: bool,
    /// The earliest time of the next search for suitable agents.
    pub(crate) next_search: Millis,
    /// The time at which the agents of the hold were last found suitable.
    pub(crate) checked_at: Millis,
}

/// The work that has started since the last review.
#[derive(Clone, Debug, Default)]
pub(crate) struct Starts {
    /// The least amounts with which each client has launched a task.
    pub(crate) least_sizes: BTreeMap<ClientIx, Quantities>,
    /// The clients whose hold for a job was served.
    pub(crate) served_holds: BTreeSet<ClientIx>,
}

/// The claims and their holds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claims {
    claims: BTreeMap<ClaimKey, Claim>,
    /// The claims that have a hold.
    held: BTreeSet<ClaimKey>,
    /// The claims of owed slots.
    owed: BTreeSet<ClaimKey>,
    /// The claims of new work that may pass holds.
    passing: BTreeSet<ClaimKey>,
    starts: Starts,
    /// The time at which the hold of a job was last served, by top-level role.
    served_at: BTreeMap<Role, Millis>,
    /// The frameworks whose waits the state does not know yet.
    changed: BTreeSet<FrameworkId>,
    next_review: Millis,
    /// True if the next plan must wait for a review of the holds whose agents have changed.
    needs_update: bool,
}

impl ClaimKey {
    fn range_of(client: ClientIx) -> ops::Range<Self> {
        let id = ClaimId { kind: DemandKind::Replacement, ..ClaimId::default() };
        Self { client, id: id.clone() }..Self { client: ClientIx(client.0 + 1), id }
    }
}

impl Claim {
    fn new(key: ClaimKey, framework: FrameworkId, role: Role, demand: Demand, now: Millis) -> Self {
        Self {
            key,
            framework,
            role,
            demand,
            since: now,
            hold: None,
            expected_start: Millis::ZERO,
            offered: Vec::new(),
            offered_at: Millis::ZERO,
            is_overtaken: false,
            is_recorded: false,
            next_search: Millis::ZERO,
            checked_at: Millis::ZERO,
        }
    }

    /// Returns false for the claim of an owed slot.
    pub(crate) fn is_new_work(&self) -> bool {
        !self.key.id.kind.is_owed()
    }

    /// The top-level role.
    pub(crate) fn team(&self) -> &str {
        self.role.top_level()
    }

    /// The agents of the hold, once for each task.
    pub(crate) fn places(&self) -> &[AgentId] {
        self.hold.as_ref().map_or(&[], |hold| &hold.places)
    }

    /// Number of tasks that have no offer.
    pub(crate) fn open_tasks(&self) -> usize {
        let tasks = self.demand.tasks as usize;
        if self.demand.kind.is_owed() {
            tasks.saturating_sub(self.offered.len())
        } else if self.offered.is_empty() {
            tasks
        } else {
            0
        }
    }

    /// Returns true if some tasks have neither an offer nor a place, and a search is due.
    pub(crate) fn lacks_places(&self, now: Millis) -> bool {
        self.places().len() < self.open_tasks() && self.next_search <= now && !on(Fault::NoHolds)
    }

    pub(crate) fn to_wait(&self) -> Wait {
        Wait {
            role: self.role.clone(),
            claim: self.key.id.clone(),
            size: self.demand.size.clone(),
            since: self.since,
            hold: self.hold.clone(),
        }
    }

    /// Returns true for new work that may get more by passing holds than the later stages would offer it.
    fn may_pass(&self) -> bool {
        let kind = self.demand.kind;
        kind == DemandKind::Service || (kind == DemandKind::Job && self.demand.duration.is_some())
    }

    /// Returns true if the wait goes on with another demand.
    fn continues_with(&self, demand: &Demand) -> bool {
        self.demand.size == demand.size && (demand.kind.is_owed() || self.demand.tasks == demand.tasks)
    }
}

impl ops::Index<&ClaimKey> for Claims {
    type Output = Claim;

    fn index(&self, key: &ClaimKey) -> &Claim {
        &self.claims[key]
    }
}

impl Claims {
    // Queries.

    pub(crate) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Claim> {
        self.claims.values()
    }

    pub(crate) fn of(&self, client: ClientIx) -> impl Iterator<Item = &Claim> {
        self.claims.range(ClaimKey::range_of(client)).map(|(_, claim)| claim)
    }

    /// The claims that have a hold.
    pub(crate) fn held(&self) -> impl Iterator<Item = &Claim> {
        self.held.iter().map(|key| &self.claims[key])
    }

    /// The claims of owed slots.
    pub(crate) fn owed(&self) -> impl Iterator<Item = &Claim> {
        self.owed.iter().map(|key| &self.claims[key])
    }

    /// The claims of new work that may pass holds.
    pub(crate) fn passing(&self) -> impl Iterator<Item = &Claim> {
        self.passing.iter().map(|key| &self.claims[key])
    }

    pub(crate) fn has_holds(&self) -> bool {
        !self.held.is_empty()
    }

    pub(crate) fn has_passing(&self) -> bool {
        !self.passing.is_empty()
    }

    /// Returns true if a client has a hold for new work.
    pub(crate) fn has_hold_for_new_work(&self, client: ClientIx) -> bool {
        self.held.range(ClaimKey::range_of(client)).any(|key| !key.id.kind.is_owed())
    }

    /// The claims that `select` accepts and whose holds wait for an offer, in the order in which they are
    /// served.
    pub(crate) fn holds_in_order(&self, select: impl Fn(&Claim) -> bool) -> Vec<ClaimKey> {
        let mut sorted = BTreeSet::new();
        for claim in self.held().filter(|claim| claim.open_tasks() > 0 && select(claim)) {
            if let Some(hold) = &claim.hold {
                sorted.insert((hold.precedence, hold.since, &claim.framework, &claim.role, &claim.key));
            }
        }
        sorted.into_iter().map(|(.., key)| key.clone()).collect()
    }

    /// Returns false if the top-level role has another hold for new work of this kind.
    pub(crate) fn team_may_hold(&self, claim: &Claim) -> bool {
        let kind = claim.key.id.kind;
        kind.is_owed() || !self.held().any(|other| other.key.id.kind == kind && other.team() == claim.team())
    }

    /// The time at which the hold of a job of a top-level role was last served.
    pub(crate) fn served_at(&self, team: &str) -> Option<Millis> {
        self.served_at.get(team).copied()
    }

    // Demands.

    /// Replaces the demands of a client. Returns true if a hold has ended or has another demand.
    #[must_use]
    pub(crate) fn set_demands(
        &mut self,
        client: ClientIx,
        framework: &FrameworkId,
        role: &Role,
        demands: BTreeMap<ClaimId, Demand>,
        now: Millis,
    ) -> bool {
        let mut has_changed_hold = self.end_where(client, |claim| {
            demands.get(&claim.key.id).is_none_or(|demand| !claim.continues_with(demand))
        });

        for (id, demand) in demands {
            let key = ClaimKey { client, id };
            match self.claims.get_mut(&key) {
                Some(claim) if claim.demand == demand => continue,
                Some(claim) => {
                    // The hold of an owed slot follows its agents at once.
                    if demand.kind.is_owed() {
                        claim.next_search = Millis::ZERO;
                    }
                    claim.demand = demand;
                    has_changed_hold |= claim.hold.is_some();
                }
                None => {
                    let claim = Claim::new(key.clone(), framework.clone(), role.clone(), demand, now);
                    self.claims.insert(key.clone(), claim);
                }
            }
            self.update_sets(&key);
        }
        has_changed_hold
    }

    /// Ends all waits of a client. Returns true if a hold has ended.
    #[must_use]
    pub(crate) fn end_all(&mut self, client: ClientIx) -> bool {
        self.end_where(client, |_| true)
    }

    fn end_where(&mut self, client: ClientIx, must_end: impl Fn(&Claim) -> bool) -> bool {
        let mut has_ended_hold = false;
        for key in self.keys_where(client, must_end) {
            has_ended_hold |= self.remove(&key).is_some_and(|claim| claim.hold.is_some());
        }
        has_ended_hold
    }

    fn remove(&mut self, key: &ClaimKey) -> Option<Claim> {
        let claim = self.claims.remove(key)?;
        self.update_sets(key);
        if claim.is_recorded {
            self.changed.insert(claim.framework.clone());
        }
        Some(claim)
    }

    fn keys_where(&self, client: ClientIx, select: impl Fn(&Claim) -> bool) -> Vec<ClaimKey> {
        self.of(client).filter(|claim| select(claim)).map(|claim| claim.key.clone()).collect()
    }

    /// Updates the sets of claims after a change of one.
    fn update_sets(&mut self, key: &ClaimKey) {
        let claim = self.claims.get(key);
        let sets = [
            (&mut self.held, claim.is_some_and(|claim| claim.hold.is_some())),
            (&mut self.owed, claim.is_some_and(|claim| claim.demand.kind.is_owed())),
            (&mut self.passing, claim.is_some_and(Claim::may_pass)),
        ];
        for (set, is_member) in sets {
            if is_member {
                set.insert(key.clone());
            } else {
                set.remove(key);
            }
        }
    }

    // Offers.

    /// Records a planned or outstanding offer for the client's claims of new work that it `meets`.
    pub(crate) fn note_offer(
        &mut self,
        client: ClientIx,
        agent_ix: AgentIx,
        now: Millis,
        meets: impl Fn(&Demand) -> bool,
    ) {
        for (_, claim) in self.claims.range_mut(ClaimKey::range_of(client)) {
            if !claim.demand.kind.is_owed() && meets(&claim.demand) {
                claim.offered = vec![agent_ix];
                claim.offered_at = now;
            }
        }
    }

    /// Records a planned offer for some `tasks` of an owed claim.
    pub(crate) fn note_owed_offer(&mut self, key: &ClaimKey, agent_ix: AgentIx, tasks: usize, now: Millis) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.offered.extend(std::iter::repeat_n(agent_ix, tasks));
            claim.offered_at = now;
        }
    }

    /// The claims of a client that have an offer of an agent.
    pub(crate) fn offered_on(&self, client: ClientIx, agent_ix: AgentIx) -> Vec<ClaimKey> {
        self.keys_where(client, |claim| claim.offered.contains(&agent_ix))
    }

    /// Records that the offer of an agent for an owed claim has ended. Its wait goes on.
    pub(crate) fn end_owed_offer(&mut self, key: &ClaimKey, agent_ix: AgentIx) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.offered.retain(|other| *other != agent_ix);
        }
    }

    /// Begins a new wait for new work that was offered its demand. Returns true if a hold has ended.
    #[must_use]
    pub(crate) fn restart(&mut self, key: &ClaimKey, now: Millis) -> bool {
        let Some(old) = self.remove(key) else { return false };
        let had_hold = old.hold.is_some();
        if had_hold && old.demand.kind == DemandKind::Job {
            self.served_at.insert(old.team().into(), now);
            self.starts.served_holds.insert(key.client);
        }

        self.claims.insert(key.clone(), Claim::new(old.key, old.framework, old.role, old.demand, now));
        self.update_sets(key);
        had_hold
    }

    /// Continues the waits whose offers of an agent were not issued, or have gone with the agent.
    pub(crate) fn forget_offers_of(&mut self, agent_ix: AgentIx) {
        for claim in self.claims.values_mut() {
            claim.offered.retain(|other| *other != agent_ix);
        }
    }

    // Overtaking.

    /// Records the size of a launched task.
    pub(crate) fn note_launch(&mut self, client: ClientIx, size: &Quantities) {
        let least = self.starts.least_sizes.entry(client).or_insert_with(|| size.clone());
        *least = Quantities::min(least, size);
    }

    /// Returns the work that has started since the last call.
    pub(crate) fn take_starts(&mut self) -> Starts {
        std::mem::take(&mut self.starts)
    }

    /// Forgets the starts of a removed client, whose slot will be reused.
    pub(crate) fn forget_starts_of(&mut self, client: ClientIx) {
        self.starts.least_sizes.remove(&client);
        self.starts.served_holds.remove(&client);
    }

    /// Records that other work has overtaken a claim, which may then search for agents at once.
    pub(crate) fn mark_overtaken(&mut self, key: &ClaimKey) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.is_overtaken = true;
            claim.next_search = Millis::ZERO;
        }
    }

    /// Records that an offer has expired for which a client was waiting.
    pub(crate) fn mark_kept_waiting(&mut self, client: ClientIx) {
        for (_, claim) in self.claims.range_mut(ClaimKey::range_of(client)) {
            claim.is_overtaken = true;
        }
    }

    // Reviews.

    /// The time at which a review has work. It may be in the past.
    pub(crate) fn next_review(&self, now: Millis) -> Option<Millis> {
        if self.claims.is_empty() {
            None
        } else if self.needs_update {
            Some(now)
        } else {
            Some(self.next_review)
        }
    }

    /// Makes a review due before the next regular one.
    pub(crate) fn request_review(&mut self) {
        self.needs_update = true;
    }

    /// Records that a task has ended on a booked agent. A hold may now start sooner, and allow less backfill.
    pub(crate) fn note_release(&mut self) {
        self.needs_update |= self.has_passing();
    }

    /// Records the start of a review. Returns true if it is a regular one, and then schedules the next.
    pub(crate) fn begin_review(&mut self, now: Millis) -> bool {
        self.needs_update = false;
        let is_regular = self.next_review <= now;
        if is_regular {
            self.next_review = now.saturating_add(REVIEW_INTERVAL);
        }
        is_regular
    }

    /// Drops the times of served holds that are older than all waits.
    pub(crate) fn forget_served_teams(&mut self) {
        let oldest = self.all().map(|claim| claim.since).min().unwrap_or(Millis::FOREVER);
        self.served_at.retain(|_, at| *at > oldest);
    }

    /// Records that the agents of a claim were checked `now`.
    pub(crate) fn note_check(&mut self, key: &ClaimKey, expected_start: Millis, now: Millis) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.checked_at = now;
            claim.expected_start = expected_start;
        }
    }

    /// Begins, changes or ends the hold of a claim. Returns true if the hold was another one before.
    #[must_use]
    pub(crate) fn set_hold(&mut self, key: &ClaimKey, hold: Option<Hold>) -> bool {
        let Some(claim) = self.claims.get_mut(key).filter(|claim| claim.hold != hold) else { return false };
        claim.hold = hold;
        claim.is_recorded = true;
        self.changed.insert(claim.framework.clone());
        self.update_sets(key);
        true
    }

    /// Delays the next search of a claim if some of its tasks have neither an offer nor a place.
    pub(crate) fn delay_search(&mut self, key: &ClaimKey, until: Millis) {
        if let Some(claim) = self.claims.get_mut(key)
            && claim.places().len() < claim.open_tasks()
        {
            claim.next_search = until;
        }
    }

    // Copies in the state.

    /// Lets the waits that have lasted for `wait` survive a failover.
    pub(crate) fn record_long_waits(&mut self, wait: Millis, now: Millis) {
        for claim in self.claims.values_mut() {
            if !claim.is_recorded && claim.open_tasks() > 0 && now.saturating_sub(claim.since) >= wait {
                claim.is_recorded = true;
                self.changed.insert(claim.framework.clone());
            }
        }
    }

    /// The waits of a client that the state must store.
    pub(crate) fn recorded_waits(&self, client: ClientIx) -> impl Iterator<Item = Wait> {
        self.of(client).filter(|claim| claim.is_recorded).map(Claim::to_wait)
    }

    /// Continues a stored wait. Returns false if it fits no claim, or if the team has another such hold.
    pub(crate) fn restore(&mut self, client: ClientIx, wait: &Wait) -> bool {
        let key = ClaimKey { client, id: wait.claim.clone() };
        let fits = |claim: &Claim| {
            claim.demand.size == wait.size && (wait.hold.is_none() || self.team_may_hold(claim))
        };
        if !self.claims.get(&key).is_some_and(fits) {
            return false;
        }

        if let Some(claim) = self.claims.get_mut(&key) {
            claim.since = wait.since;
            claim.hold = wait.hold.clone();
            claim.is_recorded = true;
        }
        self.update_sets(&key);
        true
    }

    /// Records that the state does not know the waits of a framework.
    pub(crate) fn mark_changed(&mut self, framework: FrameworkId) {
        self.changed.insert(framework);
    }

    /// Takes the next framework whose waits the state does not know.
    pub(crate) fn pop_changed(&mut self) -> Option<FrameworkId> {
        self.changed.pop_first()
    }

    /// Forgets a removed framework, whose stored waits have gone with it.
    pub(crate) fn forget_framework(&mut self, framework: &FrameworkId) {
        self.changed.remove(framework);
    }
}
