//! The arithmetic of demands and resources that all stages share.

use mesarch_types::{Demand, Quantities, Ranges, Resource, Resources, Role, Value, is_allocatable};

pub(crate) fn fits(size: &Quantities, resources: &Resources) -> bool {
    is_allocatable(resources, std::slice::from_ref(size))
}

/// Returns true if one task fits into `room` on an agent with the resources `total`.
pub(crate) fn fits_on(demand: &Demand, total: &Resources, room: &Resources) -> bool {
    fits(&demand.size, room) && room.contains(&fixed_ports(demand, total))
}

/// The fixed ports of a demand that are among these resources.
pub(crate) fn fixed_ports(demand: &Demand, resources: &Resources) -> Resources {
    if demand.ports.is_empty() {
        return Resources::default();
    }

    let mut found = Vec::new();
    for resource in resources.iter() {
        let ("ports", Value::Ranges(ranges)) = (&*resource.name, &resource.value) else { continue };
        let numbers =
            demand.ports.iter().map(|port| u64::from(*port)).filter(|port| ranges.contains_number(*port));
        if let Some(ports) = Ranges::new(numbers.map(|port| (port, port))).filter(|ports| !ports.is_empty()) {
            found.push(Resource { value: ports.into(), ..resource.clone() });
        }
    }
    Resources::new(found).unwrap_or_default()
}

/// The resources on which a hold in `role` can rely.
pub(crate) fn usable(resources: &Resources, role: &Role) -> Resources {
    resources.filter(|resource| resource.is_allocatable_to(role) && !resource.revocable && !resource.shared)
}

/// Takes up to `size` out of `room`. Reservations come first, because they use quota anyway.
pub(crate) fn take_up_to(size: &Quantities, room: &Resources) -> Resources {
    let reserved = room.filter(|resource| resource.reserved_role().is_some()).shrink_to(size);
    let rest = size.saturating_sub(&reserved.quantities());
    reserved.saturating_add(&room.unreserved().shrink_to(&rest))
}

/// The amounts by which `size` exceeds `limits`. Resources that `limits` does not name are unlimited.
pub(crate) fn excess(size: &Quantities, limits: &Quantities) -> Quantities {
    let mut excess = Quantities::default();
    for (name, limit) in limits.iter() {
        if size.get(name) > limit {
            excess.set(name.clone(), size.get(name).saturating_sub(limit));
        }
    }
    excess
}
