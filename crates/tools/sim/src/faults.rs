//! Carries out the faults of a scenario.

use mesarch_agent_core::Run;
use mesarch_types::{Millis, TaskState};

use crate::{
    event::{Act, ConnId, Event},
    host::Slowness,
    scenario::Step,
    world::World,
};

impl World {
    /// Carries out a step of any kind. A fault counts for the coverage if it has hit something.
    pub(crate) fn take_step(&mut self, step: Step) {
        match self.inject(&step) {
            Some(has_hit) => {
                self.note_line(format_args!("{step}"));
                if has_hit {
                    self.promises.disturbed(self.now);
                    self.coverage.count_step((&step).into());
                } else {
                    self.note_line(format_args!("that step has no effect"));
                }
            }
            None => self.act_as_person(step),
        }
    }

    /// Returns `None` if the step is no fault, and otherwise true if it has hit something.
    fn inject(&mut self, step: &Step) -> Option<bool> {
        let has_hit = match *step {
            Step::LosePower { host, seconds } => self.hit_host(host, |world| world.lose_power(host, seconds)),
            Step::ZoneLosesPower { zone, seconds } => self.hit_zone(zone, Self::lose_power, seconds),
            Step::LoseNetwork { host, seconds } => {
                self.hit_host(host, |world| world.lose_network(host, seconds))
            }
            Step::ZoneLosesNetwork { zone, seconds } => self.hit_zone(zone, Self::lose_network, seconds),
            Step::StopAgent { host, seconds } => self.hit_host(host, |world| world.stop_agent(host, seconds)),
            Step::CrashAfterWrite { host } => self.hit_host(host, |world| world.hosts[host].dies_next = true),
            Step::BreakLink { host } => self.hit_host(host, |world| world.break_link(host)),
            Step::BreakStream { nth } => self.break_stream(nth),
            Step::SlowDown { host, seconds, start_seconds, stop_seconds } => {
                let slowness = Slowness {
                    until: self.end_of_outage(Some(seconds)),
                    start: Millis::from_secs(start_seconds),
                    stop: Millis::from_secs(stop_seconds),
                };
                self.hit_host(host, |world| world.hosts[host].slowness = slowness)
            }
            Step::KillExecutor { host, nth } => self.hit_executor(host, nth, Self::exit),
            Step::FailProgram { host, nth } => self.hit_executor(host, nth, Self::fail_program),
            Step::FailCheck { host, nth } => self.hit_executor(host, nth, Self::fail_check),
            Step::KillLeader { clock_error_seconds } => {
                self.leader_dies();
                self.master.next_clock_error = clock_error_seconds * 1000;
                true
            }
            Step::Overload { seconds } => {
                self.master.overloaded_until = self.end_of_outage(Some(seconds));
                true
            }
            _ => return None,
        };
        Some(has_hit)
    }

    fn hit_host(&mut self, number: usize, fault: impl FnOnce(&mut Self)) -> bool {
        let exists = self.hosts.get(number).is_some_and(|host| host.exists());
        if exists {
            fault(self);
        }
        exists
    }

    fn hit_zone(
        &mut self,
        zone: usize,
        fault: fn(&mut Self, usize, Option<u64>),
        seconds: Option<u64>,
    ) -> bool {
        let mut has_hit = false;
        for number in 0..self.hosts.len() {
            if self.hosts[number].zone == zone {
                has_hit |= self.hit_host(number, |world| fault(world, number, seconds));
            }
        }
        has_hit
    }

    fn hit_executor(&mut self, agent: usize, nth: usize, fault: fn(&mut Self, usize, &Run)) -> bool {
        let Some(processes) = self.hosts.get(agent).map(|host| &host.processes) else { return false };
        let Some(run) = processes.keys().nth(nth % processes.len().max(1)).cloned() else { return false };
        fault(self, agent, &run);
        true
    }

    fn end_of_outage(&self, seconds: Option<u64>) -> Millis {
        self.now.saturating_add(seconds.map_or(Millis::FOREVER, Millis::from_secs))
    }

    /// Ends all processes of a machine. The leader notices only its silence.
    pub(crate) fn lose_power(&mut self, agent: usize, seconds: Option<u64>) {
        if let Some(conn) = self.hosts[agent].conn.take() {
            self.cut(conn);
        }
        self.stop_agent(agent, seconds);

        self.hosts[agent].has_rebooted = true;
        let runs: Vec<_> = self.hosts[agent].processes.keys().cloned().collect();
        for run in runs {
            self.end_process(agent, &run);
        }
    }

    fn stop_agent(&mut self, agent: usize, seconds: Option<u64>) {
        let until = self.end_of_outage(seconds);
        let host = &mut self.hosts[agent];
        host.down_until = host.down_until.max(until);
        self.agent_dies(agent);
    }

    /// The leader notices only the silence, and the agent a timeout of its connection.
    fn lose_network(&mut self, agent: usize, seconds: Option<u64>) {
        let until = self.end_of_outage(seconds);
        let host = &mut self.hosts[agent];
        host.away_until = host.away_until.max(until);

        if let Some(conn) = host.conn {
            self.cut(conn);
            self.soon(1000, 20_000, Event::AgentEndGone { agent, conn });
        }
    }

    /// Breaks the agent's connection, either immediately or after a delay during which messages pile up in
    /// it.
    fn break_link(&mut self, agent: usize) {
        let Some(conn) = self.hosts[agent].conn else {
            return;
        };
        if self.rng.chance(20) {
            return self.broken(agent, conn);
        }

        let stalled = self.rng.between(500, 5_000);
        self.stall(conn, Millis(stalled));
        self.soon(100, stalled, Event::Broken { agent, conn });
    }

    /// Cuts a connection. Each side notices this soon, late, or only because of missing messages.
    pub(crate) fn broken(&mut self, agent: usize, conn: ConnId) {
        self.cut(conn);

        let agent_late = self.rng.chance(20);
        let leader_late = self.rng.chance(20);
        let high = |late| if late { 20_000 } else { 800 };
        self.soon(1, high(agent_late), Event::AgentEndGone { agent, conn });
        self.soon(1, high(leader_late) * 5, Event::LeaderEndGone { conn });
    }

    fn break_stream(&mut self, nth: usize) -> bool {
        let position = nth % self.master.streams.len().max(1);
        let Some((framework, stream)) = self.master.streams.iter_mut().nth(position) else { return false };
        stream.cut = true;

        let framework = framework.clone();
        let stream = stream.clone();
        self.end_stream(&stream);
        self.soon(1, 5000, Event::StreamGone { framework, epoch: stream.epoch });
        true
    }

    fn fail_program(&mut self, agent: usize, run: &Run) {
        let first = self.hosts[agent].processes[run].live_tasks().next();
        if let Some(task) = first.map(|(task, _)| task.clone()) {
            self.executor_acts(agent, run, Act::Advance(task, TaskState::Failed));
        }
    }

    fn fail_check(&mut self, agent: usize, run: &Run) {
        let process = &self.hosts[agent].processes[run];
        let has_check = process.is_healthy.is_some();
        if has_check && let Some(task) = process.serving_instance().cloned() {
            self.executor_acts(agent, run, Act::Check(task, false));
        }
    }
}
