//! The answer to "Why does this framework get no offers?".

use std::collections::BTreeMap;

use maud::{Html, html};
use mesarch_allocator::{Reason, Why};
use mesarch_types::Role;
use serde::{Deserialize, Serialize};

use crate::{
    ActionKind, PageContext, Problem,
    components::{headings, table},
    format::{count, counted, shortened},
    view::FrameworkRow,
};

/// Maximum number of reasons in an explanation. Those that apply to the fewest remaining agents are kept.
const REASONS_MAX: usize = 50;

/// The allocator's reasons, in the order in which they exclude agents.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub struct Explanation {
    reasons: Vec<Exclusion>,
}

/// One reason, with the agents to which it applies.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
struct Exclusion {
    /// The framework's role; `None` for all roles.
    role: Option<String>,
    title: String,
    advice: String,
    effect: Effect,
    /// Number of agents; zero if the reason does not depend on agents.
    agents: u32,
    /// Id of one of the agents.
    example: Option<String>,
    /// Id of the framework that holds the offers. Not every visitor may see it.
    holder: Option<String>,
}

/// The effect of a reason, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Effect {
    /// The agents are not offered because of the role's quota.
    BlocksByLimit,
    /// The agents are not offered.
    Blocks,
    /// The framework has declined the agents, or gets them soon.
    Harmless,
    /// The framework wants no offers for the role.
    Suppressed,
}

/// Returns the position of a reason among the allocator's checks, its effect, its title and the advice.
fn describe(reason: &Reason) -> (u8, Effect, &'static str, String) {
    use Effect::{Blocks, BlocksByLimit, Harmless};
    let fixed = |order, effect, title, advice: &str| (order, effect, title, advice.to_owned());
    match reason {
        Reason::FrameworkUnknown | Reason::FrameworkInactive => {
            fixed(0, Blocks, "The framework is not connected", "")
        }
        Reason::NoRole => {
            fixed(0, Blocks, "The framework has no role", "Give it a role in its configuration.")
        }
        Reason::NoAgents | Reason::AgentUnknown => {
            fixed(0, Blocks, "The cluster has no agents", "Start an agent.")
        }
        Reason::NoAgentLargeEnough { needed, largest } => {
            let advice = format!(
                "It needs {} on one agent, and the largest has {}.",
                shortened(needed),
                shortened(largest)
            );
            (0, Blocks, "No agent is large enough", advice)
        }
        Reason::AgentInactive => {
            fixed(1, Blocks, "Agents are out of service", "The list of agents shows their states.")
        }
        Reason::NotWhitelisted => fixed(
            2,
            Blocks,
            "Agents are not on the whitelist",
            "The command “mesarch whitelist” changes the list.",
        ),
        Reason::JustArrived => fixed(2, Blocks, "Agents have new room", "Waiting services get it first."),
        Reason::NothingFree | Reason::Holds { .. } => {
            fixed(3, Blocks, "All resources are in use or offered", "Add agents, or wait until tasks end.")
        }
        Reason::OfferedToOther { .. } => fixed(
            2,
            Blocks,
            "Another framework has not answered its offers",
            "Its offers are rescinded when their timeout ends.",
        ),
        Reason::Hoards => fixed(
            0,
            Blocks,
            "The framework has not answered its offers",
            "Other frameworks come first until it answers one. Check its scheduler.",
        ),
        Reason::Suppressed => fixed(
            4,
            Effect::Suppressed,
            "The framework has suppressed its offers",
            "It gets offers again when it asks for them.",
        ),
        Reason::NeedsGpuCapability => fixed(
            5,
            Blocks,
            "Agents have GPUs",
            "Only frameworks with the capability GPU_RESOURCES get them.",
        ),
        Reason::OtherRegion => fixed(
            6,
            Blocks,
            "Agents are in another region",
            "Only frameworks with the capability REGION_AWARE get them.",
        ),
        Reason::AgentTooOld => {
            fixed(7, Blocks, "Agents lack a capability for its roles", "Upgrade the agents.")
        }
        Reason::Constraint => fixed(
            8,
            Blocks,
            "Its offer constraints exclude agents",
            "Change the constraints in the framework.",
        ),
        Reason::UnusablePattern { pattern } => (
            9,
            Blocks,
            "An offer constraint cannot be compiled",
            format!("Change the pattern {}.", shortened(pattern)),
        ),
        Reason::NothingForRole => fixed(
            10,
            Blocks,
            "The free resources are not for this role",
            "They are reserved for other roles, or need a capability that the framework lacks.",
        ),
        Reason::TooSmall => fixed(
            11,
            Blocks,
            "The free resources are too small",
            "They are below the minimum size of an offer. Add agents, or wait until tasks end.",
        ),
        Reason::OverLimit => fixed(
            12,
            BlocksByLimit,
            "The role is at its quota limit",
            "It gets offers again when its tasks end or the limit is raised.",
        ),
        Reason::Headroom => fixed(
            13,
            Blocks,
            "The free resources are kept for guarantees",
            "Other roles are below their quota guarantees. Add agents, or lower these guarantees.",
        ),
        Reason::Refused { .. } | Reason::JustDeclined { .. } => fixed(
            14,
            Harmless,
            "The framework has declined the resources",
            "They are offered again when its filter ends.",
        ),
        Reason::Behind { .. } => fixed(
            15,
            Blocks,
            "Other frameworks come first",
            "They have a smaller share or a higher priority.",
        ),
        Reason::AwaitsGang => fixed(
            30,
            Blocks,
            "Only a part of the gang fits",
            "It gets offers when all its tasks have room and quota.",
        ),
        Reason::Gathering => fixed(
            30,
            Blocks,
            "Room is held for the framework",
            "It gets an offer when enough tasks have ended.",
        ),
        Reason::HeldForOther { .. } => fixed(
            31,
            Blocks,
            "The free resources are held for another framework",
            "That framework waits until enough room for its task is free.",
        ),
        Reason::WaitsForTick { .. } | Reason::Paced { .. } | Reason::SparesBorrowers | Reason::InTurn => {
            fixed(16, Harmless, "The framework gets the next offer", "")
        }
    }
}

impl Explanation {
    /// Merges the reasons that differ only in details, such as times.
    pub fn new(reasons: &[Why]) -> Self {
        let mut merged = BTreeMap::new();
        for why in reasons.iter().filter(|why| !matches!(why.reason, Reason::Holds { .. })) {
            let (order, effect, title, advice) = describe(&why.reason);
            let role = why.role.as_ref().map(Role::to_string);
            let example = why.agent.as_ref().map(ToString::to_string);
            let holder = match &why.reason {
                Reason::OfferedToOther { framework } => Some(framework.clone()),
                _ => None,
            };
            let new = Exclusion { role, title: title.to_owned(), advice, effect, agents: 0, example, holder };
            merged.entry((order, &why.role)).or_insert(new).agents += why.agents;
        }

        let surplus = merged.len().saturating_sub(REASONS_MAX);
        Self { reasons: merged.into_values().skip(surplus).collect() }
    }

    /// Names the other frameworks that are visible in this view.
    #[must_use]
    pub fn with_names(mut self, view: &crate::View) -> Self {
        for reason in &mut self.reasons {
            if let Some(holder) = reason.holder.take().and_then(|id| view.present_framework(&id)) {
                reason.advice = format!("It is {}. {}", shortened(&holder.spec.name), reason.advice);
            }
        }
        self
    }

    /// Returns the reason that matters most. For each role, this is the suppression or the quota limit, or
    /// else the last reason, which applies to the agents that all other checks have left. A role that is
    /// blocked comes before the others.
    fn main_reason(&self) -> Option<&Exclusion> {
        let mut by_role = BTreeMap::new();
        for reason in &self.reasons {
            let known = by_role.entry(&reason.role).or_insert(reason);
            if !matches!(known.effect, Effect::Suppressed | Effect::BlocksByLimit) {
                *known = reason;
            }
        }
        // Reasons for all roles exclude agents before the reasons of a role do.
        by_role.into_values().min_by_key(|reason| (reason.role.is_none(), reason.effect))
    }
}

impl PageContext {
    pub(super) fn explanation_section(
        &self,
        row: &FrameworkRow,
        explanation: &Result<Explanation, Problem>,
    ) -> Html {
        let has_offers = !row.framework.offers.is_empty();
        html! {
            section #why {
                header {
                    h2 { (if has_offers { "Why it gets no further offers" } else { "Why it gets no offers" }) }
                    span.soft { "The answer of the allocator" }
                }
                @match explanation {
                    Ok(explanation) => { (self.verdict(row, explanation)) (self.reason_table(row, explanation)) }
                    Err(problem) => div.empty { p { (problem.text) "." } },
                }
            }
        }
    }

    fn verdict(&self, row: &FrameworkRow, explanation: &Explanation) -> Html {
        let Some(main) = explanation.main_reason() else { return html! {} };
        let limited =
            if main.effect == Effect::BlocksByLimit { main.role.as_deref().map(Role::from) } else { None };
        let named_role = if row.framework.spec.roles.len() > 1 { main.role.as_ref() } else { None };
        let quota = limited.and_then(|role| self.view.state.quota(&role.top_level().into()));
        let offers = row.framework.offers.len();

        html! {
            div.verdict.calm[main.effect >= Effect::Harmless || offers > 0] {
                p {
                    @if offers > 0 { "It has " (counted(offers, "open offer")) ". " }
                    @if let Some(quota) = quota {
                        b { "Role " (quota.role().as_str()) " is at its limit of " (shortened(&quota.limits().to_string())) "." }
                    } @else {
                        @if let Some(role) = named_role { "Role " (role) ": " }
                        b { (main.title) "." }
                    }
                    " " (main.advice)
                }
                @if let Some(quota) = quota {
                    (self.button(&ActionKind::SetQuota.on(quota.role().as_str()), "Change the limit", "primary"))
                }
            }
        }
    }

    fn reason_table(&self, row: &FrameworkRow, explanation: &Explanation) -> Html {
        let reasons = || explanation.reasons.iter();
        let all: u64 = reasons().map(|reason| u64::from(reason.agents)).sum();
        if reasons().len() < 2 {
            return html! {};
        }

        // With several roles, an agent has one reason for each.
        let has_one_role = row.framework.spec.roles.len() == 1;
        let remaining = reasons().scan(all, |left, reason| {
            *left -= u64::from(reason.agents);
            Some(*left)
        });

        let columns = html! {
            (headings(&[("Reason", ""), ("", "p2"), ("For example", "p2"), ("Agents", "n")]))
            (headings(&[if has_one_role { ("Remaining", "n") } else { ("Role", "") }]))
        };
        let rows = html! {
            @if has_one_role { tr { td { "All agents" } td.p2 {} td.p2 {} td {} td.n.strong { (count(all)) } } }
            @for (reason, left) in reasons().zip(remaining) {
                tr {
                    td { (reason.title) }
                    td.p2.soft { (reason.advice) }
                    td.p2 { @if let Some(agent) = &reason.example { (self.agent_link(&agent.as_str().into())) } }
                    td.n { @if reason.agents > 0 { (count(reason.agents)) } }
                    @if has_one_role { td.n.strong { (count(left)) } } @else { td { (reason.role.as_deref().unwrap_or("all")) } }
                }
            }
        };
        table("", columns, rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_merged_and_ordered_like_the_checks() {
        let why = |agents, reason| Why { role: Some("web".into()), agent: None, agents, reason };
        let reasons = [
            why(1, Reason::Refused { until_ms: 1 }),
            why(2, Reason::Refused { until_ms: 2 }),
            why(4, Reason::Holds { resources: "cpus:1".into() }),
            why(8, Reason::Constraint),
        ];
        let merged = Explanation::new(&reasons).reasons.into_iter().map(|it| (it.agents, it.effect));
        assert_eq!(merged.collect::<Vec<_>>(), [(8, Effect::Blocks), (3, Effect::Harmless)]);
    }

    #[test]
    fn a_blocked_role_matters_more_than_a_suppressed_one() {
        let why = |role: &str, reason| Why { role: Some(role.into()), agent: None, agents: 1, reason };
        let inactive = Why { role: None, ..why("", Reason::AgentInactive) };
        let reasons = [inactive, why("busy", Reason::Constraint), why("idle", Reason::Suppressed)];
        let explanation = Explanation::new(&reasons);
        assert_eq!(explanation.main_reason().and_then(|it| it.role.as_deref()), Some("busy"));
    }
}
