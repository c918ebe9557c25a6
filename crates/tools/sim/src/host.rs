//! Simulated agent machines: the agent core, its disk, its processes and its connection.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_agent_core::{Agent, Config, Input, Now, Output, Record, Run};
use mesarch_mesos_api::gang;
use mesarch_state::{Command, command::ReportShutdown};
use mesarch_types::{AgentId, Millis, Resource, Resources, WallMillis, data::DataUse};

use crate::{
    convert,
    data::FileSystem,
    event::{Act, ConnId, Event},
    process::{Process, StartedTask},
    world::World,
};

/// Time for which an agent tries to report its shutdown.
const REPORT_WITHIN: Millis = Millis::from_secs(15);

/// An agent machine.
#[derive(Default)]
pub(crate) struct Host {
    /// `None` while the agent's process is down.
    pub(crate) core: Option<Agent>,
    /// The resources of the machine; empty until an operator adds it.
    pub(crate) total: Resources,
    pub(crate) zone: usize,
    pub(crate) disk: Vec<Record>,
    pub(crate) processes: BTreeMap<Run, Process>,
    pub(crate) conn: Option<ConnId>,
    /// True if the agent's process dies in its next step, after writing to disk but before any other action.
    pub(crate) dies_next: bool,
    /// The machine cannot connect before this time.
    pub(crate) away_until: Millis,
    /// The agent's process cannot start before this time.
    pub(crate) down_until: Millis,
    /// True from a loss of power until the agent has started again.
    pub(crate) has_rebooted: bool,
    /// The last time at which the agent was gone, or its machine down for maintenance.
    pub(crate) removed_at: Option<Millis>,
    pub(crate) slowness: Slowness,
    /// The id of the agent, once it has registered.
    pub(crate) id: Option<AgentId>,
    /// The persistent volumes of frameworks on the machine's disk.
    pub(crate) volumes: BTreeSet<String>,
    /// The local data of stacks.
    pub(crate) data: FileSystem,
    /// The uses in the marks of the volumes.
    pub(crate) data_uses: Vec<DataUse>,
}

/// The delays of a slow host.
#[derive(Clone, Copy, Default)]
pub(crate) struct Slowness {
    pub(crate) until: Millis,
    pub(crate) start: Millis,
    pub(crate) stop: Millis,
}

impl Host {
    pub(crate) fn exists(&self) -> bool {
        !self.total.is_empty()
    }

    /// Returns true if the agent never reaches the masters again.
    pub(crate) fn is_lost(&self) -> bool {
        self.down_until.max(self.away_until) == Millis::FOREVER
    }

    /// Returns true after the masters have told the agent to shut down. It then only stops its executors.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.core.as_ref().is_some_and(|core| core.ended().is_some())
    }

    /// Returns true if the masters have ended a task by removing its agent, without a report of its end.
    pub(crate) fn is_abandoned(&self, task: &StartedTask) -> bool {
        self.removed_at.is_some_and(|at| task.launched <= at)
    }

    /// The present delays.
    pub(crate) fn delays(&self, now: Millis) -> Slowness {
        if now < self.slowness.until { self.slowness } else { Slowness::default() }
    }

    fn align_volumes(&mut self, made: &Resources, gone: &Resources) {
        for name in gone.iter().filter_map(volume_name) {
            self.volumes.remove(&name);
        }
        self.volumes.extend(made.iter().filter_map(volume_name));
    }
}

/// The directory name of a volume.
pub(crate) fn volume_name(resource: &Resource) -> Option<String> {
    let id = resource.disk.as_ref()?.persistence_id.as_ref()?;
    Some(format!("{}/{id}", resource.reserved_role()?))
}

impl World {
    fn agent_now(&self) -> Now {
        Now { mono: self.now, wall: WallMillis(self.now.0) }
    }

    pub(crate) fn start_agent(&mut self, agent: usize) {
        let host = &mut self.hosts[agent];
        if host.core.is_some() {
            return;
        }
        if self.now < host.down_until {
            let until = host.down_until;
            return self.at(until, Event::Start { agent });
        }

        let has_rebooted = std::mem::take(&mut host.has_rebooted);
        self.note_line(format_args!("host-{agent}: the agent starts"));
        let now = self.agent_now();
        let disk = self.hosts[agent].disk.clone();
        let config = Config {
            total: self.hosts[agent].total.clone(),
            is_gang_rank: gang::is_rank,
            ..Config::default()
        };
        let (core, outputs) = Agent::recover(config, now, disk);
        let runs: Vec<Run> = core.runs().map(|view| view.run).collect();
        self.hosts[agent].core = Some(core);
        self.perform_agent(agent, outputs);
        for run in runs {
            if self.hosts[agent].processes.contains_key(&run) {
                self.soon(10, 800, Event::Executor { agent, run, act: Act::Subscribe });
            } else if has_rebooted {
                self.agent_step(agent, Input::ExecutorEndedByReboot { run });
            } else {
                self.agent_step(agent, Input::ExecutorExited { run, status: -1 });
            }
        }
        self.soon(1, 50, Event::Connect { agent });
    }

    /// Kills the agent. It starts again within 8 s, unless its host stays down.
    pub(crate) fn agent_dies(&mut self, agent: usize) {
        let host = &mut self.hosts[agent];
        let Some(core) = host.core.take() else { return };
        host.dies_next = false;
        if self.rng.chance(20) {
            host.disk = core.snapshot();
        }
        for process in host.processes.values_mut() {
            process.subscribed = false;
        }
        if let Some(conn) = host.conn.take() {
            self.cut(conn);
            self.soon(1, 2000, Event::LeaderEndGone { conn });
        }
        self.soon(100, 8000, Event::Start { agent });
    }

    pub(crate) fn cut(&mut self, conn: ConnId) {
        let Some(end) = self.master.conns.get_mut(&conn).filter(|end| !end.cut) else {
            return;
        };
        end.cut = true;
        let agent = end.agent;
        self.tear(conn, agent);
    }

    pub(crate) fn agent_step(&mut self, agent: usize, input: Input) {
        let now = self.agent_now();
        let host = &mut self.hosts[agent];
        let Some(core) = &mut host.core else {
            return;
        };

        let was_shut_down = core.ended().is_some();
        let outputs = core.step(now, input);
        if host.id.is_none() {
            host.id = core.id().cloned();
        }
        if !was_shut_down && host.is_shut_down() {
            let deadline = self.now.saturating_add(REPORT_WITHIN);
            self.soon(1, 500, Event::ReportShutdown { agent, deadline });
        }
        self.perform_agent(agent, outputs);
    }

    /// Repeats the report as long as the real agent does at most, so it also arrives twice.
    pub(crate) fn report_shutdown(&mut self, agent: usize, deadline: Millis) {
        let host = &self.hosts[agent];
        let Some((core, id)) = host.core.as_ref().zip(host.id.clone()) else { return };
        if !host.is_shut_down() || self.now > deadline {
            return;
        }

        let report =
            ReportShutdown { agent: id, nonce: convert::nonce(agent), newest: core.durable().newest };
        let is_awaited = self.master.state.awaits_report(&report, self.cluster_time());
        if is_awaited && self.now >= host.away_until {
            self.submit_call(Command::ReportShutdown(report));
        }
        if is_awaited {
            self.soon(200, 4000, Event::ReportShutdown { agent, deadline });
        }
    }

    fn perform_agent(&mut self, agent: usize, outputs: Vec<Output>) {
        let (records, others): (Vec<_>, Vec<_>) =
            outputs.into_iter().partition(|output| matches!(output, Output::Persist(_)));
        for record in records {
            if let Output::Persist(record) = record {
                self.watch.stored(&record);
                self.hosts[agent].disk.push(record);
            }
        }
        if self.hosts[agent].dies_next && !others.is_empty() {
            return self.agent_dies(agent);
        }
        for output in others {
            self.perform_one(agent, output);
        }
    }

    fn perform_one(&mut self, agent: usize, output: Output) {
        match output {
            Output::Persist(_) => {}
            Output::Volumes { made, gone } => {
                self.hosts[agent].align_volumes(&made, &gone);
                if !gone.is_empty() {
                    self.agent_step(agent, Input::VolumesWiped(gone));
                }
            }
            Output::StartExecutor(start) => self.start_executor(agent, *start),
            Output::ToExecutor(run, event) => self.deliver_to_executor(agent, &run, event),
            Output::KillExecutor(run) => self.kill_executor(agent, &run),
            Output::ToMaster(message) => {
                if let Some(conn) = self.hosts[agent].conn {
                    self.send_up(conn, message);
                }
            }
            Output::CloseLink { link, .. } => {
                if self.hosts[agent].conn == Some(link) {
                    self.cut(link);
                    self.soon(1, 1000, Event::LeaderEndGone { conn: link });
                    self.soon(1, 2, Event::AgentEndGone { agent, conn: link });
                }
            }
        }
    }

    /// Records which agents an operator has removed.
    pub(crate) fn note_removals(&mut self) {
        let state = &self.master.state;
        for (number, host) in self.hosts.iter_mut().enumerate() {
            let is_gone = host.id.as_ref().is_some_and(|id| state.gone_agent(id).is_some());
            if is_gone || state.is_down(&convert::hostname(number)) {
                host.removed_at = Some(self.now);
            }
        }
    }

    // Connection.

    /// Returns the id of a host's agent if it is attached, and its connection works.
    pub(crate) fn connected_agent<'a>(&self, host: &'a Host) -> Option<&'a AgentId> {
        let state = &self.master.state;
        let id = host.id.as_ref()?;
        (self.is_through(host.conn?) && state.is_attached(state.agent(id)?)).then_some(id)
    }

    pub(crate) fn connect(&mut self, agent: usize) {
        let host = &self.hosts[agent];
        if host.core.is_none() || host.conn.is_some() || host.is_shut_down() {
            return;
        }
        if self.now < host.away_until {
            return self.at(host.away_until, Event::Connect { agent });
        }
        let Some(conn) = self.connect_agent(agent) else {
            return self.soon(20, 500, Event::Connect { agent });
        };
        self.hosts[agent].conn = Some(conn);
        self.agent_step(agent, Input::LinkOpened { link: conn });
    }

    pub(crate) fn agent_end_gone(&mut self, agent: usize, conn: ConnId) {
        if self.hosts[agent].conn == Some(conn) {
            self.hosts[agent].conn = None;
            self.cut(conn);
            self.agent_step(agent, Input::LinkClosed { link: conn });
            self.soon(1, 300, Event::Connect { agent });
        }
    }

    pub(crate) fn pinged(&mut self, conn: ConnId, number: u64) {
        let agent = self.master.conns.get(&conn).filter(|end| !end.cut).map(|end| end.agent);
        if agent.is_some_and(|agent| self.hosts[agent].conn == Some(conn)) {
            self.soon(1, 30, Event::Pong { conn, number });
        }
    }
}
