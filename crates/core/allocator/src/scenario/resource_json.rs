//! Parses resources from the JSON format of the v1 API, or from the text format of flags.
//!
//! The parts of a disk's description are only compared. They are therefore stored as JSON with sorted keys,
//! in the same fields in which a master stores their protobuf encoding.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{
    Disk, DiskSource, Ranges, Reservation, ReservationKind, Resource, Resources, Role, Scalar, Value,
    parse_resources,
};
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

use super::json::{FromJson, with_causes};

/// Parses a string in the format of flags, a resource object, or a list of both.
pub(super) fn resources_from_json(json: Json) -> Result<Resources, String> {
    match json {
        Json::String(text) => parse_resources(&text, &Role::any()).map_err(with_causes),
        Json::Array(list) => list.into_iter().try_fold(Resources::default(), |sum, part| {
            let part = resources_from_json(part)?;
            sum.checked_add(&part).ok_or_else(|| format!("{sum} and {part} do not add up"))
        }),
        object => {
            let resource: ResourceJson = serde_json::from_value(object).map_err(with_causes)?;
            Resources::new([resource.into_resource()?]).map_err(with_causes)
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a text, a resource object or a list of them")]
struct ResourceJson {
    name: String,
    r#type: ValueType,
    scalar: Option<ScalarJson>,
    ranges: Option<RangesJson>,
    set: Option<SetJson>,
    role: Option<String>,
    reservation: Option<OldReservation>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    reservations: Vec<Reservation>,
    disk: Option<DiskInfo>,
    revocable: Option<Empty>,
    shared: Option<Empty>,
    provider_id: Option<ProviderIdJson>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum ValueType {
    Scalar,
    Ranges,
    Set,
}

#[derive(Deserialize)]
struct ScalarJson {
    value: f64,
}

#[derive(Deserialize)]
struct RangesJson {
    range: Vec<RangeJson>,
}

#[derive(Deserialize)]
struct RangeJson {
    begin: u64,
    end: u64,
}

#[derive(Deserialize)]
struct SetJson {
    item: Vec<Arc<str>>,
}

#[derive(Deserialize)]
struct Empty {}

#[derive(Deserialize)]
struct ProviderIdJson {
    value: Arc<str>,
}

/// A dynamic reservation in the format without refinements. Its role is a field of the resource.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct OldReservation {
    principal: Option<Arc<str>>,
    #[serde(default, deserialize_with = "labels")]
    labels: Bytes,
}

#[derive(Deserialize)]
#[serde(remote = "Reservation", deny_unknown_fields)]
struct ReservationJson {
    #[serde(rename = "type", with = "ReservationType")]
    kind: ReservationKind,
    #[serde(deserialize_with = "FromJson::from_json")]
    role: Role,
    principal: Option<Arc<str>>,
    #[serde(default, deserialize_with = "labels")]
    labels: Bytes,
}

#[derive(Deserialize)]
#[serde(remote = "ReservationKind", rename_all = "UPPERCASE")]
enum ReservationType {
    Static,
    Dynamic,
}

impl FromJson for Reservation {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        ReservationJson::deserialize(json)
    }
}

impl ResourceJson {
    fn into_resource(self) -> Result<Resource, String> {
        let value = self.value().ok_or_else(|| format!("{} has no valid {:?}", self.name, self.r#type))?;
        Ok(Resource {
            reservations: self.reservations()?.into(),
            disk: self.disk.map(DiskInfo::into_disk).transpose()?.map(Arc::new),
            revocable: self.revocable.is_some(),
            shared: self.shared.is_some(),
            provider: self.provider_id.map(|id| id.value),
            ..Resource::new(self.name, value)
        })
    }

    fn value(&self) -> Option<Value> {
        match self.r#type {
            ValueType::Scalar => Scalar::from_f64(self.scalar.as_ref()?.value).map(Value::Scalar),
            ValueType::Ranges => {
                let ranges = &self.ranges.as_ref()?.range;
                Ranges::new(ranges.iter().map(|range| (range.begin, range.end))).map(Value::Ranges)
            }
            ValueType::Set => Some(Value::Set(self.set.as_ref()?.item.iter().cloned().collect())),
        }
    }

    fn reservations(&self) -> Result<Vec<Reservation>, String> {
        let refines = |pair: &[Reservation]| {
            pair[1].kind == ReservationKind::Dynamic && pair[0].role.is_ancestor_of(&pair[1].role)
        };
        if !self.reservations.windows(2).all(refines) {
            return Err("each reservation must refine the one before it by a descendant role".to_owned());
        }

        // `role` and `reservation` are the format without refinements. It cannot be mixed with
        // `reservations`.
        match (self.role.as_deref().filter(|role| *role != "*"), &self.reservation) {
            (None, None) => Ok(self.reservations.clone()),
            (None, Some(_)) => Err("reservation without role".to_owned()),
            (Some(role), _) if !self.reservations.is_empty() => {
                Err(format!("role {role:?} stands beside reservations"))
            }
            (Some(role), dynamic) => {
                let kind = if dynamic.is_some() { ReservationKind::Dynamic } else { ReservationKind::Static };
                let (principal, labels) = dynamic
                    .as_ref()
                    .map(|old| (old.principal.clone(), old.labels.clone()))
                    .unwrap_or_default();
                Ok(vec![Reservation {
                    kind,
                    role: Role::parse(role).map_err(with_causes)?,
                    principal,
                    labels,
                }])
            }
        }
    }
}

/// The v1 message `Resource.DiskInfo`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DiskInfo {
    persistence: Option<Json>,
    volume: Option<Json>,
    source: Option<Json>,
}

impl DiskInfo {
    fn into_disk(self) -> Result<Disk, String> {
        let text = |part: &Option<Json>, field: &str| {
            part.as_ref().and_then(|part| part[field].as_str().map(Arc::from))
        };
        let kind: Option<Arc<str>> = text(&self.source, "type");
        let persistence_id = text(&self.persistence, "id");
        let source_id = text(&self.source, "id");
        if self.persistence.is_some() && persistence_id.is_none() {
            return Err("disk.persistence has no id".to_owned());
        }

        let source = match kind.as_deref() {
            None if self.source.is_none() => DiskSource::Root,
            Some("PATH") => DiskSource::Path,
            Some("MOUNT") => DiskSource::Mount,
            Some("BLOCK") => DiskSource::Block,
            Some("RAW") => DiskSource::Raw,
            _ => return Err("disk.source.type must be PATH, MOUNT, BLOCK or RAW".to_owned()),
        };

        let mut info = Vec::new();
        for (part, tag) in [self.persistence, self.volume, self.source].into_iter().zip(1..) {
            if let Some(part) = part {
                prost::encoding::string::encode(tag, &part.to_string(), &mut info);
            }
        }
        Ok(Disk { info: info.into(), persistence_id, source, source_id })
    }
}

fn labels<'de, D: Deserializer<'de>>(json: D) -> Result<Bytes, D::Error> {
    Ok(Json::deserialize(json)?.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> Result<Resources, String> {
        resources_from_json(serde_json::from_str(json).expect("JSON"))
    }

    #[test]
    fn objects_and_texts_say_the_same() {
        let table = [
            (r#"{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1.5}}"#, "cpus:1.5"),
            (
                r#"{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}, "reservations": [
                    {"type": "STATIC", "role": "a"}, {"type": "DYNAMIC", "role": "a/b", "principal": "p"}]}"#,
                "cpus(a)(a/b,p):1",
            ),
            (r#"{"name": "mem", "type": "SCALAR", "scalar": {"value": 1}, "role": "a"}"#, "mem(a):1"),
            (
                r#"{"name": "ports", "type": "RANGES", "ranges": {"range": [{"begin": 1, "end": 9}]}, "revocable": {}}"#,
                "ports{REV}:[1-9]",
            ),
            (r#"["cpus:1", {"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}}]"#, "cpus:2"),
        ];
        for (json, text) in table {
            assert_eq!(read(json).expect(json), parse_resources(text, &Role::any()).expect(text));
        }
    }

    #[test]
    fn what_is_no_resource_is_refused() {
        for json in [
            "7",
            r#"{"name": "cpus"}"#,
            r#"{"name": "cpus", "type": "SCALAR", "scalar": {"value": -1}}"#,
            r#"{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}, "role": "a//b"}"#,
            r#"{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}, "colour": "red"}"#,
            r#"{"name": "p", "type": "RANGES", "ranges": {"range": [{"begin": 2, "end": 1}]}}"#,
            r#"["cpus:1", "cpus:[1-2]"]"#,
        ] {
            assert!(read(json).is_err(), "{json}");
        }
    }

    #[test]
    fn equal_disks_are_equal_resources_and_keep_their_source() {
        let with_disk = |disk: &str| {
            read(&format!(
                r#"{{"name": "disk", "type": "SCALAR", "scalar": {{"value": 5}}, "disk": {disk}}}"#
            ))
        };
        let source = r#""source": {"type": "MOUNT", "mount": {"root": "/d"}}"#;
        let volume = with_disk(&format!(r#"{{"persistence": {{"id": "v", "principal": "p"}}, {source}}}"#));
        let reordered =
            with_disk(&format!(r#"{{{source}, "persistence": {{"principal": "p", "id": "v"}}}}"#));
        assert_eq!(volume, reordered);
        let disk = |resources: Result<Resources, String>| {
            resources.expect("valid").iter().next().and_then(|one| one.disk.clone()).expect("a disk")
        };
        let volume = disk(volume);
        assert_eq!((volume.source, volume.persistence_id.as_deref()), (DiskSource::Mount, Some("v")));
        assert_eq!(volume.without_volume(), Some((*disk(with_disk(&format!("{{{source}}}")))).clone()));
        for wrong in [r#"{"source": {}}"#, r#"{"persistence": {}}"#, r#"{"colour": "red"}"#] {
            assert!(with_disk(wrong).is_err(), "{wrong}");
        }
    }
}
