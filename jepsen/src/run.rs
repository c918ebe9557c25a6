//! One complete run: set-up, load with faults, shutdown, and checks. Start reading at [`run`].

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use mesarch_client::{MachineRole, operator::Operator};
use mesarch_testkit::{Cluster, Host, Settings, Timers, wait_for_within};
use rand::{SeedableRng, rngs::StdRng};
use serde_json::Value;
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Workload,
    checkers::{
        self, Anomaly, Promise,
        diagnosis::{self, Diagnosis},
        disk_audit, event_streams, leaks,
        liveness::{self, Phase},
        lost_entries,
    },
    cluster::{
        admin::Admin,
        boot_ids::BootIds,
        disk::{AgentDisks, Disks},
        dns::Dns,
        engines::Engines,
        faulty_hosts::FaultyHosts,
        network::Network,
        zones::Zones,
    },
    history::{self, Entry, Event, Kind, Recorder, TaskRunCounts},
    nemeses::{
        Nemesis,
        faults::{FaultContext, RunError},
        sickness::Choices,
    },
    report::{CheckedProperties, Page, Verdict},
    workloads::{
        commit_probe::CommitProbe,
        membership, preemption, registers, service, stacks, subscribers,
        tasks::{Framework, FrameworkCommand},
    },
};

/// Resources of each agent.
const RESOURCES: &str = "--resources=cpus:2;mem:1024";
/// Number of frameworks in the workloads that launch tasks.
const FRAMEWORKS: u32 = 2;
/// Maximum time after the last fault until all open tasks have ended.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// Interval between reads of the agents' used and offered resources.
const ACCOUNT_EVERY: Duration = Duration::from_millis(200);

/// Maximum time after the end of a fault until the cluster completes an operation. This is far longer than an
/// election, because the tests also run on small, busy machines.
const SERVES_WITHIN: Duration = Duration::from_secs(10);
/// A slot waits five minutes if it twice loses an instance in its first minute. The other faults that silence
/// workers last long enough for a replacement to pass that age.
const BETWEEN_POWER_LOSSES: Duration = Duration::from_secs(60);

/// Settings of one run.
pub(crate) struct Plan {
    /// The arguments that repeat the run.
    pub(crate) command_line: String,
    pub(crate) workload: Workload,
    pub(crate) nemesis: Nemesis,
    pub(crate) choices: Choices,
    /// True if the cluster runs with TLS and credentials.
    pub(crate) is_secure: bool,
    pub(crate) seed: u64,
    pub(crate) time: Duration,
    /// The run continues after `time` until it has injected this many faults.
    pub(crate) min_faults: usize,
    pub(crate) masters: usize,
    pub(crate) agents: usize,
    /// Binary that the nodes run; `None` for the `mesarch` next to this program.
    pub(crate) binary: Option<PathBuf>,
    /// Known bugs to enable: `NAME` in all nodes, `NAME@NODE` in one node.
    pub(crate) faults: Vec<String>,
    pub(crate) history: Option<PathBuf>,
    /// True if the run has its own namespaces, in which it can create a network.
    pub(crate) is_private: bool,
}

/// Executes one run and returns its verdict.
///
/// # Errors
/// The harness failed, which says nothing about the cluster.
pub(crate) async fn run(plan: Plan) -> anyhow::Result<Verdict> {
    // Create only the simulated hardware that the nemesis needs.
    let create_network = if plan.nemesis.needs_packet_proxy() { Network::proxied } else { Network::bridged };
    let spares = if plan.workload == Workload::Membership { membership::SPARES } else { 0 };
    let network = if plan.is_private {
        Some(create_network(plan.masters + plan.agents + spares).context("cannot create the network")?)
    } else {
        None
    };
    let disks = if plan.nemesis.breaks_disks() {
        Some(Disks::mount(MachineRole::Master, plan.masters)?)
    } else {
        None
    };

    let mut hosts = network.as_ref().map(Network::hosts).unwrap_or_default();
    let spare_hosts = hosts.split_off(hosts.len().min(plan.masters + plan.agents));
    let has_machines = network.is_some() && plan.nemesis.reboots();
    let boots = if has_machines { Some(BootIds::new(plan.agents)?) } else { None };
    if let Some(boots) = &boots {
        for (agent, host) in hosts[plan.masters..].iter_mut().enumerate() {
            boots.install(agent, host);
        }
    }

    let agent_disks = match plan.nemesis {
        Nemesis::AgentDiskFull => Some(AgentDisks::small(plan.agents)?),
        Nemesis::HungVolume => Some(AgentDisks::plain(plan.agents)?),
        _ => None,
    };
    let simulated_agent_disks =
        if has_machines { Some(Disks::mount(MachineRole::Agent, plan.agents)?) } else { None };
    let faulty_hosts = if plan.nemesis.needs_faulty_hosts() {
        Some(FaultyHosts::build(plan.masters, plan.agents)?)
    } else {
        None
    };
    let dns =
        if plan.nemesis.needs_dns() { Some(Dns::start(&mut hosts[..plan.masters]).await?) } else { None };
    let mut engines = if plan.nemesis.needs_engines() {
        Some(Engines::start(plan.masters, plan.agents).await?)
    } else {
        None
    };

    // Start the cluster.
    let agent_dirs = match (&agent_disks, &simulated_agent_disks) {
        (Some(disks), _) => disks.folders(),
        (None, Some(disks)) => disks.folders(),
        (None, None) => Vec::new(),
    };
    let mut settings = Settings {
        node_environment: faulty_hosts.as_ref().map(FaultyHosts::environment).unwrap_or_default(),
        master_dirs: disks.as_ref().map(Disks::folders).unwrap_or_default(),
        agent_dirs,
        ..settings(&plan, hosts)
    };
    settings.node_flags.extend(engines.iter().flat_map(Engines::flags));
    if plan.nemesis == Nemesis::LoseZone {
        settings.node_flags.extend(Zones { masters: plan.masters, agents: plan.agents }.flags());
    }
    let mut cluster =
        Cluster::start(plan.masters, plan.agents, settings).await.context("cannot start the cluster")?;
    let admin = Admin::of(&cluster)?;

    // Start the load. It notifies `begun` at the start of an operation, so that a fault can hit the
    // operation.
    let recorder = Recorder::new();
    let marks = cluster.dir().join("marks");
    let begun = Arc::new(Notify::new());
    let mut frameworks = Vec::new();
    let mut subscribers = None;
    let mut load = None;
    match plan.workload {
        Workload::Tasks(variant) => {
            subscribers = Some(subscribers::start(&cluster, &recorder));
            for number in 1..=FRAMEWORKS {
                let framework = Framework::start(
                    (number, variant),
                    &cluster,
                    plan.seed,
                    marks.clone(),
                    &recorder,
                    begun.clone(),
                );
                frameworks.push(framework.await?);
            }
        }
        Workload::Register => load = Some(registers::load(&cluster, plan.seed, &recorder, &begun)),
        Workload::Stacks => {
            load = Some(stacks::load(&cluster, plan.nemesis, plan.seed, marks.clone(), &recorder, &begun))
        }
        Workload::Service => {
            load = Some(service::load(&cluster, &admin, engines.is_some(), &recorder).await?)
        }
        Workload::Preemption => load = Some(preemption::load(&cluster, marks.clone(), &recorder, &begun)),
        Workload::StaleReads => load = Some(registers::stale_reads_load(&cluster, &recorder, &begun)),
        Workload::Membership => {
            load = Some(membership::load(&cluster, &admin, &spare_hosts, &recorder, &begun)?)
        }
    }
    let accounts = watch_accounts(cluster.operator(), recorder.clone());
    let commit_probe = CommitProbe::start(&cluster, &recorder).await;

    // Inject faults until the time is over.
    let mut faults = 0;
    let context = FaultContext {
        cluster: &mut cluster,
        network: network.as_ref(),
        disks: disks.as_ref(),
        agent_disks: agent_disks.as_ref(),
        simulated_agent_disks: simulated_agent_disks.as_ref(),
        hosts: faulty_hosts.as_ref(),
        dns: dns.as_ref(),
        workload: plan.workload,
        admin: &admin,
        commit_probe: &commit_probe,
        phase: Phase::default(),
        boots: boots.as_ref(),
        engines: engines.as_mut(),
        recorder: &recorder,
        rotations: 0,
    };
    let injected = inject_faults(&plan, context, &frameworks, &marks, &begun, &mut faults).await;
    commit_probe.end().await;
    let injected = match injected {
        // A failure of the harness must not be reported as a broken guarantee.
        Err(RunError::Harness(error)) => {
            accounts.abort();
            return Err(error).context("cannot inject a fault");
        }
        Err(RunError::Cluster(error)) => Err(error),
        Ok(()) => Ok(()),
    };

    // Stop the load, and wait for the open operations and tasks.
    if let Some(load) = load {
        load.end().await.context("an operator task ended unexpectedly")?;
    }
    // The agent of `dead-agent` never returns.
    if injected.is_ok() && plan.nemesis != Nemesis::DeadAgent {
        Diagnosis::Healthy.observe("the end of the run", &admin, &recorder).await;
    }
    let settled = settle(&frameworks).await;
    accounts.abort();
    drop(subscribers);

    // Check the history, the processes and the disks. The audit stops the masters, so their memory is
    // measured before it.
    let entries = recorder.entries();
    let (mut anomalies, checked) = run_checkers(&plan, &entries, recorder.begun_ms(), &marks);
    for outcome in [injected, settled, ensure_all_running(&mut cluster)] {
        if let Err(error) = outcome {
            anomalies.push(recovery_anomaly(&error));
        }
    }
    for master in cluster.masters.iter().chain(&cluster.replaced) {
        anomalies.extend(lost_entries::false_alarm(&entries, &master.name, &master.log()));
    }
    anomalies.extend(leaks::processes(&cluster).await);
    let usage = leaks::memory(&cluster);
    let audit =
        disk_audit::audit(&mut cluster).await.context("cannot read the data directories of the masters")?;
    anomalies.extend(audit.anomalies.iter().cloned());
    let usage =
        usage.and(leaks::disks(&cluster).context("cannot measure the data directories of the masters")?);
    anomalies.extend(usage.anomalies());

    // Write the history and the report. The files of the nodes are kept only after an anomaly.
    let file = write_history(plan.history.as_deref(), &history::to_edn(&entries))?;
    let mut kept = vec![file.clone(), file.with_extension("html")];
    if !anomalies.is_empty() {
        let folder = cluster.keep_files().to_owned();
        for disks in disks.iter().chain(&simulated_agent_disks) {
            disks.save(&folder)?;
        }
        if let Some(disks) = &agent_disks {
            disks.save(&folder)?;
        }
        kept.push(folder);
    }
    let verdict = Verdict::new(plan.nemesis, faults, anomalies, &entries, &checked, (&audit, &usage), kept);
    let page = Page {
        title: plan.command_line,
        verdict: verdict.summary(),
        counts: verdict.counts(),
        entries: &entries,
        leader_terms: &audit.leader_terms,
        anomalies: verdict.anomalies(),
        begun_ms: recorder.begun_ms(),
    };
    std::fs::write(file.with_extension("html"), page.html()).context("cannot write the HTML report")?;
    Ok(verdict)
}

fn settings(plan: &Plan, hosts: Vec<Host>) -> Settings {
    let flag = |fault: &str| format!("--fault={fault}");
    let (single, common): (Vec<&String>, Vec<&String>) =
        plan.faults.iter().partition(|fault| fault.contains('@'));
    let common = || common.iter().map(|fault| flag(fault));
    let single = single.iter().filter_map(|fault| fault.split_once('@'));
    let (of_masters, of_agents) = plan.nemesis.flags();
    let flags = |first: &str, more: &[&str]| {
        [first].iter().chain(more).map(|flag| (*flag).to_owned()).chain(common()).collect()
    };

    Settings {
        master_flags: flags("--allocation-interval=200ms", of_masters),
        agent_flags: flags(RESOURCES, of_agents),
        secure: plan.is_secure,
        timers: Timers::Production,
        piped_logs: plan.nemesis.needs_piped_logs(),
        hosts,
        program: plan.binary.clone(),
        node_flags: single.map(|(fault, node)| (node.to_owned(), flag(fault))).collect(),
        ..Settings::default()
    }
}

/// Runs the checkers of the workload. Returns the anomalies, and which data the checkers had.
fn run_checkers(
    plan: &Plan,
    entries: &[Entry],
    begun_ms: u64,
    marks: &Path,
) -> (Vec<Anomaly>, CheckedProperties) {
    let mut anomalies: Vec<Anomaly> = entries.iter().filter_map(late_recovery).collect();
    anomalies.extend(liveness::check(entries));
    anomalies.extend(diagnosis::check(entries));
    anomalies.extend(lost_entries::check(entries));

    let checked = match plan.workload {
        Workload::Tasks(variant) => {
            anomalies.extend(checkers::tasks::check(entries, &TaskRunCounts::read(marks)));
            anomalies.extend(event_streams::check(entries));
            CheckedProperties::Tasks(variant)
        }
        Workload::Register => {
            let results = checkers::registers::check(entries);
            anomalies.extend(results.anomalies);
            CheckedProperties::Registers { registers: results.registers, undecided: results.undecided }
        }
        Workload::Stacks => {
            let (found, counts) =
                checkers::stacks::check(entries, &std::fs::read_to_string(marks).unwrap_or_default());
            anomalies.extend(found);
            CheckedProperties::Stacks(counts)
        }
        Workload::Service => {
            let (found, counts) = checkers::service::check(entries);
            anomalies.extend(found);
            CheckedProperties::Service(counts)
        }
        Workload::Preemption => {
            let marks = std::fs::read_to_string(marks).unwrap_or_default();
            let (found, counts) = checkers::preemption::check(entries, begun_ms, &marks);
            anomalies.extend(found);
            CheckedProperties::Preemption(counts)
        }
        Workload::StaleReads => {
            anomalies.extend(checkers::stale_reads::check(entries));
            CheckedProperties::StaleReads
        }
        Workload::Membership => {
            anomalies.extend(checkers::membership::check(entries));
            CheckedProperties::Members
        }
    };

    (anomalies, checked)
}

/// An anomaly if the cluster served again only after more than [`SERVES_WITHIN`].
fn late_recovery(entry: &Entry) -> Option<Anomaly> {
    let Event::ClusterRecovered { after } = entry.event else { return None };
    if after <= SERVES_WITHIN {
        return None;
    }

    let seen = format!(
        "no operation completed for {} ms, although a majority of the masters was available",
        after.as_millis()
    );
    Some(Anomaly { promise: Promise::ComesBack, about: "the cluster".to_owned(), seen })
}

fn recovery_anomaly(error: &anyhow::Error) -> Anomaly {
    Anomaly { promise: Promise::ComesBack, about: "the cluster".to_owned(), seen: format!("{error:#}") }
}

/// Injects faults until the time of the run is over, and counts them in `faults`. After each fault, all open
/// tasks are reconciled.
///
/// # Errors
/// The cluster did not recover from a fault, or the harness could not inject one.
async fn inject_faults(
    plan: &Plan,
    mut context: FaultContext<'_>,
    frameworks: &[Framework],
    marks: &Path,
    begun: &Notify,
    faults: &mut usize,
) -> Result<(), RunError> {
    let end = Instant::now() + plan.time;
    let mut random = StdRng::seed_from_u64(plan.seed);
    context.begin_rest();

    loop {
        let pause = Nemesis::random_pause(&mut random);
        if *faults < plan.min_faults {
            // Shorter pauses keep a run with many faults within minutes.
            sleep(pause / 3).await;
        } else {
            sleep_until(end.min(Instant::now() + pause)).await;
            if Instant::now() >= end {
                return Ok(());
            }
        }

        if plan.nemesis == Nemesis::None {
            continue;
        }
        if plan.workload == Workload::Stacks {
            stacks::aim_at_schedule(begun).await;
        }
        if plan.workload == Workload::Preemption {
            preemption::aim(*faults, marks, begun).await;
        }
        if plan.nemesis == Nemesis::AgentPowerLoss && *faults > 0 {
            sleep(BETWEEN_POWER_LOSSES).await;
        }

        context.recorder.record(Kind::Info, Event::Fault { what: "begins".to_owned() });
        let fault = plan.nemesis.choose(&mut random, plan.is_private);
        let what = fault.inject(&mut context, plan.choices, &mut random, begun).await?;
        context.recorder.record(Kind::Info, Event::Fault { what });
        *faults += 1;

        context.wait_until_serving(&[]).await?;
        context.commit_probe.record_terms().await;
        context.begin_rest();

        for framework in frameworks {
            let sent = framework.control.send(FrameworkCommand::Reconcile).await;
            sent.map_err(|_| RunError::Cluster(framework.ended()))?;
        }
    }
}

/// Stops the launch of new tasks, and waits until all open tasks have ended.
///
/// # Errors
/// Some tasks are still open after [`SETTLE_WITHIN`], or a framework ended by itself. The checkers report the
/// details.
async fn settle(frameworks: &[Framework]) -> anyhow::Result<()> {
    for framework in frameworks {
        framework.stop.send_replace(true);
    }

    wait_for_within(SETTLE_WITHIN, "all tasks to end", async || {
        let open: usize = frameworks.iter().map(|framework| *framework.open.borrow()).sum();
        (open == 0).then_some(())
    })
    .await?;

    if let Some(framework) = frameworks.iter().find(|framework| framework.task.is_finished()) {
        return Err(framework.ended());
    }
    Ok(())
}

/// Records the used and offered resources of each agent at regular intervals. Failed requests are skipped,
/// for example while there is no leader.
fn watch_accounts(operator: Operator, recorder: Recorder) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            if let Ok(state) = operator.state().await {
                for agent in state["slaves"].as_array().into_iter().flatten() {
                    record_account(agent, &recorder);
                }
            }
            sleep(ACCOUNT_EVERY).await;
        }
    })
}

fn record_account(agent: &Value, recorder: &Recorder) {
    let name = agent["id"].as_str().unwrap_or_default().to_owned();
    for resource in ["cpus", "mem"] {
        let amount = |of: &str| agent[of][resource].as_f64();
        let allocated = amount("used_resources").zip(amount("offered_resources"));
        let event = match (amount("resources"), allocated) {
            (Some(total), Some((used, offered))) if !name.is_empty() => {
                Event::AgentResources { agent: name.clone(), resource, total, allocated: used + offered }
            }
            _ => Event::Unreadable { agent: name.clone(), resource },
        };
        recorder.record(Kind::Info, event);
    }
}

fn write_history(file: Option<&Path>, text: &str) -> anyhow::Result<PathBuf> {
    let file = match file {
        Some(file) => file.to_owned(),
        None => tempfile::Builder::new().prefix("mesarch-jepsen-").suffix(".edn").tempfile()?.keep()?.1,
    };
    std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
    Ok(file)
}

/// Fails if a master or an agent ended by itself.
fn ensure_all_running(cluster: &mut Cluster) -> anyhow::Result<()> {
    for node in cluster.masters.iter_mut().chain(&mut cluster.agents) {
        let ended = node.ended();
        ensure!(ended.is_none(), "{} ended unexpectedly ({ended:?}):\n{}", node.name, node.log_tail());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_resource_fields_are_not_read_as_zero() {
        let amounts = json!({ "cpus": 1.0, "mem": 2.0 });
        let whole = json!({ "id": "S1", "resources": amounts, "used_resources": amounts, "offered_resources": amounts });
        let readable = |agent: &Value| {
            let recorder = Recorder::new();
            record_account(agent, &recorder);
            let entries = recorder.entries();
            assert_eq!(entries.len(), 2);
            entries.iter().all(|entry| matches!(entry.event, Event::AgentResources { .. }))
        };
        assert!(readable(&whole));
        for missing in ["id", "resources", "used_resources", "offered_resources"] {
            let mut agent = whole.clone();
            agent.as_object_mut().unwrap().remove(missing);
            assert!(!readable(&agent), "{missing}");
        }
    }
}
