//! The flags that describe a task, and its construction from an offer.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result};
use mesarch_client::builders::{TaskBuilder, scalar, subtract, take_port, take_scalar};
use mesarch_client::v1::container_info::{self, docker_info};
use mesarch_client::v1::scheduler::{AttributeConstraint, attribute_constraint};
use mesarch_client::v1::{
    self, AgentId, CommandInfo, ContainerInfo, DurationInfo, KillPolicy, Label, Resource, TaskInfo, value,
    volume,
};
use mesarch_mesos_api::command_line::{WAITING_SCRIPT, command_line};
use mesarch_mesos_api::job;
use mesarch_types::size::parse_megabytes;
use mesarch_types::{COMMAND_LABEL, Scalar, expand_output};

use crate::commands::exec::SHELL;
use crate::duration::Span;
use crate::exit_status::usage;
use crate::format::Amounts;

/// Cores and megabytes of a task without the flags.
const CPUS_DEFAULT: f64 = 0.1;
const MEM_DEFAULT: f64 = 128.0;
/// Maximum number of cores and of megabytes.
const AMOUNT_MAX: f64 = 1e9;
/// Maximum time between SIGTERM and SIGKILL.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);

/// Description of each task of a run.
#[derive(clap::Args)]
pub(super) struct TaskArguments {
    /// Number of CPU cores [default: 0.1]
    #[arg(long, value_name = "CORES", value_parser = parse_cores, allow_negative_numbers = true)]
    cpus: Option<f64>,
    /// Memory, such as 512M or 2G; a plain number is in MB. A command that uses more fails if its agent
    /// enforces limits, which needs root [default: 128M, which a stored job may exceed]
    #[arg(long, alias = "memory", value_name = "SIZE", value_parser = parse_megabytes, allow_negative_numbers = true)]
    mem: Option<Scalar>,
    /// Disk space for the task's files, such as 10G. Only agents with --enforce-container-disk-quota enforce
    /// it
    #[arg(long, value_name = "SIZE", value_parser = parse_megabytes, allow_negative_numbers = true)]
    disk: Option<Scalar>,
    /// Number of GPUs; not with --runtime runc
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) gpus: Option<u16>,
    /// Pass the standard input to the command
    #[arg(long, short)]
    interactive: bool,
    /// Like --interactive, and give the command a terminal
    #[arg(long, short)]
    pub(super) tty: bool,
    /// Name of the task [default: the name of the command]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Directory in which the command starts, such as `.` on a shared file system. With --image, a path in
    /// the container [default: the task's empty sandbox, or the directory of the image]
    #[arg(long, short, visible_alias = "chdir", value_name = "DIRECTORY")]
    workdir: Option<PathBuf>,
    /// File on the agent to which the output and the errors are appended, in place of `mesarch logs`. %j is
    /// the job, and %a the index. A relative path starts at --workdir, or else here
    #[arg(long, short, value_name = "FILE", value_parser = parse_output, conflicts_with_all = ["image", "interactive", "tty"])]
    output: Option<String>,
    /// Time between SIGTERM and SIGKILL when the task is stopped, or reaches its time limit [default: 10s]
    #[arg(long, value_name = "TIME")]
    grace_period: Option<Span>,
    /// Set a variable, or pass on one of this shell with only its NAME; may be repeated
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Environment variable with the value of a secret from `mesarch secret set`; may be repeated
    #[arg(long, value_name = "NAME=SECRET")]
    secret: Vec<String>,
    /// Path of the agent that the task sees at another path, `:ro` for read-only; may be repeated
    #[arg(long, short, value_name = "HOST:CONTAINER[:ro]")]
    volume: Vec<Volume>,
    /// Port of the agent, a number or `any`, in $PORT0, $PORT1, …; may be repeated. With Docker, `any:80`
    /// leads to port 80 of the container. With --detach, a number is published to everybody, and `any` is
    /// open only to the cluster's networks. The containers of teams do not reach such a port
    #[arg(long, short, value_name = "PORT[:CONTAINER]")]
    pub(super) port: Vec<Port>,
    /// Run the command in a container with this Docker image
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Container runtime for --image. For runc, the agent needs root, runc and skopeo, but no Docker Engine
    /// [default: docker; runc for a team's --gang]
    #[arg(long, value_name = "RUNTIME", requires = "image")]
    runtime: Option<ImageRuntime>,
    /// Network of a Docker container [default: bridge; host for a --gang]
    #[arg(long, value_name = "NETWORK", requires = "image")]
    network: Option<Network>,
    /// Command and its arguments [default: with -i or -t a shell, with --image those of the image]
    #[arg(trailing_var_arg = true, required_unless_present_any = ["image", "interactive", "tty"], value_name = "COMMAND")]
    pub(super) command: Vec<String>,
}

/// Value of `--runtime`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ImageRuntime {
    Docker,
    Runc,
}

/// Value of `--network`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Network {
    /// An address of its own
    Bridge,
    /// The network of the agent
    Host,
}

fn parse_output(pattern: &str) -> Result<String, &'static str> {
    expand_output(pattern, "", "")?;
    Ok(pattern.to_owned())
}

/// Resolves a path against the current directory, which the agents are expected to have too.
fn absolute(path: &Path) -> Result<String> {
    let path = std::path::absolute(path).with_context(|| format!("cannot resolve {path:?}"))?;
    path.into_os_string().into_string().map_err(|path| usage(format!("the path {path:?} is not UTF-8")))
}

fn parse_cores(text: &str) -> Result<f64, &'static str> {
    text.parse().map_err(|_| "expected a number of cores without a unit, such as 0.5 or 2")
}

impl TaskArguments {
    /// The value of `--name`, or else the program, the image or the shell.
    pub(super) fn name(&self) -> &str {
        let names = self.name.iter().chain(self.command.first()).chain(&self.image);
        names.map(String::as_str).next().unwrap_or("sh")
    }

    /// Returns true if the user has set `--cpus` or `--mem`.
    pub(super) fn expects_limits(&self) -> bool {
        self.cpus.is_some() || self.mem.is_some()
    }

    fn cores(&self) -> f64 {
        self.cpus.unwrap_or(CPUS_DEFAULT)
    }

    fn megabytes(&self) -> f64 {
        self.mem.map_or(MEM_DEFAULT, Scalar::to_f64)
    }

    pub(super) fn has_image(&self) -> bool {
        self.image.is_some()
    }

    fn uses_docker(&self) -> bool {
        self.has_image() && self.runtime != Some(ImageRuntime::Runc)
    }

    pub(super) fn is_interactive(&self) -> bool {
        self.interactive || self.tty
    }

    /// The command of an interactive run.
    fn words(&self) -> Vec<String> {
        if self.command.is_empty() { vec![SHELL.to_owned()] } else { self.command.clone() }
    }

    /// The program and arguments of the session of an interactive run.
    pub(super) fn session_words(&self) -> Vec<String> {
        if !self.has_image() {
            return self.words();
        }

        // For a program that cannot be started, runc and Docker have other exit statuses than a shell.
        let shell = [SHELL, "-c", r#"exec "$@""#, "sh"];
        shell.into_iter().map(str::to_owned).chain(self.words()).collect()
    }

    /// The scalar resources of a task. Each has the name of its flag.
    pub(super) fn amounts(&self) -> Amounts {
        let amounts = [
            ("cpus", Some(self.cores())),
            ("mem", Some(self.megabytes())),
            ("disk", self.disk.map(Scalar::to_f64)),
            ("gpus", self.gpus.map(f64::from)),
        ];
        amounts.into_iter().filter_map(|(name, amount)| Some((name.to_owned(), amount?))).collect()
    }

    /// Builds a task without its agent and resources.
    pub(super) fn builder(&self, id: &str) -> Result<TaskBuilder> {
        self.build(id, self.uses_docker())
    }

    /// Builds a task for a team's gang. Docker on the agent's network is a privilege, so an image runs in
    /// `runc`, unless the flags need Docker.
    pub(super) fn builder_for_gang_of_team(&self) -> Result<TaskBuilder> {
        let maps_ports = self.port.iter().any(|port| port.container.is_some());
        self.build("", self.runtime == Some(ImageRuntime::Docker) || self.gpus.is_some() || maps_ports)
    }

    fn build(&self, id: &str, uses_docker: bool) -> Result<TaskBuilder> {
        for (name, amount) in self.amounts() {
            if !(0.001..=AMOUNT_MAX).contains(&amount) {
                let unit = if matches!(&*name, "mem" | "disk") { " MB" } else { "" };
                return Err(usage(format!(
                    "--{name} {amount}{unit}: must be from 0.001 to {AMOUNT_MAX}{unit}"
                )));
            }
        }
        if self.gpus.is_some() && self.runtime == Some(ImageRuntime::Runc) {
            return Err(usage("--gpus does not work with --runtime runc; use --runtime docker"));
        }
        if self.grace_period.is_some_and(|period| period.0 > GRACE_PERIOD_MAX) {
            return Err(usage(format!("--grace-period: must be at most {}", Span(GRACE_PERIOD_MAX))));
        }
        self.check_network(uses_docker)?;

        let command = &self.command;
        let task = match (&self.image, command.first()) {
            (Some(image), _) if image.is_empty() => {
                return Err(usage("--image needs the name of an image"));
            }
            (Some(image), _) => {
                let build = if uses_docker { TaskBuilder::docker } else { TaskBuilder::image };
                build(id, image, command)
            }
            (None, Some(program)) => TaskBuilder::program(id, program, command),
            (None, None) => TaskBuilder::program(id, SHELL, &[SHELL.to_owned()]),
        };

        let mut task = task.name(self.name());
        for variable in &self.env {
            task = match variable.split_once('=') {
                Some((name, value)) => task.variable(name, value),
                // As in a Compose file, because the value is often a credential.
                None => {
                    let unset =
                        |_| usage(format!("--env {variable}: the variable is not set; write NAME=VALUE"));
                    task.hidden_variable(variable, &std::env::var(variable).map_err(unset)?)
                }
            };
        }
        for variable in &self.secret {
            let (name, secret) = variable
                .split_once('=')
                .ok_or_else(|| usage(format!("--secret {variable:?} is not NAME=SECRET")))?;
            task = task.secret(name, secret);
        }

        let mut task = task.on(&AgentId::default());
        let grace_period = self.grace_period.map_or(job::GRACE_PERIOD, |period| period.0);
        let nanoseconds = grace_period.as_nanos() as i64;
        task.kill_policy = Some(KillPolicy { grace_period: Some(DurationInfo { nanoseconds }) });
        self.add_paths(&mut task)?;
        Ok(task.into())
    }

    fn add_paths(&self, task: &mut TaskInfo) -> Result<()> {
        if let Some(directory) = &self.workdir {
            if self.has_image() && directory.is_relative() {
                return Err(usage("--workdir: must be an absolute path in the container"));
            }
            job::set_workdir(task, absolute(directory)?);
        }

        if let Some(pattern) = &self.output {
            let is_complete = self.workdir.is_some() || pattern.starts_with('/');
            let folder =
                if is_complete { String::new() } else { absolute(Path::new("."))?.replace('%', "%%") + "/" };
            job::set_output(task, folder + pattern);
        }
        Ok(())
    }

    fn check_network(&self, uses_docker: bool) -> Result<()> {
        let maps_ports = self.port.iter().any(|port| port.container.is_some());
        if maps_ports && self.network == Some(Network::Host) {
            return Err(usage("--port PORT:CONTAINER does not work with --network host"));
        }
        if !uses_docker && (maps_ports || self.network == Some(Network::Bridge)) {
            return Err(usage(
                "--port PORT:CONTAINER and --network bridge need --image with the runtime docker; other tasks use the network of their agent",
            ));
        }

        let mut fixed: Vec<u16> = self.port.iter().filter_map(|port| port.host).collect();
        fixed.sort_unstable();
        match fixed.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(usage(format!("--port {} is named twice", pair[0]))),
            None => Ok(()),
        }
    }

    /// Completes a task with resources that it removes from `offered`. Returns `None` if these are too few.
    pub(super) fn place(
        &self,
        task: &TaskBuilder,
        offered: &mut Vec<Resource>,
        agent: &AgentId,
    ) -> Option<TaskInfo> {
        let mut rest = offered.clone();
        let mut resources = Vec::new();
        for (name, amount) in self.amounts() {
            resources.extend(take_scalar(&rest, &name, amount)?);
        }
        for taken in &resources {
            subtract(&mut rest, taken);
        }

        let mut numbers = vec![0; self.port.len()];
        let mut ports: Vec<(usize, &Port)> = self.port.iter().enumerate().collect();
        // `any` must not take a port that is named.
        ports.sort_by_key(|(_, port)| port.host.is_none());
        for (index, port) in ports {
            let (number, resource) = take_port(&mut rest, port.host)?;
            numbers[index] = number;
            resources.push(resource);
        }
        *offered = rest;

        let mut task = task
            .clone()
            .variable(job::CPUS_VARIABLE, &self.cores().to_string())
            .variable(job::MEMORY_VARIABLE, &self.megabytes().to_string());
        for (index, number) in numbers.iter().enumerate() {
            task = task.variable(&format!("PORT{index}"), &number.to_string());
        }
        let mut task = task.resources(resources).on(agent);
        self.complete_container(&mut task.container, &numbers, Network::Bridge);

        if self.is_interactive() {
            let words = CommandInfo { shell: Some(false), arguments: self.words(), ..CommandInfo::default() };
            let label = Label { key: COMMAND_LABEL.to_owned(), value: Some(command_line(&words, None)) };
            task.labels.get_or_insert_default().labels.push(label);
            // A script also replaces the entry point of an image.
            task.command = task.command.map(|command| CommandInfo {
                shell: Some(true),
                value: Some(WAITING_SCRIPT.to_owned()),
                arguments: Vec::new(),
                ..command
            });
        }
        Some(task)
    }

    /// Completes a task as the template of a job. The masters add the ports.
    pub(super) fn template(&self, task: TaskBuilder, default_network: Network) -> TaskInfo {
        let resources = self.amounts().iter().map(|(name, amount)| scalar(name, *amount)).collect();
        let mut task = task.resources(resources).on(&AgentId::default());
        if self.mem.is_some() {
            task.limits.insert("mem".to_owned(), value::Scalar { value: self.megabytes() });
        }
        self.complete_container(&mut task.container, &[], default_network);
        task
    }

    fn complete_container(
        &self,
        container: &mut Option<ContainerInfo>,
        ports: &[u16],
        default_network: Network,
    ) {
        if !self.volume.is_empty() {
            let plain =
                || ContainerInfo { r#type: container_info::Type::Mesos as i32, ..ContainerInfo::default() };
            container
                .get_or_insert_with(plain)
                .volumes
                .extend(self.volume.iter().map(|volume| volume.0.clone()));
        }

        let docker = container.as_mut().and_then(|container| container.docker.as_mut());
        let needs_bridge = self.network.unwrap_or(default_network) == Network::Bridge
            || self.port.iter().any(|port| port.container.is_some());
        if needs_bridge && let Some(docker) = docker {
            docker.network = Some(docker_info::Network::Bridge as i32);
            docker.port_mappings.extend(self.port.iter().zip(ports).map(|(port, host)| {
                docker_info::PortMapping {
                    host_port: (*host).into(),
                    container_port: port.container.unwrap_or(*host).into(),
                    protocol: None,
                }
            }));
        }
    }
}

/// Value of `--volume`.
#[derive(Clone, Debug)]
struct Volume(v1::Volume);

impl FromStr for Volume {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (host, container, mode) = match text.split(':').collect::<Vec<_>>()[..] {
            [host, container] | [host, container, "rw"] => (host, container, volume::Mode::Rw),
            [host, container, "ro"] => (host, container, volume::Mode::Ro),
            _ => return Err("expected HOST:CONTAINER or HOST:CONTAINER:ro"),
        };
        if !Path::new(host).is_absolute() || container.is_empty() {
            return Err("HOST must be an absolute path on the agent, and CONTAINER must not be empty");
        }

        let host_path = Some(host.to_owned());
        let container_path = container.to_owned();
        Ok(Self(v1::Volume { mode: mode as i32, host_path, container_path, ..v1::Volume::default() }))
    }
}

/// Value of `--port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Port {
    /// `None` for any offered port.
    pub(super) host: Option<u16>,
    container: Option<u16>,
}

impl Port {
    pub(super) fn of_stack(self) -> mesarch_proto::stack::Port {
        let target = self.container.map_or(0, u32::from);
        let host = self.host.map_or(0, u32::from);
        mesarch_proto::stack::Port { target, host, ..Default::default() }
    }
}

impl FromStr for Port {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| {
            text.parse().ok().filter(|port| *port > 0).ok_or("expected `any` or a port from 1 to 65535")
        };
        let (host, container) =
            text.split_once(':').map_or((text, None), |(host, container)| (host, Some(container)));
        Ok(Self {
            host: if host == "any" { None } else { Some(number(host)?) },
            container: container.map(number).transpose()?,
        })
    }
}

/// Value of `--constraint`.
#[derive(Clone, Debug)]
pub(super) struct Constraint(pub(super) AttributeConstraint);

impl FromStr for Constraint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        use attribute_constraint::predicate::{self as is, Predicate};
        use attribute_constraint::selector::{PseudoattributeType as Pseudo, Selector};
        const EXPECTED: &str = "expected NAME=VALUE, NAME!=VALUE, NAME~REGEX, NAME!~REGEX, NAME or !NAME";

        let (name, predicate) =
            match text.find(['=', '~']).map(|at| (&text[..at], &text[at..=at], text[at + 1..].to_owned())) {
                Some((name, sign, value)) => match (name.strip_suffix('!'), sign) {
                    (None, "=") => (name, Predicate::TextEquals(is::TextEquals { value })),
                    (Some(name), "=") => (name, Predicate::TextNotEquals(is::TextNotEquals { value })),
                    (None, _) => (name, Predicate::TextMatches(is::TextMatches { regex: value })),
                    (Some(name), _) => (name, Predicate::TextNotMatches(is::TextNotMatches { regex: value })),
                },
                None => match text.strip_prefix('!') {
                    Some(name) => (name, Predicate::NotExists(is::NotExists {})),
                    None => (text, Predicate::Exists(is::Exists {})),
                },
            };

        let selector = match name {
            "hostname" | "@hostname" => Selector::PseudoattributeType(Pseudo::Hostname as i32),
            "@region" => Selector::PseudoattributeType(Pseudo::Region as i32),
            "@zone" => Selector::PseudoattributeType(Pseudo::Zone as i32),
            _ if name.is_empty() || name.contains(['!', '@', ' ', '<', '>', ':']) || text.contains("==") => {
                return Err(EXPECTED);
            }
            _ => Selector::AttributeName(name.to_owned()),
        };

        Ok(Self(AttributeConstraint {
            selector: attribute_constraint::Selector { selector: Some(selector) },
            predicate: attribute_constraint::Predicate { predicate: Some(predicate) },
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mesarch_client::builders::total;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        task: TaskArguments,
    }

    #[test]
    fn tasks_of_one_offer_get_different_resources() {
        let flags = Flags::parse_from(["run", "--cpus=0.4", "--image=i", "--port=any:80", "--port=any"]).task;
        let ranges = Some(value::Ranges { range: vec![value::Range { begin: 7, end: 12 }] });
        let ports = Resource { name: "ports".to_owned(), ranges, ..Resource::default() };
        let mut offered = vec![scalar("cpus", 1.0), scalar("mem", 1000.0), ports];
        let builder = flags.builder("t").unwrap();
        let mut published = || {
            let task = flags.place(&builder, &mut offered, &AgentId::default())?;
            let mappings = task.container?.docker?.port_mappings;
            Some(mappings.iter().map(|it| (it.host_port, it.container_port)).collect::<Vec<_>>())
        };
        assert_eq!(
            [published(), published(), published()],
            [Some(vec![(7, 80), (8, 8)]), Some(vec![(9, 80), (10, 10)]), None]
        );
        assert_eq!(total(&offered, "mem"), 744.0);
    }

    #[test]
    fn a_named_port_is_not_given_away_as_any_port() {
        let flags = Flags::parse_from(["run", "--port=any", "--port=7", "true"]).task;
        let ranges = Some(value::Ranges { range: vec![value::Range { begin: 7, end: 8 }] });
        let mut offered = vec![
            scalar("cpus", 1.0),
            scalar("mem", 1000.0),
            Resource { name: "ports".to_owned(), ranges, ..Resource::default() },
        ];
        let task = flags.place(&flags.builder("t").unwrap(), &mut offered, &AgentId::default()).unwrap();
        let variables = task.command.unwrap().environment.unwrap().variables;
        assert_eq!(
            variables.iter().map(|it| (&*it.name, it.value())).collect::<Vec<_>>(),
            [("MESARCH_CPUS", "0.1"), ("MESARCH_MEM_MB", "128"), ("PORT0", "8"), ("PORT1", "7")]
        );
    }

    #[test]
    fn invalid_values_of_flags_are_rejected() {
        for text in ["", "=a", "a==b", "a>1", "!a=b", "@rack=1", "rack:a"] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
        for text in ["rack=a=b", "rack!=a", "hostname~n[0-9]+", "@zone!~ä", "ssd", "!ssd"] {
            assert!(text.parse::<Constraint>().is_ok(), "{text}");
        }
        assert!(["", "0", "65536", "80:any", "80:"].iter().all(|text| text.parse::<Port>().is_err()));
        assert!(["/a", "a:/b", "/a:", "/a:/b:x"].iter().all(|text| text.parse::<Volume>().is_err()));
    }

    #[test]
    fn an_image_runs_in_docker_unless_the_runtime_is_runc() {
        for (flag, expected) in [
            ("--gpus=1", container_info::Type::Docker),
            ("--runtime=docker", container_info::Type::Docker),
            ("--runtime=runc", container_info::Type::Mesos),
        ] {
            let flags = Flags::parse_from(["run", "--image=i", flag]).task;
            let task = flags.template(flags.builder("t").unwrap(), Network::Bridge);
            assert_eq!(task.container.unwrap().r#type, expected as i32, "{flag}");
        }
    }

    #[test]
    fn the_gang_of_a_team_runs_in_runc_unless_a_flag_needs_docker() {
        for (flag, expected) in [
            ("--cpus=1", container_info::Type::Mesos),
            ("--gpus=1", container_info::Type::Docker),
            ("--port=any:80", container_info::Type::Docker),
            ("--runtime=docker", container_info::Type::Docker),
        ] {
            let flags = Flags::parse_from(["run", "--image=i", flag]).task;
            let task = flags.template(flags.builder_for_gang_of_team().unwrap(), Network::Bridge);
            assert_eq!(task.container.unwrap().r#type, expected as i32, "{flag}");
        }
    }

    #[test]
    fn a_runtime_needs_an_image_and_runc_has_no_gpus_or_port_mappings() {
        assert!(Flags::try_parse_from(["run", "--runtime=runc", "true"]).is_err());
        for flag in ["--gpus=1", "--port=any:80"] {
            let flags = Flags::parse_from(["run", "--image=i", "--runtime=runc", flag]).task;
            assert!(flags.builder("t").is_err(), "{flag}");
        }
    }
}
