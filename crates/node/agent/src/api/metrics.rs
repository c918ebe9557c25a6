//! The endpoint `/metrics/snapshot`: metrics under the names of Mesos, as far as this agent has them.

use std::collections::BTreeMap;

use mesarch_agent_core::RunPhase;
use mesarch_telemetry::Host;
use mesarch_types::TaskState;

use super::state::json::resources;
use crate::model::snapshot::AgentSnapshot;

/// Collects all metrics by name.
pub(crate) fn gather(snapshot: &AgentSnapshot) -> BTreeMap<String, f64> {
    let mut values: BTreeMap<String, f64> =
        Host::read().metrics().into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let mut set = |name: &str, value: f64| {
        values.insert(format!("slave/{name}"), value);
    };

    set("uptime_secs", snapshot.startup_info.since.elapsed().as_secs_f64());
    set("registered", f64::from(u8::from(snapshot.core.attached())));
    set("frameworks_active", snapshot.core.durable().frameworks.len() as f64);
    set("container_launch_errors", snapshot.launch_failures as f64);
    set("valid_status_updates", snapshot.history.counts().updates as f64);
    set("invalid_status_updates", snapshot.calls.updates_refused as f64);
    set("valid_framework_messages", snapshot.calls.messages as f64);
    set("invalid_framework_messages", snapshot.calls.messages_refused as f64);

    tasks(snapshot, &mut set);
    executors(snapshot, &mut set);
    amounts(snapshot, &mut set);
    values
}

fn tasks(snapshot: &AgentSnapshot, set: &mut impl FnMut(&str, f64)) {
    let mut live = BTreeMap::<TaskState, u64>::new();
    for (_, entry) in snapshot.history.live() {
        *live.entry(entry.state).or_default() += 1;
    }

    let name =
        |state: TaskState| format!("tasks_{}", state.name().trim_start_matches("TASK_").to_lowercase());
    for state in [TaskState::Staging, TaskState::Starting, TaskState::Running, TaskState::Killing] {
        set(&name(state), live.get(&state).copied().unwrap_or_default() as f64);
    }

    let ended = &snapshot.history.counts().tasks;
    for state in [TaskState::Finished, TaskState::Failed, TaskState::Killed, TaskState::Lost, TaskState::Gone]
    {
        set(&name(state), ended.get(&state).copied().unwrap_or_default() as f64);
    }
}

fn executors(snapshot: &AgentSnapshot, set: &mut impl FnMut(&str, f64)) {
    let mut registering = 0_u32;
    let mut running = 0_u32;
    let mut terminating = 0_u32;
    for view in snapshot.core.runs() {
        match view.phase {
            RunPhase::Starting | RunPhase::Recovering => registering += 1,
            RunPhase::Subscribed | RunPhase::Disconnected => running += 1,
            RunPhase::Ending => terminating += 1,
        }
    }

    set("executors_registering", f64::from(registering));
    set("executors_running", f64::from(running));
    set("executors_terminating", f64::from(terminating));
    set("executors_terminated", snapshot.history.counts().runs as f64);
}

fn amounts(snapshot: &AgentSnapshot, set: &mut impl FnMut(&str, f64)) {
    let total = resources(&snapshot.identity.info.resources).quantities();
    let used = snapshot.allocated().quantities();
    for kind in ["cpus", "gpus", "mem", "disk"] {
        let total = total.get(kind).to_f64();
        let used = used.get(kind).to_f64();
        set(&format!("{kind}_total"), total);
        set(&format!("{kind}_used"), used);
        set(&format!("{kind}_percent"), if total > 0.0 { used / total } else { 0.0 });
    }
}
