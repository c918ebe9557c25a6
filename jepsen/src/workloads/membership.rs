//! The workload `membership`: masters join and leave all the time. Faults do not hit these masters.
//!
//! A removed master must end by itself. The exception is a master that no other member had reached before its
//! removal, because it still waits to be added.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context;
use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{Cluster, Host, SpareMaster, Spares};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::{
    checkers::disk_audit,
    cluster::{
        admin::Admin,
        client::{self, Answer},
    },
    history::{Event, Kind, Recorder, Step},
    workloads::Load,
};

/// The membership changes that each operator applies to its masters, one master after the other. Only one
/// operator makes its masters vote, so that the other masters keep a majority through every fault. With
/// security, every new master makes itself a voter, so only the first operator runs.
const STEP_SEQUENCES: [&[Step]; 2] = [&[Step::Add, Step::Promote, Step::Remove], &[Step::Add, Step::Remove]];
/// Maximum number of additional masters at the same time.
pub(crate) const SPARES: usize = STEP_SEQUENCES.len();
/// Distance between the node ids of the operators' masters. The first operator starts at this id.
const ID_STRIDE: usize = 1000;
/// Time that `mesarch members add` gives a new master to catch up.
const CATCH_UP: &str = "--timeout=10s";
/// Maximum time for a membership change. A change that takes longer counts as stuck.
const STEP_WITHIN: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(300);
/// Interval between reads of the member list.
const READ_EVERY: Duration = Duration::from_millis(50);

/// Starts operators that add, promote and remove masters, and one reader of the member list for each master
/// of the cluster.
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
    let mut spares = Vec::new();
    for (number, steps) in (1..=operators).zip(STEP_SEQUENCES) {
        spares.push((number, steps, cluster.spares(number * ID_STRIDE, hosts.get(number - 1).cloned())?));
    }

    let masters = cluster.addresses();
    Ok(Load::new(|stopped| {
        let operators = spares.into_iter().map(|(number, steps, spares)| {
            let operator = Operator {
                program: cluster.program().to_owned(),
                admin: admin.clone(),
                recorder: recorder.of_process(number as u32),
                begun: begun.clone(),
            };
            tokio::spawn(operator.operate(spares, steps, stopped.clone()))
        });
        let readers = masters.iter().cloned().zip(1 + SPARES as u32..).map(|(master, number)| {
            tokio::spawn(read_loop(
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
        steps: &'static [Step],
        stopped: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        while !*stopped.borrow() {
            let Some(flags) = self.begin_join(spares.next_id() as u64).await else { return Ok(()) };
            let mut spare = spares.start(&flags)?;

            // A master with a token adds itself.
            let remaining = if flags.is_empty() { steps } else { &steps[1..] };
            for step in remaining {
                if *step == Step::Remove && self.admin.is_secure() {
                    self.return_votes().await?;
                }
                if !self.apply_step(*step, &spare).await? {
                    return Ok(());
                }
                sleep(PAUSE).await;
            }

            // The removed master must end by itself, unless it never learned that it was a member.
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
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Returns the flags of a new master; `None` if the cluster issues no token. With a token, the first two
    /// changes begin when the master starts.
    async fn begin_join(&self, node: u64) -> Option<Vec<String>> {
        let flags = match self.admin.join_flags("master").await {
            Ok(flags) => flags,
            Err(error) => {
                self.recorder.record(Kind::Info, Event::Stuck { what: format!("{error:#}") });
                return None;
            }
        };

        if !flags.is_empty() {
            for step in [Step::Add, Step::Promote] {
                self.recorder.record(Kind::Invoke, Event::Member { node, step });
                self.recorder.record(Kind::Unknown, Event::Member { node, step });
            }
        }
        Some(flags)
    }

    /// Promotes the cluster's own masters again. A master that joins takes the vote of one that is down.
    async fn return_votes(&self) -> anyhow::Result<()> {
        let list = self.admin.repeat("the members", &["members", "list", "-o", "json"]).await?;
        let members = members(&serde_json::from_str(&list)?).context("the member list is invalid")?;
        for (node, is_voter) in members {
            if !is_voter && node < ID_STRIDE as u64 {
                self.admin.repeat("a promotion", &["members", "promote", &node.to_string()]).await?;
            }
        }
        Ok(())
    }

    /// Repeats a membership change until it succeeds or is pointless. Returns false after [`STEP_WITHIN`].
    async fn apply_step(&self, step: Step, spare: &SpareMaster) -> anyhow::Result<bool> {
        let node = spare.number as u64;
        let number = node.to_string();
        let words = match step {
            Step::Add => vec!["add", &spare.member, CATCH_UP],
            Step::Promote => vec!["promote", &number],
            Step::Remove => vec!["remove", &number],
        };

        let began = Instant::now();
        let event = Event::Member { node, step };
        let mut stderr = String::new();
        while began.elapsed() < STEP_WITHIN {
            self.recorder.record(Kind::Invoke, event.clone());
            self.begun.notify_waiters();
            let mut command = self.admin.command(&[&["members"], &words[..]].concat());
            let ended = command.output().await.context("cannot run the program")?;
            stderr = String::from_utf8_lossy(&ended.stderr).into_owned();

            if ended.status.success() {
                self.recorder.record(Kind::Ok, event);
                return Ok(true);
            }
            self.recorder.record(Kind::Unknown, event.clone());

            // Tokens also expire by the time of day, so a leader whose clock is ahead refuses a new one.
            if step == Step::Promote && spare.node.log().contains("the join token has expired") {
                return Ok(true);
            }
            sleep(PAUSE).await;
        }

        let what = format!("mesarch members {} never succeeded: {}", words.join(" "), stderr.trim());
        self.recorder.record(Kind::Info, Event::Stuck { what });
        Ok(false)
    }
}

async fn read_loop(
    access: Access,
    master: String,
    recorder: Recorder,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    while !*stopped.borrow() {
        recorder.record(Kind::Invoke, Event::MemberList { members: None });
        let members = read(&access, &master).await;
        let kind = if members.is_some() { Kind::Ok } else { Kind::Fail };
        recorder.record(kind, Event::MemberList { members });
        sleep(READ_EVERY).await;
    }
    Ok(())
}

/// Reads the members and returns true for each voter. The request goes to a leader that has just confirmed
/// its leadership, so that the answer includes everything committed before.
async fn read(access: &Access, master: &str) -> Option<BTreeMap<u64, bool>> {
    let question = json!({ "type": "GET_WEIGHTS" });
    let Answer::Done(leader) = client::post(access, master, "", &question).await else {
        return None;
    };

    let reply = access.get(MachineRole::Master, &leader.by, "/v1/members").await.ok()?;
    members(&serde_json::from_slice(&reply.body).ok()?)
}

/// Parses the member list.
fn members(member_list: &Value) -> Option<BTreeMap<u64, bool>> {
    let parse = |member: &Value| Some((member["node"].as_u64()?, member["role"] != "learner"));
    member_list["members"].as_array()?.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_except_learners_vote() {
        let member_list = json!({ "members": [
            { "node": 1, "role": "leader" }, { "node": 2, "role": "voter" }, { "node": 9, "role": "learner" }
        ] });
        assert_eq!(members(&member_list), Some(BTreeMap::from([(1, true), (2, true), (9, false)])));
        assert_eq!(members(&Value::Null), None);
    }
}
