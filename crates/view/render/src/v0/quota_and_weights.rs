//! The endpoints `/quota`, `/weights` and `/registrar(1)/registry`.

use std::collections::BTreeMap;

use mesarch_mesos_api::convert::agent_id;
use mesarch_proto::mesos::v1::AgentInfo;
use mesarch_state::{State, model::Agent};
use prost::Message;
use serde::Serialize;

use super::state::{Raw, raw};
use crate::{
    pool::MasterView,
    status,
    v1::{drain_info, quota_config},
};

#[derive(Serialize)]
pub(super) struct WeightView<'a> {
    role: &'a str,
    weight: f64,
}

pub(super) fn weights(state: &State) -> Vec<WeightView<'_>> {
    let weights = state.weights();
    weights
        .map(|(role, weight)| WeightView {
            role: role.as_str(),
            weight: weight.thousandths() as f64 / 1000.0,
        })
        .collect()
}

#[derive(Serialize)]
pub(super) struct RegistryView<'a> {
    master: RegistryMaster,
    slaves: SlavesView,
    unreachable: BTreeMap<&'static str, Vec<UnreachableView<'a>>>,
    machines: Empty,
    schedules: [Empty; 0],
    quota_configs: Vec<Raw>,
    weights: Vec<RegisteredWeight<'a>>,
}

#[derive(Serialize)]
struct Empty {}

#[derive(Serialize)]
struct RegistryMaster {
    info: Option<Raw>,
}

#[derive(Serialize)]
struct SlavesView {
    slaves: Vec<AdmittedView>,
}

#[derive(Serialize)]
struct AdmittedView {
    info: Option<Raw>,
    deactivated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    drain_info: Option<Raw>,
}

#[derive(Serialize)]
struct UnreachableView<'a> {
    id: IdView<'a>,
    /// Not in Mesos.
    hostname: &'a str,
    timestamp: Option<Raw>,
}

#[derive(Serialize)]
struct IdView<'a> {
    value: &'a str,
}

#[derive(Serialize)]
struct RegisteredWeight<'a> {
    info: WeightView<'a>,
}

/// Builds the contents of Mesos' registry from the replicated state.
pub(super) fn registry<'a>(master: &MasterView, state: &'a State) -> RegistryView<'a> {
    let unreachable = state.unreachable_agents().map(|record| UnreachableView {
        id: IdView { value: record.agent.id.as_str() },
        hostname: &record.agent.spec.hostname,
        timestamp: raw(&status::time(record.wall)),
    });

    RegistryView {
        master: RegistryMaster { info: raw(&master.identity.within(state.cluster()).info()) },
        slaves: SlavesView { slaves: state.agents().map(admitted).collect() },
        unreachable: BTreeMap::from([("slaves", unreachable.collect())]),
        machines: Empty {},
        schedules: [],
        quota_configs: state.quotas().filter_map(|quota| raw(&quota_config(quota))).collect(),
        weights: weights(state).into_iter().map(|info| RegisteredWeight { info }).collect(),
    }
}

fn admitted(agent: &Agent) -> AdmittedView {
    let info = AgentInfo::decode(agent.spec.info.clone()).unwrap_or_default();
    let info = AgentInfo { id: Some(agent_id(&agent.id)), ..info };
    let deactivated = agent.administration.deactivated;
    let drain_info = agent.administration.drain.and_then(|drain| raw(&drain_info(&drain)));
    AdmittedView { info: raw(&info), deactivated, drain_info }
}
