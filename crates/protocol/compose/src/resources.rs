//! The reservations and limits that a file names. The masters fill in the defaults.

use std::collections::BTreeMap;

use mesarch_proto::mesos::v1::{Resource, TaskInfo, value};
use mesarch_types::PIDS_MAX;

use crate::container;
use crate::field::Field;
use crate::service::{Draft, Row};
use crate::table;

const COUNT_MAX: u32 = 1000;
const MEGABYTE: u64 = 1 << 20;

#[derive(Default)]
pub(crate) struct Resources {
    cpus: Amount,
    memory: Amount,
    /// The reservations of GPUs and of custom resources, by name.
    counts: BTreeMap<String, f64>,
}

#[derive(Default)]
struct Amount {
    reservation: Option<f64>,
    limit: Option<f64>,
}

pub(crate) const RESOURCES: &[Row] =
    &[Row::section("limits", LIMITS), Row::section("reservations", RESERVATIONS)];

const LIMITS: &[Row] =
    &[Row::read("cpus", cpu_limit), Row::read("memory", memory_limit), Row::read("pids", pids)];

const RESERVATIONS: &[Row] = &[
    Row::read("cpus", |field, draft| draft.resources.cpus.reservation = cpus(field)),
    Row::read("devices", gpus),
    Row::read("generic_resources", generic_resources),
    Row::read("memory", memory_reservation),
];

/// A request for GPUs, which is read into their number.
pub(crate) const DEVICE: &[table::Row<Option<u32>>] = &[
    table::Row::read("capabilities", capabilities),
    table::Row::read("count", count),
    table::Row::read("device_ids", device_ids),
    table::Row::text("driver", driver),
    table::Row::ignored("options", "the driver of a GPU gets no options; use the variables NVIDIA_…"),
];

pub(crate) fn cpu_limit(field: &Field, draft: &mut Draft) {
    field.store_once(&mut draft.resources.cpus.limit, cpus(field));
}

pub(crate) fn memory_limit(field: &Field, draft: &mut Draft) {
    field.store_once(&mut draft.resources.memory.limit, megabytes(field));
}

pub(crate) fn memory_reservation(field: &Field, draft: &mut Draft) {
    field.store_once(&mut draft.resources.memory.reservation, megabytes(field));
}

/// As in Docker, 0 means none.
fn cpus(field: &Field) -> Option<f64> {
    let cores = field.parse("a number of cores from 0.001 to 1000000", |text| {
        text.parse::<f64>().ok().filter(|cores| *cores == 0.0 || (0.001..=1e6).contains(cores))
    });
    cores.filter(|cores| *cores > 0.0)
}

/// As in Docker, 0 means none.
fn megabytes(field: &Field) -> Option<f64> {
    if field.expanded()?.text == "0" {
        return None;
    }

    match field.bytes()? {
        bytes @ ..MEGABYTE => field.fail(format!("{bytes} bytes are less than 1M; add a unit, as in 512M")),
        bytes => Some(bytes.div_ceil(MEGABYTE) as f64),
    }
}

pub(crate) fn pids(field: &Field, draft: &mut Draft) {
    let Some(limit) = container::integer(field) else { return };
    if (1..=i64::from(PIDS_MAX)).contains(&limit) {
        draft.pass(field, "pids-limit", [limit]);
    } else {
        field.ignore(&format!("agents limit every instance to {PIDS_MAX} processes"));
    }
}

pub(crate) fn gpus(field: &Field, draft: &mut Draft) {
    for item in field.items() {
        let count =
            if item.is_mapping() { item.read(DEVICE) } else { item.choice(&[("all", None)]).flatten() };
        if count.is_none() {
            field.remark("an instance reserves one GPU instead of all; set `count` for more");
        }
        *draft.resources.counts.entry("gpus".to_owned()).or_default() += f64::from(count.unwrap_or(1));
    }
}

fn capabilities(field: &Field, _: &mut Option<u32>) {
    let names = field.texts();
    let is_default = |name: &String| ["gpu", "compute", "utility"].contains(&name.as_str());
    if !names.iter().any(is_default) {
        field.error("expected [gpu]; name other devices in `devices` of the service");
    } else if !names.iter().all(is_default) {
        field.remark("only `gpu` counts; name the others in the variable NVIDIA_DRIVER_CAPABILITIES");
    }
}

fn count(field: &Field, count: &mut Option<u32>) {
    if field.text().is_some_and(|text| text != "all" && text != "-1") {
        *count = field.number(1..=COUNT_MAX);
    }
}

fn device_ids(field: &Field, count: &mut Option<u32>) {
    field.remark("only their number counts, because the agent chooses the GPUs");
    *count = u32::try_from(field.texts().len()).ok().filter(|count| *count > 0);
}

fn driver(field: &Field, _: &mut Option<u32>) {
    field.choice(&[("nvidia", ())]);
}

fn generic_resources(field: &Field, draft: &mut Draft) {
    for item in field.items() {
        let mut fields = item.mapping().require("discrete_resource_spec").mapping();
        let kind = fields.require("kind").text();
        let value = fields.require("value").number(0..=COUNT_MAX);
        let Some((kind, value)) = kind.zip(value).filter(|(_, value)| *value > 0) else { continue };

        // These are the usual names in Swarm.
        let is_gpu = ["gpu", "nvidia-gpu"].contains(&kind.to_lowercase().as_str());
        let name = if is_gpu { "gpus".to_owned() } else { kind };
        *draft.resources.counts.entry(name).or_default() += f64::from(value);
    }
}

pub(crate) fn finish(service: &Field, resources: Resources, task: &mut TaskInfo) {
    let mut reservations = Vec::new();
    for (name, Amount { reservation, limit }) in [("cpus", resources.cpus), ("mem", resources.memory)] {
        if let Some((reservation, limit)) = reservation.zip(limit)
            && reservation > limit
        {
            service.error(format!("the reservation of {name} is {reservation}, above the limit of {limit}"));
        }
        task.limits.extend(limit.map(|value| (name.to_owned(), value::Scalar { value })));
        reservations.extend(reservation.map(|value| (name.to_owned(), value)));
    }

    task.resources.extend(reservations.into_iter().chain(resources.counts).map(|(name, value)| Resource {
        name,
        r#type: value::Type::Scalar.into(),
        scalar: Some(value::Scalar { value }),
        ..Resource::default()
    }));
}
