//! Workload in which masters join and leave all the time, and its checker.
//!
//! Faults do not hit these masters. Each one has a node id that is never reused, and goes through its membership
//! changes in a fixed order. The checker can therefore derive each master's possible roles from the changes that were
//! begun and done.
//!
//! A removed master must end by itself. The exception is a master that no other member had reached before its removal,
//! because it still waits to be added.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{Cluster, Host, Spares};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::{
    admin::Admin,
    checker::{Anomaly, Promise},
    client::{self, Answer},
    disk_audit,
    history::{Event, Kind, Recorder, Step},
    registers::Load,
};

/// The membership changes that each operator applies to its masters, one master after the other. Only one operator
/// makes its masters vote, so that the other masters keep a majority through every fault. With security, every
/// new master makes itself a voter, so only the first operator runs.
const LIVES: [&[Step]; 2] = [&[Step::Add, Step::Promote, Step::Remove], &[Step::Add, Step::Remove]];
/// Maximum number of additional masters at the same time.
pub(crate) const SPARES: usize = LIVES.len();
/// Distance between the node ids of the operators' masters. The first operator starts at this id.
const NUMBERS: usize = 1000;
/// Time that `mesarch members add` gives a new master to catch up.
const CATCH_UP: &str = "--timeout=10s";
/// Maximum time for a membership change. A change that takes longer counts as stuck.
const STEP_WITHIN: Duration = Duration::from_secs(60);
const REST: Duration = Duration::from_millis(300);
/// Interval between reads of the member list.
const READ_EVERY: Duration = Duration::from_millis(50);

/// Starts operators that add, promote and remove masters, and one reader of the member list for each master of the
/// cluster.
///
/// # Errors
/// There are no free ports for the new masters.
pub(crate) fn load(
    cluster: &Cluster,
    admin: &Admin,
    hosts: &[Host],
    recorder: &Recorder,
    begun: &Arc<Notify>,
) -> anyhow::Result<Load> {
    let operators = if admin.is_secure() { 1 } else { SPARES };
    let spares = (1..=operators).zip(LIVES).map(|(number, life)| {
        let spares = cluster.spares(number * NUMBERS, hosts.get(number - 1).cloned())?;
        Ok((number, life, spares))
    });
    let spares = spares.collect::<anyhow::Result<Vec<_>>>()?;
    let masters = cluster.addresses();
    Ok(Load::new(|stopped| {
        let operators = spares.into_iter().map(|(number, life, spares)| {
            let operator = Operator {
                program: cluster.program().to_owned(),
                admin: admin.clone(),
                recorder: recorder.of_process(number as u32),
                begun: begun.clone(),
            };
            tokio::spawn(operator.operate(spares, life, stopped.clone()))
        });
        let readers = masters.iter().cloned().zip(1 + SPARES as u32..).map(|(master, number)| {
            tokio::spawn(read_on(
                cluster.access().clone(),
                master,
                recorder.of_process(number),
                stopped.clone(),
            ))
        });
        operators.chain(readers).collect()
    }))
}

struct Operator {
    program: PathBuf,
    admin: Admin,
    recorder: Recorder,
    begun: Arc<Notify>,
}

impl Operator {
    /// Takes one master after the other through all its membership changes.
    async fn operate(
        self,
        mut spares: Spares,
        life: &'static [Step],
        stopped: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        while !*stopped.borrow() {
            let Some(flags) = self.begin_join(spares.next_id() as u64).await else { return Ok(()) };
            let mut spare = spares.start(&flags)?;
            // A master with a token adds itself.
            for step in if flags.is_empty() { life } else { &life[1..] } {
                if !self.take(*step, spare.number as u64, &spare.member).await? {
                    return Ok(());
                }
                sleep(REST).await;
            }
            let removed = Instant::now();
            while spare.node.ended().is_none() {
                if removed.elapsed() > STEP_WITHIN {
                    spare.node.kill()?;
                    if !disk_audit::knew_membership(&self.program, &spare.data_dir, spare.number)? {
                        break;
                    }
                    let what = format!("master {} was removed and is still running", spare.number);
                    self.recorder.record(Kind::Info, Event::Stuck { what });
                    return Ok(());
                }
                sleep(REST).await;
            }
        }
        Ok(())
    }

    /// Returns the flags of a new master; `None` if the cluster issues no token. With a token, the first two changes
    /// begin when the master starts.
    async fn begin_join(&self, node: u64) -> Option<Vec<String>> {
        let flags = self.admin.join_flags("master").await;
        let stuck = |error| self.recorder.record(Kind::Info, Event::Stuck { what: format!("{error:#}") });
        let flags = flags.map_err(stuck).ok()?;
        for step in [Step::Add, Step::Promote].into_iter().filter(|_| !flags.is_empty()) {
            self.recorder.record(Kind::Invoke, Event::Member { node, step });
            self.recorder.record(Kind::Unknown, Event::Member { node, step });
        }
        Some(flags)
    }

    /// Repeats a membership change until it succeeds. Returns false if it does not within [`STEP_WITHIN`].
    async fn take(&self, step: Step, node: u64, member: &str) -> anyhow::Result<bool> {
        let number = node.to_string();
        let words = match step {
            Step::Add => vec!["add", member, CATCH_UP],
            Step::Promote => vec!["promote", &number],
            Step::Remove => vec!["remove", &number],
        };
        let began = Instant::now();
        let event = Event::Member { node, step };
        let mut said = String::new();
        while began.elapsed() < STEP_WITHIN {
            self.recorder.record(Kind::Invoke, event.clone());
            self.begun.notify_waiters();
            let mut command = self.admin.command(&[&["members"], &words[..]].concat());
            let ended = command.output().await.context("cannot run the program")?;
            said = String::from_utf8_lossy(&ended.stderr).into_owned();
            if ended.status.success() {
                self.recorder.record(Kind::Ok, event);
                return Ok(true);
            }
            self.recorder.record(Kind::Unknown, event.clone());
            sleep(REST).await;
        }
        let what = format!("mesarch members {} never succeeded: {}", words.join(" "), said.trim());
        self.recorder.record(Kind::Info, Event::Stuck { what });
        Ok(false)
    }
}

async fn read_on(
    access: Access,
    master: String,
    recorder: Recorder,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    while !*stopped.borrow() {
        recorder.record(Kind::Invoke, Event::Roster { members: None });
        let members = read(&access, &master).await;
        let kind = if members.is_some() { Kind::Ok } else { Kind::Fail };
        recorder.record(kind, Event::Roster { members });
        sleep(READ_EVERY).await;
    }
    Ok(())
}

/// Reads the members and returns true for each voter. The request goes to a leader that has just confirmed its
/// leadership, so that the answer includes everything committed before.
async fn read(access: &Access, master: &str) -> Option<BTreeMap<u64, bool>> {
    let question = json!({ "type": "GET_WEIGHTS" });
    let Answer::Done(leader) = client::post(access, master, "?consistency=linearizable", &question).await
    else {
        return None;
    };
    let reply = access.get(MachineRole::Master, &leader.by, "/v1/members").await.ok()?;
    members(&serde_json::from_slice(&reply.body).ok()?)
}

/// Parses the member list. Returns `None` during a membership change, when the old and the new members both count.
fn members(roster: &Value) -> Option<BTreeMap<u64, bool>> {
    let one = |member: &Value| Some((member["node"].as_u64()?, member["role"] != "learner"));
    (roster["changing"] == false).then(|| roster["members"].as_array()?.iter().map(one).collect())?
}

/// Membership changes of one master, up to the current history entry.
#[derive(Default)]
struct Life {
    begun: BTreeSet<Step>,
    /// The last completed change.
    done: Option<Step>,
}

impl Life {
    /// Returns true if a read may see the master as a voter, as a learner, or not at all (`None`). `done` was the last
    /// completed change when the read began.
    fn may_be(&self, seen: Option<bool>, done: Option<Step>) -> bool {
        let after = |step| Some(step) >= done && self.begun.contains(&step);
        match seen {
            None => done.is_none() || after(Step::Remove),
            // A voter becomes a learner before it is removed.
            Some(false) => after(Step::Add) || done < Some(Step::Remove) && after(Step::Remove),
            Some(true) => after(Step::Promote),
        }
    }
}

/// Returns an anomaly for each impossible role in a member list, and for each stuck change.
pub(crate) fn check(entries: &[crate::history::Entry]) -> Vec<Anomaly> {
    let mut lives = BTreeMap::<u64, Life>::new();
    let mut open = BTreeMap::new();
    let mut found = Vec::new();
    for entry in entries {
        match (&entry.event, entry.kind) {
            (Event::Member { node, step }, Kind::Invoke) => {
                lives.entry(*node).or_default().begun.insert(*step);
            }
            (Event::Member { node, step }, Kind::Ok) => {
                lives.entry(*node).or_default().done = Some(*step);
            }
            (Event::Roster { .. }, Kind::Invoke) => {
                let done: BTreeMap<u64, Option<Step>> =
                    lives.iter().map(|(node, life)| (*node, life.done)).collect();
                open.insert(entry.process, done);
            }
            (Event::Roster { members: Some(members) }, Kind::Ok) => {
                let asked = open.remove(&entry.process).unwrap_or_default();
                for (node, life) in &lives {
                    let seen = members.get(node).copied();
                    let done = asked.get(node).copied().flatten();
                    if !life.may_be(seen, done) {
                        let seen = match seen {
                            None => "not a member",
                            Some(false) => "a learner",
                            Some(true) => "a voter",
                        };
                        let seen =
                            format!("{seen}, although {done:?} was completed and {:?} started", life.begun);
                        let about = format!("master {node}");
                        found.push(Anomaly { promise: Promise::Members, about, seen });
                    }
                }
            }
            (Event::Stuck { what }, _) => {
                let promise = Promise::ComesBack;
                let about = "the members".to_owned();
                found.push(Anomaly { promise, about, seen: what.clone() });
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Entry;

    fn entry(process: u32, kind: Kind, event: Event) -> Entry {
        Entry { at: Duration::ZERO, process, kind, event }
    }

    fn step(step: Step, kind: Kind) -> Entry {
        entry(1, kind, Event::Member { node: 1000, step })
    }

    fn read(seen: Option<bool>) -> [Entry; 2] {
        let members = BTreeMap::from_iter([(1, true)].into_iter().chain(seen.map(|votes| (1000, votes))));
        let shown = |members| Event::Roster { members };
        [entry(2, Kind::Invoke, shown(None)), entry(2, Kind::Ok, shown(Some(members)))]
    }

    #[test]
    fn the_visible_membership_follows_from_the_steps() {
        use Kind::{Invoke, Ok, Unknown};
        use Step::{Add, Promote, Remove};
        /// Membership changes, and the permitted results of a read after them: no member, a learner, a voter.
        type Case<'a> = (&'a [(Step, Kind)], [bool; 3]);
        let votes = [(Add, Invoke), (Add, Ok), (Promote, Invoke), (Promote, Ok)];
        let goes = [&votes[..], &[(Remove, Invoke)]].concat();
        let table: [Case<'_>; 8] = [
            (&[(Add, Invoke)], [true, true, false]),
            (&[(Add, Invoke), (Add, Ok)], [false, true, false]),
            (&[(Add, Invoke), (Add, Unknown)], [true, true, false]),
            (&[(Add, Invoke), (Add, Ok), (Promote, Invoke)], [false, true, true]),
            (&[(Add, Invoke), (Add, Ok), (Remove, Invoke)], [true, true, false]),
            (&votes, [false, false, true]),
            (&goes, [true, true, true]),
            (&[&goes[..], &[(Remove, Ok)]].concat(), [true, false, false]),
        ];
        for (steps, good) in table {
            let steps: Vec<Entry> = steps.iter().map(|(it, kind)| step(*it, *kind)).collect();
            for (seen, good) in [None, Some(false), Some(true)].into_iter().zip(good) {
                let found = check(&[&steps[..], &read(seen)].concat());
                assert_eq!(found.is_empty(), good, "{seen:?} after {steps:?}");
            }
        }
    }

    #[test]
    fn reads_are_checked_against_earlier_steps() {
        let [asked, answered] = read(None);
        let add = [step(Step::Add, Kind::Invoke), step(Step::Add, Kind::Ok)];
        assert_eq!(check(&[&[asked][..], &add, &[answered]].concat()), []);
    }

    #[test]
    fn members_are_unknown_during_a_change() {
        let roster = |changing: bool| {
            json!({ "changing": changing,
                "members": [{ "node": 1, "role": "leader" }, { "node": 2, "role": "voter" }, { "node": 9, "role": "learner" }] })
        };
        assert_eq!(members(&roster(false)), Some(BTreeMap::from([(1, true), (2, true), (9, false)])));
        assert_eq!(members(&roster(true)), None);
        assert_eq!(members(&Value::Null), None);
    }
}
