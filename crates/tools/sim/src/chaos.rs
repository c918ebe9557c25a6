//! Fault injection.

use mesarch_types::{Millis, TaskState};

use crate::{
    event::{ConnId, Event, Proposer},
    world::{Workload, World},
};
use mesarch_state::{
    Command,
    command::{DeactivateAgent, DrainAgent, FrameworkRoles, ReactivateAgent, RequestKill, Teardown},
};

/// Time for which a drain waits for the instances of stacks.
const DRAIN_DEADLINE: Millis = Millis::from_secs(20);

impl World {
    /// Injects one fault and schedules the next one.
    pub(crate) fn fault(&mut self) {
        if self.calm {
            return;
        }
        let within = match self.options.workload {
            Workload::Frameworks | Workload::Stacks => 1500,
            // The first use of a volume needs the answers of all agents, so edits need quiet moments.
            Workload::Edits => 6000,
            // Preemptions need a full cluster, and bring faults of their own.
            Workload::Sharing => 6000,
        };
        let is_sharing = self.options.workload == Workload::Sharing;
        self.soon(20, within, Event::Fault);
        let agent = self.rng.index(self.hosts.len());
        let scheduler = self.rng.index(self.schedulers.len());
        match self.rng.between(0, 100) {
            0..8 => self.leader_dies(),
            8..28 => self.break_link(agent),
            28..30 => self.isolate(agent),
            30..40 => self.agent_dies(agent),
            40..48 => self.hosts[agent].dies_next = true,
            70..76 => self.executor_dies(agent),
            _ if self.schedulers.is_empty() => {}
            48..60 => self.break_stream(scheduler),
            60..63 if is_sharing => self.reboot(agent),
            63..66 if is_sharing => self.isolate(agent),
            // A framework with a backlog makes its own calls.
            _ if is_sharing => {}
            60..70 => self.kill_something(scheduler),
            76..80 => self.say(scheduler, Command::Suppress),
            80..86 => self.say(scheduler, Command::Revive),
            86..88 => self.silence(scheduler),
            88..98 => self.schedulers[scheduler].wants += 3,
            _ => self.tear_down(scheduler),
        }
    }

    pub(crate) fn interrupt_preemption(&mut self, agent: usize) {
        if self.calm {
            return;
        }
        match self.rng.between(0, 4) {
            0 => self.leader_dies(),
            1 => self.agent_dies(agent),
            2 => self.hosts[agent].dies_next = true,
            _ => self.break_link(agent),
        }
    }

    /// Ends all processes of a machine. The leader notices only its silence.
    pub(crate) fn lose_power(&mut self, agent: usize) {
        self.note_line(format_args!("host-{agent} loses power"));
        self.hosts[agent].core = None;
        if let Some(conn) = self.hosts[agent].conn.take() {
            self.cut(conn);
        }
        for run in std::mem::take(&mut self.hosts[agent].processes).into_keys() {
            self.end_work(&run, None, TaskState::Gone);
        }
    }

    fn reboot(&mut self, agent: usize) {
        self.lose_power(agent);
        self.soon(1000, 20_000, Event::Start { agent });
    }

    /// Simulates an operator who takes an agent out of service or back. In the phase without faults, agents
    /// only return to service.
    pub(crate) fn operate(&mut self) {
        self.soon(500, 4000, Event::Operate);
        let agents = self.master.state.agents();
        let idle = agents.filter(|agent| self.calm && agent.administration.deactivated);
        let idle: Vec<_> = idle.map(|agent| agent.id.clone()).collect();
        for agent in idle {
            self.order(Command::ReactivateAgent(ReactivateAgent { agent }));
        }
        let nth = self.rng.index(self.hosts.len());
        let Some(agent) = self.master.state.agents().nth(nth).map(|agent| agent.id.clone()) else {
            return;
        };
        if !self.calm {
            let command = match self.rng.between(0, 100) {
                0..40 => Command::DrainAgent(DrainAgent {
                    agent,
                    max_grace_ns: None,
                    mark_gone: false,
                    deadline: Some(DRAIN_DEADLINE),
                }),
                40..60 => Command::DeactivateAgent(DeactivateAgent { agent }),
                _ => Command::ReactivateAgent(ReactivateAgent { agent }),
            };
            self.order(command);
        }
    }

    pub(crate) fn order(&mut self, command: Command) {
        if self.master.leader.is_some() {
            self.propose(Proposer::Caller, command);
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

    /// Disconnects the agent's machine from the network for a while.
    fn isolate(&mut self, agent: usize) {
        let away = self.rng.between(5_000, 40_000);
        self.hosts[agent].away_until = Millis(self.now.0 + away);
        self.break_link(agent);
    }

    fn break_stream(&mut self, scheduler: usize) {
        let Some(framework) = self.schedulers[scheduler].id.clone() else {
            return;
        };
        let Some(stream) = self.master.streams.get_mut(&framework) else {
            return;
        };
        stream.cut = true;
        let stream = stream.clone();
        let epoch = stream.epoch;
        self.end_stream(&stream);
        self.soon(1, 5000, Event::StreamGone { framework, epoch });
    }

    /// Makes a scheduler keep all its offers from now on. The first scheduler always answers.
    fn silence(&mut self, scheduler: usize) {
        self.schedulers[scheduler].is_silent = scheduler > 0;
    }

    fn kill_something(&mut self, scheduler: usize) {
        let Some(framework) = self.schedulers[scheduler].id.clone() else {
            return;
        };
        let tasks: Vec<_> = self.master.state.tasks_of(&framework).map(|task| task.spec.id.clone()).collect();
        let nth = self.rng.index(tasks.len());
        if let Some(task) = tasks.into_iter().nth(nth) {
            let kill = RequestKill { framework, task, agent: None, policy: None };
            self.call(scheduler, Command::RequestKill(kill));
        }
    }

    fn executor_dies(&mut self, agent: usize) {
        let runs: Vec<_> = self.hosts[agent].processes.keys().cloned().collect();
        let nth = self.rng.index(runs.len());
        if let Some(run) = runs.into_iter().nth(nth) {
            self.exit(agent, &run);
        }
    }

    pub(crate) fn say(&mut self, scheduler: usize, command: impl Fn(FrameworkRoles) -> Command) {
        if let Some(framework) = self.schedulers[scheduler].id.clone() {
            self.call(scheduler, command(FrameworkRoles { framework, roles: [].into() }));
        }
    }

    fn tear_down(&mut self, scheduler: usize) {
        if let Some(framework) = self.schedulers[scheduler].id.clone() {
            self.call(scheduler, Command::Teardown(Teardown { framework }));
        }
    }
}
