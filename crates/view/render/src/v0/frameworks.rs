//! The endpoint `/frameworks`, and the JSON of frameworks with their offers and executors for other
//! endpoints.

use std::io;

use mesarch_mesos_api::convert::constraints_to_v1;
use mesarch_proto::mesos::v1;
use mesarch_state::{
    State,
    model::{Executor, Framework, Offer, Task, UnreachableAgent},
};
use mesarch_types::{FrameworkCapability, FrameworkId, Millis, WallMillis};
use prost::Message;
use serde::Serialize;

use super::{
    format::{Amounts, seconds},
    json_writer::JsonWriter,
    state::{Raw, raw},
    tasks::TaskView,
};
use crate::fragment_cache::CachedItem;

/// The fields of a framework in `/state-summary`, without the task counts.
#[derive(Serialize)]
pub(super) struct ShortFramework<'a> {
    id: &'a str,
    name: &'a str,
    /// Only for schedulers with the native driver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<&'a str>,
    capabilities: Vec<&'static str>,
    hostname: String,
    webui_url: String,
    active: bool,
    connected: bool,
    recovered: bool,
}

/// The resources of a framework on all agents.
#[derive(Default, Serialize)]
pub(super) struct FrameworkResources {
    used_resources: Amounts,
    offered_resources: Amounts,
}

/// Converts a registered framework for `/state-summary`.
pub(super) fn short<'a>(
    state: &'a State,
    framework: &'a Framework,
) -> (ShortFramework<'a>, FrameworkResources) {
    let info = v1::FrameworkInfo::decode(framework.spec.info.clone()).unwrap_or_default();
    let mut used = used_by_executors(state, framework);
    for held in state.tasks_of(&framework.id).filter_map(Task::held) {
        used.add(held);
    }

    let offers = framework.offers.iter().filter_map(|id| state.offer(id));
    let offered_resources = Amounts::of(offers.map(|offer| &offer.resources));
    (short_fields(framework, &info), FrameworkResources { used_resources: used, offered_resources })
}

fn used_by_executors(state: &State, framework: &Framework) -> Amounts {
    Amounts::of(state.executors_of(&framework.id).map(|executor| &executor.spec.resources))
}

fn short_fields<'a>(framework: &'a Framework, info: &v1::FrameworkInfo) -> ShortFramework<'a> {
    let spec = &framework.spec;
    ShortFramework {
        id: framework.id.as_str(),
        name: &spec.name,
        pid: framework.last_stream().and_then(|stream| stream.driver()),
        capabilities: spec.capabilities.iter().map(|capability| capability.name()).collect(),
        hostname: info.hostname.clone().unwrap_or_default(),
        webui_url: info.webui_url.clone().unwrap_or_default(),
        active: crate::has_active_scheduler(framework),
        connected: crate::has_scheduler(framework),
        // The framework was subscribed at the previous leader, but has not subscribed again yet.
        recovered: framework.is_active() && !crate::has_scheduler(framework),
    }
}

/// The fields of a framework in `/state` that come before its lists.
#[derive(Serialize)]
struct FrameworkHead<'a> {
    #[serde(flatten)]
    short: ShortFramework<'a>,
    user: &'a str,
    failover_timeout: f64,
    checkpoint: bool,
    registered_time: f64,
    unregistered_time: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    principal: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reregistered_time: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    roles: Option<Vec<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'a str>,
}

/// The fields of a framework in `/state` that come after its lists, because they depend on the tasks.
#[derive(Serialize)]
struct FrameworkTail {
    #[serde(flatten)]
    held: FrameworkResources,
    resources: Amounts,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<Vec<Raw>>,
    offer_constraints: Option<Raw>,
}

pub(super) fn frameworks(state: &State, only: Option<&str>, out: &mut JsonWriter<'_>) -> io::Result<()> {
    #[derive(Serialize)]
    struct Empty {}
    #[derive(Serialize)]
    struct Tail {
        unregistered_frameworks: [(); 0],
    }
    out.object(&Empty {}, |out| lists(state, only, out), &Tail { unregistered_frameworks: [] })
}

/// Writes the registered and the completed frameworks.
pub(super) fn lists(state: &State, only: Option<&str>, out: &mut JsonWriter<'_>) -> io::Result<()> {
    let is_wanted = |id: &FrameworkId| only.is_none_or(|only| id.as_str() == only);
    let registered = state.frameworks().filter(|framework| is_wanted(&framework.id));
    out.list("frameworks", registered, |framework, out| write_registered(state, framework, out))?;

    let removed = state.removed_frameworks().filter(|(id, _)| is_wanted(id));
    let removed = removed.filter_map(|(_, removed)| Some((removed.record.as_deref()?, removed.wall)));
    out.list("completed_frameworks", removed, |(framework, at), out| write_removed(framework, at, out))
}

fn write_registered(state: &State, framework: &Framework, out: &mut JsonWriter<'_>) -> io::Result<()> {
    let offers: Vec<&Offer> = framework.offers.iter().filter_map(|id| state.offer(id)).collect();
    let mut used = used_by_executors(state, framework);
    let (head, tail) = common_fields(framework);

    out.begin(&head)?;
    used.merge(&out.cached_list("tasks", framework.id.as_str(), state.task_arcs_of(&framework.id))?);
    out.list("unreachable_tasks", unreachable_tasks(state, framework), |view, out| view.write(out))?;
    write_completed(framework, out)?;
    out.list("offers", &offers, |offer, out| out.value(&offer_view(offer)))?;
    out.list("executors", state.executors_of(&framework.id), |executor, out| {
        out.value(&executor_view(executor))
    })?;

    let mut total = used.clone();
    for offer in &offers {
        total.add(&offer.resources);
    }
    let offered_resources = Amounts::of(offers.iter().map(|offer| &offer.resources));
    let held = FrameworkResources { used_resources: used, offered_resources };
    out.end(&FrameworkTail { held, resources: total, ..tail })
}

fn write_completed(framework: &Framework, out: &mut JsonWriter<'_>) -> io::Result<()> {
    out.cached_list("completed_tasks", framework.id.as_str(), framework.completed.iter()).map(|_| ())
}

/// Writes a removed framework with the tasks that the state still contains.
fn write_removed(framework: &Framework, at: WallMillis, out: &mut JsonWriter<'_>) -> io::Result<()> {
    let (head, tail) = common_fields(framework);
    let short = ShortFramework { active: false, connected: false, recovered: false, ..head.short };
    let head = FrameworkHead { short, unregistered_time: seconds(at), ..head };

    out.begin(&head)?;
    out.empty_list("tasks")?;
    out.empty_list("unreachable_tasks")?;
    write_completed(framework, out)?;
    out.empty_list("offers")?;
    out.empty_list("executors")?;
    out.end(&tail)
}

pub(super) fn unreachable_tasks<'a>(
    state: &'a State,
    framework: &'a Framework,
) -> impl Iterator<Item = TaskView<'a>> {
    let partition_aware = framework.is_partition_aware();
    framework.unreachable.iter().filter_map(move |(task, agent)| {
        let unreachable: &UnreachableAgent = state.unreachable_agent(agent)?;
        let task = unreachable.tasks.get(&(framework.id.clone(), task.clone()))?;
        let reported = mesarch_types::TaskState::Unreachable;
        let reported = if partition_aware { reported } else { reported.for_partition_unaware() };
        Some(TaskView { task, state: reported })
    })
}

/// Converts the fields that registered and removed frameworks have in common.
fn common_fields(framework: &Framework) -> (FrameworkHead<'_>, FrameworkTail) {
    let spec = &framework.spec;
    let info = v1::FrameworkInfo::decode(spec.info.clone()).unwrap_or_default();
    let multi_role = spec.capabilities.has(FrameworkCapability::MultiRole);
    let roles: Vec<&str> = spec.roles.iter().map(|role| role.as_str()).collect();

    let head = FrameworkHead {
        short: short_fields(framework, &info),
        user: &spec.user,
        failover_timeout: failover_seconds(spec.failover_timeout, info.failover_timeout),
        checkpoint: spec.checkpoint,
        registered_time: seconds(framework.registered),
        unregistered_time: 0.0,
        principal: spec.principal.as_deref(),
        reregistered_time: framework.reregistered.map(seconds),
        role: if multi_role { None } else { roles.first().copied() },
        roles: if multi_role { Some(roles) } else { None },
    };

    let tail = FrameworkTail {
        held: FrameworkResources::default(),
        resources: Amounts::default(),
        labels: info.labels.map(|labels| labels.labels.iter().filter_map(raw).collect()),
        offer_constraints: raw(&constraints_to_v1(&spec.rules.constraints)),
    };
    (head, tail)
}

/// Returns the failover timeout exactly as the framework has set it. The state contains it rounded to
/// milliseconds.
fn failover_seconds(rounded: Millis, exact: Option<f64>) -> f64 {
    exact.unwrap_or(rounded.0 as f64 / 1000.0)
}

#[derive(Serialize)]
struct OfferView<'a> {
    id: &'a str,
    framework_id: &'a str,
    allocation_info: RoleView<'a>,
    slave_id: &'a str,
    resources: Amounts,
}

#[derive(Serialize)]
struct RoleView<'a> {
    role: &'a str,
}

fn offer_view(offer: &Offer) -> OfferView<'_> {
    OfferView {
        id: offer.id.as_str(),
        framework_id: offer.framework.as_str(),
        allocation_info: RoleView { role: offer.role.as_str() },
        slave_id: offer.agent.as_str(),
        resources: Amounts::of([&offer.resources]),
    }
}

#[derive(Serialize)]
struct ExecutorView<'a> {
    executor_id: &'a str,
    name: String,
    framework_id: &'a str,
    command: CommandView,
    resources: Amounts,
    role: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<Vec<Raw>>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    slave_id: &'a str,
}

#[derive(Serialize)]
struct CommandView {
    shell: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    argv: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    environment: Option<Raw>,
    uris: Vec<UriView>,
}

#[derive(Serialize)]
struct UriView {
    value: String,
    executable: bool,
}

fn executor_view(executor: &Executor) -> ExecutorView<'_> {
    let info = v1::ExecutorInfo::decode(executor.spec.info.clone()).unwrap_or_default();
    let kind = info.r#type.and_then(|number| v1::executor_info::Type::try_from(number).ok());
    let command = info.command.unwrap_or_default();

    ExecutorView {
        executor_id: executor.key.executor.as_str(),
        name: info.name.unwrap_or_default(),
        framework_id: executor.key.framework.as_str(),
        resources: Amounts::of([&executor.spec.resources]),
        role: executor.role.as_str(),
        labels: info.labels.map(|labels| labels.labels.iter().filter_map(raw).collect()),
        kind: kind.map(|kind| kind.as_str_name()),
        slave_id: executor.key.agent.as_str(),
        command: CommandView {
            shell: command.shell(),
            environment: command.environment.as_ref().and_then(raw),
            uris: command
                .uris
                .iter()
                .map(|uri| UriView { value: uri.value.clone(), executable: uri.executable() })
                .collect(),
            value: command.value,
            argv: command.arguments,
        },
    }
}
