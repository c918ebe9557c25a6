//! The table of the fields of a service, and its command and variables.
//!
//! A service is read in three stages. [`SERVICE`] fills a [`Draft`], `dependencies.rs` adds what the other
//! services say about it, and [`finish`] applies the rules that concern several fields.

use std::collections::BTreeMap;

use mesarch_mesos_api::job;
use mesarch_proto::mesos::v1::container_info::DockerInfo;
use mesarch_proto::mesos::v1::environment::{Variable, variable};
use mesarch_proto::mesos::v1::{
    CommandInfo, DurationInfo, Environment, KillPolicy, Parameter, Secret, TaskInfo, command_info,
};
use mesarch_proto::stack::{Job, Service, Update, job::Overlap};
use mesarch_types::expand_output;

use crate::container::{self, Runtime};
use crate::dependencies::{self, Relations};
use crate::deploy::{self, Restart};
use crate::field::{Field, Mapping};
use crate::health::{self, Check};
use crate::load::env_file;
use crate::resources::{self, Resources};
use crate::table::{self, HARMLESS};
use crate::volumes::{self, Declarations, inline_secret, stored_secret};
use crate::{network, ports};

pub(crate) const STOP_GRACE_PERIOD_MS: u64 = job::GRACE_PERIOD.as_millis() as u64;
/// Maximum time for which an agent's Docker Engine waits for a container when the engine itself stops.
const ENGINE_STOP_SECONDS_MAX: u64 = 80;
const START_WITHIN_DAYS_MAX: u64 = 7;

pub(crate) type Row = table::Row<Draft>;

/// The values of the fields of a service.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) runtime: Runtime,
    /// The service without its task and its job.
    pub(crate) service: Service,
    /// The image and its settings.
    pub(crate) docker: DockerInfo,
    pub(crate) resources: Resources,
    pub(crate) check: Check,
    pub(crate) relations: Relations,
    pub(crate) restart: Option<Restart>,
    pub(crate) has_job_mode: bool,
    /// The keys in `networks`.
    pub(crate) network_keys: Vec<String>,
    /// The settings that count if the service is a job.
    pub(crate) job: Job,
    grace_period_ms: Option<u64>,
    urls: Vec<String>,
    /// The directory and the output file of a plain command.
    workdir: Option<String>,
    output: Option<String>,
}

impl Draft {
    pub(crate) fn update(&mut self) -> &mut Update {
        self.service.update.get_or_insert_default()
    }
}

const NO_REAL_TIME: &str = "instances cannot have real-time scheduling; reserve `cpus` in `deploy.resources`";
const WINDOWS_CPUS: &str = "only Windows has these limits; use `cpus`";
const NO_WINDOWS: &str = "agents run no containers for Windows";
const NO_HOOKS: &str = "there are no hooks; run the command in the `entrypoint`";
pub(crate) const NO_MODELS: &str = "Mesarch runs no models; run the model's server as a service";

/// The first row chooses the runtime, on which others depend. `deploy` is last, because it overrides
/// `restart`.
pub(crate) const SERVICE: &[Row] = &[
    Row::read("image", container::image),
    Row::section("x-mesarch", EXTENSION),
    Row::ignored("annotations", "the runtime of a container gets none; other tools can read `labels`"),
    Row::ignored("attach", HARMLESS),
    Row::refused("blkio_config", "agents do not limit the use of disks; remove this field"),
    Row::ignored("build", "Mesarch builds no images; the agents pull `image` from its registry"),
    Row::read("cap_add", |field, draft| draft.pass(field, "cap-add", field.texts())),
    Row::read("cap_drop", |field, draft| draft.pass(field, "cap-drop", field.texts())),
    Row::text("cgroup", |field, draft| draft.pass(field, "cgroupns", container::cgroup(field))),
    Row::refused("cgroup_parent", "the agent chooses the control group; set limits in `deploy.resources`"),
    Row::elsewhere("command"),
    Row::elsewhere("configs"),
    Row::text("container_name", network::host_name),
    Row::ignored("cpu_count", WINDOWS_CPUS),
    Row::ignored("cpu_percent", WINDOWS_CPUS),
    Row::read("cpu_period", |field, draft| draft.pass(field, "cpu-period", container::integer(field))),
    Row::read("cpu_quota", |field, draft| draft.pass(field, "cpu-quota", container::integer(field))),
    Row::refused("cpu_rt_period", NO_REAL_TIME),
    Row::refused("cpu_rt_runtime", NO_REAL_TIME),
    Row::read("cpu_shares", |field, draft| draft.pass(field, "cpu-shares", container::integer(field))),
    Row::read("cpus", resources::cpu_limit),
    Row::text("cpuset", |field, draft| draft.pass(field, "cpuset-cpus", field.text())),
    Row::ignored("credential_spec", NO_WINDOWS),
    Row::read("depends_on", dependencies::depends_on),
    Row::ignored("develop", HARMLESS),
    Row::read("device_cgroup_rules", |field, draft| draft.pass(field, "device-cgroup-rule", field.texts())),
    Row::read("devices", |field, draft| draft.pass(field, "device", container::devices(field))),
    Row::read("dns", |field, draft| draft.pass(field, "dns", field.texts())),
    Row::read("dns_opt", |field, draft| draft.pass(field, "dns-option", field.texts())),
    Row::read("dns_search", |field, draft| draft.pass(field, "dns-search", field.texts())),
    Row::text("domainname", |field, draft| draft.pass(field, "domainname", field.text())),
    Row::elsewhere("entrypoint"),
    Row::elsewhere("env_file"),
    Row::elsewhere("environment"),
    Row::read("expose", ports::expose),
    Row::read("external_links", network::external_links),
    Row::read("extra_hosts", |field, draft| draft.pass(field, "add-host", container::hosts(field))),
    Row::read("gpus", resources::gpus),
    Row::read("group_add", |field, draft| draft.pass(field, "group-add", field.texts())),
    Row::section("healthcheck", health::HEALTHCHECK),
    Row::text("hostname", |field, draft| {
        draft.pass(field, "hostname", field.text());
        network::host_name(field, draft);
    }),
    Row::read("init", |field, draft| draft.pass(field, "init", field.boolean())),
    Row::text("ipc", |field, draft| draft.pass(field, "ipc", container::namespace(field))),
    Row::ignored("isolation", NO_WINDOWS),
    Row::read("label_file", |field, draft| {
        draft.add_labels(field, env_file::read_field(field, &BTreeMap::new()))
    }),
    Row::read("labels", |field, draft| draft.add_labels(field, field.labels())),
    Row::read("links", dependencies::links),
    Row::section("logging", container::LOGGING),
    Row::ignored("mac_address", network::NO_ADDRESSES),
    Row::read("mem_limit", resources::memory_limit),
    Row::read("mem_reservation", resources::memory_reservation),
    Row::read("mem_swappiness", |field, draft| draft.pass(field, "memory-swappiness", field.number(0..=100))),
    Row::read("memswap_limit", |field, draft| draft.pass(field, "memory-swap", container::swap(field))),
    Row::refused("models", NO_MODELS),
    Row::text("network_mode", network::mode),
    Row::read("networks", network::attachments),
    Row::read("oom_kill_disable", |field, draft| draft.pass(field, "oom-kill-disable", field.boolean())),
    Row::read("oom_score_adj", |field, draft| draft.pass(field, "oom-score-adj", container::integer(field))),
    Row::text("pid", |field, draft| draft.pass(field, "pid", container::namespace(field))),
    Row::read("pids_limit", resources::pids),
    Row::text("platform", deploy::platform),
    Row::read("ports", ports::read),
    Row::refused("post_start", NO_HOOKS),
    Row::refused("pre_start", "write a service that completes, and name it in `depends_on`"),
    Row::refused("pre_stop", NO_HOOKS),
    Row::read("privileged", container::privileged),
    Row::refused("provider", "Mesarch runs no plugins of Compose; create the resource before you deploy"),
    Row::text("pull_policy", container::pull_policy),
    Row::ignored("pull_refresh_after", "only `pull_policy: always` and `deploy --pull` resolve a tag again"),
    Row::read("read_only", |field, draft| draft.pass(field, "read-only", field.boolean())),
    Row::text("restart", deploy::restart),
    Row::text("runtime", |field, draft| draft.pass(field, "runtime", field.text())),
    Row::read("scale", deploy::replicas),
    Row::elsewhere("secrets"),
    Row::read("security_opt", |field, draft| draft.pass(field, "security-opt", container::security(field))),
    Row::read("shm_size", |field, draft| draft.pass(field, "shm-size", field.bytes())),
    Row::read("stdin_open", container::open_input),
    Row::read("stop_grace_period", |field, draft| draft.grace_period_ms = field.duration_ms()),
    Row::text("stop_signal", |field, draft| draft.pass(field, "stop-signal", field.text())),
    Row::read("storage_opt", |field, draft| draft.pass(field, "storage-opt", container::pairs(field))),
    Row::read("sysctls", |field, draft| draft.pass(field, "sysctl", container::pairs(field))),
    Row::read("tmpfs", |field, draft| draft.pass(field, "tmpfs", field.texts())),
    Row::read("tty", container::tty),
    Row::read("ulimits", |field, draft| draft.pass(field, "ulimit", container::ulimits(field))),
    Row::refused("use_api_socket", "mount /var/run/docker.sock in `volumes` instead"),
    Row::text("user", |field, draft| draft.pass(field, "user", field.text())),
    Row::text("userns_mode", |field, draft| draft.pass(field, "userns", field.text())),
    Row::text("uts", |field, draft| draft.pass(field, "uts", container::namespace(field))),
    Row::elsewhere("volumes"),
    Row::refused("volumes_from", "name the same volumes in `volumes` of both services"),
    Row::text("working_dir", working_dir),
    Row::section("deploy", deploy::DEPLOY),
];

const OVERLAPS: &[(&str, Overlap)] =
    &[("skip", Overlap::Skip), ("allow", Overlap::Allow), ("replace", Overlap::Replace)];

const EXTENSION: &[Row] = &[
    Row::read("backoff_max", |field, draft| draft.service.backoff_max_ms = field.duration_ms()),
    Row::section("check", health::CHECK),
    Row::read("deadline", |field, draft| draft.update().deadline_ms = field.positive_duration_ms()),
    Row::read("discovery", |field, draft| draft.service.is_discoverable = field.is_true()),
    Row::read("ephemeral", |field, draft| draft.service.is_ephemeral = field.is_true()),
    Row::read("fetch", |field, draft| draft.urls = field.texts()),
    Row::read("gang", |field, draft| draft.job.gang = field.is_true()),
    Row::read("max_concurrent", |field, draft| {
        draft.job.max_concurrent = field.number(1..=deploy::REPLICAS_MAX);
    }),
    Row::text("output", output),
    Row::read("overlap", |field, draft| draft.job.set_overlap(field.choice(OVERLAPS).unwrap_or_default())),
    Row::read("replace_after", |field, draft| draft.service.replace_after_ms = field.duration_or_never_ms()),
    Row::read("replace_unhealthy_after", |field, draft| {
        draft.service.replace_unhealthy_after_ms = field.duration_or_never_ms();
    }),
    Row::read("replicas_share_data", |field, draft| draft.service.replicas_share_data = field.is_true()),
    Row::read("retry_unreachable", |field, draft| draft.job.retry_unreachable = field.boolean()),
    Row::refused(
        "runtime",
        "images run in Docker, so remove this field; `network_mode: host` gives them the agent's network, but \
         needs the permission run_privileged_containers",
    ),
    Row::read("schedule", |field, draft| draft.job.schedule = field.text().unwrap_or_default()),
    Row::elsewhere("secret_env"),
    Row::read("shutdown_delay", |field, draft| draft.service.shutdown_delay_ms = field.duration_ms()),
    Row::read("start_within", |field, draft| {
        draft.job.start_within_ms = field.duration_up_to(START_WITHIN_DAYS_MAX);
    }),
    Row::read("time_zone", |field, draft| draft.job.time_zone = field.text().unwrap_or_default()),
    Row::read("timeout", |field, draft| draft.job.timeout_ms = field.positive_duration_ms()),
];

fn working_dir(field: &Field, draft: &mut Draft) {
    if draft.runtime == Runtime::Docker {
        return draft.pass(field, "workdir", field.text());
    }

    draft.workdir = field.text();
    if draft.workdir.as_ref().is_some_and(|path| !path.starts_with('/')) {
        field.error("must be an absolute path on the agents");
    }
}

fn output(field: &Field, draft: &mut Draft) {
    draft.output = field.text();
    if draft.runtime == Runtime::Docker {
        field.error("a container does not see the agent's files; redirect the output in its `command`");
    } else if let Some(Err(error)) = draft.output.as_ref().map(|pattern| expand_output(pattern, "", "")) {
        field.error(error);
    }
}

/// Applies the rules that concern several fields, and builds the task.
pub(crate) fn finish(mut fields: Mapping, mut draft: Draft, declarations: &Declarations) -> Service {
    let field = fields.field.clone();
    let runtime = draft.runtime;
    draft.service.update.get_or_insert_default();
    network::default_for_gang(&mut draft);
    ports::finish(&field, &mut draft);
    network::finish(&mut draft.service);
    deploy::finish(&field, &mut draft);

    let (mut command, entrypoint_words) = match runtime {
        Runtime::Docker => docker_command(&mut fields, &mut draft.docker.parameters),
        Runtime::Command => (plain_command(&mut fields), 0),
    };
    command.environment = environment(&mut fields, &field.get("x-mesarch.secret_env"));
    let urls = draft.urls.into_iter();
    command.uris = urls.map(|value| command_info::Uri { value, ..Default::default() }).collect();

    let mounts = volumes::read(&mut fields, runtime, declarations);
    draft.docker.parameters.extend(mounts.parameters);
    let mut container = container::finish(runtime, draft.docker);
    container.volumes = mounts.volumes;
    let needs_container = runtime != Runtime::Command || !container.volumes.is_empty();

    let grace_period_ms = draft.grace_period_ms.unwrap_or(STOP_GRACE_PERIOD_MS);
    if runtime == Runtime::Docker && grace_period_ms > ENGINE_STOP_SECONDS_MAX * 1000 {
        field.get("stop_grace_period").warn(format!(
            "only {ENGINE_STOP_SECONDS_MAX}s if Docker or the machine stops; drain the agent before a reboot"
        ));
    }
    let grace_period = Some(DurationInfo { nanoseconds: grace_period_ms as i64 * 1_000_000 });

    let mut task = TaskInfo {
        command: Some(command),
        container: if needs_container { Some(container) } else { None },
        health_check: health::finish(&field, draft.check, runtime, &draft.service),
        kill_policy: Some(KillPolicy { grace_period }),
        ..TaskInfo::default()
    };
    resources::finish(&field, draft.resources, &mut task);
    if let Some(directory) = draft.workdir {
        job::set_workdir(&mut task, directory);
    }
    if let Some(pattern) = draft.output {
        job::set_output(&mut task, pattern);
    }

    Service {
        task: Some(task),
        external_volumes: mounts.external_volumes,
        file_options: mounts.file_options,
        mount_options: mounts.mount_options,
        anonymous_volumes: mounts.anonymous_volumes,
        entrypoint_words: entrypoint_words as u32,
        ..draft.service
    }
}

pub(crate) fn shell_command(line: Option<String>) -> CommandInfo {
    CommandInfo { shell: Some(true), value: line, ..CommandInfo::default() }
}

/// A command without a shell. As in Mesos, the arguments begin with the name of the program, except in
/// Docker.
pub(crate) fn program(words: &[String], runtime: Runtime) -> CommandInfo {
    let skipped = if runtime == Runtime::Docker { 1 } else { 0 };
    let arguments = words.iter().skip(skipped).cloned().collect();
    CommandInfo { shell: Some(false), value: words.first().cloned(), arguments, ..CommandInfo::default() }
}

/// Returns the command of a service without an image.
fn plain_command(fields: &mut Mapping) -> CommandInfo {
    fields.take("entrypoint").refuse("needs `image`; write the whole command in `command`");
    let command = fields.take("command");
    let build = fields.take("build");
    build.refuse("Mesarch builds no images; push the image to a registry, and name it in `image`");

    if !command.is_set() && !build.is_set() {
        fields.field.error("needs `image` or `command`");
    }
    if !command.is_list() {
        return shell_command(command.text());
    }

    let words = command.words().unwrap_or_default();
    if words.first().is_none_or(String::is_empty) {
        command.error("the program must not be empty");
    }
    program(&words, Runtime::Command)
}

/// Returns the command of a container, and the number of its first words that are from `entrypoint`.
fn docker_command(fields: &mut Mapping, parameters: &mut Vec<Parameter>) -> (CommandInfo, usize) {
    let mut words = Vec::new();
    if let Some(entrypoint) = fields.take("entrypoint").words() {
        // The parameter holds only the program. An empty one removes the entry point of the image.
        let mut entrypoint = entrypoint.into_iter();
        parameters
            .push(Parameter { key: "entrypoint".to_owned(), value: entrypoint.next().unwrap_or_default() });
        words.extend(entrypoint);
    }

    let entrypoint_words = words.len();
    words.extend(fields.take("command").words().unwrap_or_default());
    (program(&words, Runtime::Docker), entrypoint_words)
}

fn secret_variable(secret: Secret) -> Variable {
    Variable { r#type: Some(variable::Type::Secret.into()), secret: Some(secret), ..Variable::default() }
}

fn sealed_variable(text: String) -> Variable {
    secret_variable(inline_secret(text.into()))
}

/// Merges the variables of `env_file`, `environment` and `secret_env`. Later ones replace earlier ones.
fn environment(fields: &mut Mapping, secret_env: &Field) -> Option<Environment> {
    let field = fields.take("environment");
    let assignments = field.assignments();
    let of_files = env_file::read_field(&fields.take("env_file"), &assignments);
    let mut by_name: BTreeMap<_, _> =
        of_files.into_iter().map(|(name, value)| (name, sealed_variable(value))).collect();

    for (name, value) in &assignments {
        let variable = match value {
            Some(value) if value.has_variable => Some(sealed_variable(value.text.clone())),
            Some(value) => Some(Variable { value: Some(value.text.clone()), ..Variable::default() }),
            None => inherited(&field, name).map(sealed_variable),
        };
        if let Some(variable) = variable {
            by_name.insert(name.clone(), variable);
        }
    }

    for (name, entry) in secret_env.entries() {
        if assignments.contains_key(name) {
            entry.error("the variable is also in `environment`");
        }
        if !entry.is_set() {
            entry.error("expected the name of a stored secret");
        }
        if let Some(stored) = entry.text() {
            by_name.insert(name.to_owned(), secret_variable(stored_secret(stored)));
        }
    }

    for name in by_name.keys().filter(|name| name.is_empty() || name.contains(['=', '\0'])) {
        field.error(format!("{name:?} is not the name of a variable"));
    }

    let variables: Vec<_> =
        by_name.into_iter().map(|(name, variable)| Variable { name, ..variable }).collect();
    if variables.is_empty() { None } else { Some(Environment { variables }) }
}

/// Returns the value for an entry of `environment` that has only a name.
fn inherited(field: &Field, name: &str) -> Option<String> {
    let value = match field.variable(name) {
        Ok(value) => value,
        Err(error) => return field.fail(error),
    };
    let Some(value) = value else {
        field.reader.remark(name, "left out of `environment`, because there is no value here or in yours");
        return None;
    };

    field.reader.charge(value.len()).ok()?;
    Some(value.clone())
}
