//! The rule for migrations: **once a new revision has started with writable data, only a request starts an
//! earlier one on that data**, unless the new revision has `failure_action: rollback`.
//!
//! Nothing tells a migration from any other start, and an old program may destroy files that it does not
//! understand. So each start counts, and so does a launch whose result is unknown.
//!
//! The fact is recorded when the instance ends or its rollout fails, because only then can another revision
//! follow it. The slot loses its earlier revision, and the service its [fallback](Service::fallback). The
//! second record lasts until a rollout completes, so it also covers a later deploy that never starts.

use std::sync::Arc;

use super::{Instance, Service, Stack};
use crate::{LEVEL_2, machine::State};

impl State {
    /// Returns true if the rule applies to an instance of the service `name`.
    pub fn may_migrate(&self, stack: &Stack, name: &str, instance: &Instance) -> bool {
        let Some((service, spec)) = stack.services.get(name).zip(stack.spec(name, instance.revision)) else {
            return false;
        };
        if self.level() < LEVEL_2 || spec.job.is_some() || spec.update.roll_back_on_failure {
            return false;
        }

        let writes_mount = spec.template.written_data().next().is_some();
        // Until its first report, every instance with an image may have anonymous volumes.
        let writes_anonymous = instance.keeps_anonymous_volumes && !service.anonymous_paths.is_empty();
        writes_mount || writes_anonymous
    }
}

impl Stack {
    /// Records that an instance which [may migrate](State::may_migrate) may have started.
    pub(crate) fn record_migration(&mut self, name: &str, instance: &Instance) {
        let Some(service) = self.services.get(name) else { return };
        let stable = service.slots.get(&instance.slot).and_then(|slot| slot.revision);
        let supersedes_slot = stable.is_some_and(|earlier| self.supersedes(name, instance, earlier));
        let supersedes_service =
            service.completed.is_some_and(|earlier| self.supersedes(name, instance, earlier));

        let Some(service) = self.services.get_mut(name).map(Arc::make_mut) else { return };
        service.may_have_migrated |= supersedes_service;
        if supersedes_slot && let Some(slot) = service.slots.get_mut(&instance.slot) {
            Arc::make_mut(slot).revision = None;
        }
    }

    /// Returns true if an instance is newer than a revision, and differs from it by more than a restart.
    fn supersedes(&self, name: &str, instance: &Instance, earlier: u32) -> bool {
        let specs = self.spec(name, instance.revision).zip(self.spec(name, earlier));
        instance.revision > earlier && specs.is_some_and(|(new, old)| !new.template.runs_like(&old.template))
    }
}

impl Service {
    /// The revision to which the service may return without a request.
    pub fn fallback(&self) -> Option<u32> {
        if self.may_have_migrated { None } else { self.completed }
    }
}
