//! The masters of a cluster, which can be listed without a leader.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use mesarch_client::MachineRole;
use mesarch_proto::admin::{Member, MemberHealth, StatusReply, StatusRequest, admin_client::AdminClient};
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::commands::admin_request::{Target, ask_master};
use crate::commands::members::members_of_any_master;

/// Maximum time to ask a master for its version.
const MASTER_WITHIN: Duration = Duration::from_secs(3);
/// Difference between two clocks that is reported.
const CLOCK_DIFFERENCE_SECONDS: i64 = 5;

/// A member of the cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Master {
    pub(crate) node: u64,
    pub(crate) address: String,
    pub(crate) role: &'static str,
    /// The leader's assessment; `None` without a leader.
    pub(crate) healthy: Option<bool>,
    /// The response to `/version`.
    pub(crate) version: Value,
    pub(crate) security: Option<String>,
    /// Reason why the master cannot join.
    pub(crate) obstacle: Option<String>,
    /// Node id of another master that answers at the address.
    pub(crate) successor: Option<u64>,
    pub(crate) clock_ahead_seconds: Option<i64>,
}

/// All members.
#[derive(Debug, Serialize)]
pub(crate) struct Masters {
    pub(crate) members: Vec<Master>,
    /// Number of voters that may still fail; `None` without a leader.
    pub(crate) failures_tolerated: Option<u32>,
}

impl Masters {
    /// Fails only if no master answers.
    pub(crate) async fn fetch(target: &Target) -> Result<Self> {
        let (reply, access) = (members_of_any_master(target).await?, target.masters()?.access);
        let members = reply.members.iter().filter_map(|it| Some((it, it.member.as_ref()?)));
        let members = members.map(async |(health, member)| {
            let status = async |mut client: AdminClient<_>| client.status(StatusRequest {}).await;
            mesarch_client::resolve_ahead(&[&member.client]).await;
            let (version, status) = tokio::join!(
                timeout(MASTER_WITHIN, access.get(MachineRole::Master, &member.client, "/version")),
                ask_master(&access, &member.client, status)
            );
            let version = version.ok().and_then(Result::ok);
            let successor = status.as_ref().map(|status| status.node).filter(|node| *node != member.node);
            let StatusReply { obstacle, wall_ms, security, .. } = status.unwrap_or_default();
            Master {
                node: member.node,
                address: member.client.clone(),
                role: if obstacle.is_empty() {
                    role(reply.leader, health, member, version.is_some() && successor.is_none())
                } else {
                    "refused"
                },
                healthy: health.healthy,
                version: version
                    .and_then(|reply| serde_json::from_slice(&reply.body).ok())
                    .unwrap_or_default(),
                security: (!security.is_empty()).then_some(security),
                obstacle: (!obstacle.is_empty()).then_some(obstacle),
                successor,
                clock_ahead_seconds: (wall_ms > 0).then(|| seconds_ahead(wall_ms)),
            }
        });
        Ok(Self {
            members: futures::future::join_all(members).await,
            failures_tolerated: reply.failures_tolerated,
        })
    }

    pub(crate) fn leader(&self) -> Option<&Master> {
        self.members.iter().find(|master| master.role == "leader")
    }

    /// Problems that the roles do not show.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let security =
            self.members.iter().find_map(|master| crate::security_flags::warning(master.security.as_ref()?));
        self.members.iter().flat_map(Master::warnings).chain(security.map(str::to_owned)).collect()
    }

    /// Describes the masters that do not work, and a missing leader.
    pub(crate) fn problems(&self) -> Vec<String> {
        let no_leader = self.leader().is_none().then(|| {
            "no leader: tasks keep running, but nothing can start or change until a majority of the masters works".to_owned()
        });
        let hanging = self.leader().filter(|leader| leader.healthy == Some(false)).map(|leader| {
            format!("the disk of the leader {} hangs: stop this master, and no other", leader.address)
        });
        let sick = self.members.iter().filter(|master| matches!(master.role, "unreachable" | "catching up"));
        no_leader
            .into_iter()
            .chain(hanging)
            .chain(sick.map(|master| format!("master {} is {}", master.address, master.role)))
            .collect()
    }
}

impl Master {
    fn warnings(&self) -> Vec<String> {
        let address = &self.address;
        let obstacle = self.obstacle.as_ref().map(|obstacle| format!("{address} cannot join: {obstacle}"));
        let ahead = self.clock_ahead_seconds.unwrap_or(0);
        let direction = if ahead > 0 { "ahead of" } else { "behind" };
        let clock = (ahead.abs() >= CLOCK_DIFFERENCE_SECONDS).then(|| {
            format!("the clock of {address} is {} s {direction} the one of this machine", ahead.abs())
        });
        let successor = self.successor.map(|new| {
            format!("master {new} runs at {address} instead of master {}; see \"When a master's machine is lost\" in the runbook", self.node)
        });
        obstacle.into_iter().chain(successor).chain(clock).collect()
    }
}

/// Returns the difference between another machine's clock and the own one in seconds.
fn seconds_ahead(wall_ms: u64) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    (wall_ms / 1000).cast_signed() - now.cast_signed()
}

/// Describes a master. `leader` is the leader's number, or 0. Only a master that the leader knows to be up to date is
/// called a follower, so that a rolling restart can wait for it.
fn role(leader: u64, health: &MemberHealth, member: &Member, answers: bool) -> &'static str {
    match health.healthy {
        _ if !answers => "unreachable",
        _ if leader == 0 => "no leader",
        _ if leader == member.node => "leader",
        Some(false) => "catching up",
        None => "unknown",
        _ if !member.voter => "learner",
        _ => "follower",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacles_and_wrong_clocks_are_named() {
        let master =
            Master { address: "m2:5050".to_owned(), clock_ahead_seconds: Some(2), ..Master::default() };
        assert!(master.warnings().is_empty());
        let master =
            Master { obstacle: Some("another disk".to_owned()), clock_ahead_seconds: Some(-3600), ..master };
        let expect = [
            "m2:5050 cannot join: another disk",
            "the clock of m2:5050 is 3600 s behind the one of this machine",
        ];
        assert_eq!(master.warnings(), expect);
    }

    #[test]
    fn an_unhealthy_leader_is_a_problem() {
        let problems = |healthy| {
            let leader = Master { role: "leader", healthy: Some(healthy), ..Master::default() };
            Masters { members: vec![leader], failures_tolerated: Some(0) }.problems()
        };
        assert!(problems(true).is_empty());
        assert!(problems(false)[0].contains("hangs"));
    }

    #[test]
    fn only_masters_that_are_up_to_date_are_followers() {
        let role = |node, healthy, voter, leader, answers| {
            let member = Member { node, voter, ..Member::default() };
            role(leader, &MemberHealth { healthy, ..MemberHealth::default() }, &member, answers)
        };
        assert_eq!(role(1, Some(true), true, 1, true), "leader");
        assert_eq!(role(2, Some(true), true, 1, true), "follower");
        assert_eq!(role(2, Some(false), true, 1, true), "catching up");
        assert_eq!(role(2, None, true, 1, true), "unknown", "only the leader knows");
        assert_eq!(role(2, Some(true), true, 1, false), "unreachable");
        assert_eq!(role(4, Some(true), false, 1, true), "learner");
        assert_eq!(role(2, None, true, 0, true), "no leader");
    }
}
