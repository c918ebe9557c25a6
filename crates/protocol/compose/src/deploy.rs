//! The scheduling of a service: replicas, restarts, jobs, updates and placement.

use mesarch_proto::mesos::v1::scheduler::attribute_constraint::predicate::{
    Predicate, TextEquals, TextNotEquals,
};
use mesarch_proto::mesos::v1::scheduler::attribute_constraint::selector::{PseudoattributeType, Selector};
use mesarch_proto::mesos::v1::scheduler::{AttributeConstraint, attribute_constraint};

use crate::field::Field;
use crate::resources;
use crate::service::{Draft, Row};

pub(crate) const REPLICAS_MAX: u32 = 1000;
/// Maximum number of replicas of a job.
const RUN_TASKS_MAX: u32 = 10_000;
const CONSTRAINTS_MAX: usize = 32;
const PREFERENCES_MAX: usize = 8;
/// Attempts of a job that only a dependency makes one. Their delays give a database 15 s to start.
const AWAITED_ATTEMPTS: u32 = 5;
const JOB_ADVICE: &str = "`deploy.mode: replicated-job` makes one";
/// The attributes that every agent has. Files name all others as `node.labels.NAME`.
pub(crate) const BUILT_IN_ATTRIBUTES: [&str; 3] = ["node.id", "node.platform.os", "node.platform.arch"];
const LABEL_PREFIXES: [&str; 2] = ["node.labels.", "engine.labels."];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    Never,
    OnFailure,
    Always,
}

pub(crate) const DEPLOY: &[Row] = &[
    Row::ignored("endpoint_mode", "a name has one address, and `tasks.NAME` those of the instances"),
    Row::read("labels", |field, draft| draft.service.labels.extend(field.labels())),
    Row::text("mode", mode),
    Row::section("placement", PLACEMENT),
    Row::read("replicas", replicas),
    Row::section("resources", resources::RESOURCES),
    Row::section("restart_policy", RESTART_POLICY),
    Row::ignored("rollback_config", "a rollback follows `update_config`"),
    Row::section("update_config", UPDATE_CONFIG),
];

const PLACEMENT: &[Row] = &[
    Row::read("constraints", |field, draft| {
        draft.service.constraints.extend(field.items().iter().filter_map(constraint));
        field.check_count(draft.service.constraints.len(), CONSTRAINTS_MAX);
    }),
    Row::read("max_replicas_per_node", |field, draft| {
        draft.service.max_replicas_per_node = field.number(0..=REPLICAS_MAX).unwrap_or(0);
    }),
    Row::read("preferences", |field, draft| {
        draft.service.spread = field.items().iter().filter_map(spread).collect();
        field.check_count(draft.service.spread.len(), PREFERENCES_MAX);
    }),
];

const RESTART_POLICY: &[Row] = &[
    Row::text("condition", restart),
    Row::read("delay", |field, draft| draft.service.restart_delay_ms = field.duration_ms()),
    Row::read("max_attempts", |field, draft| {
        draft.job.max_attempts = field.number(0..=u32::MAX).filter(|attempts| *attempts > 0);
    }),
    Row::ignored("window", "the restart delay resets after ten ready minutes"),
];

const UPDATE_CONFIG: &[Row] = &[
    Row::read("delay", |field, draft| draft.update().delay_ms = field.duration_ms().unwrap_or(0)),
    Row::text("failure_action", failure_action),
    Row::ignored("max_failure_ratio", "an update fails after three failures in one slot"),
    Row::read("monitor", |field, draft| draft.update().monitor_ms = field.duration_ms()),
    Row::text("order", |field, draft| {
        draft.update().stop_first = field.choice(&[("start-first", false), ("stop-first", true)]);
    }),
    Row::read("parallelism", |field, draft| draft.update().parallelism = field.number(0..=REPLICAS_MAX)),
];

fn mode(field: &Field, draft: &mut Draft) {
    let modes = [
        ("replicated", (false, false)),
        ("global", (true, false)),
        ("replicated-job", (false, true)),
        ("global-job", (true, true)),
    ];
    (draft.service.is_global, draft.has_job_mode) = field.choice(&modes).unwrap_or_default();
}

pub(crate) fn replicas(field: &Field, draft: &mut Draft) {
    field.store_once(&mut draft.service.replicas, field.number(0..=RUN_TASKS_MAX));
}

pub(crate) fn restart(field: &Field, draft: &mut Draft) {
    let (restart, attempts) =
        field.parse("no, none, on-failure, always, any or unless-stopped", parse_restart).unzip();
    draft.restart = restart;
    draft.job.max_attempts = attempts.flatten();
}

/// Returns the condition, and the number of attempts in `on-failure:RETRIES`.
fn parse_restart(text: &str) -> Option<(Restart, Option<u32>)> {
    Some(match text {
        "no" | "none" => (Restart::Never, None),
        "always" | "any" | "unless-stopped" => (Restart::Always, None),
        "on-failure" => (Restart::OnFailure, None),
        _ => {
            (Restart::OnFailure, Some(text.strip_prefix("on-failure:")?.parse::<u32>().ok()?.checked_add(1)?))
        }
    })
}

fn failure_action(field: &Field, draft: &mut Draft) {
    if field.text().is_some_and(|action| action == "continue") {
        field.remark("`continue` means `pause`; `stack resume` continues");
    }
    let pauses = field.choice(&[("rollback", false), ("pause", true), ("continue", true)]);
    draft.update().pause_on_failure = pauses == Some(true);
    draft.update().roll_back_on_failure = pauses == Some(false);
}

/// Makes a job of a service that the file declares or awaits as one. Nothing else does, because a job loses
/// its anonymous volumes.
pub(crate) fn finish(field: &Field, draft: &mut Draft) {
    if draft.service.is_global && draft.service.replicas.is_some() {
        field.error("a global service has one instance on every agent; remove `replicas` and `scale`");
    }

    let has_schedule = field.get("x-mesarch.schedule").is_set();
    if !has_schedule {
        for path in ["x-mesarch.time_zone", "x-mesarch.overlap", "x-mesarch.start_within"] {
            field.get(path).refuse("needs `schedule`");
        }
    }

    let is_declared = draft.has_job_mode || has_schedule;
    // As a service, a migration would count as rolled out while it still runs.
    let is_awaited = draft.relations.is_awaited && draft.restart != Some(Restart::Always);
    if is_awaited && !is_declared && draft.restart != Some(Restart::Never) && draft.job.max_attempts.is_none()
    {
        draft.job.max_attempts = Some(AWAITED_ATTEMPTS);
        // Nobody has asked for these attempts, and a migration must not run twice at once.
        draft.job.retry_unreachable.get_or_insert(false);
    }

    if is_declared || is_awaited {
        finish_job(field, draft);
    } else {
        finish_service(field, draft);
    }
}

fn finish_job(field: &Field, draft: &mut Draft) {
    if draft.restart == Some(Restart::Always) {
        field.get("restart").error("a job ends after its success; write on-failure, or remove this field");
    }

    field.get("x-mesarch.replace_unhealthy_after").ignore("the check of a job stops nothing; use `timeout`");
    draft.service.job = Some(draft.job.clone());
}

/// Passes on the restart policy of the file. The masters decide whether the service can complete.
fn finish_service(field: &Field, draft: &mut Draft) {
    field.get("x-mesarch.timeout").refuse(format!("only a job has a timeout; {JOB_ADVICE}"));
    for path in ["x-mesarch.gang", "x-mesarch.max_concurrent", "x-mesarch.retry_unreachable"] {
        field.get(path).refuse(format!("only a job has this field; {JOB_ADVICE}"));
    }
    if draft.service.replicas.is_some_and(|replicas| replicas > REPLICAS_MAX) {
        for path in ["deploy.replicas", "scale"] {
            field
                .get(path)
                .refuse(format!("expected a number from 0 to {REPLICAS_MAX}; only a job may have more"));
        }
    }

    if draft.restart == Some(Restart::Never) || draft.job.max_attempts.is_some() {
        let message =
            format!("a service that fails is always restarted, and only a job gives up; {JOB_ADVICE}");
        for path in ["restart", "deploy.restart_policy"] {
            field.get(path).remark(&message);
        }
    }

    // These are the defaults of `condition` and of `restart` in the Compose Specification.
    let default = if field.get("deploy.restart_policy").is_set() { Restart::Always } else { Restart::Never };
    draft.service.restart_only_on_failure = draft.restart.unwrap_or(default) != Restart::Always;
}

/// Swarm ignores the case of a key such as `node.Labels.Disk`, except in the name of the label.
fn normalize_key(key: &str) -> String {
    let key = key.trim();
    let lower = key.to_ascii_lowercase();
    match LABEL_PREFIXES.into_iter().find(|prefix| lower.starts_with(*prefix)) {
        Some(prefix) => format!("{prefix}{}", &key[prefix.len()..]),
        None => lower,
    }
}

fn attribute(name: &str) -> Option<String> {
    if BUILT_IN_ATTRIBUTES.contains(&name) {
        return Some(name.to_owned());
    }

    let label = LABEL_PREFIXES.into_iter().find_map(|prefix| name.strip_prefix(prefix));
    label.filter(|label| !label.is_empty()).map(str::to_owned)
}

fn spread(item: &Field) -> Option<String> {
    let field = item.mapping().require("spread");
    // Instances are always spread over the agents.
    if ["node.id", "node.hostname"].contains(&normalize_key(&field.text()?).as_str()) {
        return None;
    }

    field.parse("node.labels.NAME", |key| attribute(&normalize_key(key)))
}

fn constraint(item: &Field) -> Option<AttributeConstraint> {
    if item.text()?.split(['=', '!']).next().is_some_and(|key| normalize_key(key) == "node.role") {
        item.remark("node.role is ignored, because only agents run tasks");
        return None;
    }

    let expected = "node.hostname, node.id, node.platform.os, node.platform.arch or node.labels.NAME, \
                    then == or !=, and a value";
    item.parse(expected, parse_constraint)
}

fn parse_constraint(text: &str) -> Option<AttributeConstraint> {
    let (name, value) = text.split_once("==").or(text.split_once("!="))?;
    let value = Some(value.trim()).filter(|value| !value.is_empty())?.to_owned();

    let predicate = if text.contains("==") {
        Predicate::TextEquals(TextEquals { value })
    } else {
        Predicate::TextNotEquals(TextNotEquals { value })
    };
    let selector = match normalize_key(name).as_str() {
        "node.hostname" => Selector::PseudoattributeType(PseudoattributeType::Hostname.into()),
        name => Selector::AttributeName(attribute(name)?),
    };

    Some(AttributeConstraint {
        selector: attribute_constraint::Selector { selector: Some(selector) },
        predicate: attribute_constraint::Predicate { predicate: Some(predicate) },
    })
}

/// An agent pulls the image for its own processor, so the platform chooses the agents.
pub(crate) fn platform(field: &Field, draft: &mut Draft) {
    let platform = field.text().unwrap_or_default();
    let architecture = match platform.trim_start_matches("linux/").split('/').next() {
        Some("amd64" | "x86_64") => "x86_64",
        Some("arm64" | "aarch64") => "aarch64",
        _ => return field.ignore("an agent pulls the image for its own processor"),
    };

    draft.service.constraints.extend(parse_constraint(&format!("node.platform.arch == {architecture}")));
}
