//! The checker of the workload `service`. It reads only the replies that clients got, and nothing that
//! masters say.
//!
//! Each fault of a worker begins a *period*, which lasts until the next one. The fault's [`Impact`] says what
//! clients may see in this period. Faults of masters begin no period, because they must have no effect on
//! clients.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event},
    nemeses::Nemesis,
    value_name,
};

pub(crate) const REPLICAS: usize = 3;

/// One start of the service's program.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instance {
    pub(crate) agent: IpAddr,
    pub(crate) id: String,
}

/// The result of a request to a published port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Served(Instance),
    /// The port is closed.
    Refused,
    Failed(String),
}

/// A fault of one worker, or of all workers in a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkerFault {
    pub(crate) nemesis: Nemesis,
    pub(crate) agents: Vec<IpAddr>,
    /// The instances on these agents before the fault.
    pub(crate) instances: Vec<Instance>,
}

/// The behaviour of the published port on the agent with the fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OwnPort {
    /// The port works like those of the other agents.
    #[default]
    Serves,
    /// Requests may fail until the repair.
    Recovers,
    /// Requests may fail until the worker is back.
    Fails,
    /// Requests may fail, and the port must be closed by the time of the repair, so that a load balancer
    /// leaves it.
    Closes,
}

/// The permitted effect of a fault on clients. Times count from the start of the fault. The default is no
/// effect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Impact {
    /// Requests that are sent before this time may fail, through any agent.
    fails_for: Duration,
    own_port: OwnPort,
    /// True if the instances on the agent must be replaced. All other instances must stay.
    replaces: bool,
    /// Maximum time until all replicas have served a request.
    pub(crate) repaired_within: Duration,
}

impl Impact {
    /// The bounds leave 25 s or more for a busy machine, beyond the times in
    /// `ops/docs/reference/failover.md`.
    pub(crate) fn of(nemesis: Nemesis) -> Self {
        let (fails_for_s, own_port, replaces, repaired_within_s) = match nemesis {
            // A replacement that waits until the agent is unreachable, after 75 s, is too late.
            Nemesis::AgentPowerLoss => (10, OwnPort::Fails, true, 45),
            // A new leader waits for 15 s. The 75 s for which a silent majority is excused are too late.
            Nemesis::LoseZone => (10, OwnPort::Fails, true, 60),
            Nemesis::CutAgent => (0, OwnPort::Closes, true, 90),
            // The ports of a stopped agent close when its routes are outdated.
            Nemesis::TermAgent => (0, OwnPort::Fails, false, 30),
            Nemesis::PauseForwarder => (10, OwnPort::Recovers, false, 60),
            Nemesis::PauseInstances => (40, OwnPort::Serves, true, 200),
            Nemesis::StopEngine => (10, OwnPort::Serves, true, 45),
            Nemesis::PauseEngine => (0, OwnPort::Serves, false, 40),
            Nemesis::FlushRules => (0, OwnPort::Serves, true, 45),
            _ => return Self::default(),
        };
        let fails_for = Duration::from_secs(fails_for_s);
        Self { fails_for, own_port, replaces, repaired_within: Duration::from_secs(repaired_within_s) }
    }
}

/// The observations of the clients in one period.
#[derive(Default)]
struct Period<'a> {
    /// `None` in the first period.
    fault: Option<&'a WorkerFault>,
    impact: Impact,
    from: Duration,
    /// The time at which the worker was back. This time and the next two count from the start of the period.
    back: Option<Duration>,
    all_served: Option<Duration>,
    own_port_closed: Option<Duration>,
    /// The instances that have served, without those that the fault must replace.
    instances: BTreeSet<&'a Instance>,
    /// All instances that have served since the worker was back.
    instances_since_back: BTreeSet<&'a Instance>,
    served: usize,
    failed: usize,
    /// The failed requests that the impact does not permit.
    forbidden: Vec<String>,
}

impl<'a> Period<'a> {
    fn name(&self) -> String {
        let Some(fault) = self.fault else { return "no fault of a worker".to_owned() };
        let agents: Vec<String> = fault.agents.iter().map(IpAddr::to_string).collect();
        let agents = agents.join(", ");
        format!("{} on {agents} (from {:.1} s on)", value_name(fault.nemesis), self.from.as_secs_f64())
    }

    fn has_fault(&self, agent: IpAddr) -> bool {
        self.fault.is_some_and(|fault| fault.agents.contains(&agent))
    }

    fn may_fail(&self, sent: Duration, through: IpAddr) -> bool {
        let own_port_fails_for = match self.impact.own_port {
            OwnPort::Serves => Duration::ZERO,
            OwnPort::Recovers => self.impact.repaired_within,
            OwnPort::Fails | OwnPort::Closes => self.back.unwrap_or(Duration::MAX),
        };
        sent < self.from + self.impact.fails_for
            || self.has_fault(through) && sent.saturating_sub(self.from) < own_port_fails_for
    }

    fn record(&mut self, sent: Duration, now: Duration, through: IpAddr, reply: &'a Reply) {
        let elapsed = now.saturating_sub(self.from);
        if let Reply::Served(instance) = reply {
            return self.record_success(sent, elapsed, instance);
        }

        self.failed += 1;
        if *reply == Reply::Refused && self.has_fault(through) {
            self.own_port_closed.get_or_insert(elapsed);
        }
        if !self.may_fail(sent, through) {
            self.forbidden.push(format!("sent at {:.1} s through {through}: {reply:?}", sent.as_secs_f64()));
        }
    }

    fn record_success(&mut self, sent: Duration, elapsed: Duration, instance: &'a Instance) {
        self.served += 1;
        if self.back.is_some_and(|back| sent >= self.from + back) {
            self.instances_since_back.insert(instance);
        }

        let is_lost =
            self.impact.replaces && self.fault.is_some_and(|fault| fault.instances.contains(instance));
        if is_lost || sent < self.from {
            return;
        }

        self.instances.insert(instance);
        if self.instances.len() == REPLICAS {
            self.all_served.get_or_insert(elapsed);
        }
    }

    fn anomalies(&self) -> Vec<Anomaly> {
        let within = self.impact.repaired_within;
        let is_late = |time: Option<Duration>| time.is_none_or(|time| time > within);

        let mut found = Vec::new();
        if let Some(first) = self.forbidden.first() {
            let seen =
                format!("{} requests must not have failed; the first was {first}", self.forbidden.len());
            found.push((Promise::ServesClients, seen));
        }
        if self.impact.own_port == OwnPort::Closes && is_late(self.own_port_closed) {
            found.push((
                Promise::ServesClients,
                format!("the published port was still open after {within:?}"),
            ));
        }
        if self.fault.is_some() && is_late(self.all_served) {
            let seen = format!("all replicas served after {:?}, the limit is {within:?}", self.all_served);
            found.push((Promise::RepairsService, seen));
        }
        if self.instances.len() > REPLICAS {
            found.push((
                Promise::KeepsInstances,
                format!("a healthy instance was replaced: {:?}", self.instances),
            ));
        }
        if self.instances_since_back.len() > REPLICAS {
            let seen = format!("a surplus instance served after the return: {:?}", self.instances_since_back);
            found.push((Promise::RepairsService, seen));
        }

        found.into_iter().map(|(promise, seen)| Anomaly { promise, about: self.name(), seen }).collect()
    }

    fn describe(&self) -> String {
        let seconds = |what: &str, time: Option<Duration>| {
            time.map_or(String::new(), |time| format!(", {what} after {:.1} s", time.as_secs_f64()))
        };
        let all_served = seconds("all replicas served", self.all_served);
        let closed = seconds("its port refused", self.own_port_closed);
        format!("{}: requests ok {}, failed {}{all_served}{closed}", self.name(), self.served, self.failed)
    }
}

/// The amount of work in a run.
pub(crate) struct ServiceCounts {
    pub(crate) served: usize,
    /// The measurements, one text for each period.
    pub(crate) periods: Vec<String>,
}

fn measure(entries: &[Entry]) -> Vec<Period<'_>> {
    let mut periods = Vec::new();
    let mut period = Period::default();
    for entry in entries {
        match &entry.event {
            Event::WorkerFaultBegins(fault) => {
                periods.push(period);
                let impact = Impact::of(fault.nemesis);
                period = Period { fault: Some(fault), impact, from: entry.at, ..Period::default() };
            }
            Event::WorkerFaultEnded => period.back = Some(entry.at.saturating_sub(period.from)),
            Event::Reply { sent, through, reply } => period.record(*sent, entry.at, *through, reply),
            _ => {}
        }
    }

    periods.push(period);
    periods
}

pub(crate) fn check(entries: &[Entry]) -> (Vec<Anomaly>, ServiceCounts) {
    let periods = measure(entries);
    let stuck = entries.iter().filter_map(|entry| {
        let Event::Stuck { what } = &entry.event else { return None };
        Some(Anomaly { promise: Promise::ComesBack, about: "the stack".to_owned(), seen: what.clone() })
    });

    let counts = ServiceCounts {
        served: periods.iter().map(|period| period.served).sum(),
        periods: periods.iter().map(Period::describe).collect(),
    };
    (periods.iter().flat_map(Period::anomalies).chain(stuck).collect(), counts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind;

    /// Checks a history of steps `SECOND WHAT`. The instances `a`, `b` and `c` have served before it, and the
    /// fault hits agent 1 with `a`, and agent 3. WHAT is `fault`, `back`, `stuck`, an instance that serves,
    /// or `fails` or `refused` with an agent.
    fn broken_promises(nemesis: Nemesis, steps: &str) -> Vec<Promise> {
        let agent = |number: &str| IpAddr::from([10, 0, 0, number.parse::<u8>().unwrap()]);
        let instance = |id: &str| Instance { agent: agent("1"), id: id.to_owned() };
        let entry = |step: &str| {
            let words: Vec<&str> = step.split(' ').collect();
            let at = Duration::from_secs(words[0].parse().unwrap());
            let reply = |through: &str, reply| Event::Reply { sent: at, through: agent(through), reply };
            let event = match words[1] {
                "fault" => Event::WorkerFaultBegins(WorkerFault {
                    nemesis,
                    agents: vec![agent("1"), agent("3")],
                    instances: vec![instance("a")],
                }),
                "back" => Event::WorkerFaultEnded,
                "stuck" => Event::Stuck { what: String::new() },
                "fails" => reply(words[2], Reply::Failed(String::new())),
                "refused" => reply(words[2], Reply::Refused),
                id => reply("2", Reply::Served(instance(id))),
            };
            Entry { at, process: 1, kind: Kind::Info, event }
        };
        let entries: Vec<Entry> = format!("0 a;0 b;0 c;{steps}").split(';').map(entry).collect();
        check(&entries).0.iter().map(|anomaly| anomaly.promise).collect()
    }

    /// Asserts that a history is clean, and that each change of it breaks only its promise.
    fn assert_cases(nemesis: Nemesis, clean: &str, cases: &[(&str, &str, Promise)]) {
        assert_eq!(broken_promises(nemesis, clean), []);
        for (from, to, promise) in cases {
            assert_eq!(broken_promises(nemesis, &clean.replace(from, to)), [*promise], "{from} became {to}");
        }
    }

    #[test]
    fn a_power_loss_costs_few_requests_and_only_its_own_instance() {
        let clean = "1 fault;2 fails 2;3 b;3 c;13 d;40 refused 1;50 back;60 b";
        let cases = [
            ("13 d", "13 d;20 fails 2", Promise::ServesClients),
            ("60 b", "60 fails 1", Promise::ServesClients),
            ("13 d;40 refused 1", "47 d", Promise::RepairsService),
            ("13 d", "13 a", Promise::RepairsService),
            ("60 b", "60 e", Promise::KeepsInstances),
            ("60 b", "60 stuck", Promise::ComesBack),
        ];
        assert_cases(Nemesis::AgentPowerLoss, clean, &cases);
    }

    #[test]
    fn a_lost_zone_is_replaced_while_it_is_away_and_leaves_no_surplus() {
        let clean = "1 fault;2 a;3 b;3 c;20 d;40 fails 1;40 fails 3;92 a;93 d;95 back;96 a;96 b;96 c";
        let cases = [
            ("20 d;", "", Promise::RepairsService),
            ("92 a", "92 e", Promise::KeepsInstances),
            ("40 fails 3", "40 fails 2", Promise::ServesClients),
            ("96 c", "96 c;97 fails 3", Promise::ServesClients),
            ("96 c", "96 c;97 d", Promise::RepairsService),
        ];
        assert_cases(Nemesis::LoseZone, clean, &cases);
        // Either the returned instance or its replacement may stay.
        assert_cases(Nemesis::LoseZone, &clean.replace("96 a", "96 d"), &[]);
    }

    #[test]
    fn a_cut_agent_closes_its_port() {
        let clean = "1 fault;2 a;3 b;3 c;13 d;50 refused 1;100 back";
        let cases = [
            ("50 refused", "50 fails", Promise::ServesClients),
            ("50 refused", "95 refused", Promise::ServesClients),
        ];
        assert_cases(Nemesis::CutAgent, clean, &cases);
    }

    #[test]
    fn a_frozen_forwarder_serves_again_with_the_same_instance() {
        let clean = "1 fault;3 b;3 c;15 fails 1;20 a;70 back";
        let cases = [
            ("20 a", "20 a;65 fails 1", Promise::ServesClients),
            ("20 a", "20 a;21 d", Promise::KeepsInstances),
        ];
        assert_cases(Nemesis::PauseForwarder, clean, &cases);
    }

    #[test]
    fn a_restart_of_an_agent_replaces_nothing() {
        let clean = "1 fault;2 a;2 b;2 c;25 refused 1;40 back";
        assert_cases(Nemesis::TermAgent, clean, &[("25 refused 1", "25 d", Promise::KeepsInstances)]);
    }

    #[test]
    fn faults_of_masters_have_no_effect_on_clients() {
        let cases =
            [("70 a", "70 d", Promise::KeepsInstances), ("70 a", "70 fails 1", Promise::ServesClients)];
        assert_cases(Nemesis::LoseQuorum, "70 a", &cases);
    }
}
