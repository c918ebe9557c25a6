//! Subscription, update and disconnection of frameworks, and suppressing and reviving their offers.
//!
//! The newest subscription of a framework wins. A scheduler that tries to resume a stream that another
//! scheduler has replaced gets the error that the framework failed over. A scheduler that repeats a SUBSCRIBE
//! because it got no answer names the stream that it requested, so that the repetition creates no second
//! framework.

use std::{collections::BTreeSet, sync::Arc};

use imbl::{OrdMap, OrdSet, Vector};
use mesarch_types::{CommandStamp, FrameworkId, Role, StreamId};

use super::framework_info::with_fixed_fields;
use crate::{
    apply_context::{ApplyContext, Rescind},
    change::Change,
    command::{
        DeactivateFramework, Disconnect, FrameworkRoles, FrameworkSpec, OutboxPosition, Subscribe,
        UpdateFramework,
    },
    effect::{Effect, FAILED_OVER},
    machine::State,
    model::{
        Connection, FRAMEWORK_BYTES_PER_USER_MAX, FRAMEWORKS_PER_USER_MAX, Framework, OutboxItem,
        stack::PRINCIPAL_PREFIX,
    },
    outcome::{CommandRejection, Outcome},
    pending_effects::open_work_of_framework,
};

impl State {
    /// Finds the framework of a scheduler that requests the same stream again, because it did not receive the
    /// answer to its first subscription.
    pub fn framework_of_stream(&self, stream: &StreamId) -> Option<&Framework> {
        self.frameworks.values().map(|known| &**known).find(|known| known.last_stream() == Some(stream))
    }

    /// Returns true if this was the last stream of a recently removed framework.
    fn is_stream_of_removed(&self, stream: &StreamId) -> bool {
        let mut records =
            self.removed_records.iter().filter_map(|(_, id)| self.removed.get(id)?.record.as_ref());
        records.any(|removed| removed.last_stream() == Some(stream))
    }
}

impl ApplyContext<'_> {
    pub(crate) fn subscribe(&mut self, c: Subscribe) -> Result<Outcome, CommandRejection> {
        if c.framework.as_ref().is_some_and(|id| self.state.removed.contains_key(id)) {
            return Err(CommandRejection::FrameworkRemoved);
        }
        let id = c.framework.clone().or_else(|| Some(self.state.framework_of_stream(&c.stream)?.id.clone()));
        // A client asks several masters, and a slow one may forward its copy after the teardown.
        if id.is_none() && self.state.is_stream_of_removed(&c.stream) {
            return Err(CommandRejection::FrameworkRemoved);
        }

        let has_stack_principal =
            c.spec.principal.as_ref().is_some_and(|principal| principal.starts_with(PRINCIPAL_PREFIX));
        if has_stack_principal || id.as_ref().is_some_and(|id| self.state.stack_of(id).is_some()) {
            return Err(CommandRejection::BuiltIn);
        }
        self.check_share(id.as_ref(), &c.spec)?;

        let id = id.unwrap_or_else(|| self.next_framework_id());
        let (stream, resumed) = match self.state.frameworks.get(&id).cloned() {
            Some(known) => self.subscribe_again(&known, c)?,
            None => {
                let connection = Connection::Connected { stream: c.stream.clone(), epoch: self.epoch() };
                self.add_framework(id.clone(), c.spec, c.suppressed, connection);
                (c.stream, false)
            }
        };
        self.change(Change::Framework(id.clone()));

        let pending = open_work_of_framework(self.state, &id);
        // The pending effects include those that this command has already recorded for the outbox.
        self.effects.retain(|effect| !pending.contains(effect));
        self.effects.extend(pending);
        Ok(Outcome::Subscribed { framework: id, stream: self.epoch(), id: stream, resumed })
    }

    /// Checks that the frameworks of a user stay within the limits if the one with this id gets the
    /// description `spec`.
    fn check_share(&self, id: Option<&FrameworkId>, spec: &FrameworkSpec) -> Result<(), CommandRejection> {
        if !spec.principal.as_ref().is_some_and(|principal| self.state.security.is_limited(principal)) {
            return Ok(());
        }
        let known = id.and_then(|id| self.state.framework(id));
        if known.is_some_and(|known| size_of_spec(spec) <= size_of_spec(&known.spec)) {
            return Ok(());
        }

        // Frameworks that have never subscribed do not count, because an agent can report any number of them.
        let others = self.state.frameworks().filter(|other| {
            other.spec.principal == spec.principal && other.last_stream().is_some() && Some(&other.id) != id
        });
        let sizes: Vec<usize> =
            others.map(|other| size_of_spec(&other.spec)).chain([size_of_spec(spec)]).collect();
        let bytes: usize = sizes.iter().sum();
        if sizes.len() > FRAMEWORKS_PER_USER_MAX || bytes > FRAMEWORK_BYTES_PER_USER_MAX {
            return Err(CommandRejection::UserHasTooManyFrameworks);
        }
        Ok(())
    }

    pub(crate) fn add_framework(
        &mut self,
        id: FrameworkId,
        spec: FrameworkSpec,
        suppressed: BTreeSet<Role>,
        connection: Connection,
    ) {
        let framework = Framework {
            id: id.clone(),
            spec: Arc::new(spec),
            suppressed,
            version: self.epoch(),
            connection,
            offers: OrdSet::new(),
            tasks: OrdSet::new(),
            unreachable: OrdMap::new(),
            outbox: OrdMap::new(),
            outbox_minor: OrdSet::new(),
            outbox_next: OutboxPosition::default(),
            outbox_dropped: 0,
            completed: Vector::new(),
            registered: self.at.wall,
            reregistered: None,
            is_deactivated: false,
            demand: None,
            waits_of_level_1: Default::default(),
            service_demands: Vec::new(),
            waits: Vec::new(),
        };
        self.state.frameworks.insert(id, Arc::new(framework));
    }

    /// Subscribes a known framework again. The newest subscription wins. Unless it resumes the current
    /// stream, it starts without offers and filters. A scheduler that tries to resume a stream that another
    /// scheduler has replaced since then is told that it has failed over.
    fn subscribe_again(
        &mut self,
        known: &Framework,
        c: Subscribe,
    ) -> Result<(StreamId, bool), CommandRejection> {
        check_principal(&c.spec, &known.spec)?;
        let current = known.stream().map(|(stream, _)| stream.clone());
        let is_own = |stream: &StreamId| c.resume.as_ref() == Some(stream) || *stream == c.stream;
        if c.resume.is_some() && known.last_stream().is_some_and(|last| !is_own(last)) {
            return Err(CommandRejection::FailedOver);
        }

        // A native driver drops offers while it is not subscribed, and some of its frameworks refuse an offer
        // id that they know.
        let current = current.filter(|current| is_own(current) && current.driver().is_none());
        let resumed = current.is_some();
        if let Connection::Connected { stream, epoch } = &known.connection {
            let error = if resumed { None } else { Some(FAILED_OVER) };
            let framework = known.id.clone();
            let stream = stream.clone();
            let epoch = *epoch;
            self.effect(Effect::CloseStream { framework, stream, epoch, error });
        }
        if !resumed {
            self.reset_offers(&known.id);
        }

        let epoch = self.epoch();
        let wall = self.at.wall;
        let stream = current.unwrap_or(c.stream);
        let spec = with_fixed_fields(c.spec, &known.spec);
        if let Some(framework) = self.framework_mut(&known.id) {
            framework.spec = Arc::new(spec);
            framework.suppressed = c.suppressed;
            framework.connection = Connection::Connected { stream: stream.clone(), epoch };
            framework.version = epoch;
            framework.reregistered = Some(wall);
            framework.is_deactivated = false;
        }
        self.withdraw_offers_of_lost_roles(&known.id);
        Ok((stream, resumed))
    }

    /// Removes the offers, pending RESCINDs and offer filters of the previous scheduler instance.
    fn reset_offers(&mut self, id: &FrameworkId) {
        self.withdraw_offers_of_framework(id);
        self.drop_refusals(id);

        let Some(framework) = self.framework_mut(id) else {
            return;
        };
        let minor: Vec<_> = framework.outbox_minor.iter().copied().collect();
        for position in minor {
            let item = framework.outbox.get(&position).map(|item| &**item);
            if matches!(item, Some(OutboxItem::Rescind(_) | OutboxItem::RescindInverse(_))) {
                framework.outbox.remove(&position);
                framework.outbox_minor.remove(&position);
            }
        }
    }

    /// Replaces the description of the framework. Withdraws offers for roles that the framework has left.
    pub(crate) fn update_framework(&mut self, c: UpdateFramework) -> Result<Outcome, CommandRejection> {
        let known = self.state.known_framework(&c.framework)?.clone();
        if known.is_built_in() {
            return Err(CommandRejection::BuiltIn);
        }
        check_fixed_fields(&c.spec, &known.spec)?;
        self.check_share(Some(&c.framework), &c.spec)?;

        let lost_roles: Vec<Role> = known.spec.roles.difference(&c.spec.roles).cloned().collect();
        if !lost_roles.is_empty() {
            for role in &lost_roles {
                self.state.filters.clear(&c.framework, Some(role));
            }
            self.change(Change::Revived { framework: c.framework.clone(), roles: lost_roles });
        }

        let version = self.epoch();
        if let Some(framework) = self.framework_mut(&c.framework) {
            framework.spec = Arc::new(c.spec);
            framework.suppressed = c.suppressed;
            framework.version = version;
        }
        self.withdraw_offers_of_lost_roles(&c.framework);
        self.change(Change::Framework(c.framework));
        Ok(Outcome::Done)
    }

    fn withdraw_offers_of_lost_roles(&mut self, id: &FrameworkId) {
        let Some(framework) = self.state.frameworks.get(id) else {
            return;
        };

        let offers = framework.offers.iter().filter_map(|offer| self.state.offers.get(offer));
        let lost: Vec<_> = offers
            .filter(|offer| !framework.spec.roles.contains(&offer.role))
            .map(|offer| offer.id.clone())
            .collect();
        for offer in lost {
            self.withdraw_offer(&offer, Rescind::Announced);
        }
    }

    /// Removes the framework's offer filters, which end with the stream on which they were requested.
    pub(super) fn drop_refusals(&mut self, id: &FrameworkId) {
        self.state.filters.clear(id, None);
        self.change(Change::Revived { framework: id.clone(), roles: Vec::new() });
    }

    pub(crate) fn disconnect(&mut self, c: &Disconnect) -> Result<Outcome, CommandRejection> {
        let known = self.state.known_framework(&c.framework)?;
        if known.stream().map(|(_, epoch)| epoch) != Some(c.stream) {
            return Err(CommandRejection::StaleStream);
        }

        let last = known.last_stream().cloned();
        self.withdraw_offers_of_framework(&c.framework);
        self.drop_refusals(&c.framework);

        let epoch = self.epoch();
        let at = self.at.now;
        if let Some(framework) = self.framework_mut(&c.framework) {
            framework.connection = Connection::Disconnected { epoch, at, last };
            framework.version = epoch;
        }
        self.change(Change::Framework(c.framework.clone()));
        Ok(Outcome::Done)
    }

    /// Withdraws the offers of a framework. It stays connected, so its failover timeout does not start and it
    /// can still tear itself down.
    pub(crate) fn deactivate_framework(
        &mut self,
        c: DeactivateFramework,
    ) -> Result<Outcome, CommandRejection> {
        let known = self.state.known_framework(&c.framework)?;
        if known.stream().map(|(_, epoch)| epoch) != Some(c.stream) {
            return Err(CommandRejection::StaleStream);
        }

        self.withdraw_offers_of_framework(&c.framework);
        self.drop_refusals(&c.framework);

        let version = self.epoch();
        if let Some(framework) = self.framework_mut(&c.framework) {
            framework.is_deactivated = true;
            framework.version = version;
        }
        self.change(Change::Framework(c.framework));
        Ok(Outcome::Done)
    }

    pub(crate) fn suppress(&mut self, c: FrameworkRoles) -> Result<Outcome, CommandRejection> {
        let roles = self.named_roles(&c)?;
        self.set_suppressed(&c.framework, |suppressed| suppressed.extend(roles));
        Ok(Outcome::Done)
    }

    pub(crate) fn revive(&mut self, c: FrameworkRoles) -> Result<Outcome, CommandRejection> {
        let roles = self.named_roles(&c)?;
        for role in &roles {
            self.state.filters.clear(&c.framework, Some(role));
        }

        self.set_suppressed(&c.framework, |suppressed| suppressed.retain(|role| !roles.contains(role)));
        self.change(Change::Revived { framework: c.framework, roles: c.roles.into_iter().collect() });
        Ok(Outcome::Done)
    }

    /// Returns the roles that the command names. An empty list means all roles of the framework.
    fn named_roles(&self, c: &FrameworkRoles) -> Result<BTreeSet<Role>, CommandRejection> {
        let framework = self.state.known_framework(&c.framework)?;
        if !c.roles.is_subset(&framework.spec.roles) {
            return Err(CommandRejection::UnknownRole);
        }

        if c.roles.is_empty() { Ok(framework.spec.roles.clone()) } else { Ok(c.roles.clone()) }
    }

    fn set_suppressed(&mut self, id: &FrameworkId, edit: impl FnOnce(&mut BTreeSet<Role>)) {
        let epoch = self.epoch();
        let Some(known) = self.state.frameworks.get(id) else {
            return;
        };
        let mut suppressed = known.suppressed.clone();
        edit(&mut suppressed);
        if suppressed == known.suppressed {
            return;
        }

        if let Some(framework) = self.framework_mut(id) {
            framework.suppressed = suppressed;
            framework.version = epoch;
        }
        self.change(Change::Framework(id.clone()));
    }
}

impl State {
    /// Marks all frameworks as disconnected and forgets their streams, so that any scheduler may subscribe
    /// with a framework's id. Drops undelivered events.
    ///
    /// Only for a state from which a cluster is restored: schedulers may have got other streams since the
    /// backup, and events may name tasks that were started again.
    pub fn forget_streams(&mut self) {
        let known: Vec<FrameworkId> = self.frameworks.keys().cloned().collect();
        let now = self.meta.now;
        let mut context = ApplyContext::new(self, CommandStamp { now, ..CommandStamp::default() });
        for id in known {
            context.withdraw_offers_of_framework(&id);
            context.drop_refusals(&id);

            let Some(framework) = context.framework_mut(&id) else {
                continue;
            };
            let (epoch, at) = match framework.connection {
                Connection::Connected { epoch, .. } | Connection::Expected { epoch, .. } => (epoch, now),
                Connection::Disconnected { epoch, at, .. } => (epoch, at),
                Connection::BuiltIn => continue,
            };
            framework.connection = Connection::Disconnected { epoch, at, last: None };
            framework.outbox = OrdMap::new();
            framework.outbox_minor = OrdSet::new();
        }
    }
}

fn size_of_spec(spec: &FrameworkSpec) -> usize {
    spec.info.len() + mesarch_types::cbor::to_vec(&*spec.rules).len()
}

/// Checks that the principal stays. A framework from before authentication can get one.
fn check_principal(new: &FrameworkSpec, old: &FrameworkSpec) -> Result<(), CommandRejection> {
    let is_first = old.principal.is_none();
    if is_first || new.principal == old.principal { Ok(()) } else { Err(CommandRejection::PrincipalChanged) }
}

/// Checks the fields that only a first subscription can set.
fn check_fixed_fields(new: &FrameworkSpec, old: &FrameworkSpec) -> Result<(), CommandRejection> {
    check_principal(new, old)?;
    if new.user != old.user {
        return Err(CommandRejection::UserChanged);
    }
    if new.checkpoint != old.checkpoint {
        return Err(CommandRejection::CheckpointChanged);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
