//! Records where the volumes of stacks are.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_proto::instructions::{Instructions, data_volume::Scope};
use mesarch_types::{
    AgentId, TaskId, TaskState,
    data::{VolumeId, VolumeKind},
};

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{ForgetVolume, SurveyResult},
    model::stack::{Instance, Location, ServiceSpec, SlotId, Stack, Volume, VolumeUse},
    outcome::{Outcome, StackError},
};

impl ApplyContext<'_> {
    pub(super) fn set_location(&mut self, stack: &Stack, id: VolumeId, location: Location) {
        let since = self.epoch();
        let volume = match self.state.volumes.remove(&id) {
            Some(known) => Volume { location, since, ..known },
            None => Volume {
                location,
                old_copies: BTreeSet::new(),
                conflicts: BTreeSet::new(),
                stack: stack.name.to_string(),
                role: stack.role.clone(),
                since,
                must_exist: false,
            },
        };
        self.state.volumes.insert(id, volume);
    }

    fn location(&self, id: &VolumeId) -> Option<&Location> {
        self.state.volume(id).map(|volume| &volume.location)
    }

    pub(super) fn assign_volume(
        &mut self,
        stack: &mut Stack,
        id: VolumeId,
        location: Location,
    ) -> Result<(), StackError> {
        let mut users: Vec<_> = stack.services.keys().cloned().collect();
        users.retain(|name| {
            stack.current_spec(name).is_some_and(|spec| stack.volumes_of(name, spec).any(|own| own == id))
        });
        if users.is_empty() {
            return Err(StackError::Unknown("volume", id.to_string()));
        }
        if let Some(agent) = location.agent().filter(|agent| self.state.agent(agent).is_none()) {
            return Err(StackError::AgentAbsent(agent.clone()));
        }

        let host = location.agent().map_or("the agents that share it", |agent| self.state.host_of(agent));
        stack.record_progress(self.at, "", &format!("volume {id} assigned to {host}"));
        stack.unanswered.remove(&id);

        // The user has chosen among the known copies. A copy that appears later is a conflict.
        let mut known = stack.unlocated.remove(&id).unwrap_or_default();
        if let Some(Location::Local(earlier)) = self.location(&id) {
            known.push(earlier.clone());
        }
        self.set_location(stack, id.clone(), location);
        if let Some(volume) = self.state.volumes.get_mut(&id) {
            volume.must_exist = false;
            volume.old_copies.extend(known);
            volume.old_copies.append(&mut volume.conflicts);
            volume.old_copies.retain(|agent| !volume.location.admits(agent));
        }

        for name in users {
            if let Some(service) = stack.service_mut(&name) {
                service.refused_by = None;
            }
        }

        // Other stacks may use the volume too.
        self.changes.extend(self.state.stacks.keys().cloned().map(Change::Stack));
        Ok(())
    }

    pub(crate) fn forget_volume(&mut self, c: &ForgetVolume) -> Outcome {
        if self.location(&c.volume).and_then(Location::agent) == Some(&c.agent) {
            self.state.volumes.remove(&c.volume);
        } else if let Some(volume) = self.state.volumes.get_mut(&c.volume) {
            volume.old_copies.remove(&c.agent);
            volume.conflicts.remove(&c.agent);
        }
        if self.location(&c.volume).is_none() {
            self.state.volume_namespaces.remove(&c.volume);
            for removed in self.state.removed_stacks.iter_mut() {
                removed.forget(&c.volume);
            }

            let heirs = self.state.stacks().filter(|stack| stack.inherited.contains(&c.volume));
            let names: Vec<_> = heirs.map(|stack| stack.name.clone()).collect();
            for name in names {
                if let Some(stack) = self.state.stacks.get_mut(&name) {
                    Arc::make_mut(stack).inherited.remove(&c.volume);
                }
            }
        }
        Outcome::Done
    }

    /// Records the user namespace of the volumes that an instance is the first to write.
    pub(super) fn record_user_namespace(
        &mut self,
        stack: &Stack,
        service: &str,
        instance: &Instance,
        has_anonymous_volumes: bool,
    ) {
        let Some(spec) = stack.spec(service, instance.revision) else { return };
        let mut written = spec.template.written_volumes();
        if has_anonymous_volumes && instance.keeps_anonymous_volumes {
            written.push(stack.slot_volume(service));
        }

        for id in written {
            self.state.volume_namespaces.entry(id).or_insert(spec.template.user_namespace);
        }
    }

    /// Ignores a location for a volume that has got an agent meanwhile.
    pub(super) fn record_survey(&mut self, stack: &mut Stack, id: VolumeId, result: SurveyResult) {
        stack.unanswered.remove(&id);
        match (self.location(&id), result) {
            (_, SurveyResult::Conflicts(agents)) => {
                if let Some(volume) = self.state.volumes.get_mut(&id) {
                    volume.conflicts =
                        agents.into_iter().filter(|agent| volume.conflicts_with(agent)).collect();
                }
            }
            (Some(Location::Planned(_) | Location::Local(_)), _) => {}
            (_, SurveyResult::Copies(agents)) => {
                stack.unlocated.insert(id, agents);
            }
            (_, SurveyResult::Unanswered(agent)) => {
                stack.unlocated.remove(&id);
                stack.unanswered.insert(id, agent);
            }
            (_, SurveyResult::Located(location)) => {
                stack.unlocated.remove(&id);
                self.set_location(stack, id, location);
            }
        }
    }

    /// Records the volumes of a task without a record before it stops. If they are newer than a restored
    /// backup, nothing else shows that they exist, and a later deploy would take them for new ones.
    pub(super) fn remember_volumes(&mut self, stack: &Stack, id: &TaskId) {
        let Some(task) = self.state.task(&stack.framework, id) else { return };
        let spec = stack.parse_task_id(id).and_then(|(name, ..)| stack.current_spec(name));
        let is_global = spec.is_some_and(|spec| spec.is_global);
        if is_global || stack.instance(id).is_some() || task.state != TaskState::Running {
            return;
        }

        let agent = task.agent.clone();
        let instructions = Instructions::of_task(&task.spec.info);
        for guarded in &instructions.volumes {
            let location = match guarded.scope() {
                Scope::Local | Scope::External => Location::Restored(agent.clone()),
                Scope::Shared => Location::Shared([agent.clone()].into()),
            };
            let volume = VolumeId::from(guarded.id.as_str());
            let is_known = self.location(&volume).is_some() || stack.unlocated.contains_key(&volume);
            // The instructions name anonymous volumes even if the image has none.
            if volume.kind() != VolumeKind::Slot && !is_known {
                self.set_location(stack, volume, location);
            }
        }
    }

    /// Gives the new volumes of a definition to an agent. Returns false if the agent does not reach all its
    /// data.
    pub(super) fn plan_volumes(&mut self, stack: &Stack, spec: &ServiceSpec, agent: &AgentId) -> bool {
        if spec.is_global {
            return true;
        }

        for (id, _) in stack.mounted_volumes(spec).filter(|(_, usage)| usage.binds()) {
            if self.location(&id).is_none() {
                self.set_location(stack, id.clone(), Location::Planned(agent.clone()));
            }
            if !self.may_use_on(&id, agent) {
                return false;
            }
        }
        true
    }

    pub(super) fn may_use_on(&self, id: &VolumeId, agent: &AgentId) -> bool {
        self.location(id).is_none_or(|location| location.admits(agent))
    }

    /// The volumes of an instance that are only planned on its agent.
    fn planned_volumes(&self, stack: &Stack, service: &str, instance: &Instance) -> Vec<VolumeId> {
        let planned = Location::Planned(instance.agent.clone());
        let mounted =
            stack.spec(service, instance.revision).into_iter().flat_map(|spec| stack.mounted_volumes(spec));
        mounted.map(|(id, _)| id).filter(|id| self.location(id) == Some(&planned)).collect()
    }

    /// Records that an instance may have written to its volumes.
    pub(super) fn confirm_volumes(&mut self, stack: &Stack, service: &str, instance: &Instance) {
        for id in self.planned_volumes(stack, service, instance) {
            self.set_location(stack, id, Location::Local(instance.agent.clone()));
        }
    }

    /// Records that an instance runs with its volumes. A volume that has become ephemeral loses its agent,
    /// because the next instance may write a newer copy elsewhere.
    pub(super) fn record_use(&mut self, stack: &Stack, service: &str, instance: &Instance) {
        self.confirm_volumes(stack, service, instance);

        let Some(spec) = stack.spec(service, instance.revision) else { return };
        for (id, usage) in stack.mounted_volumes(spec) {
            let Some(volume) = self.state.volumes.get_mut(&id) else { continue };
            if volume.location.agent().is_none() {
                volume.must_exist = true;
            } else if usage == VolumeUse::Ephemeral && *volume.stack == *stack.name && !stack.is_bound_by(&id)
            {
                self.state.volumes.remove(&id);
            }
        }
    }

    /// Frees the planned volumes of an instance that could not start, unless another task on its agent uses
    /// them.
    pub(super) fn unplan_volumes(&mut self, stack: &Stack, service: &str, instance: &Instance) {
        for id in self.planned_volumes(stack, service, instance) {
            let mut tasks = self.state.agent(&instance.agent).into_iter().flat_map(|agent| &agent.tasks);
            let is_used = tasks.any(|(framework, task)| {
                let user =
                    self.state.stack_of(framework).and_then(|stack| Some((stack, stack.instance(task)?)));
                user.is_some_and(|(stack, (name, other))| {
                    self.planned_volumes(stack, name, other).contains(&id)
                })
            });
            if !is_used {
                self.state.volumes.remove(&id);
            }
        }
    }
}

impl Stack {
    /// Records that an agent has refused an instance to protect data. That agent knows more than the last
    /// survey has found, so the next start needs a new one.
    pub(super) fn record_refusal(&mut self, name: &str, instance: &Instance) {
        let spec = self.spec(name, instance.revision);
        let volumes: Vec<_> = spec.into_iter().flat_map(|spec| self.volumes_of(name, spec)).collect();
        self.unlocated.retain(|id, _| !volumes.contains(id));

        let is_first_slot = instance.slot == SlotId { run: 0, number: 1 };
        if is_first_slot && let Some(service) = self.service_mut(name) {
            service.refused_by = Some(instance.agent.clone());
        }
    }

    /// Returns true if a definition in force needs the local data of a volume.
    fn is_bound_by(&self, id: &VolumeId) -> bool {
        let specs = self.services.keys().filter_map(|name| self.current_spec(name));
        specs.flat_map(|spec| self.mounted_volumes(spec)).any(|(own, usage)| own == *id && usage.binds())
    }
}
