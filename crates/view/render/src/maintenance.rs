//! The maintenance schedule and the machines in maintenance, as messages.

use std::collections::BTreeMap;

use mesarch_mesos_api::convert::framework_id;
use mesarch_proto::mesos::v1::{
    self,
    allocator::{InverseOfferStatus, inverse_offer_status},
    maintenance::{ClusterStatus, Schedule, Window, cluster_status::DrainingMachine},
};
use mesarch_state::{
    State,
    model::{InverseAnswer, MachineId, MachineMode},
};
use mesarch_types::FrameworkId;

use crate::{offers, status};

/// Returns the current maintenance schedule.
pub fn present_schedule(state: &State) -> Schedule {
    let windows = state.schedule().iter().map(|window| Window {
        machine_ids: window.machines.iter().map(machine_to_v1).collect(),
        unavailability: offers::unavailability_to_v1(window.unavailability),
    });
    Schedule { windows: windows.collect() }
}

/// Returns the machines that are draining or down, in the order of the schedule, with the responses of
/// frameworks to their inverse offers.
pub fn cluster_status(state: &State) -> ClusterStatus {
    let modes: BTreeMap<_, _> = state.machines().map(|(id, machine)| (id, machine.mode)).collect();
    let scheduled = state.schedule().iter().flat_map(|window| &window.machines);
    let (down, draining): (Vec<_>, Vec<_>) =
        scheduled.partition(|id| modes.get(id) == Some(&MachineMode::Down));
    let answers = answers_by_host(state);
    let of_machine = |id: &MachineId| answers.get(host_of(id)).cloned().unwrap_or_default();
    let draining =
        draining.into_iter().map(|id| DrainingMachine { id: machine_to_v1(id), statuses: of_machine(id) });
    ClusterStatus {
        draining_machines: draining.collect(),
        down_machines: down.into_iter().map(machine_to_v1).collect(),
    }
}

/// Groups the responses to inverse offers by the hostname of the agent, in lower case.
fn answers_by_host(state: &State) -> BTreeMap<String, Vec<InverseOfferStatus>> {
    let mut answers: BTreeMap<String, Vec<InverseOfferStatus>> = BTreeMap::new();
    for (framework, agent, answer) in state.inverse_answers() {
        if let Some(agent) = state.agent(agent) {
            let host = agent.spec.hostname.to_lowercase();
            answers.entry(host).or_default().push(answer_to_v1(framework, answer));
        }
    }
    answers
}

/// Returns the hostname that agents on this machine announce.
fn host_of(machine: &MachineId) -> &str {
    if machine.hostname.is_empty() { &machine.ip } else { &machine.hostname }
}

fn answer_to_v1(framework: &FrameworkId, answer: &InverseAnswer) -> InverseOfferStatus {
    use inverse_offer_status::Status;
    let status = if answer.accepted { Status::Accept } else { Status::Decline };
    InverseOfferStatus {
        status: status as i32,
        framework_id: framework_id(framework),
        timestamp: status::time(answer.at),
    }
}

fn machine_to_v1(id: &MachineId) -> v1::MachineId {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    v1::MachineId { hostname: non_empty(&id.hostname), ip: non_empty(&id.ip) }
}
