//! The facts that only the leader knows: the health of the masters, and the allocator's reasons.
//!
//! Each master caches them, so the load on the leader does not grow with the number of open pages.

use std::{
    collections::BTreeSet,
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::HeaderMap;
use mesarch_security::MachineRole;
use mesarch_types::{Epoch, FrameworkId};
use mesarch_web_ui::{Explanation, Masters, Member, Problem, ProblemKind, Route, View, explanation_path};
use serde::de::DeserializeOwned;
use tokio::{
    sync::{Mutex, oneshot},
    time::timeout,
};

use super::{
    UiRequest,
    connection::{Connection, reason},
};
use crate::{
    api::Operator,
    clock::wall_now,
    context::ServerContext,
    leader::{LeaderHandle, LeaderInput},
    leadership::Leadership,
    membership::MembershipReport,
    security::authorization::{check_may_explain, require_admin},
};

/// Time for which a report is used, and for which a failed request for it is not repeated.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum time for which a page waits for the report. It is then shown without the health of the masters.
const REPORT_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of starving frameworks in a report.
const STARVING_MAX: usize = 1000;
/// Maximum time for which a page waits for an explanation.
const EXPLANATION_WAIT: Duration = Duration::from_secs(3);
/// Additional time for which an explanation is used, for each agent. The leader checks every agent for it.
const EXPLANATION_LIFETIME_PER_AGENT: Duration = Duration::from_millis(3);
/// Maximum product of agents and roles for an explanation. The leader's main loop checks each pair.
const EXPLANATION_CHECKS_MAX: usize = 100_000;
/// Maximum number of cached explanations. At this limit, all are dropped.
const EXPLANATIONS_MAX: usize = 256;

/// The locks are held while the leader is asked, so each master has one request of each kind in flight.
#[derive(Debug, Default)]
pub(super) struct ReportCache {
    report: Mutex<Option<(Instant, ReportKey, Arc<Masters>)>>,
    explanations: Mutex<HashMap<ExplanationKey, (Instant, Explanation)>>,
}

/// The term, the leader and the members with their votes, as this master knew them when it asked.
type ReportKey = (u64, Option<u64>, Vec<(u64, bool)>);
/// A framework, with the log positions of its last change and of the last change of quotas or weights.
type ExplanationKey = (FrameworkId, Option<Epoch>, Epoch);

fn unavailable(text: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemKind::Unavailable, text)
}

/// Returns the masters as this master knows them. Only the leader knows their health.
fn local_report(server: &ServerContext) -> Masters {
    let (report, now) = (MembershipReport::of(server), wall_now());
    let has_leader = !matches!(*server.leadership.borrow(), Leadership::Electing { .. });
    let members = report.members.into_iter().map(|member| Member {
        node: member.node,
        raft: member.raft,
        client: member.client,
        is_voter: member.role.votes(),
        is_healthy: member.healthy,
        health_changed_ms: member.healthy_ms.map(|age| now.0.saturating_sub(age)),
        silent_ms: member.silent_ms,
        lag_entries: member.lag_entries,
    });
    Masters {
        term: report.term,
        leader: report.leader.filter(|_| has_leader),
        failures_tolerated: report.failures_tolerated,
        members: members.collect(),
        starving: Vec::new(),
    }
}

async fn report_of_leader(server: &ServerContext, leader: &LeaderHandle) -> Masters {
    let (answer, clients) = oneshot::channel();
    leader.send(LeaderInput::Starving { answer }).await;
    let frameworks: BTreeSet<_> = clients.await.into_iter().flatten().map(|(id, _)| id).collect();
    let starving = frameworks.iter().take(STARVING_MAX).map(ToString::to_string).collect();
    Masters { starving, ..local_report(server) }
}

/// Reads JSON from the leader, with the identity of this master.
async fn fetch<T: DeserializeOwned>(server: &ServerContext, leader: &str, path: &str) -> Result<T, Problem> {
    let request = async {
        Connection::open(server, MachineRole::Master, leader)
            .await?
            .exchange(path, HeaderMap::new(), None)
            .await
    };
    let response =
        request.await.map_err(|error| unavailable(format!("The leader does not answer: {error}")))?;
    if !response.status().is_success() {
        return Err(unavailable(format!("The leader has answered: {}", reason(&response))));
    }
    serde_json::from_slice(response.body())
        .map_err(|error| unavailable(format!("The leader's answer is unreadable: {error}")))
}

impl UiRequest<'_> {
    pub(super) async fn masters(&self) -> Arc<Masters> {
        let server = self.server;
        let mut cached = server.web_ui.reports.report.lock().await;
        let local = local_report(server);
        let members = local.members.iter().map(|member| (member.node, member.is_voter)).collect();
        let key = (local.term, local.leader, members);
        if let Some((.., report)) =
            cached.as_ref().filter(|(at, old, _)| at.elapsed() < REPORT_LIFETIME && *old == key)
        {
            return report.clone();
        }
        let leadership = server.leadership.borrow().clone();
        let ask = async {
            match leadership {
                Leadership::Leading(leader) => Some(report_of_leader(server, &leader).await),
                Leadership::Following { leader, .. } => {
                    fetch(server, &leader, Route::LEADER_REPORT_PATH).await.ok()
                }
                Leadership::Electing { .. } => None,
            }
        };
        let report = Arc::new(timeout(REPORT_WAIT, ask).await.ok().flatten().unwrap_or(local));
        *cached = Some((Instant::now(), key, report.clone()));
        report
    }

    pub(super) async fn report_for_follower(&self) -> Result<Masters, Problem> {
        // The report names frameworks that the ACLs may hide.
        require_admin(&self.context.caller)
            .map_err(|denied| Problem::new(ProblemKind::NotAllowed, denied))?;
        let leader = crate::api::leader(self.server).await.map_err(unavailable)?;
        timeout(REPORT_WAIT, report_of_leader(self.server, &leader)).await.map_err(unavailable)
    }

    /// Explains the offers of the framework that a path names.
    pub(super) async fn explanation(&self, view: &View, id: &str) -> Result<Explanation, Problem> {
        check_may_explain(&self.context.caller).map_err(|_| {
            let text = "The reasons name other roles and their quotas, so only users who may see the whole cluster get them";
            Problem::new(ProblemKind::NotAllowed, text)
        })?;
        let framework = view.present_framework(id).filter(|framework| framework.is_active());
        let framework = framework.ok_or_else(|| unavailable("The framework is not connected"))?;
        if view.agent_count().saturating_mul(framework.spec.roles.len()) > EXPLANATION_CHECKS_MAX {
            let text = "With this many agents and roles, an open page would slow the leader. Use “mesarch allocator explain”";
            return Err(unavailable(text));
        }
        let id = framework.id.clone();
        let lifetime = REPORT_LIFETIME
            + EXPLANATION_LIFETIME_PER_AGENT * view.agent_count().try_into().unwrap_or(u32::MAX);
        let explanation = timeout(EXPLANATION_WAIT, self.cached_explanation(id, lifetime)).await;
        explanation.map_err(|_| unavailable("The leader has not answered in time"))?
    }

    async fn cached_explanation(&self, id: FrameworkId, lifetime: Duration) -> Result<Explanation, Problem> {
        let server = self.server;
        let mut cache = server.web_ui.reports.explanations.lock().await;
        let key = {
            let state = &server.newest().state;
            (id.clone(), state.framework(&id).map(|framework| framework.version), state.policy_version())
        };
        if let Some((_, explanation)) = cache.get(&key).filter(|(at, _)| at.elapsed() < lifetime) {
            return Ok(explanation.clone());
        }
        let leadership = server.leadership.borrow().clone();
        let explanation = match leadership {
            Leadership::Leading(_) => self.explain_as_leader(&id).await?,
            Leadership::Following { leader, .. } => {
                fetch(server, &leader, &explanation_path(id.as_str())).await?
            }
            Leadership::Electing { .. } => return Err(unavailable("No master leads, so nothing is offered")),
        };
        if cache.len() >= EXPLANATIONS_MAX {
            cache.clear();
        }
        cache.insert(key, (Instant::now(), explanation.clone()));
        Ok(explanation)
    }

    pub(super) async fn explain_as_leader(&self, id: &FrameworkId) -> Result<Explanation, Problem> {
        check_may_explain(&self.context.caller)
            .map_err(|denied| Problem::new(ProblemKind::NotAllowed, denied))?;
        let operator = Operator::at_leader(self.server, self.context).await.map_err(unavailable)?;
        let reasons = operator.explain(id.clone(), None).await.map_err(unavailable)?;
        Ok(Explanation::new(&reasons))
    }
}
