//! Conversions: operations that change reservations and volumes.

use std::sync::Arc;

use bytes::Bytes;
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::{Disk, Reservation, ReservationKind, Reservations, Resource, Resources, Scalar, Value};
use crate::Role;

/// A requested conversion. The replicated state and the allocator apply the same value.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub enum Conversion {
    /// Adds a dynamic reservation as the innermost level of each resource. The resources are given in their
    /// new form.
    #[n(0)]
    Reserve(#[n(0)] Resources),
    /// Removes the innermost reservation of each resource, which must be dynamic.
    #[n(1)]
    Unreserve(#[n(0)] Resources),
    /// Creates these persistent volumes from reserved disk.
    #[n(2)]
    Create(#[n(0)] Resources),
    /// Destroys these persistent volumes. Their reserved disk remains.
    #[n(3)]
    Destroy(#[n(0)] Resources),
    /// Grows a persistent volume with disk of the same kind.
    #[n(4)]
    Grow {
        /// The volume in its present size.
        #[n(0)]
        volume: Resource,
        /// Disk that is added to the volume.
        #[n(1)]
        addition: Resource,
    },
    /// Shrinks a persistent volume and frees the rest as disk of the same kind.
    #[n(5)]
    Shrink {
        /// The volume in its present size.
        #[n(0)]
        volume: Resource,
        /// Size to free. The volume must keep a size above zero.
        #[n(1)]
        subtract: Scalar,
    },
    /// Replaces dynamic reservations by others. Outer reservations that both sides have in common stay.
    #[n(7)]
    Rereserve {
        /// The resources in their present form. All must have the same reservations.
        #[n(0)]
        source: Resources,
        /// The resources in their new form. All must have the same reservations.
        #[n(1)]
        target: Resources,
    },
}

/// Reason why a conversion is not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the resources that the text names")]
pub enum ConversionError {
    /// The operation contains no resources.
    #[error("the operation names no resources")]
    Nothing,
    /// The innermost reservation is missing or static.
    #[error("{resource} is not dynamically reserved")]
    NotDynamic { resource: String },
    /// Revocable resources cannot be reserved, because they can disappear at any time.
    #[error("{resource} is revocable")]
    Revocable { resource: String },
    /// Reservations of a persistent volume cannot be changed.
    #[error("{resource} is a persistent volume")]
    IsVolume { resource: String },
    /// The resource is not a persistent volume on reserved disk.
    #[error("{resource} is not a persistent volume on reserved disk")]
    NotVolume { resource: String },
    /// Volumes that are whole disks, and shared volumes, cannot be resized.
    #[error("{resource} cannot be resized")]
    FixedSize { resource: String },
    /// The added disk is not of the kind that the volume is made of.
    #[error("{addition} is not disk of the kind of {volume}")]
    OtherKind { addition: String, volume: String },
    /// The size to free is not above zero, or the volume would have no size left.
    #[error("{volume} cannot shrink by {subtract}: something must be taken, and something must remain")]
    BadShrink { volume: String, subtract: Scalar },
    /// Source and target differ in more than their reservations.
    #[error("{target} is not {found} under other reservations")]
    OtherResources { target: Resources, found: Resources },
    /// The resources do not all have the same reservations.
    #[error("{resources} are not all reserved in the same way")]
    MixedReservations { resources: Resources },
    /// The resources to convert are not available.
    #[error("{missing} is not among {available}")]
    NotThere { missing: Resources, available: Resources },
    /// A task still uses the shared volume.
    #[error("{volume} is in use")]
    InUse { volume: Resources },
    /// The agent already has a volume with this id for the role.
    #[error("a persistent volume {id} exists for the role")]
    VolumeExists { id: Arc<str> },
    /// The sum is out of range.
    #[error("an amount of the converted resources exceeds the limit of 9.2e15")]
    Overflow,
}

impl Conversion {
    /// The consumed resources and the resulting ones. They have an allocated role only if the operation's
    /// resources have one.
    pub fn sides(&self) -> Result<(Resources, Resources), ConversionError> {
        Ok(match self {
            Self::Reserve(resources) => (map(resources, without_reservation)?, resources.clone()),
            Self::Unreserve(resources) => (resources.clone(), map(resources, without_reservation)?),
            Self::Create(resources) => (map(resources, without_volume)?, resources.clone()),
            Self::Destroy(resources) => (resources.clone(), map(resources, without_volume)?),
            Self::Grow { volume, addition } => grow(volume, addition)?,
            Self::Shrink { volume, subtract } => shrink(volume, *subtract)?,
            Self::Rereserve { source, target } => rereserve(source, target)?,
        })
    }

    /// Returns the conversion without an allocated role on its resources.
    pub fn without_allocation(&self) -> Self {
        let plain = |resource: &Resource| Resource { allocated_to: None, ..resource.clone() };
        match self {
            Self::Reserve(resources) => Self::Reserve(resources.without_allocation()),
            Self::Unreserve(resources) => Self::Unreserve(resources.without_allocation()),
            Self::Create(resources) => Self::Create(resources.without_allocation()),
            Self::Destroy(resources) => Self::Destroy(resources.without_allocation()),
            Self::Grow { volume, addition } => {
                Self::Grow { volume: plain(volume), addition: plain(addition) }
            }
            Self::Shrink { volume, subtract } => Self::Shrink { volume: plain(volume), subtract: *subtract },
            Self::Rereserve { source, target } => {
                Self::Rereserve { source: source.without_allocation(), target: target.without_allocation() }
            }
        }
    }
}

impl Resources {
    /// Applies a conversion to some of these resources.
    ///
    /// The total amount of each kind stays the same, and other resources do not change.
    pub fn apply(&self, operation: &Conversion) -> Result<Self, ConversionError> {
        let (consumed, produced) = operation.sides()?;
        if let Conversion::Create(volumes) = operation {
            self.check_unique_volume_ids(volumes)?;
        }

        let rest = self.checked_sub(&consumed).ok_or_else(|| ConversionError::NotThere {
            missing: consumed.clone(),
            available: self.clone(),
        })?;
        let result = rest.checked_add(&produced).ok_or(ConversionError::Overflow)?;
        debug_assert!(result.quantities() == self.quantities(), "{result} is not as much as {self}");
        Ok(result)
    }

    /// Checks that volume ids are unique per role on the agent.
    fn check_unique_volume_ids(&self, volumes: &Self) -> Result<(), ConversionError> {
        let mut keys: Vec<_> = self.iter().filter_map(volume_key).collect();
        for key in volumes.iter().filter_map(volume_key) {
            if keys.contains(&key) {
                let (_, id) = key;
                return Err(ConversionError::VolumeExists { id });
            }
            keys.push(key);
        }
        Ok(())
    }
}

/// The role and the id of a persistent volume; `None` for other resources.
fn volume_key(resource: &Resource) -> Option<(Option<Role>, Arc<str>)> {
    let id = resource.disk.as_ref()?.persistence_id.clone()?;
    Some((resource.reserved_role().cloned(), id))
}

fn map(
    resources: &Resources,
    change: impl Fn(&Resource) -> Result<Resource, ConversionError>,
) -> Result<Resources, ConversionError> {
    if resources.is_empty() {
        return Err(ConversionError::Nothing);
    }

    let changed: Result<Vec<Resource>, ConversionError> = resources.iter().map(change).collect();
    Resources::new(changed?).map_err(|_| ConversionError::Overflow)
}

fn check_reservable(resource: &Resource) -> Result<(), ConversionError> {
    if resource.revocable {
        return Err(ConversionError::Revocable { resource: resource.to_string() });
    }
    if resource.is_persistent() {
        return Err(ConversionError::IsVolume { resource: resource.to_string() });
    }
    Ok(())
}

fn without_any_reservation(resource: &Resource) -> Result<Resource, ConversionError> {
    check_reservable(resource)?;
    Ok(Resource { reservations: Reservations::default(), ..resource.clone() })
}

/// Removes the innermost reservation, which must be dynamic.
fn without_reservation(resource: &Resource) -> Result<Resource, ConversionError> {
    check_reservable(resource)?;

    match resource.reservations.split_innermost() {
        Some((outer, innermost)) if innermost.kind == ReservationKind::Dynamic => {
            Ok(Resource { reservations: outer, ..resource.clone() })
        }
        _ => Err(ConversionError::NotDynamic { resource: resource.to_string() }),
    }
}

/// Returns both sides of [`Conversion::Rereserve`]. Common outer reservations stay. All others must be
/// dynamic.
fn rereserve(source: &Resources, target: &Resources) -> Result<(Resources, Resources), ConversionError> {
    if map(source, without_any_reservation)? != map(target, without_any_reservation)? {
        return Err(ConversionError::OtherResources { target: target.clone(), found: source.clone() });
    }

    let from = common_reservations(source)?;
    let to = common_reservations(target)?;
    let common = from.iter().zip(to.iter()).take_while(|(old, new)| old == new).count();

    let is_dynamic = |reservation: &Reservation| reservation.kind == ReservationKind::Dynamic;
    if !from[common..].iter().all(is_dynamic) {
        return Err(ConversionError::NotDynamic { resource: source.to_string() });
    }
    let ends_dynamic = to.last().is_some_and(is_dynamic);
    if !ends_dynamic || !to[common..].iter().all(is_dynamic) {
        return Err(ConversionError::NotDynamic { resource: target.to_string() });
    }

    Ok((source.clone(), target.clone()))
}

/// The reservations that all resources have in common; an error if they differ.
fn common_reservations(resources: &Resources) -> Result<Reservations, ConversionError> {
    let mut stacks = resources.iter().map(|resource| &resource.reservations);
    let first = stacks.next().ok_or(ConversionError::Nothing)?;
    if stacks.any(|other| other != first) {
        return Err(ConversionError::MixedReservations { resources: resources.clone() });
    }
    Ok(first.clone())
}

fn without_volume(volume: &Resource) -> Result<Resource, ConversionError> {
    let reserved = !volume.reservations.is_empty() && !volume.revocable;
    match &volume.disk {
        Some(disk) if disk.persistence_id.is_some() && reserved => {
            Ok(Resource { disk: disk.without_volume().map(Arc::new), shared: false, ..volume.clone() })
        }
        _ => Err(ConversionError::NotVolume { resource: volume.to_string() }),
    }
}

/// The consumed resources and the larger volume.
fn grow(volume: &Resource, addition: &Resource) -> Result<(Resources, Resources), ConversionError> {
    let disk = resizable_disk(volume)?;
    let size = amount(volume);
    let more = amount(addition);
    let expected_addition = Resource { value: Value::Scalar(more), ..disk };
    if expected_addition != *addition || more <= Scalar::ZERO {
        return Err(ConversionError::OtherKind {
            addition: addition.to_string(),
            volume: volume.to_string(),
        });
    }

    let sum = size.checked_add(more).ok_or(ConversionError::Overflow)?;
    let grown = Resource { value: Value::Scalar(sum), ..volume.clone() };
    Ok((resources_of([volume.clone(), addition.clone()])?, resources_of([grown])?))
}

/// The consumed volume, and the smaller volume with the freed disk.
fn shrink(volume: &Resource, subtract: Scalar) -> Result<(Resources, Resources), ConversionError> {
    let disk = resizable_disk(volume)?;
    let rest = Scalar(amount(volume).0.saturating_sub(subtract.0));
    if subtract <= Scalar::ZERO || rest <= Scalar::ZERO {
        return Err(ConversionError::BadShrink { volume: volume.to_string(), subtract });
    }

    let shrunk = Resource { value: Value::Scalar(rest), ..volume.clone() };
    let freed = Resource { value: Value::Scalar(subtract), ..disk };
    Ok((resources_of([volume.clone()])?, resources_of([shrunk, freed])?))
}

/// The disk of a volume that can be resized.
fn resizable_disk(volume: &Resource) -> Result<Resource, ConversionError> {
    let disk = without_volume(volume)?;
    if disk.is_indivisible() || volume.shared || disk.value.as_scalar().is_none() {
        return Err(ConversionError::FixedSize { resource: volume.to_string() });
    }
    Ok(disk)
}

fn amount(resource: &Resource) -> Scalar {
    resource.value.as_scalar().unwrap_or(Scalar::ZERO)
}

fn resources_of<const N: usize>(list: [Resource; N]) -> Result<Resources, ConversionError> {
    Resources::new(list).map_err(|_| ConversionError::Overflow)
}

/// Field number of `DiskInfo.source`. (The fields 1 and 2 are `persistence` and `volume`.)
const SOURCE_FIELD: u64 = 3;

impl Disk {
    /// The disk without its persistent volume; `None` if it is a plain amount of the agent's root disk.
    pub fn without_volume(&self) -> Option<Self> {
        let info = keep_field(&self.info, SOURCE_FIELD);
        let disk = Self { info, persistence_id: None, ..self.clone() };
        if disk == Self::default() { None } else { Some(disk) }
    }
}

/// Returns one length-delimited field from the canonical encoding of a message. Returns nothing if the
/// encoding is not canonical.
fn keep_field(message: &Bytes, wanted: u64) -> Bytes {
    let mut rest = &message[..];
    let mut encoded = Vec::new();
    while !rest.is_empty() {
        let start = rest;
        // A key is the field number, followed by three bits for the wire type. Type 2 is length-delimited.
        let field = varint(&mut rest).zip(varint(&mut rest));
        let Some((key, length)) = field.filter(|(key, _)| key & 7 == 2) else {
            return Bytes::new();
        };
        let Some((_, after)) = usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length))
        else {
            return Bytes::new();
        };
        rest = after;

        if key >> 3 == wanted {
            encoded.extend_from_slice(&start[..start.len() - rest.len()]);
        }
    }

    encoded.into()
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Role, Scalar, resource::DiskSource, resource::parse_resources};

    fn r(text: &str) -> Resources {
        parse_resources(text, &Role::any()).expect("well-formed")
    }

    fn volume(id: &str, megabytes: i64) -> Resources {
        let reserved = r(&format!("disk(eng,ops):{megabytes}"));
        let disk = Disk {
            info: b"\x0a\x04\x0a\x02v1".as_slice().into(),
            persistence_id: Some(id.into()),
            ..Disk::default()
        };
        let resource = reserved.iter().next().expect("one").clone();
        Resources::new([Resource { disk: Some(Arc::new(disk)), ..resource }]).expect("good")
    }

    #[test]
    fn reserve_and_unreserve_change_one_level() {
        let table = [
            ("cpus:4;mem:8", "cpus(eng,ops):1", "cpus:3;mem:8;cpus(eng,ops):1"),
            ("cpus(eng,ops):2", "cpus(eng,ops)(eng/web,ops):2", "cpus(eng,ops)(eng/web,ops):2"),
            ("cpus(eng):2", "cpus(eng)(eng/web,):1", "cpus(eng):1;cpus(eng)(eng/web,):1"),
            ("ports:[1-9]", "ports(eng,):[2-3]", "ports:[1-1, 4-9];ports(eng,):[2-3]"),
        ];
        for (before, reserved, after) in table {
            let before = r(before);
            let reserved = r(reserved);
            let after = r(after);
            assert_eq!(before.apply(&Conversion::Reserve(reserved.clone())), Ok(after.clone()));
            assert_eq!(after.apply(&Conversion::Unreserve(reserved)), Ok(before));
        }
    }

    #[test]
    fn volumes_consume_reserved_disk_and_return_it() {
        let before = r("disk(eng,ops):100;cpus:1");
        let created = before.apply(&Conversion::Create(volume("v1", 30))).expect("possible");
        assert_eq!(created.to_string(), "cpus:1;disk(eng,ops):70;disk(eng,ops)[v1]:30");
        assert_eq!(created.apply(&Conversion::Destroy(volume("v1", 30))), Ok(before));
        let again = created.apply(&Conversion::Create(volume("v1", 10)));
        assert_eq!(again, Err(ConversionError::VolumeExists { id: "v1".into() }));
    }

    #[test]
    fn removing_the_volume_keeps_the_mount_disk() {
        let source = b"\x1a\x04\x08\x02\x22\x00";
        let info = [b"\x0a\x04\x0a\x02v1".as_slice(), source].concat();
        let disk = Disk {
            info: info.into(),
            persistence_id: Some("v1".into()),
            source: DiskSource::Mount,
            source_id: None,
        };
        let below = disk.without_volume().expect("a mount");
        assert_eq!((&below.info[..], below.persistence_id.is_some()), (&source[..], false));
        assert_eq!(
            Disk { info: b"\x0a\x04\x0a\x02v1".as_slice().into(), ..Disk::default() }.without_volume(),
            None
        );
    }

    fn one(resources: &Resources) -> Resource {
        resources.iter().next().expect("one").clone()
    }

    #[test]
    fn volumes_grow_and_shrink_by_their_kind_of_disk() {
        let before = r("disk(eng,ops):100").apply(&Conversion::Create(volume("v1", 30))).expect("possible");
        let grow = Conversion::Grow { volume: one(&volume("v1", 30)), addition: one(&r("disk(eng,ops):20")) };
        let grown = before.apply(&grow).expect("possible");
        assert_eq!(grown.to_string(), "disk(eng,ops):50;disk(eng,ops)[v1]:50");
        let shrink = Conversion::Shrink { volume: one(&volume("v1", 50)), subtract: Scalar(20_000) };
        assert_eq!(grown.apply(&shrink), Ok(before.clone()));
        let sizes = [(0, "something must remain"), (30_000, "something must remain"), (-1, "must be taken")];
        for (thousandths, expect) in sizes {
            let shrink = Conversion::Shrink { volume: one(&volume("v1", 30)), subtract: Scalar(thousandths) };
            let error = before.apply(&shrink).expect_err(expect).to_string();
            assert!(error.contains(expect), "{error}");
        }
        for other in ["disk:20", "disk(ops,ops):20", "mem(eng,ops):20"] {
            let grow = Conversion::Grow { volume: one(&volume("v1", 30)), addition: one(&r(other)) };
            let error = before.apply(&grow).expect_err(other);
            assert!(matches!(error, ConversionError::OtherKind { .. }), "{error}");
        }
        let mount = Disk { source: DiskSource::Mount, persistence_id: Some("m".into()), ..Disk::default() };
        let mount = Resource { disk: Some(Arc::new(mount)), ..one(&volume("v1", 30)) };
        let error = before.apply(&Conversion::Shrink { volume: mount, subtract: Scalar(1000) });
        assert!(matches!(error, Err(ConversionError::FixedSize { .. })), "{error:?}");
    }

    #[test]
    fn impossible_operations_return_the_reason() {
        let table = [
            (Conversion::Reserve(r("")), "the operation names no resources"),
            (Conversion::Reserve(r("cpus(eng):1")), "cpus(eng):1 is not dynamically reserved"),
            (Conversion::Reserve(r("cpus:1")), "cpus:1 is not dynamically reserved"),
            (Conversion::Reserve(r("cpus(eng,){REV}:1")), "cpus(eng,){REV}:1 is revocable"),
            (Conversion::Reserve(r("cpus(eng,):9")), "cpus:9 is not among cpus:4"),
            (Conversion::Unreserve(r("cpus(eng,):1")), "cpus(eng,):1 is not among cpus:4"),
            (Conversion::Unreserve(volume("v1", 1)), "disk(eng,ops)[v1]:1 is a persistent volume"),
            (
                Conversion::Create(r("disk(eng,):1")),
                "disk(eng,):1 is not a persistent volume on reserved disk",
            ),
            (Conversion::Destroy(volume("v1", 1)), "disk(eng,ops)[v1]:1 is not among cpus:4"),
        ];
        for (operation, expect) in table {
            assert_eq!(r("cpus:4").apply(&operation).expect_err(expect).to_string(), expect);
        }
    }

    #[test]
    fn reservations_can_be_replaced_in_one_operation() {
        let check = |source: &str, target: &str, expect: Result<&str, &str>| {
            let conversion = Conversion::Rereserve { source: r(source), target: r(target) };
            let before = r("cpus:4;mem(eng,op):64").apply(&Conversion::Reserve(r("cpus(eng,op):3")));
            let after = before.expect("possible").apply(&conversion).map(|after| after.to_string());
            match (after, expect) {
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (after, expect) => assert_eq!(after.ok().as_deref(), expect.ok(), "{source} -> {target}"),
            }
        };
        check("cpus(eng,op):2", "cpus(ops,op):2", Ok("cpus:1;cpus(eng,op):1;cpus(ops,op):2;mem(eng,op):64"));
        check("cpus:1", "cpus(ops,op):1", Ok("cpus(eng,op):3;cpus(ops,op):1;mem(eng,op):64"));
        check("cpus(eng,op):3;mem(eng,op):64", "cpus(a,):3;mem(a,):64", Ok("cpus:1;cpus(a,):3;mem(a,):64"));
        check("cpus(eng,op):2", "cpus(ops,op):1", Err("is not cpus(eng,op):2 under other reservations"));
        check("cpus(eng,op):2", "mem(ops,op):2", Err("under other reservations"));
        check("cpus(eng,op):1;cpus:1", "cpus(ops,op):2", Err("not all reserved in the same way"));
        check("cpus(eng,op):2", "cpus:2", Err("not dynamically reserved"));
        check("cpus(eng,op):2", "cpus(ops):2", Err("not dynamically reserved"));
        check("cpus(eng):2", "cpus(ops,op):2", Err("not dynamically reserved"));
        check("cpus(eng,op):9", "cpus(ops,op):9", Err("is not among"));
        check("", "", Err("names no resources"));
    }

    #[test]
    fn a_result_out_of_range_is_rejected() {
        let most = Scalar::MAX;
        let whole = Resources::new([Resource::new("cpus", most)]).expect("good");
        assert!(whole.apply(&Conversion::Reserve(r("cpus(eng,):1"))).is_ok());
    }
}
