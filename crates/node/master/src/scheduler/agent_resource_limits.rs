//! Limits for the reservations and volumes of an agent.

use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};
use mesarch_proto::mesos::v1::resource::AllocationInfo;
use mesarch_types::{Resources, team::Rights};
use prost::Message;

/// Maximum number of distinct resources of an agent, to which each reservation with its own labels and each
/// volume adds one. Every offer of the agent lists all of them, and every operation visits all of them.
const AGENT_RESOURCES_MAX: usize = 10_000;

/// Maximum total size of an agent's resources with their labels, in bytes of protobuf. A single offer can
/// contain all of them with the agent's attributes, which have at most 1 MiB, and gRPC clients refuse
/// messages above 4 MiB by default.
const AGENT_RESOURCES_BYTES_MAX: usize = 3 << 20;

/// The teams of one user may have this part of both limits on each agent.
const TEAM_SHARE: usize = 20;

/// Maximum number of operations of one call, multiplied by the distinct resources of their agent. Every
/// master needs time for this product, also after a restart.
const VISITS_MAX: usize = 2_000_000;

/// Number of distinct resources of an agent, and their size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ResourcesSize {
    count: usize,
    /// Size in an offer, in bytes of protobuf.
    bytes: usize,
    /// Number of operations of the call so far.
    operations: usize,
    /// Number and size of the resources that are reserved for the caller's teams; `None` without a team.
    of_teams: Option<(usize, usize)>,
}

impl ResourcesSize {
    /// Measures the resources of an agent for a caller with these rights.
    pub(crate) fn for_caller(total: &Resources, rights: &Rights) -> Self {
        let of_teams = (!rights.teams.is_empty()).then(|| {
            Self::of(&total.filter(|it| {
                it.reserved_role().is_some_and(|role| rights.team_with(role.as_str()).is_some())
            }))
        });
        Self { of_teams: of_teams.map(|size| (size.count, size.bytes)), ..Self::of(total) }
    }

    fn of(resources: &Resources) -> Self {
        let mut list = resources_to_v1(resources, ResourceForm::New);
        for resource in &mut list {
            // An offer also names the role of the framework, which usually is the role of the reservation.
            let role = resource.reservations.last().and_then(|reservation| reservation.role.clone());
            resource.allocation_info = Some(AllocationInfo { role });
        }
        let bytes = list.iter().map(|resource| size_in_list(resource.encoded_len())).sum();
        Self { count: resources.iter_counted().len(), bytes, operations: 0, of_teams: None }
    }

    /// Counts an operation. Returns an error if the call has too many for an agent of this size.
    pub(crate) fn count_operation(&mut self) -> Result<(), String> {
        self.operations += 1;
        let count = self.count;
        let max = VISITS_MAX / self.count.max(1);
        if self.operations > max {
            return Err(format!(
                "the agent has {count} distinct resources, so one call may have at most {max} operations; use further calls"
            ));
        }
        Ok(())
    }

    /// Adds resources that an operation creates. The resources that the operation replaces still count.
    /// Returns an error if the agent would exceed a limit.
    pub(crate) fn add(&mut self, made: &Resources) -> Result<(), String> {
        let made = Self::of(made);
        let count = self.count + made.count;
        let bytes = self.bytes + made.bytes;
        if count > AGENT_RESOURCES_MAX {
            return Err(format!(
                "the agent would have {count} distinct reservations and volumes; at most {AGENT_RESOURCES_MAX} are allowed"
            ));
        }
        if bytes > AGENT_RESOURCES_BYTES_MAX {
            return Err(format!(
                "the reservations and volumes of the agent would have {bytes} bytes with their labels; at most \
                 {AGENT_RESOURCES_BYTES_MAX} are allowed"
            ));
        }
        let of_teams = self.of_teams.map(|(count, bytes)| (count + made.count, bytes + made.bytes));
        let count_max = AGENT_RESOURCES_MAX / TEAM_SHARE;
        let bytes_max = AGENT_RESOURCES_BYTES_MAX / TEAM_SHARE;
        if let Some((count, bytes)) =
            of_teams.filter(|(count, bytes)| *count > count_max || *bytes > bytes_max)
        {
            return Err(format!(
                "your teams would have {count} reservations and volumes with {bytes} bytes on this agent; at most {count_max} with \
                 {bytes_max} bytes are allowed"
            ));
        }
        (self.count, self.bytes, self.of_teams) = (count, bytes, of_teams);
        Ok(())
    }
}

/// Size of an element of `bytes` bytes in a repeated field: the element, its length and the number of the
/// field.
fn size_in_list(bytes: usize) -> usize {
    1 + prost::length_delimiter_len(bytes) + bytes
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{Label, Labels, Offer};
    use mesarch_types::{Reservation, ReservationKind, Resource, Role, Scalar, Value};

    use super::*;

    fn reservations(count: usize, label_bytes: usize) -> Resources {
        let labels = Labels { labels: vec![Label { key: "k".repeat(label_bytes), value: None }] };
        let labels = bytes::Bytes::from(labels.encode_to_vec());
        let reserved = |number: usize| {
            let mut resource = Resource::new("cpus", Value::Scalar(Scalar::from_f64(1.0).expect("in range")));
            resource.reservations = vec![Reservation {
                kind: ReservationKind::Dynamic,
                role: Role::from(format!("r{number}").as_str()),
                principal: None,
                labels: labels.clone(),
            }]
            .into();
            resource
        };
        Resources::new((0..count).map(reserved)).expect("valid")
    }

    #[test]
    fn the_number_and_the_size_of_reservations_are_limited() {
        let check = |count, label_bytes| {
            ResourcesSize::of(&reservations(count, label_bytes)).add(&reservations(1, 1))
        };
        assert_eq!(check(AGENT_RESOURCES_MAX - 1, 0), Ok(()));
        assert!(check(AGENT_RESOURCES_MAX, 0).is_err_and(|error| error.contains("at most 10000")));
        assert_eq!(check(200, 15_000), Ok(()));
        assert!(check(2000, 15_000).is_err_and(|error| error.contains("at most 3145728")));
    }

    #[test]
    fn a_team_has_a_share_of_an_agent() {
        let team = |number| mesarch_types::team::Team {
            name: format!("r{number}"),
            unix_user: String::new(),
            may_publish: false,
            may_use_agent_network: false,
            may_borrow: false,
        };
        let check = |teams: usize, count, label_bytes| {
            let rights = Rights { teams: (0..teams).map(team).collect(), read_access: None, unix_user: None };
            ResourcesSize::for_caller(&reservations(count, label_bytes), &rights)
                .add(&reservations(1, 1))
                .is_ok()
        };
        assert_eq!([check(499, 600, 0), check(500, 600, 0), check(0, 600, 0)], [true, false, true]);
        assert_eq!([check(10, 20, 15_000), check(11, 20, 15_000)], [true, false]);
    }

    #[test]
    fn agents_with_many_reservations_allow_fewer_operations_per_call() {
        for (count, allowed) in [(0, 1000), (2000, 1000), (AGENT_RESOURCES_MAX, 200)] {
            let mut size = ResourcesSize { count, ..ResourcesSize::default() };
            assert_eq!((0..1000).filter(|_| size.count_operation().is_ok()).count(), allowed);
        }
    }

    #[test]
    fn grpc_clients_can_receive_an_offer_of_all_allowed_resources() {
        const GRPC_BYTES_MAX: usize = 4 << 20;
        const ATTRIBUTES_BYTES_MAX: usize = 1 << 20;
        let allowed = |label_bytes: &usize| {
            ResourcesSize::default().add(&reservations(AGENT_RESOURCES_MAX, *label_bytes)).is_ok()
        };
        let longest = (0..1000).step_by(10).take_while(allowed).last().expect("short labels are allowed");
        let resources = reservations(AGENT_RESOURCES_MAX, longest).allocated_to(&Role::from("r1000"));
        let resources = resources_to_v1(&resources, ResourceForm::New);
        let bytes = Offer { resources, ..Offer::default() }.encoded_len();
        assert!(bytes < GRPC_BYTES_MAX - ATTRIBUTES_BYTES_MAX, "{bytes} bytes with labels of {longest}");
    }
}
