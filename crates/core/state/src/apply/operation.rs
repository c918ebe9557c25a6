//! Operations of frameworks on their offered resources, and the storage of the results by agents.
//!
//! An operation takes effect with its ACCEPT: later launches and operations of the same ACCEPT can use the
//! result. The operation *finishes* when the agent has stored the result.
//!
//! The Raft log is the source of truth for an agent's resources. The agent stores a copy with the log
//! position as its version, and the leader sends newer versions. In two cases the masters can know less than
//! the agent: after a restore from a backup, and if they have forgotten an agent that was away. They then
//! adopt the agent's copy, like its running tasks. A committed entry once contained these resources, and the
//! data in volumes cannot be restored otherwise.

use std::sync::Arc;

use mesarch_types::{
    AgentCapability, AgentId, Conversion, FrameworkId, OperationId, OperationState, ResourceVersion,
    resource::Resources,
};

use super::accept::OfferedResources;
use super::task_lifecycle::shortened;
use crate::{
    allocation_policy::Direction,
    apply_context::{ApplyContext, Rescind},
    change::{Change, Holding},
    command::{self, AcknowledgeOperation, ResourcesStored, StoredResources},
    effect::Effect,
    model::{
        Agent, Converted, OPERATION_BYTES_PER_USER_MAX, OPERATIONS_MAX, Operation, OperationKey,
        OperationNotification, OutboxItem,
    },
    outcome::{CommandRejection, Outcome},
    pending_effects::finished,
};

impl ApplyContext<'_> {
    /// Applies one operation to the remaining offered resources. A rejected operation changes nothing. The
    /// framework is notified if the operation has an id.
    pub(super) fn operate(&mut self, offered: &mut OfferedResources, operation: command::Operation) {
        let command::Operation { id, uuid, info, mut validated, .. } = operation;
        let known = id.as_ref().and_then(|id| self.state.operation(&offered.framework, id));
        if known.is_some_and(|known| known.finished) {
            // The offers are valid, so this is a new request. The end of the earlier operation must not
            // answer it.
            validated = Err("Operation has duplicate ID".into());
        } else if let Some(id) = &id
            && known.is_some()
        {
            self.send_known_operation(&offered.framework, id);
            return;
        }

        if id.is_some() && !self.fits_share(&offered.framework, &info) {
            let max = OPERATION_BYTES_PER_USER_MAX;
            validated =
                Err(format!("The unacknowledged operations of this user would exceed {max} bytes").into());
        }
        if validated.is_ok() && offered.role.is_preemptible() {
            validated = Err("Borrowed resources can only be used for tasks; use a regular role".into());
        }

        let result = validated.and_then(|conversion| self.convert_offered(offered, id.as_ref(), &conversion));
        let Some(id) = id else { return };
        match result {
            Ok(()) => self.add_operation(Operation {
                framework: offered.framework.clone(),
                id,
                agent: offered.agent.clone(),
                uuid,
                info,
                version: self.resource_version(),
                finished: false,
            }),
            Err(message) => self.notify_operation(
                &offered.framework,
                OperationNotification { operation: id, agent: None, state: OperationState::Error, message },
            ),
        }
    }

    /// Returns true if the user of a framework may store another operation with this description.
    fn fits_share(&self, framework: &FrameworkId, info: &[u8]) -> bool {
        const OVERHEAD_BYTES: usize = 1024;
        let state = &*self.state;
        let principal = state.framework(framework).and_then(|framework| framework.spec.principal.as_ref());
        let Some(principal) = principal.filter(|principal| state.security.is_limited(principal)) else {
            return true;
        };

        let own = state.frameworks().filter(|other| other.spec.principal.as_ref() == Some(principal));
        let stored = own
            .flat_map(|framework| state.operations_of(&framework.id))
            .map(|operation| operation.info.len());
        let total: usize = stored.chain([info.len()]).map(|bytes| bytes + OVERHEAD_BYTES).sum();
        total <= OPERATION_BYTES_PER_USER_MAX
    }

    /// Rejects an operation on invalid offers and notifies its framework.
    pub(super) fn reject_operation(&mut self, framework: &FrameworkId, id: &OperationId, message: &Arc<str>) {
        if !self.send_known_operation(framework, id) {
            let operation = id.clone();
            let message = message.clone();
            let state = OperationState::Error;
            self.notify_operation(
                framework,
                OperationNotification { operation, agent: None, state, message },
            );
        }
    }

    /// Sends the known state of an operation instead of applying it again, because an ACCEPT may be repeated.
    fn send_known_operation(&mut self, framework: &FrameworkId, id: &OperationId) -> bool {
        let Some(known) = self.state.operation(framework, id) else { return false };
        let notification = OperationNotification {
            operation: id.clone(),
            agent: Some(known.agent.clone()),
            state: known.state(),
            message: "The operation id is in use by an earlier operation; nothing was done".into(),
        };
        self.notify_operation(framework, notification);
        true
    }

    fn notify_operation(&mut self, framework: &FrameworkId, notification: OperationNotification) {
        let message = shortened(notification.message);
        self.post(framework, OutboxItem::Operation(OperationNotification { message, ..notification }));
    }

    fn convert_offered(
        &mut self,
        offered: &mut OfferedResources,
        id: Option<&OperationId>,
        conversion: &Conversion,
    ) -> Result<(), Arc<str>> {
        let to_message = |error: mesarch_types::ConversionError| Arc::from(error.to_string());
        let agent = self.state.agents.get(&offered.agent).ok_or("the agent is gone")?;
        check_capabilities(agent, id.is_some(), conversion)?;
        if id.is_some() && self.state.operations_of(&offered.framework).count() >= OPERATIONS_MAX {
            return Err(format!("{OPERATIONS_MAX} operations are not yet acknowledged").into());
        }

        let (consumed, made) = conversion.sides().map_err(to_message)?;
        agent.check_left(conversion).map_err(to_message)?;
        agent.check_unused(&consumed).map_err(to_message)?;
        let remaining = offered.remaining.apply(conversion).map_err(to_message)?;
        let total = agent.total().apply(conversion).map_err(to_message)?;

        offered.remaining = remaining;
        for offer in self.state.offers_with(&offered.agent, &consumed) {
            self.withdraw_offer(&offer, Rescind::Announced);
        }
        self.set_total(&offered.agent, &total);
        self.note_leaving(&offered.agent, conversion);

        let holding = Holding {
            framework: offered.framework.clone(),
            role: offered.role.clone(),
            agent: offered.agent.clone(),
            resources: consumed,
        };
        self.change(Change::Converted { holding, made });
        Ok(())
    }

    fn add_operation(&mut self, operation: Operation) {
        let key = operation.key();
        let agent = operation.agent.clone();
        self.state.operations.insert(key.clone(), Arc::new(operation));
        if let Some(known) = self.agent_mut(&agent) {
            known.operations.insert(key);
        }
    }

    // Resources stored by agents.

    fn resource_version(&self) -> ResourceVersion {
        ResourceVersion { incarnation: self.state.meta.incarnation, epoch: self.epoch() }
    }

    /// Sets the version of an agent's converted resources to the current log position, and sends them to the
    /// agent.
    pub(super) fn version_resources_of(&mut self, id: &AgentId) {
        let version = self.resource_version();
        let Some(agent) = self.state.agent_record_mut(id) else { return };
        agent.converted_at = version;
        let stores = agent.stores_resources();
        let effect = Effect::SendResources { agent: id.clone() };
        // One message covers all operations of a command.
        if stores && self.is_attached(id) && !self.effects.contains(&effect) {
            self.effect(effect);
        }
    }

    /// Records destroyed volumes whose data may still exist until the agent has stored the change.
    pub(super) fn note_leaving(&mut self, id: &AgentId, conversion: &Conversion) {
        let Conversion::Destroy(volumes) = conversion else { return };
        if let Some(agent) = self.agent_mut(id).filter(|agent| agent.is_owed_resources()) {
            agent.leaving = agent.leaving.saturating_add(volumes);
        }
    }

    /// Compares the version that an attaching agent has stored with the state. The documentation of this
    /// module explains which side wins.
    pub(super) fn settle_resources(
        &mut self,
        id: &AgentId,
        stored: ResourceVersion,
        reported: Option<&StoredResources>,
    ) {
        if let Some(reported) = reported {
            self.adopt_resources(id, reported);
        }

        let Some(agent) = self.agent_mut(id) else { return };
        // The agent may have lost changes that it once confirmed, and a version from another history of the
        // cluster does not count. In both cases the agent receives its resources again.
        agent.stored = agent.stored.min(stored);
        self.note_stored(id, stored);
    }

    /// Adopts converted resources that the agent has stored and that these masters have lost.
    fn adopt_resources(&mut self, id: &AgentId, reported: &StoredResources) {
        let Some(agent) = self.state.agents.get(id) else { return };
        let is_balanced = reported.taken.quantities() == reported.made.quantities();
        if reported.version <= agent.converted_at || !is_balanced {
            return;
        }

        self.withdraw_offers_of_agent(id);
        self.count_agent(id, Direction::Out);
        let version = self.epoch();
        let converted = Converted { taken: reported.taken.clone(), made: reported.made.clone() };
        if let Some(agent) = self.agent_mut(id) {
            let has_conversions = !converted.taken.is_empty() || !converted.made.is_empty();
            agent.converted = if has_conversions { Some(Arc::new(converted)) } else { None };
            agent.converted_at = reported.version;
            agent.version = version;
        }

        self.rebuild_uncounted_ledger(id);
        self.change(Change::Agent(id.clone()));
    }

    pub(crate) fn resources_stored(&mut self, c: &ResourcesStored) -> Result<Outcome, CommandRejection> {
        self.state.agents.get(&c.agent).ok_or(CommandRejection::UnknownAgent)?;
        self.note_stored(&c.agent, c.version);
        Ok(Outcome::Done)
    }

    /// Records that the agent has stored `version`, and finishes all operations up to this version.
    fn note_stored(&mut self, id: &AgentId, version: ResourceVersion) {
        let Some(agent) = self.agent_mut(id) else { return };
        if version <= agent.stored || version > agent.converted_at {
            return;
        }

        agent.stored = version;
        if version == agent.converted_at {
            agent.leaving = Resources::default();
        }
        for key in agent.operations.clone() {
            self.finish_operation(&key, version);
        }
    }

    fn finish_operation(&mut self, key: &OperationKey, stored: ResourceVersion) {
        let operation = self.state.operations.get_mut(key).map(Arc::make_mut);
        let Some(operation) = operation.filter(|operation| operation.version <= stored) else {
            return;
        };

        operation.finished = true;
        let agent = operation.agent.clone();
        let effect = finished(operation);
        if let Some(agent) = self.agent_mut(&agent) {
            agent.operations.remove(key);
        }
        self.emptied.push(agent);

        let (framework, _) = key;
        if self.is_connected(framework) {
            self.effect(effect);
        }
    }

    pub(crate) fn acknowledge_operation(
        &mut self,
        c: AcknowledgeOperation,
    ) -> Result<Outcome, CommandRejection> {
        self.state.known_framework(&c.framework)?;
        let key: OperationKey = (c.framework, c.operation);
        match self.state.operations.get(&key) {
            Some(operation) if operation.finished && operation.uuid == c.uuid => {
                self.state.operations.remove(&key);
                Ok(Outcome::Done)
            }
            _ => Err(CommandRejection::UnknownOperation),
        }
    }

    /// Sends frameworks the state of their pending operations on an agent. The operations stay pending.
    pub(crate) fn notify_operations_on(&mut self, agent: &AgentId, state: OperationState, message: &str) {
        let pending = self.state.agents.get(agent).map(|agent| agent.operations.clone());
        for (framework, operation) in pending.unwrap_or_default() {
            let notification = OperationNotification {
                operation,
                agent: Some(agent.clone()),
                state,
                message: message.into(),
            };
            self.notify_operation(&framework, notification);
        }
    }

    /// Deletes the pending operations on an agent that will never confirm them.
    pub(crate) fn forget_operations_on(&mut self, agent: &AgentId) {
        let pending = self.state.agent_record_mut(agent).map(|agent| std::mem::take(&mut agent.operations));
        for key in pending.unwrap_or_default() {
            self.state.operations.remove(&key);
        }
    }

    /// Deletes the operations of a removed framework; their results stay.
    pub(crate) fn forget_operations_of(&mut self, framework: &FrameworkId) {
        let own = self.state.operations_of(framework);
        let own: Vec<_> = own.map(|operation| (operation.key(), operation.agent.clone())).collect();
        for (key, agent) in own {
            self.state.operations.remove(&key);
            if let Some(agent) = self.state.agent_record_mut(&agent) {
                agent.operations.remove(&key);
            }
            self.emptied.push(agent);
        }
    }
}

/// Checks that the agent has the capabilities that the conversion needs.
fn check_capabilities(agent: &Agent, feedback: bool, conversion: &Conversion) -> Result<(), Arc<str>> {
    let volumes = matches!(conversion, Conversion::Create(_) | Conversion::Destroy(_));
    let resizes = matches!(conversion, Conversion::Grow { .. } | Conversion::Shrink { .. });
    let has = |capability| agent.spec.capabilities.has(capability);
    let needs_feedback = feedback || volumes || resizes;

    if needs_feedback && !has(AgentCapability::AgentOperationFeedback) {
        return Err("the agent does not have AGENT_OPERATION_FEEDBACK".into());
    }
    if resizes && !has(AgentCapability::ResizeVolume) {
        return Err("the agent does not have RESIZE_VOLUME".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
