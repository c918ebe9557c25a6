//! The list of problems on the overview, most urgent first.

use std::collections::BTreeSet;

use maud::{Markup, html};
use mesarch_state::model::Connection;
use mesarch_types::WallMillis;

use super::{
    overview::{Failures, RECENT_MINUTES},
    tasks::failure_reasons,
};
use crate::{
    PageContext, Section, View,
    components::{Tone, status},
    format::{MINUTE_MS, agreeing, count, counted, duration, percent, share, shortened},
    view::{AgentRow, AgentStatus, FrameworkRow},
};

/// Maximum number of problems in the list.
const FINDINGS_MAX: usize = 8;
/// Number of recent failures up to which failures need no attention.
const FAILURES_TOLERATED: usize = 5;

/// A problem that needs attention.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    tone: Tone,
    title: String,
    consequence: String,
    since: Option<WallMillis>,
    url: String,
}

/// Returns the problems of agents and tasks.
pub(super) fn findings(view: &View, failures: &Failures) -> Vec<Finding> {
    let absent =
        [AgentStatus::Unreachable, AgentStatus::Disconnected].map(|status| absent_agents(view, status));
    absent.into_iter().chain([rising_failures(view, failures), failing_agent(view)]).flatten().collect()
}

fn absent_agents(view: &View, status: AgentStatus) -> Option<Finding> {
    let rows: Vec<&AgentRow> = view.agents.iter().filter(|row| row.status == status).collect();
    let (first, name) = (rows.first()?, status.label().to_lowercase());
    let (title, url) = match rows.len() {
        1 => (format!("Agent {} is {name}", first.agent.spec.hostname), view.agent_path(&first.agent.id)),
        agents => (
            format!("{} are {name}{}", counted(agents, "agent"), common_place(&rows)),
            Section::Agents.url(&[("state", &name)]),
        ),
    };
    let consequence = match rows.iter().map(|row| row.tasks).sum() {
        0 => "No task is affected".to_owned(),
        tasks => format!("{} may still run there", counted(tasks, "task")),
    };
    Some(Finding {
        tone: Tone::Bad,
        title,
        consequence,
        since: rows.iter().filter_map(|row| row.since).max(),
        url,
    })
}

/// Names the zone and the racks of agents, if they have one zone and at most two racks.
fn common_place(rows: &[&AgentRow]) -> String {
    let rack = |row: &&AgentRow| {
        row.agent
            .spec
            .attributes
            .iter()
            .find(|it| &*it.name == "rack")
            .map(|it| shortened(&it.value.to_string()))
    };
    let zones: BTreeSet<&str> = rows.iter().map(|row| &*row.zone).collect();
    let zone = zones.first().filter(|zone| zones.len() == 1 && !zone.is_empty()).map(|zone| shortened(zone));
    let racks = rows.iter().map(rack).collect::<Option<BTreeSet<_>>>().filter(|racks| racks.len() <= 2);
    let racks = racks
        .map(|it| format!("{} {}", agreeing(it.len(), "rack", "racks"), Vec::from_iter(it).join(" and ")));
    match Vec::from_iter(zone.into_iter().chain(racks)).join(", ") {
        place if place.is_empty() => place,
        place => format!(", all in {place}"),
    }
}

fn recently(view: &View) -> u64 {
    view.built.0.saturating_sub(RECENT_MINUTES as u64 * MINUTE_MS)
}

fn rising_failures(view: &View, failures: &Failures) -> Option<Finding> {
    let (recent, usual) =
        (failures.per_minute[..RECENT_MINUTES].iter().sum(), failures.usual * RECENT_MINUTES);
    if recent <= FAILURES_TOLERATED.max(3 * usual) {
        return None;
    }
    let failed = || view.tasks.iter().filter(|row| row.failed_since(recently(view)).is_some());
    let ((framework, reason), tasks) = failure_reasons(failed()).into_iter().next()?;
    let framework = &view.frameworks[framework];
    let usually = if failures.is_incomplete { String::new() } else { format!(", usually {}", count(usual)) };
    let part = percent(share(tasks as f64, recent as f64));
    Some(Finding {
        tone: Tone::Bad,
        title: format!("{} failed in {RECENT_MINUTES} minutes{usually}", counted(recent, "task")),
        consequence: format!("{part} are from {}: {}", framework.name.clone(), shortened(&reason)),
        since: failed().filter_map(|row| row.ended()).min(),
        url: Section::Tasks.url(&[("state", "failed"), ("fw", view.short(&framework.framework.id))]),
    })
}

/// Finds an agent with most of the failures of a cluster that has other agents to compare with.
fn failing_agent(view: &View) -> Option<Finding> {
    let worst = view.agents.iter().max_by_key(|row| row.failures)?;
    let all: usize = view.agents.iter().map(|row| row.failures).sum();
    let stands_out =
        view.agents.len() >= 3 && worst.failures > FAILURES_TOLERATED && worst.failures * 4 > all * 3;
    stands_out.then(|| Finding {
        tone: Tone::Warn,
        title: format!("Most failures are on agent {}", worst.agent.spec.hostname),
        consequence: format!(
            "{} of the {} that failed in the last hour",
            count(worst.failures),
            counted(all, "task")
        ),
        since: None,
        url: view.agent_path(&worst.agent.id),
    })
}

impl PageContext {
    /// Returns true if the framework wants offers and gets none, although it holds nothing and has declined nothing.
    pub(super) fn is_starving(&self, row: &FrameworkRow) -> bool {
        let framework = &row.framework;
        let is_idle = row.live_tasks == 0 && framework.offers.is_empty() && !row.has_filters;
        let is_reported =
            || self.masters.starving.binary_search_by(|id| id.as_str().cmp(framework.id.as_str())).is_ok();
        row.removed.is_none() && framework.is_active() && is_idle && is_reported()
    }

    pub(crate) fn has_problem(&self, row: &FrameworkRow) -> bool {
        let is_disconnected = row.removed.is_none() && !row.framework.is_active();
        is_disconnected && !row.framework.is_detached_run() || self.is_starving(row)
    }

    pub(super) fn all_findings(&self) -> Vec<Finding> {
        let masters = self.masters.unhealthy().map(|member| Finding {
            tone: if member.is_voter { Tone::Bad } else { Tone::Warn },
            title: format!("Master {} is not healthy", member.node),
            consequence: match self.masters.failures_tolerated {
                _ if !member.is_voter => "It is a learner, and does not count for the quorum".to_owned(),
                Some(more @ 1..) => format!("{} more can fail", count(more)),
                _ => "If another master fails, the cluster accepts no changes".to_owned(),
            },
            since: member.health_changed_ms.map(WallMillis),
            url: Section::Masters.path().to_owned(),
        });
        let is_silent = self.masters.leader.is_some() && self.masters.failures_tolerated.is_none();
        let leader = is_silent.then(|| Finding {
            tone: Tone::Warn,
            title: "The leader does not answer this master".to_owned(),
            consequence: "Unhealthy masters and frameworks without offers are not shown".to_owned(),
            since: None,
            url: Section::Masters.path().to_owned(),
        });
        let masters = leader.into_iter().chain(masters);
        let frameworks = self.view.frameworks.iter().filter(|row| self.has_problem(row));
        let frameworks = frameworks.map(|row| self.framework_finding(row));
        masters.chain(self.view.overview().findings.iter().cloned()).chain(frameworks).collect()
    }

    fn framework_finding(&self, row: &FrameworkRow) -> Finding {
        let (tone, url) = (Tone::Warn, self.view.framework_path(&row.framework.id));
        let Connection::Disconnected { at, .. } = row.framework.connection else {
            let consequence = "It wants offers and holds no resources; its page has the reason".to_owned();
            return Finding {
                tone,
                title: format!("{} gets no offers", row.name),
                consequence,
                since: None,
                url,
            };
        };
        let (title, since) = (format!("{} is disconnected", row.name), Some(self.view.wall_time(at)));
        Finding { tone, title, consequence: self.failover_consequence(row), since, url }
    }

    /// Says what happens to a disconnected framework.
    pub(super) fn failover_consequence(&self, row: &FrameworkRow) -> String {
        let Connection::Disconnected { at, .. } = row.framework.connection else { return String::new() };
        // Each leader gives a framework its full timeout.
        let start = self.view.wall_time(at.max(self.view.state.term_began()));
        let when =
            match start.0.saturating_add(row.framework.spec.failover_timeout.0).saturating_sub(self.now.0) {
                ..MINUTE_MS => "soon".to_owned(),
                left => format!("in about {}", duration(left.max(2 * MINUTE_MS))),
            };
        match row.live_tasks {
            0 => format!("It will be removed {when} unless it reconnects"),
            tasks => format!("Its {} will be killed {when} unless it reconnects", counted(tasks, "task")),
        }
    }

    pub(super) fn attention_list(&self, findings: &[Finding]) -> Markup {
        html! {
            @if !findings.is_empty() {
                ul.attention #attention {
                    @for finding in findings.iter().take(FINDINGS_MAX) {
                        li {
                            a href=(finding.url) {
                                (status(finding.tone, html! { b { (finding.title) } }))
                                span { (finding.consequence) }
                                @if let Some(since) = finding.since { (self.since(since)) }
                            }
                        }
                    }
                    @if findings.len() > FINDINGS_MAX {
                        li {
                            a href=(Section::Frameworks.url(&[("state", "problems")])) {
                                (status(Tone::Plain, format!("{} more", count(findings.len() - FINDINGS_MAX))))
                            }
                        }
                    }
                }
            }
        }
    }
}
