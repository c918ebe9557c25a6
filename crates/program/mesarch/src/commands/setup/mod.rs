//! `mesarch init` and `mesarch join`: make this machine a member of a cluster, with the units of the package.
//!
//! Both commands read the machine, decide on a [`Plan`], start the unit, and wait until it is healthy. The
//! master or agent itself creates or joins the cluster, so all of its checks apply. `bootstrap` and the token
//! reach it through a file in `/run`, which is deleted afterwards and survives no reboot.

mod plan;
mod systemd_unit;

use std::io::{BufRead, IsTerminal, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use mesarch_cli::exit_status::{SETTINGS_FILE, causes, usage};
use mesarch_cli::messages::eprint;
use mesarch_cli::process::{StopSignals, command_runtime, print};
use mesarch_client::operator::{Delivery, Operator};
use mesarch_client::{Access, local_master, route};
use mesarch_consensus::ListenAddresses;
use mesarch_proto::admin::{MembersRequest, StatusRequest, admin_client::AdminClient};
use mesarch_proto::security::{CreateTokenRequest, security_client::SecurityClient};
use mesarch_security::{Identity, JoinToken, MachineRole, write_private};
use mesarch_types::{FaultDomain, address::parse_listen};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::agent;
use crate::settings::{SettingsFile, host_name};
use crate::systemd;
use plan::{Machine, Plan, Request};
use systemd_unit::{Unit, final_error, systemctl};

/// Maximum time from the start of the unit until it is healthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(180);
/// Timeout for one check of the health.
const CHECK_WITHIN: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two messages about a long wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
const BACKUP_ENVIRONMENT_FILE: &str = "/etc/mesarch/backup.env";
const TOKEN_BYTES_MAX: u64 = 8192;
/// Lifetime of the tokens that `init` prints. It is short, because they stay in terminals and histories.
const TOKEN_MINUTES: u64 = 60;
const MASTER_TOKEN_USES: u32 = 4;
const AGENT_TOKEN_USES: u32 = 100;

const INIT_EXAMPLES: &str = "\
Examples:
  mesarch init                      prints the commands for the other machines
  mesarch init --listen 10.0.0.1    on a machine with several networks
  mesarch init --domain eu/a        in a cluster with several zones

Needs root and the units of the package. A repetition keeps the cluster, and prints new tokens.";

const JOIN_EXAMPLES: &str = "\
Examples:
  mesarch join agent                asks for the token
  mesarch join master <token.txt
  mesarch join-token create agent | ssh root@node7 mesarch join agent

Needs root and the units of the package. The token comes from standard input, because all users
of a machine can read the arguments of a process. A repetition restarts nothing that runs.";

/// Creates a cluster, with this machine as its first master
#[derive(clap::Args)]
#[command(after_help = INIT_EXAMPLES)]
pub(crate) struct InitArguments {
    /// Address of this machine in the cluster [default: its address on the default route]
    #[arg(long, value_parser = parse_listen::<5050>, value_name = "IP[:PORT]")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    location: Location,
}

/// Adds this machine to a cluster, as a master or an agent
#[derive(clap::Args)]
#[command(after_help = JOIN_EXAMPLES)]
pub(crate) struct JoinArguments {
    /// Role of this machine
    #[arg(value_name = "master|agent")]
    role: MachineRole,
    /// Address of this machine in the cluster [default: its address on the route to the masters]
    #[arg(long, value_name = "IP[:PORT]")]
    listen: Option<String>,
    #[command(flatten)]
    location: Location,
}

#[derive(clap::Args)]
struct Location {
    /// Zone of this machine, such as eu/a: the machines that can fail together. Replicas are spread over
    /// zones, and `status` says whether the masters survive the loss of one. Use the same region on all
    /// machines
    #[arg(long, value_name = "REGION/ZONE")]
    domain: Option<FaultDomain>,
}

pub(crate) fn init(arguments: &InitArguments) -> Result<ExitCode> {
    let machine = read_machine(MachineRole::Master)?;
    let request =
        Request { token: None, listen: arguments.listen, domain: arguments.location.domain.clone() };
    let runtime = command_runtime()?;
    runtime.block_on(set_up(&machine, &request))?;
    turn_backups_on(&machine);

    let keys = machine.keys();
    let (address, operator) = local_operator(&keys)?;
    let master_token = runtime.block_on(create_token(&operator, MachineRole::Master, MASTER_TOKEN_USES))?;
    let agent_token = runtime.block_on(create_token(&operator, MachineRole::Agent, AGENT_TOKEN_USES))?;
    let key_file =
        machine.setting("cluster-key").unwrap_or_else(|| format!("{}/cluster.key", keys.display()));

    print(&format!(
        "The cluster runs. Its web UI is at https://{address}/\n\n\
         Copy {key_file} to a safe place outside the cluster now.\n\
         A backup cannot be restored without it.\n\n\
         To add up to {MASTER_TOKEN_USES} masters, run this as root on each:\n\n  \
         echo '{master_token}' | mesarch join master\n\n\
         To add up to {AGENT_TOKEN_USES} agents, run this as root on each:\n\n  \
         echo '{agent_token}' | mesarch join agent\n\n\
         Keep the tokens secret. They expire in {TOKEN_MINUTES} minutes; `mesarch join-token create` prints others.\n"
    ))?;
    warn_of_public_address(MachineRole::Master)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn join(arguments: &JoinArguments) -> Result<ExitCode> {
    let role = arguments.role;
    let listen = arguments.listen.as_deref().map(|text| match role {
        MachineRole::Master => parse_listen::<5050>(text),
        MachineRole::Agent => parse_listen::<5051>(text),
    });
    let listen = listen.transpose().map_err(|error| usage(format!("--listen: {error}")))?;
    let machine = read_machine(role)?;
    let request =
        Request { token: Some(read_token(role)?), listen, domain: arguments.location.domain.clone() };

    command_runtime()?.block_on(set_up(&machine, &request))?;
    print(&format!("{} is a healthy {role} of the cluster.\n", machine.host_name))?;
    if role == MachineRole::Master {
        turn_backups_on(&machine);
    }
    warn_of_public_address(role)?;
    Ok(ExitCode::SUCCESS)
}

/// A failure is only a warning, because the master runs.
fn turn_backups_on(machine: &Machine) {
    match start_backup_timer(machine) {
        Ok(()) => eprint(
            "this master saves a backup every hour in /var/lib/mesarch/backups; copy them to another place",
        ),
        Err(error) => eprint(&format!("warning: this master saves no backups: {}", causes(&error))),
    }
}

fn start_backup_timer(machine: &Machine) -> Result<()> {
    let path = Path::new(BACKUP_ENVIRONMENT_FILE);
    let environment = read_environment(path)?;
    let wanted = plan::backup_environment(machine, &environment);
    if wanted != environment {
        write_private(path, &wanted)?;
    }

    systemctl(&["enable", "--now"], "mesarch-backup.timer").map(drop)
}

/// Reads a file of variables, which may be missing.
fn read_environment(path: &Path) -> Result<String> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Repeats the warning of the unit, whose log nobody reads after a success.
fn warn_of_public_address(role: MachineRole) -> Result<()> {
    // The setup may have changed the settings.
    let machine = read_machine(role)?;
    if let Some(warning) = listening_ip(&machine).and_then(route::public_address_warning) {
        eprint(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Returns the address in the settings, or else the address that the running unit has chosen.
fn listening_ip(machine: &Machine) -> Option<IpAddr> {
    if let Some(text) = machine.setting("listen") {
        return parse_listen::<0>(&text).ok().map(|address| address.ip());
    }

    let keys = machine.keys();
    match machine.role {
        MachineRole::Master => {
            let stored = ListenAddresses::read(keys.parent()?).ok()?;
            stored.map(|addresses| addresses.client.ip())
        }
        MachineRole::Agent => agent::stored_ip(&keys.join(agent::ADDRESS_FILE)),
    }
}

fn read_token(role: MachineRole) -> Result<JoinToken> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        eprint(&format!("paste a token from `mesarch join-token create {role}`, and press Enter"));
    }

    let mut line = String::new();
    stdin.lock().take(TOKEN_BYTES_MAX).read_line(&mut line).context("cannot read the token")?;
    line.parse::<JoinToken>().map_err(|error| usage(format!("standard input: {error}")))
}

fn read_machine(role: MachineRole) -> Result<Machine> {
    if !rustix::process::geteuid().is_root() {
        return Err(usage("this command starts a systemd unit; run it as root"));
    }
    let unit = Unit(role);
    if !unit.property("LoadState").is_ok_and(|state| state == "loaded") {
        return Err(usage(format!(
            "systemd has no usable unit {unit}; install the package, or run `mesarch {role}` without systemd"
        )));
    }

    let host_name = host_name();
    let service = role.to_string();
    let file = SettingsFile::read(Path::new(SETTINGS_FILE))?;
    let mut table = file.common(&service).cloned().unwrap_or_default();
    if let Some((_, own)) = file.of_host(&service, &host_name) {
        table.extend(own.clone());
    }

    let environment = read_environment(&unit.environment_file())?;
    let machine = Machine { role, host_name, table, environment, ca: None };
    Ok(Machine { ca: Identity::stored_ca(&machine.keys())?, ..machine })
}

async fn set_up(machine: &Machine, request: &Request) -> Result<()> {
    let plan = Plan::new(machine, request).map_err(|refusal| usage(refusal.to_string()))?;
    if machine.role == MachineRole::Agent
        && !machine.is_on("no-packet-rules")
        && let Err(error) = mesarch_agent::check_packet_rules().await
    {
        bail!(
            "this machine cannot set the packet rules that isolate stacks and teams: {error}. Correct that, \
             or give up the isolation with `no-packet-rules = true` under [agent] in {SETTINGS_FILE}"
        );
    }

    let unit = Unit(machine.role);
    if machine.ca.is_some() {
        eprint(&format!(
            "this {} belongs to a cluster already, and keeps its address and settings",
            machine.role
        ));
    }

    let mut signals = StopSignals::new()?;
    let mut hangups = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let began = jiff::Timestamp::now();
    let started = tokio::select! {
        started = start(machine, &plan) => started,
        _ = signals.next() => Err(anyhow!("interrupted")),
        _ = hangups.recv() => Err(anyhow!("the terminal was closed")),
    };
    let path = unit.setup_file();
    let removed = std::fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()));
    let Err(error) = started else { return removed };

    let log = unit.log_since(began);
    let cause = if let Some(message) = final_error(&log) {
        message.to_owned()
    } else {
        for line in log.lines() {
            eprint(line);
        }
        causes(&error)
    };

    // An admitted master may count for the quorum already, so its unit must continue.
    if !Identity::exists(&machine.keys()) {
        unit.systemctl(&["disable", "--now"])?;
        if plan.environment != machine.environment {
            write_private(&unit.environment_file(), &machine.environment)?;
        }
    }
    bail!("{cause}. Correct the cause, and repeat this command; `journalctl -u {unit}` has details")
}

async fn start(machine: &Machine, plan: &Plan) -> Result<()> {
    let unit = Unit(machine.role);
    // An earlier attempt may still run with another token, and its failure must not count for this one.
    if machine.ca.is_none() || unit.has_failed()? {
        unit.systemctl(&["stop"])?;
    }
    if unit.has_failed()? {
        unit.systemctl(&["reset-failed"])?;
    }

    if plan.environment != machine.environment {
        write_private(&unit.environment_file(), &plan.environment)?;
    }
    write_private(&unit.setup_file(), &plan.setup_environment)?;
    unit.systemctl(&["enable"])?;
    unit.systemctl(&["start", "--no-block"])?;

    eprint(&format!("waiting until {unit} is healthy"));
    wait_until_healthy(machine).await
}

async fn wait_until_healthy(machine: &Machine) -> Result<()> {
    let unit = Unit(machine.role);
    let deadline = Instant::now() + HEALTHY_WITHIN;
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    loop {
        ensure!(!unit.has_failed()?, "{unit} has failed");
        let reason = match timeout(CHECK_WITHIN, check_health(machine)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => causes(&error),
            Err(_) => "the masters do not answer".to_owned(),
        };

        ensure!(
            Instant::now() < deadline,
            "{unit} is not healthy after {} s: {reason}",
            HEALTHY_WITHIN.as_secs()
        );
        if Instant::now() >= report_at {
            eprint(&format!("still waiting: {reason}; `journalctl -u {unit}` has details"));
            report_at = Instant::now() + REPORT_INTERVAL;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Succeeds if the agent is attached to the leader, or if the leader lists the master as a voter.
async fn check_health(machine: &Machine) -> Result<()> {
    let unit = Unit(machine.role);
    ensure!(unit.property("ActiveState")? == "active", "the {} does not serve yet", machine.role);
    if machine.role == MachineRole::Agent {
        ensure!(unit.property("StatusText")? == systemd::ATTACHED, "the agent is not attached to a leader");
        return Ok(());
    }

    // Only the id tells this master from a lost one with the same address.
    let (address, operator) = local_operator(&machine.keys())?;
    let mut own = AdminClient::new(operator.access().connect(&address).await?);
    let node = own.status(StatusRequest {}).await?.into_inner().node;
    let reply = operator
        .ask_leader(Delivery::Repeatable, async |channel| {
            AdminClient::new(channel).members(MembersRequest {}).await
        })
        .await?;

    let mut members = reply.members.into_iter().filter_map(|status| status.member);
    ensure!(members.any(|member| member.node == node && member.voter), "master {node} is not a voter yet");
    Ok(())
}

/// Returns the address of the local master, and a client for its cluster. The user's configuration is
/// ignored, because it may name another cluster.
fn local_operator(keys: &Path) -> Result<(String, Operator)> {
    let addresses = local_master::addresses(keys).unwrap_or_default();
    let own = addresses.first().context("the master has not stored its address yet")?.clone();
    Ok((own, Operator::new(addresses).with_access(Access::of_master(keys)?)))
}

async fn create_token(operator: &Operator, role: MachineRole, uses: u32) -> Result<String> {
    let request = CreateTokenRequest {
        is_for_masters: role == MachineRole::Master,
        lifetime_ms: TOKEN_MINUTES * 60_000,
        uses,
    };
    let reply = operator
        .ask_leader(Delivery::AtMostOnce, async |channel| {
            SecurityClient::new(channel).create_token(request).await
        })
        .await;
    Ok(reply.context("the cluster runs, but has issued no join token; repeat this command")?.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_unit_is_its_setting_or_its_own_choice() {
        let dir = tempfile::tempdir().unwrap();
        let client: SocketAddr = "10.0.0.1:5050".parse().unwrap();
        ListenAddresses { client, raft: client }.store(dir.path()).unwrap();
        write_private(&dir.path().join("security/address"), "10.0.0.2").unwrap();

        let settings = format!("data-dir = '{0}'\nwork-dir = '{0}'", dir.path().display());
        for (role, environment, expected) in [
            (MachineRole::Master, "", "10.0.0.1"),
            (MachineRole::Agent, "", "10.0.0.2"),
            (MachineRole::Agent, "MESARCH_AGENT_LISTEN=10.0.0.3", "10.0.0.3"),
        ] {
            let table = toml::from_str(&settings).unwrap();
            let machine = Machine {
                role,
                host_name: "n1".to_owned(),
                table,
                environment: environment.to_owned(),
                ca: None,
            };
            assert_eq!(listening_ip(&machine).unwrap().to_string(), expected);
        }
    }
}
