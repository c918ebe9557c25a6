//! Records the outages of services. They are in the state, so that a failover neither ends the report of an
//! outage nor restarts its duration.

use mesarch_types::CommandStamp;

use crate::{
    LEVEL_2,
    model::stack::{Outage, Stack},
};

impl Stack {
    pub(super) fn track_outages(&mut self, at: CommandStamp, level: u32) {
        let names: Vec<String> = self.services.keys().cloned().collect();
        for name in &names {
            self.track_outage(at, level, name);
        }
    }

    /// Must follow each change of a service's slots, or of the readiness of its instances.
    pub(super) fn track_outage(&mut self, at: CommandStamp, level: u32, name: &str) -> Option<()> {
        let service = self.services.get(name)?;
        let spec = self.current_spec(name)?;
        if spec.job.is_some() {
            return None;
        }

        let lacks_agents = spec.is_global && service.slots.is_empty();
        let needs_instance = lacks_agents || service.slots.values().any(|slot| !slot.is_complete);
        let should_run = needs_instance && !service.is_stopped && !self.is_removing_service(name);
        let is_ready = service.instances.values().any(|instance| instance.is_ready());
        let has_been_ready = service.has_been_ready || is_ready;

        let mut outage = None;
        let mut since_of_level_1 = None;
        if should_run && has_been_ready {
            if level >= LEVEL_2 {
                outage = Outage::observe(service.outage, is_ready, at.wall);
            } else if !is_ready {
                since_of_level_1 = service.outage_since_of_level_1.or(Some(at.now));
            }
        }

        // A write copies the record.
        let recorded = (service.has_been_ready, service.outage, service.outage_since_of_level_1);
        if recorded != (has_been_ready, outage, since_of_level_1) {
            let service = self.service_mut(name)?;
            service.has_been_ready = has_been_ready;
            service.outage = outage;
            service.outage_since_of_level_1 = since_of_level_1;
        }
        Some(())
    }
}
