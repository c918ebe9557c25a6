//! `mesarch maintenance`: plans, starts and ends the maintenance of machines.

use std::process::ExitCode;

use anyhow::{Result, bail};
use mesarch_client::v1::MachineId;
use mesarch_client::v1::maintenance::Schedule;
use mesarch_client::v1::master::{Call, call, call::Type};
use mesarch_proto::admin::EditScheduleRequest;
use mesarch_proto::cluster::{Agent, Kind, ListRequest};
use mesarch_types::{host_name::ShortHosts, text::first_few};
use serde_json::json;

use crate::admin_request::{Output, Target, call_operator, empty_call, listing};
use crate::commands::completion;
use crate::commands::stack::lookup::live_stacks;
use crate::confirmation::Confirmation;
use crate::duration::{FutureTime, Span};
use crate::exit_status::usage;
use crate::format::{count, utc_seconds};
use crate::messages::eprint;
use crate::model::full_hosts;
use crate::process::{command_runtime, print};
use crate::table::Screen;

const EXAMPLES: &str = "\
Examples:
  mesarch maintenance schedule node7 node8 --start 2026-01-31T22:00:00Z --duration 2h
  mesarch maintenance schedule node9 --start 30m       in half an hour, without a planned end
  mesarch maintenance list
  mesarch maintenance down node7                       now: its agents are removed, and their tasks end
  mesarch maintenance up node7                         agents may register there again
  mesarch maintenance cancel node8

A window tells frameworks to leave the machines, and the instances of stacks leave 10 minutes before it. Nothing else
happens by itself. To empty an agent now, use `mesarch drain`.";

/// Age of the start of a window from which it is probably a mistake, in seconds.
const PAST_SECONDS_MIN: f64 = 60.0;

const NO_CHANGE: &str = "nothing was changed\n";

/// Plans, starts and ends the maintenance of machines
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args)]
struct Hosts {
    /// Host names, as `mesarch get agents` shows them
    #[arg(required = true, value_name = "HOST", add = completion::agents())]
    hosts: Vec<String>,
}

impl Hosts {
    fn with_domains<'a>(&self, known: impl Iterator<Item = &'a str>) -> Result<Self> {
        Ok(Self { hosts: full_hosts(&self.hosts, known)? })
    }

    fn with_scheduled_domains(&self, schedule: &Schedule) -> Result<Self> {
        let machines = schedule.windows.iter().flat_map(|window| &window.machine_ids);
        self.with_domains(machines.map(MachineId::hostname))
    }
}

#[derive(clap::Subcommand)]
enum Action {
    /// Lists the scheduled machines
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Plans a window for machines, instead of their previous one
    Schedule {
        #[command(flatten)]
        hosts: Hosts,
        /// Start of the window: a time, or a duration from now
        #[arg(long, value_name = "TIME", default_value = "0s")]
        start: FutureTime,
        /// Length of the window [default: no planned end]
        #[arg(long, value_name = "TIME")]
        duration: Option<Span>,
    },
    /// Removes machines from the schedule
    Cancel(Hosts),
    /// Starts the maintenance of scheduled machines: removes their agents and ends their tasks
    Down {
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Ends the maintenance of machines
    Up(Hosts),
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let text = command_runtime()?.block_on(execute(&arguments.target, &arguments.action))?;
    print(&text)?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: &Action) -> Result<String> {
    let response = call_operator(target, empty_call(Type::GetMaintenanceSchedule)).await?;
    let schedule = response.get_maintenance_schedule.unwrap_or_default().schedule;

    let (hosts, call, result) = match action {
        Action::List { output } => return list(target, &schedule, *output).await,
        Action::Schedule { hosts, start, duration } => {
            let all = all_agents(target).await?;
            let hosts = &hosts.with_domains(all.iter().map(|agent| &*agent.hostname))?;
            check_hosts(&all, hosts)?;
            edit(target, window(hosts, *start, *duration)?).await?;
            if start.0 < crate::format::now() - PAST_SECONDS_MIN {
                eprint("warning: the window starts in the past");
            }
            return Ok(format!("{}: scheduled for {}\n", first_few(&hosts.hosts), utc_seconds(start.0)));
        }
        Action::Cancel(hosts) => {
            let hosts = &hosts.with_scheduled_domains(&schedule)?;
            if still_scheduled(&schedule, hosts).is_empty() {
                return Ok(NO_CHANGE.to_owned());
            }
            edit(target, EditScheduleRequest { hosts: hosts.hosts.clone(), ..Default::default() }).await?;
            return Ok(format!("{}: no longer scheduled\n", first_few(&hosts.hosts)));
        }
        Action::Down { hosts, confirmation } => {
            let hosts = hosts.with_scheduled_domains(&schedule)?;
            let mut machines = scheduled(&schedule, &hosts)?;
            let down = down_machines(target).await?;
            machines.retain(|machine| !down.contains(machine));
            if machines.is_empty() {
                return Ok(format!("{}: already down\n", first_few(&hosts.hosts)));
            }

            let all = all_agents(target).await?;
            let (agents, tasks) = load(&all, &machines);
            warn_about_instances(target, agents_on(&all, &machines)).await?;
            confirmation.ask(
                target,
                &format!("removes {} and ends all tasks there (you see {tasks})", count(agents, "agent")),
            )?;

            let start_maintenance = Some(call::StartMaintenance { machines });
            (hosts, Call { start_maintenance, ..empty_call(Type::StartMaintenance) }, "down".to_owned())
        }
        Action::Up(hosts) => {
            let hosts = hosts.with_scheduled_domains(&schedule)?;
            let machines = still_scheduled(&schedule, &hosts);
            if machines.is_empty() {
                return Ok(NO_CHANGE.to_owned());
            }
            let stop_maintenance = Some(call::StopMaintenance { machines });
            target.announce_change()?;
            (hosts, Call { stop_maintenance, ..empty_call(Type::StopMaintenance) }, "up".to_owned())
        }
    };

    call_operator(target, call).await?;
    Ok(format!("{}: {result}\n", first_few(&hosts.hosts)))
}

async fn edit(target: &Target, request: EditScheduleRequest) -> Result<()> {
    crate::admin_request::change(target, async |mut client| client.edit_schedule(request.clone()).await)
        .await
        .map(drop)
}

/// Returns the entries of the schedule for a host. Other tools name machines with an IP address as well.
fn entries<'a>(schedule: &'a Schedule, host: &'a str) -> impl Iterator<Item = MachineId> + 'a {
    let machines = schedule.windows.iter().flat_map(|window| &window.machine_ids);
    machines
        .filter(move |machine| {
            !host.is_empty() && (machine.hostname().eq_ignore_ascii_case(host) || machine.ip() == host)
        })
        .cloned()
}

fn scheduled(schedule: &Schedule, hosts: &Hosts) -> Result<Vec<MachineId>> {
    if let Some(host) = hosts.hosts.iter().find(|host| entries(schedule, host).next().is_none()) {
        bail!("{host:?} is not in the schedule; `mesarch maintenance schedule` adds it");
    }
    Ok(hosts.hosts.iter().flat_map(|host| entries(schedule, host)).collect())
}

/// Like [`scheduled`], but only reports other hosts: an earlier run of the command may have removed them from
/// the schedule.
fn still_scheduled(schedule: &Schedule, hosts: &Hosts) -> Vec<MachineId> {
    for host in hosts.hosts.iter().filter(|host| entries(schedule, host).next().is_none()) {
        eprint(&format!("{host:?} is not in the schedule"));
    }
    hosts.hosts.iter().flat_map(|host| entries(schedule, host)).collect()
}

async fn down_machines(target: &Target) -> Result<Vec<MachineId>> {
    let status = call_operator(target, empty_call(Type::GetMaintenanceStatus)).await?;
    Ok(status.get_maintenance_status.unwrap_or_default().status.down_machines)
}

fn window(hosts: &Hosts, start: FutureTime, duration: Option<Span>) -> Result<EditScheduleRequest> {
    let start = ((start.0 * 1e3) as i64).checked_mul(1_000_000);
    let start_ns = Some(start.ok_or_else(|| usage("--start: must be between the years 1678 and 2262"))?);
    let duration_ns = duration.map(|span| span.0.as_nanos().try_into()).transpose()?;
    Ok(EditScheduleRequest { hosts: hosts.hosts.clone(), start_ns, duration_ns })
}

pub(super) async fn all_agents(target: &Target) -> Result<Vec<Agent>> {
    let request = ListRequest { kind: Kind::Agent.into(), ..ListRequest::default() };
    Ok(target.operator()?.list_all(&request).await?.agents)
}

/// Rejects ids and addresses of agents. An unknown host is only reported, because its agent may be stopped.
fn check_hosts(all: &[Agent], hosts: &Hosts) -> Result<()> {
    for host in &hosts.hosts {
        if all.iter().any(|agent| agent.hostname.eq_ignore_ascii_case(host)) {
            continue;
        }
        if let Some(agent) = all.iter().find(|agent| has_id_or_address(agent, host)) {
            return Err(usage(format!(
                "maintenance is for whole machines; the host name of {host} is {}",
                agent.hostname
            )));
        }
        eprint(&format!("no agent has the host name {host:?}"));
    }
    Ok(())
}

fn has_id_or_address(agent: &Agent, text: &str) -> bool {
    let has_ip = agent.address.rsplit_once(':').is_some_and(|(ip, _)| ip.trim_matches(['[', ']']) == text);
    agent.id == text || agent.short_id == text || agent.address == text || has_ip
}

fn agents_on<'a>(all: &'a [Agent], machines: &[MachineId]) -> impl Iterator<Item = &'a Agent> {
    all.iter().filter(|Agent { hostname, .. }| {
        machines
            .iter()
            .any(|machine| machine.hostname().eq_ignore_ascii_case(hostname) || machine.ip() == hostname)
    })
}

async fn warn_about_instances(target: &Target, agents: impl Iterator<Item = &Agent>) -> Result<()> {
    let operator = target.operator()?;
    let stacks = live_stacks(target).await;
    if stacks.is_empty() {
        return Ok(());
    }

    for agent in agents.filter(|agent| agent.tasks > 0) {
        let request =
            ListRequest { kind: Kind::Task.into(), agent: Some(agent.id.clone()), ..ListRequest::default() };
        let mut tasks = operator.list_all(&request).await?.tasks;
        tasks.retain(|task| stacks.iter().any(|stack| stack.framework_id == task.framework_id));
        if !tasks.is_empty() {
            let names = first_few(tasks.iter().map(|task| &task.name));
            eprint(&format!(
                "warning: instances of stacks still run on {}: {names}; `mesarch drain {} --wait` ends them in order, and `mesarch reactivate` must follow the maintenance",
                agent.hostname, agent.short_id
            ));
        }
    }
    Ok(())
}

/// Counts the agents on machines, and their live tasks.
fn load(all: &[Agent], machines: &[MachineId]) -> (usize, usize) {
    let agents = agents_on(all, machines);
    agents.fold((0, 0), |(agents, tasks), agent| (agents + 1, tasks + agent.tasks as usize))
}

async fn list(target: &Target, schedule: &Schedule, output: Output) -> Result<String> {
    let down = down_machines(target).await?;
    let all = all_agents(target).await?;
    let machines = schedule
        .windows
        .iter()
        .flat_map(|window| window.machine_ids.iter().map(|id| (id, &window.unavailability)));

    // Other commands must accept the short names, so these also differ from the hosts that are not scheduled.
    let scheduled = machines.clone().map(|(machine, _)| machine.hostname());
    let hosts = ShortHosts::new(all.iter().map(|agent| &*agent.hostname).chain(scheduled));
    let is_short = matches!(output, Output::Table) && Screen::of_stdout().is_terminal;

    let rows = machines.map(|(machine, window)| {
        let host = if machine.hostname().is_empty() { machine.ip() } else { machine.hostname() };
        let start = window.start.nanoseconds as f64 / 1e9;
        let end = window.duration.map(|duration| utc_seconds(start + duration.nanoseconds as f64 / 1e9));
        let (agents, tasks) = load(&all, std::slice::from_ref(machine));
        json!({
            "hostname": if is_short { hosts.of(host) } else { host },
            "state": if down.contains(machine) { "down" } else { "scheduled" },
            "start": utc_seconds(start), "end": end, "agents": agents, "tasks": tasks,
        })
    });
    listing(output, &["hostname", "state", "start", "end", "agents", "tasks"], rows)
}
