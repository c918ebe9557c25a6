//! Decides when anonymous volumes bind the first slot of a service to an agent.
//!
//! A VOLUME of an image may hold a database or a cache, and nothing tells them apart. So the first slot
//! always keeps these volumes. Among several replicas it may still move, and leaves a copy on each agent; the
//! service remembers the newest one. Once the service has a single replica, that copy gets a record like any
//! other local data, and the record stays if replicas are added.

use mesarch_proto::instructions::Instructions;
use mesarch_types::Millis;

use crate::{
    apply_context::ApplyContext,
    model::{
        Task,
        stack::{Instance, Location, Service, SlotId, Stack},
    },
};

const FIRST_SLOT: SlotId = SlotId { run: 0, number: 1 };

impl ApplyContext<'_> {
    /// Records that an instance has started with anonymous volumes at `paths`.
    pub(super) fn record_anonymous_volumes(&mut self, task: &Task, paths: &[String]) -> Option<()> {
        let stack = self.state.stack_of(&task.framework)?.clone();
        let (name, instance) = stack.instance(&task.spec.id)?;
        let list = paths.join(", ");
        let mut notice = first_notice(&stack, name, instance, &list);
        let mut unbound_copy = stack.services.get(name)?.unbound_copy.clone();
        let is_kept = instance.keeps_anonymous_volumes;

        if let Some(copy) = copy_of(&stack, name, instance)
            && self.state.volume(&stack.slot_volume(name)).is_none()
        {
            let began_unbound =
                Instructions::of_task(&task.spec.info).volumes.iter().any(|volume| volume.is_unbound);
            if !began_unbound || must_bind(&stack, name) {
                notice = Some(self.bind_first_slot(&stack, name, copy, &list));
                unbound_copy = None;
            } else if instance.retirement.is_none() {
                unbound_copy = Some(copy);
            }
        }
        // Otherwise the change would copy the stack.
        drop(stack);

        let at = self.at;
        let stack = self.stack_mut_of(&task.framework)?;
        let service = stack.service_mut(name)?;
        service.unbound_copy = unbound_copy;
        if is_kept {
            service.anonymous_paths =
                paths.iter().map(|path| path.trim_end_matches('/').to_owned()).collect();
        }
        if let Some(notice) = &notice {
            stack.record_progress(at, name, notice);
        }
        Some(())
    }

    /// Updates the newest copy of each service, and binds the services that now have a single replica. Every
    /// change of a stack passes here, so the cause of the new number does not matter.
    pub(super) fn settle_anonymous_volumes(&mut self, stack: &mut Stack) {
        let unbound = stack.services.iter().filter(|(_, service)| service.unbound_copy.is_some());
        let names: Vec<String> = unbound.map(|(name, _)| name.clone()).collect();

        for name in names {
            let mut newest = self.newest_unbound_copy(stack, &name);
            if must_bind(stack, &name)
                && let Some(copy) = newest.take()
            {
                let notice = self.bind_first_slot(stack, &name, copy, "its anonymous volumes");
                stack.record_progress(self.at, &name, &notice);
            }
            if let Some(service) = stack.service_mut(&name) {
                service.unbound_copy = newest;
            }
        }
    }

    fn newest_unbound_copy(&self, stack: &Stack, name: &str) -> Option<Location> {
        let service = stack.services.get(name)?;
        if self.state.volume(&stack.slot_volume(name)).is_some() {
            return None;
        }

        match self.serving_instance(service) {
            Some(instance) => copy_of(stack, name, instance),
            None => service.unbound_copy.clone(),
        }
    }

    /// The running instance that the first slot keeps. This need not be the last one that has started: its
    /// predecessor may have returned.
    fn serving_instance<'s>(&self, service: &'s Service) -> Option<&'s Instance> {
        if !service.slots.contains_key(&FIRST_SLOT) {
            return None;
        }

        let instances = service.instances.values().map(|instance| &**instance);
        let running = instances.filter(|instance| {
            instance.slot == FIRST_SLOT
                && instance.has_run
                && instance.is_reachable
                && instance.retirement.is_none()
        });
        let confirmed = running.filter(|instance| {
            self.state
                .agent(&instance.agent)
                .is_some_and(|agent| !self.state.is_unattached_since_restore(agent))
        });
        // In an update, an instance with anonymous volumes may run beside a predecessor without any.
        confirmed.min_by_key(|instance| {
            (!instance.keeps_anonymous_volumes, instance.ready_since.unwrap_or(Millis::FOREVER))
        })
    }

    /// Gives a copy its record. Returns a notice about the consequences, which calls the data `what`.
    fn bind_first_slot(&mut self, stack: &Stack, name: &str, copy: Location, what: &str) -> String {
        let host = copy.agent().map(|agent| self.state.host_of(agent).to_owned()).unwrap_or_default();
        self.set_location(stack, stack.slot_volume(name), copy);
        format!(
            "keeps {what} on {host}, so it stays there and stops first; `x-mesarch.ephemeral: true` lets it \
             move without this data"
        )
    }
}

/// The copy that an instance writes. Global services have no locations.
fn copy_of(stack: &Stack, name: &str, instance: &Instance) -> Option<Location> {
    let has_copy = instance.keeps_anonymous_volumes && !stack.spec(name, instance.revision)?.is_global;
    if has_copy { Some(Location::Local(instance.agent.clone())) } else { None }
}

/// Returns true if a service has a single replica, and its newest definition keeps anonymous volumes.
fn must_bind(stack: &Stack, name: &str) -> bool {
    let Some(service) = stack.services.get(name) else { return false };
    let newest = service.next.or(service.revision).and_then(|revision| stack.spec(name, revision));
    service.replicas == 1
        && newest.is_some_and(|spec| spec.template.may_keep_anonymous_volumes && !spec.is_global)
}

/// Says once what happens to the anonymous volumes of a service with several instances.
fn first_notice(stack: &Stack, name: &str, instance: &Instance, paths: &str) -> Option<String> {
    let spec = stack.spec(name, instance.revision)?;
    let slot = stack.services.get(name)?.slots.get(&instance.slot)?;
    let is_first = slot.revision.is_none() && slot.failures == 0;
    if !is_first || !spec.template.may_keep_anonymous_volumes {
        return None;
    }

    match (spec.is_global, instance.slot.number) {
        (true, 1) => Some(format!("keeps {paths} on each agent, so it stops first")),
        (false, 2) => Some(format!(
            "only the first slot keeps {paths}, and stops first; in the others, it ends with each instance; \
             `x-mesarch.ephemeral: true` makes the first slot like the others"
        )),
        _ => None,
    }
}
