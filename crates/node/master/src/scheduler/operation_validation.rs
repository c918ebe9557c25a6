//! Validates an operation of ACCEPT against itself, the role of the offers and the framework.
//!
//! `apply` checks everything that depends on existing resources, for example whether the resources are
//! offered or a volume exists.

use std::sync::Arc;

use mesarch_mesos_api::{convert::requested_resources_from_v1, secrets::without_secrets};
use mesarch_proto::mesos::v1::{
    self,
    offer::{self, operation::Type},
    volume::Mode,
};
use mesarch_state::command::Operation;
use mesarch_types::{
    Conversion, FrameworkCapabilities, FrameworkCapability, OperationId, Resource, Resources, Role, Scalar,
    UpdateUuid, acl::Permissions, valid_text_id,
};
use prost::Message;

use crate::{scheduler::agent_resource_limits::ResourcesSize, security::authorization::check_conversion};

/// Maximum size of a new reservation or volume with its labels, in bytes of protobuf. Every offer of the
/// agent repeats it.
const NEW_RESOURCE_BYTES_MAX: usize = 16 << 10;

/// The framework that requests an operation, and the offers that the operation uses.
#[derive(Clone, Debug)]
pub(crate) struct RequesterInfo {
    /// Role of the offers.
    pub(crate) role: Role,
    /// Principal of the framework. Its reservations and volumes must have the same principal.
    pub(crate) principal: Option<Arc<str>>,
    /// Permissions of the caller.
    pub(crate) permissions: Arc<Permissions>,
    /// The limits of the role's quota.
    pub(crate) limits: mesarch_types::Quantities,
    /// Capabilities of the framework.
    pub(crate) capabilities: FrameworkCapabilities,
    /// Size of the agent's resources, with those that earlier operations of the call may have added.
    pub(crate) agent_resources: ResourcesSize,
}

/// Validates an operation. The result is stored in the log in both cases. `before` is the position of the
/// next launch after the operation.
pub(crate) fn validate_operation(
    operation: &offer::Operation,
    before: usize,
    requester: &mut RequesterInfo,
) -> Operation {
    let id = operation.id.as_ref().map(|id| id.value.as_str());
    Operation {
        before: u32::try_from(before).unwrap_or(u32::MAX),
        // Drop an invalid id, because no status update could refer to it.
        id: id.filter(|id| valid_text_id(id)).map(OperationId::from),
        uuid: UpdateUuid(uuid::Uuid::new_v4().into_bytes()),
        info: without_secrets(operation.clone()).encode_to_vec().into(),
        validated: match id {
            Some(id) if !valid_text_id(id) => Err("'Operation.id' is invalid".into()),
            _ => convert(operation, requester).map_err(Arc::from),
        },
    }
}

fn convert(operation: &offer::Operation, requester: &mut RequesterInfo) -> Result<Conversion, String> {
    if requester.role.is_preemptible() {
        return Err(format!(
            "the preemptible role '{}' gets no reservations or persistent volumes; use a regular role",
            requester.role
        ));
    }

    let kind = operation.r#type.and_then(|number| Type::try_from(number).ok()).unwrap_or(Type::Unknown);
    let missing = || format!("Expecting the field of {} to be present", kind.as_str_name());
    let conversion = match kind {
        Type::Reserve => reserve(operation.reserve.as_ref().ok_or_else(missing)?, requester)?,
        Type::Unreserve => {
            let unreserve = operation.unreserve.as_ref().ok_or_else(missing)?;
            Conversion::Unreserve(offered(&unreserve.resources, requester)?)
        }
        Type::Create => create(operation.create.as_ref().ok_or_else(missing)?, requester)?,
        Type::Destroy => {
            let destroy = operation.destroy.as_ref().ok_or_else(missing)?;
            Conversion::Destroy(offered(&destroy.volumes, requester)?)
        }
        Type::GrowVolume => {
            let grow = operation.grow_volume.as_ref().ok_or_else(missing)?;
            let volume = single(&grow.volume, requester)?;
            let addition = single(&grow.addition, requester)?;
            Conversion::Grow { volume, addition }
        }
        Type::ShrinkVolume => {
            let shrink = operation.shrink_volume.as_ref().ok_or_else(missing)?;
            let subtract = Scalar::from_f64(shrink.subtract.value)
                .ok_or("'subtract' must be a number of at most 9.2e15 MB")?;
            Conversion::Shrink { volume: single(&shrink.volume, requester)?, subtract }
        }
        Type::CreateDisk | Type::DestroyDisk => {
            return Err(format!(
                "{} is not available: Mesarch has no resource providers",
                kind.as_str_name()
            ));
        }
        Type::Unknown | Type::Launch | Type::LaunchGroup => {
            return Err(format!("{} is not an operation on resources", kind.as_str_name()));
        }
    };
    conversion.sides().map_err(|error| error.to_string())?;
    check_conversion(&requester.permissions, &conversion, Some((&requester.role, &requester.limits)))
        .map_err(|denied| denied.to_string())?;
    requester.agent_resources.count_operation()?;
    if let Conversion::Reserve(made) | Conversion::Create(made) = &conversion {
        requester.agent_resources.add(made)?;
    }
    Ok(conversion)
}

/// Converts resources, which must be allocated to the role of the offers. The result contains no allocation.
fn offered(list: &[v1::Resource], requester: &RequesterInfo) -> Result<Resources, String> {
    let resources =
        requested_resources_from_v1(list).map_err(|error| format!("Invalid resources: {error}"))?;
    let role = &requester.role;
    for resource in resources.iter() {
        if resource.allocated_to.as_ref().is_some_and(|mark| mark != role) {
            return Err(format!("{resource} is not allocated to role '{role}' of the offers"));
        }
    }
    Ok(resources.without_allocation())
}

fn single(resource: &v1::Resource, requester: &RequesterInfo) -> Result<Resource, String> {
    let resources = offered(std::slice::from_ref(resource), requester)?;
    resources.iter().next().cloned().ok_or_else(|| "the resource is empty".to_owned())
}

fn check_size(made: &[v1::Resource]) -> Result<(), String> {
    match made.iter().map(Message::encoded_len).max() {
        Some(bytes) if bytes > NEW_RESOURCE_BYTES_MAX => Err(format!(
            "a reservation or volume with its labels has {bytes} bytes; at most {NEW_RESOURCE_BYTES_MAX} are allowed"
        )),
        _ => Ok(()),
    }
}

fn reserve(reserve: &offer::operation::Reserve, requester: &RequesterInfo) -> Result<Conversion, String> {
    check_size(&reserve.resources)?;
    if !reserve.source.is_empty() {
        return Err("'source' is only allowed for operators: use UNRESERVE and RESERVE instead".to_owned());
    }
    let resources = offered(&reserve.resources, requester)?;
    for resource in resources.iter() {
        if resource.reserved_role() != Some(&requester.role) {
            return Err(format!(
                "{resource} must be reserved for the role '{}' of the offers",
                requester.role
            ));
        }
        let refines = requester.capabilities.has(FrameworkCapability::ReservationRefinement);
        if resource.reservations.len() > 1 && !refines {
            return Err("a framework without RESERVATION_REFINEMENT cannot refine reservations".to_owned());
        }
        let by = resource.reservations.last().and_then(|reservation| reservation.principal.as_deref());
        check_principal("ReservationInfo", by, requester)?;
    }
    Ok(Conversion::Reserve(resources))
}

fn create(create: &offer::operation::Create, requester: &RequesterInfo) -> Result<Conversion, String> {
    check_size(&create.volumes)?;
    for volume in &create.volumes {
        let disk = volume.disk.as_ref();
        let persistence = disk.and_then(|disk| disk.persistence.as_ref());
        let mounted = disk.and_then(|disk| disk.volume.as_ref());
        let (Some(persistence), Some(mounted)) = (persistence, mounted) else {
            return Err("Expecting 'persistence' and 'volume' of each volume's DiskInfo".to_owned());
        };
        if !valid_text_id(&persistence.id) {
            return Err("Invalid persistence ID".to_owned());
        }
        if mounted.host_path.is_some() || mounted.mode != Mode::Rw as i32 {
            return Err("A persistent volume must be RW and without 'host_path'".to_owned());
        }
        check_principal("DiskInfo.Persistence", persistence.principal.as_deref(), requester)?;
        if volume.shared.is_some() {
            check_shared(requester)?;
        }
    }
    Ok(Conversion::Create(offered(&create.volumes, requester)?))
}

fn check_shared(requester: &RequesterInfo) -> Result<(), String> {
    if !requester.capabilities.has(FrameworkCapability::SharedResources) {
        return Err("a framework without SHARED_RESOURCES cannot create a shared volume".to_owned());
    }
    Ok(())
}

fn check_principal(what: &str, by: Option<&str>, requester: &RequesterInfo) -> Result<(), String> {
    match requester.principal.as_deref() {
        Some(own) if by != Some(own) => {
            Err(format!("The principal of {what} must be that of the framework, '{own}'"))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::json;

    use super::*;

    fn requester() -> RequesterInfo {
        let capabilities = FrameworkCapabilities::NONE;
        let agent_resources = ResourcesSize::default();
        RequesterInfo {
            role: "ra".into(),
            principal: Some("pp".into()),
            permissions: Permissions::all(),
            limits: Default::default(),
            capabilities,
            agent_resources,
        }
    }

    fn check(text: &str, expect: Result<&str, &str>) {
        check_for(&requester(), text, expect);
    }

    fn check_for(requester: &RequesterInfo, text: &str, expect: Result<&str, &str>) {
        let text = text
            .replace("{DISK", r#"{"name":"disk","type":"SCALAR","scalar":{"value":64}"#)
            .replace("BY", r#""reservations":[{"type":"DYNAMIC","role":"ra","principal":"pp"}]"#)
            .replace("MOUNTED", r#""volume":{"container_path":"data","mode":"RW"}"#);
        let operation: offer::Operation = json::decode(text.as_bytes()).expect("well-formed");
        let validated = validate_operation(&operation, 3, &mut requester.clone());
        assert_eq!(validated.before, 3);
        match (validated.validated, expect) {
            (Ok(conversion), Ok(made)) => {
                assert_eq!(conversion.sides().expect("validated").1.to_string(), made);
            }
            (Err(error), Err(part)) => assert!(error.contains(part), "{error} instead of {part}"),
            (validated, expect) => panic!("{validated:?} instead of {expect:?} for {text}"),
        }
    }

    #[test]
    fn every_invalid_operation_is_rejected() {
        let reserved = "disk(ra,pp):64";
        check(r#"{"type":"RESERVE","reserve":{"resources":[{DISK,BY}]}}"#, Ok(reserved));
        check(r#"{"type":"CREATE_DISK"}"#, Err("CREATE_DISK is not available"));
        check(r#"{"type":"UNRESERVE","unreserve":{"resources":[{DISK,BY}]}}"#, Ok("disk:64"));
        check(r#"{"type":"RESERVE"}"#, Err("RESERVE to be present"));
        check(r#"{"type":"RESERVE","reserve":{"resources":[]}}"#, Err("names no resources"));
        check(r#"{"type":"RESERVE","reserve":{"resources":[{DISK}]}}"#, Err("must be reserved"));
        check(
            r#"{"type":"RESERVE","reserve":{"resources":[{DISK,BY,"allocation_info":{"role":"rb"}}]}}"#,
            Err("not allocated to role 'ra'"),
        );
        check(
            r#"{"type":"RESERVE","reserve":{"resources":[{DISK,"reservations":[{"type":"DYNAMIC","role":"ra"}]}]}}"#,
            Err("principal of ReservationInfo"),
        );
        check(r#"{"type":"RESERVE","reserve":{"source":[{DISK}],"resources":[{DISK,BY}]}}"#, Err("'source'"));
        check(r#"{"type":"RESERVE","id":{"value":"a/b"},"reserve":{"resources":[{DISK,BY}]}}"#, Err("id"));
        check(r#"{"type":"RESERVE","id":{"value":""},"reserve":{"resources":[{DISK,BY}]}}"#, Err("id"));
    }

    #[test]
    fn a_borrower_neither_reserves_nor_creates_volumes() {
        let borrower = RequesterInfo { role: "ra/preemptible".into(), ..requester() };
        for operation in [r#"{"type":"RESERVE"}"#, r#"{"type":"CREATE"}"#] {
            check_for(&borrower, operation, Err("use a regular role"));
        }
    }

    #[test]
    fn the_resources_of_an_operation_are_limited() {
        let list = |count: usize| vec!["{DISK,BY}"; count].join(",");
        let reserve = |count| format!(r#"{{"type":"RESERVE","reserve":{{"resources":[{}]}}}}"#, list(count));
        check(&reserve(1000), Ok("disk(ra,pp):64000"));
        check(&reserve(1001), Err("1001 resources exceed the limit of 1000"));
        let label =
            format!(r#"{{"labels":{{"labels":[{{"key":"{}"}}]}},"type""#, "k".repeat(NEW_RESOURCE_BYTES_MAX));
        check(
            &reserve(1).replace("BY", &format!(r#""reservations":[{label}:"DYNAMIC"}}]"#)),
            Err("16384 are allowed"),
        );
    }

    #[test]
    fn shared_volumes_need_the_capability() {
        let create = r#"{"type":"CREATE","create":{"volumes":[{DISK,BY,"shared":{},"disk":{
            "persistence":{"id":"v1","principal":"pp"},MOUNTED}}]}}"#;
        let knows = FrameworkCapabilities::NONE.with(FrameworkCapability::SharedResources);
        check(create, Err("without SHARED_RESOURCES"));
        check_for(
            &RequesterInfo { capabilities: knows, ..requester() },
            create,
            Ok("disk(ra,pp)[v1]{SHARED}:64"),
        );
    }

    #[test]
    fn volumes_need_a_persistence_id_and_a_writable_mount() {
        let volume = |disk: &str| {
            format!(r#"{{"type":"CREATE","create":{{"volumes":[{{DISK,BY,"disk":{{{disk}}}}}]}}}}"#)
        };
        let persistence = r#""persistence":{"id":"v1","principal":"pp"}"#;
        check(&volume(&format!("{persistence},MOUNTED")), Ok("disk(ra,pp)[v1]:64"));
        check(&volume(persistence), Err("'persistence' and 'volume'"));
        check(&volume(r#""persistence":{"id":"v1"},MOUNTED"#), Err("principal of DiskInfo"));
        check(&volume(r#""persistence":{"id":"..","principal":"pp"},MOUNTED"#), Err("persistence ID"));
        let read_only = r#""volume":{"container_path":"data","mode":"RO"}"#;
        check(&volume(&format!("{persistence},{read_only}")), Err("must be RW"));
        let grow = format!(
            r#"{{"type":"GROW_VOLUME","grow_volume":{{"volume":{{DISK,BY,"disk":{{{persistence},MOUNTED}}}},"addition":{{DISK,BY}}}}}}"#
        );
        check(&grow, Ok("disk(ra,pp)[v1]:128"));
        let shrink = format!(
            r#"{{"type":"SHRINK_VOLUME","shrink_volume":{{"volume":{{DISK,BY,"disk":{{{persistence},MOUNTED}}}},"subtract":{{"value":14}}}}}}"#
        );
        check(&shrink, Ok("disk(ra,pp):14;disk(ra,pp)[v1]:50"));
    }
}
