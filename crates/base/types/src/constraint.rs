//! Offer constraints: conditions on the agents that a framework wants to be offered in a role.
//!
//! The API checks and limits constraints. Constraints store patterns as text. A [`PatternCache`] compiles the
//! patterns when they are compared with agents.

mod cache;
mod re2;

use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{
    AttributeValue,
    cbor::{self, cbor_lists},
    view::AgentView,
};

pub use cache::{COMPILED_BYTES_MAX, PatternCache};
pub use re2::{BoundedRegex, CompiledPattern, PATTERN_BYTES_MAX, PATTERN_STEPS_MAX, PatternError};

/// Maximum number of constraints of one framework in one role, over all groups.
pub const CONSTRAINTS_PER_ROLE_MAX: usize = 1000;

/// Property of the agent that a constraint checks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub enum Selector {
    /// The first attribute with this name.
    #[n(0)]
    Attribute(#[cbor(n(0), with = "cbor")] Arc<str>),
    /// The host name of the agent.
    #[n(1)]
    Hostname,
    /// The region of the agent. Missing if the agent has none.
    #[n(2)]
    Region,
    /// The zone of the agent. Missing if the agent has none.
    #[n(3)]
    Zone,
}

/// Condition on the selected property.
///
/// Text conditions apply only to text: an attribute that is a number or a range satisfies all of them. A
/// missing property satisfies `NotExists` and the other negated conditions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub enum Predicate {
    /// The property exists.
    #[n(0)]
    Exists,
    /// The property does not exist.
    #[n(1)]
    NotExists,
    /// The property equals this text.
    #[n(2)]
    TextEquals(#[cbor(n(0), with = "cbor")] Arc<str>),
    /// The property differs from this text.
    #[n(3)]
    TextNotEquals(#[cbor(n(0), with = "cbor")] Arc<str>),
    /// The pattern matches the whole property.
    #[n(4)]
    TextMatches(#[n(0)] BoundedRegex),
    /// The pattern does not match the whole property.
    #[n(5)]
    TextNotMatches(#[n(0)] BoundedRegex),
}

/// A single condition on agents.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Constraint {
    /// Property to check.
    #[n(0)]
    pub selector: Selector,
    /// Condition on the property.
    #[n(1)]
    pub predicate: Predicate,
}

/// Reason why a list of constraint groups is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the positions and bounds that the text names")]
pub enum ConstraintsError {
    /// There is no group. No agent could satisfy the constraints.
    #[error("groups: must not be empty")]
    NoGroup,
    /// A group has no constraints.
    #[error("groups[{group}]: must not be empty")]
    EmptyGroup { group: usize },
    /// There are more than [`CONSTRAINTS_PER_ROLE_MAX`] constraints.
    #[error("groups: {count} constraints exceed the limit of {CONSTRAINTS_PER_ROLE_MAX}")]
    TooMany { count: usize },
}

/// The constraints of a framework in one role. An agent must satisfy all constraints of at least one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Constraints(Arc<[Box<[Constraint]>]>);

impl Constraints {
    /// Creates constraints from groups. There must be at least one group, no empty group, and at most
    /// [`CONSTRAINTS_PER_ROLE_MAX`] constraints in total.
    pub fn new(groups: Vec<Vec<Constraint>>) -> Result<Self, ConstraintsError> {
        if groups.is_empty() {
            return Err(ConstraintsError::NoGroup);
        }
        if let Some(group) = groups.iter().position(Vec::is_empty) {
            return Err(ConstraintsError::EmptyGroup { group });
        }
        let count = groups.iter().map(Vec::len).sum();
        if count > CONSTRAINTS_PER_ROLE_MAX {
            return Err(ConstraintsError::TooMany { count });
        }
        Ok(Self::stored(groups))
    }

    /// Creates constraints without checking them. Constraints in the log and in snapshots are not checked
    /// either. Without a group they accept no agent.
    pub fn stored(groups: Vec<Vec<Constraint>>) -> Self {
        Self(groups.into_iter().map(Vec::into_boxed_slice).collect())
    }

    /// The groups in their original order.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &[Constraint]> {
        self.0.iter().map(|group| &**group)
    }

    /// Returns true if the agent satisfies the constraints and may be offered.
    pub fn admit(&self, agent: &AgentView, patterns: &mut PatternCache) -> bool {
        self.0.iter().any(|group| group.iter().all(|constraint| constraint.holds(agent, patterns)))
    }

    /// The first pattern that this version cannot compile. No agent satisfies its constraint.
    pub fn unusable_pattern(&self, patterns: &mut PatternCache) -> Option<&BoundedRegex> {
        let mut all = self.0.iter().flatten().filter_map(|constraint| constraint.predicate.pattern());
        all.find(|pattern| patterns.get(pattern).is_none())
    }
}

cbor_lists! {
    Constraints: |all| all.groups(), |groups| Some(Self::stored(groups));
}

/// Result of selecting a property.
enum Found<'a> {
    Nothing,
    Text(&'a str),
    NoText,
}

impl Found<'_> {
    /// Evaluates a text condition.
    fn is(&self, test: impl FnOnce(&str) -> bool) -> bool {
        match self {
            Found::Nothing => false,
            Found::Text(text) => test(text),
            Found::NoText => true,
        }
    }

    /// Evaluates a negated text condition.
    fn is_not(&self, test: impl FnOnce(&str) -> bool) -> bool {
        match self {
            Found::Text(text) => !test(text),
            Found::Nothing | Found::NoText => true,
        }
    }
}

impl Predicate {
    fn pattern(&self) -> Option<&BoundedRegex> {
        match self {
            Self::TextMatches(pattern) | Self::TextNotMatches(pattern) => Some(pattern),
            Self::Exists | Self::NotExists | Self::TextEquals(_) | Self::TextNotEquals(_) => None,
        }
    }
}

impl Selector {
    fn find<'a>(&self, agent: &'a AgentView) -> Found<'a> {
        let text = |text: Option<&'a Arc<str>>| text.map_or(Found::Nothing, |text| Found::Text(text));
        match self {
            Self::Hostname => Found::Text(&agent.hostname),
            Self::Region => text(agent.region.as_ref()),
            Self::Zone => text(agent.zone.as_ref()),
            Self::Attribute(name) => {
                match agent.attributes.iter().find(|attribute| attribute.name == *name) {
                    None => Found::Nothing,
                    Some(first) => match &first.value {
                        AttributeValue::Text(text) => Found::Text(text),
                        AttributeValue::Scalar(_) | AttributeValue::Ranges(_) => Found::NoText,
                    },
                }
            }
        }
    }
}

impl Constraint {
    /// Returns true if the agent satisfies the constraint. If this version cannot compile the pattern, no
    /// agent does. That can happen if another version accepted the constraint.
    pub fn holds(&self, agent: &AgentView, patterns: &mut PatternCache) -> bool {
        let found = self.selector.find(agent);
        match &self.predicate {
            Predicate::Exists => !matches!(found, Found::Nothing),
            Predicate::NotExists => matches!(found, Found::Nothing),
            Predicate::TextEquals(text) => found.is(|found| **text == *found),
            Predicate::TextNotEquals(text) => found.is_not(|found| **text == *found),
            Predicate::TextMatches(pattern) => {
                patterns.get(pattern).is_some_and(|pattern| found.is(|text| pattern.matches(text)))
            }
            Predicate::TextNotMatches(pattern) => {
                patterns.get(pattern).is_some_and(|pattern| found.is_not(|text| pattern.matches(text)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AgentCapabilities, AgentId, Resources, parse_attributes};

    fn agent(attributes: &str, region: Option<&str>) -> AgentView {
        AgentView {
            id: AgentId::from("n1"),
            hostname: "host-1".into(),
            attributes: parse_attributes(attributes).expect("good").into(),
            total: Resources::default(),
            capabilities: AgentCapabilities::all(),
            active: true,
            region: region.map(Arc::from),
            zone: None,
            unavailability: None,
            version: 1,
        }
    }

    #[test]
    fn predicates_handle_missing_text_and_numeric_values() {
        let pattern = |text| BoundedRegex::new(text).expect("good");
        let drive = Selector::Attribute("drive".into());
        let table = [
            (Predicate::Exists, [false, true, true, true]),
            (Predicate::NotExists, [true, false, false, false]),
            (Predicate::TextEquals("ssd".into()), [false, true, false, true]),
            (Predicate::TextNotEquals("ssd".into()), [true, false, true, true]),
            (Predicate::TextMatches(pattern("[s]+d")), [false, true, false, true]),
            (Predicate::TextNotMatches(pattern("[s]+d")), [true, false, true, true]),
        ];
        let agents =
            ["rack:r1", "drive:ssd;drive:hdd", "drive:hdd", "drive:17"].map(|text| agent(text, None));
        let mut patterns = PatternCache::default();
        for (predicate, expect) in table {
            let constraint = Constraint { selector: drive.clone(), predicate };
            assert_eq!(
                agents.each_ref().map(|agent| constraint.holds(agent, &mut patterns)),
                expect,
                "{constraint:?}"
            );
        }
    }

    #[test]
    fn a_stored_pattern_that_does_not_compile_matches_no_agent() {
        let bad = BoundedRegex::stored("(?=future)");
        let rack = Selector::Attribute("rack".into());
        let mut patterns = PatternCache::default();
        for predicate in [Predicate::TextMatches(bad.clone()), Predicate::TextNotMatches(bad.clone())] {
            let of = |predicate| Constraint { selector: rack.clone(), predicate };
            let only = Constraints::stored(vec![vec![of(predicate.clone())]]);
            for attributes in ["", "rack:r1", "rack:1"] {
                assert!(!only.admit(&agent(attributes, None), &mut patterns), "{attributes}");
            }
            assert_eq!(only.unusable_pattern(&mut patterns), Some(&bad));
            let either = Constraints::stored(vec![vec![of(predicate)], vec![of(Predicate::Exists)]]);
            assert!(either.admit(&agent("rack:r1", None), &mut patterns), "by the other group");
        }
    }

    #[test]
    fn host_region_and_zone_can_be_selected() {
        let here = agent("", Some("eu"));
        let table = [
            (Selector::Hostname, Predicate::TextEquals("host-1".into()), true),
            (Selector::Region, Predicate::TextEquals("eu".into()), true),
            (Selector::Region, Predicate::TextEquals("us".into()), false),
            (Selector::Zone, Predicate::Exists, false),
        ];
        for (selector, predicate, expect) in table {
            let constraint = Constraint { selector, predicate };
            assert_eq!(constraint.holds(&here, &mut PatternCache::default()), expect);
        }
    }

    #[test]
    fn one_satisfied_group_is_enough_and_empty_groups_are_rejected() {
        let has = |name: &str| Constraint {
            selector: Selector::Attribute(name.into()),
            predicate: Predicate::Exists,
        };
        let either = Constraints::new(vec![vec![has("a"), has("b")], vec![has("c")]]).expect("good");
        for (attributes, expect) in [("a:1", false), ("a:1;b:1", true), ("c:1", true), ("", false)] {
            let admitted = either.admit(&agent(attributes, None), &mut PatternCache::default());
            assert_eq!(admitted, expect, "{attributes}");
        }
        assert_eq!(Constraints::new(vec![]), Err(ConstraintsError::NoGroup));
        assert_eq!(
            Constraints::new(vec![vec![has("a")], vec![]]),
            Err(ConstraintsError::EmptyGroup { group: 1 })
        );
        let many = vec![vec![has("a"); CONSTRAINTS_PER_ROLE_MAX + 1]];
        assert_eq!(Constraints::new(many), Err(ConstraintsError::TooMany { count: 1001 }));
    }
}
