//! The operator call GET_FRAMEWORKS.

use mesarch_mesos_api::{
    convert::{ResourceForm, constraints_to_v1, framework_id, resources_to_v1},
    streaming_encoder::{Field, MessageWriter},
};
use mesarch_proto::mesos::v1::{
    FrameworkInfo, master::response::get_frameworks::Framework as FrameworkMessage,
};
use mesarch_state::{
    State,
    model::{Framework, Offer},
};
use mesarch_types::{WallMillis, resource::Resources};
use prost::Message;

use crate::{offers, status::time};

pub(super) fn write(state: &State, out: &mut MessageWriter<'_>) {
    out.list(Field("frameworks", 1), state.frameworks().map(|framework| registered(state, framework)));

    let records = state
        .removed_frameworks()
        .filter_map(|(_, removed)| Some((removed.record.as_deref()?, removed.wall)));
    out.list(Field("completed_frameworks", 2), records.map(|(framework, wall)| completed(framework, wall)));
}

pub(super) fn registered(state: &State, framework: &Framework) -> FrameworkMessage {
    let outstanding: Vec<&Offer> = framework.offers.iter().filter_map(|id| state.offer(id)).collect();
    let offered = outstanding.iter().map(|offer| &offer.resources);

    FrameworkMessage {
        active: crate::has_active_scheduler(framework),
        connected: crate::has_scheduler(framework),
        // The framework was subscribed at the previous leader, but has not subscribed again yet.
        recovered: framework.is_active() && !crate::has_scheduler(framework),
        allocated_resources: sum(used(state, framework)),
        offered_resources: sum(offered),
        offers: outstanding.iter().filter_map(|offer| offers::of_state_for_operators(state, offer)).collect(),
        ..common_fields(framework)
    }
}

fn completed(framework: &Framework, at: WallMillis) -> FrameworkMessage {
    FrameworkMessage { unregistered_time: Some(time(at)), ..common_fields(framework) }
}

/// Converts the fields that registered and removed frameworks have in common.
fn common_fields(framework: &Framework) -> FrameworkMessage {
    // The master has encoded this message, so it is valid.
    let info = FrameworkInfo::decode(framework.spec.info.clone()).unwrap_or_default();
    FrameworkMessage {
        framework_info: FrameworkInfo { id: Some(framework_id(&framework.id)), ..info },
        registered_time: Some(time(framework.registered)),
        // The time of the first registration, if the framework has not reregistered.
        reregistered_time: Some(time(framework.reregistered.unwrap_or(framework.registered))),
        offer_constraints: Some(constraints_to_v1(&framework.spec.rules.constraints)),
        ..FrameworkMessage::default()
    }
}

/// Returns the resources of the framework's active tasks and executors.
fn used<'a>(state: &'a State, framework: &'a Framework) -> impl Iterator<Item = &'a Resources> {
    let live = state.tasks_of(&framework.id).filter(|task| !task.state.is_terminal());
    let executors = state.executors_of(&framework.id).map(|executor| &executor.spec.resources);
    live.map(|task| &task.spec.resources).chain(executors)
}

fn sum<'a>(all: impl Iterator<Item = &'a Resources>) -> Vec<mesarch_proto::mesos::v1::Resource> {
    resources_to_v1(&Resources::sum(all), ResourceForm::Both)
}
