//! Validates resources that a client has sent.

use mesarch_proto::mesos::v1::{self, resource::reservation_info, value};
use mesarch_types::{Role, resource::ResourceError, role::InvalidRole};

use super::resource::RESOURCES_MAX;

/// Reasons why a resource is invalid. The text names the resource and is sent to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum InvalidResource {
    #[error("{count} resources exceed the limit of {RESOURCES_MAX}")]
    TooMany { count: usize },
    #[error("a resource has no name")]
    NoName,
    #[error(
        "resource '{name}': the type must be SCALAR, RANGES or SET, and only the value of this type must be set"
    )]
    Value { name: String },
    #[error("resource '{name}': a scalar must not be negative, infinite, or too small (between 0 and 0.001)")]
    Scalar { name: String },
    #[error("resource '{name}' must be a whole number")]
    Fraction { name: String },
    #[error("resource '{name}': ranges must have begin <= end and must not overlap")]
    Ranges { name: String },
    #[error("resource '{name}': a set must not have duplicates")]
    Set { name: String },
    #[error("resource '{name}': {reason}")]
    Disk { name: String, reason: &'static str },
    #[error("resource '{name}': {reason}")]
    Reservation { name: String, reason: &'static str },
    #[error("resource '{name}': {source}")]
    Role { name: String, source: InvalidRole },
    #[error("resources mix the old reservation format (role, reservation) with the new one (reservations)")]
    MixedFormats,
    #[error("{0}")]
    Sum(#[from] ResourceError),
}

/// The reservation format that a resource uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReservationFormat {
    /// The resource has no reservation.
    Unreserved,
    Old,
    New,
}

/// Checks a single resource. Returns its reservation format.
pub(super) fn check(resource: &v1::Resource) -> Result<ReservationFormat, InvalidResource> {
    if resource.name.is_empty() {
        return Err(InvalidResource::NoName);
    }
    check_value(resource)?;
    check_disk(resource)?;
    check_reservations(resource)
}

fn check_value(resource: &v1::Resource) -> Result<(), InvalidResource> {
    let name = || resource.name.clone();
    let present = [resource.scalar.is_some(), resource.ranges.is_some(), resource.set.is_some()];
    let wanted = match value::Type::try_from(resource.r#type) {
        Ok(value::Type::Scalar) => [true, false, false],
        Ok(value::Type::Ranges) => [false, true, false],
        Ok(value::Type::Set) => [false, false, true],
        Ok(value::Type::Text) | Err(_) => return Err(InvalidResource::Value { name: name() }),
    };
    if present != wanted {
        return Err(InvalidResource::Value { name: name() });
    }

    if let Some(set) = &resource.set {
        let mut items: Vec<&String> = set.item.iter().collect();
        items.sort();
        if items.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(InvalidResource::Set { name: name() });
        }
    }

    match &resource.ranges {
        Some(ranges) if !ranges_are_disjoint(&ranges.range) => Err(InvalidResource::Ranges { name: name() }),
        _ => Ok(()),
    }
}

fn ranges_are_disjoint(ranges: &[value::Range]) -> bool {
    let mut sorted: Vec<(u64, u64)> = ranges.iter().map(|range| (range.begin, range.end)).collect();
    sorted.sort_unstable();
    let mut neighbours = sorted.iter().zip(sorted.iter().skip(1));
    sorted.iter().all(|(begin, end)| begin <= end)
        && neighbours.all(|((_, end), (next_begin, _))| end < next_begin)
}

fn check_disk(resource: &v1::Resource) -> Result<(), InvalidResource> {
    use v1::resource::disk_info::source::Type;
    let fail = |reason| Err(InvalidResource::Disk { name: resource.name.clone(), reason });
    let Some(disk) = &resource.disk else {
        return match resource.shared {
            Some(_) => fail("only a persistent volume can be shared"),
            None => Ok(()),
        };
    };

    if resource.name != "disk" {
        return fail("only 'disk' may have disk information");
    }
    if resource.shared.is_some() && disk.persistence.is_none() {
        return fail("only a persistent volume can be shared");
    }
    // Both can contain secrets, and every offer repeats the resource.
    if disk.volume.as_ref().is_some_and(|volume| volume.image.is_some() || volume.source.is_some()) {
        return fail("the volume of a disk has neither image nor source");
    }

    let Some(source) = &disk.source else { return Ok(()) };
    match Type::try_from(source.r#type) {
        Ok(Type::Raw | Type::Block) if source.mount.is_some() || source.path.is_some() => {
            fail("a RAW or BLOCK disk source has neither mount nor path")
        }
        Ok(Type::Unknown) | Err(_) => fail("the disk source's type is unknown"),
        Ok(_) => Ok(()),
    }
}

fn check_reservations(resource: &v1::Resource) -> Result<ReservationFormat, InvalidResource> {
    let old_role = resource.role.as_deref().unwrap_or("*");
    parse_reserved_role(resource, old_role)?;

    match resource.reservations.as_slice() {
        [] => check_old(resource, old_role),
        new => {
            check_new(resource, new)?;
            check_both(resource, old_role, new)?;
            Ok(ReservationFormat::New)
        }
    }
}

fn parse_reserved_role(resource: &v1::Resource, role: &str) -> Result<Role, InvalidResource> {
    let role =
        Role::parse(role).map_err(|source| InvalidResource::Role { name: resource.name.clone(), source })?;
    if role.is_preemptible() {
        let reason = "a preemptible role borrows only unreserved resources; reserve for a regular role";
        return Err(InvalidResource::Reservation { name: resource.name.clone(), reason });
    }
    Ok(role)
}

fn check_old(resource: &v1::Resource, role: &str) -> Result<ReservationFormat, InvalidResource> {
    let fail = |reason| Err(InvalidResource::Reservation { name: resource.name.clone(), reason });
    match &resource.reservation {
        Some(old) if old.r#type.is_some() || old.role.is_some() => {
            fail("'reservation' must not contain 'type' or 'role'; use 'reservations' instead")
        }
        Some(_) if role == "*" => fail("role \"*\" cannot be dynamically reserved"),
        None if role == "*" => Ok(ReservationFormat::Unreserved),
        _ => Ok(ReservationFormat::Old),
    }
}

fn check_new(
    resource: &v1::Resource,
    reservations: &[v1::resource::ReservationInfo],
) -> Result<(), InvalidResource> {
    let fail = |reason| Err(InvalidResource::Reservation { name: resource.name.clone(), reason });
    let mut outer: Option<Role> = None;
    for reservation in reservations {
        let kind = reservation.r#type.and_then(|number| reservation_info::Type::try_from(number).ok());
        let is_dynamic = match kind {
            Some(reservation_info::Type::Static) => false,
            Some(reservation_info::Type::Dynamic) => true,
            Some(reservation_info::Type::Unknown) | None => return fail("a reservation needs a type"),
        };

        let Some(role) = &reservation.role else {
            return fail("a reservation needs a role");
        };
        let role = parse_reserved_role(resource, role)?;
        if role.is_any() {
            return fail("role \"*\" cannot be reserved");
        }

        if let Some(outer) = &outer {
            if !is_dynamic {
                return fail("a refined reservation must be DYNAMIC");
            }
            if !outer.is_ancestor_of(&role) {
                return fail("a refined reservation's role must be below the one that it refines");
            }
        }
        outer = Some(role);
    }
    Ok(())
}

/// Checks that the old fields, if present, describe the same reservation as the new ones. This is possible
/// only for a single reservation.
fn check_both(
    resource: &v1::Resource,
    old_role: &str,
    reservations: &[v1::resource::ReservationInfo],
) -> Result<(), InvalidResource> {
    let has_old = old_role != "*" || resource.reservation.is_some();
    if !has_old {
        return Ok(());
    }

    match reservations {
        [new] if formats_agree(resource, old_role, new) => Ok(()),
        _ => Err(InvalidResource::Reservation {
            name: resource.name.clone(),
            reason: "the old fields (role, reservation) contradict 'reservations'",
        }),
    }
}

fn formats_agree(resource: &v1::Resource, old_role: &str, new: &v1::resource::ReservationInfo) -> bool {
    if new.role.as_deref() != Some(old_role) {
        return false;
    }

    let is_dynamic = new.r#type == Some(reservation_info::Type::Dynamic as i32);
    match &resource.reservation {
        Some(old) => is_dynamic && old.principal == new.principal && old.labels == new.labels,
        None => !is_dynamic,
    }
}
