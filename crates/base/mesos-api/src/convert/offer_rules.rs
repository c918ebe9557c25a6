//! Conversion and validation of offer constraints and minimum offer sizes. Only valid rules are stored.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_proto::mesos::v1::{
    OfferFilters,
    scheduler::{
        AttributeConstraint, OfferConstraints,
        attribute_constraint::{
            self, predicate::Predicate as V1Predicate, selector::PseudoattributeType,
            selector::Selector as V1Selector,
        },
        offer_constraints::{RoleConstraints, role_constraints},
    },
};
use mesarch_types::{
    BoundedRegex, Constraint, Constraints, ConstraintsError, InvalidRole, PatternError, Predicate,
    Quantities, Role, Scalar, Selector,
};

/// Maximum number of roles for which a framework may have rules.
const ROLES_MAX: usize = 1000;
/// Maximum number of offer constraints of a framework, for all its roles together. The leader compares each
/// constraint with every agent.
const CONSTRAINTS_MAX: usize = 2000;
/// Maximum size of all patterns in the offer constraints of a framework, for all its roles together, in
/// bytes.
const PATTERNS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of alternative minimum offer sizes per role.
const ALTERNATIVES_MAX: usize = 100;
/// Maximum number of amounts in the minimum offer sizes of a framework, for all its roles together. The
/// leader compares them with the free resources of every agent.
const AMOUNTS_MAX: usize = 5000;

/// Reasons why a framework's offer rules are invalid. The text names the field and the limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the role, the position and the bound that the text names")]
pub enum InvalidRules {
    #[error("{field}: {count} roles exceed the limit of {ROLES_MAX}")]
    Roles { field: &'static str, count: usize },
    #[error("{field}[{role:?}]: {error}")]
    Role { field: &'static str, role: String, error: InvalidRole },
    #[error("offer_constraints: {count} constraints in all roles exceed the limit of {CONSTRAINTS_MAX}")]
    ConstraintsTotal { count: usize },
    #[error(
        "offer_constraints: the patterns (regex) of all roles have {bytes} bytes, which exceeds the limit of {PATTERNS_BYTES_MAX}"
    )]
    PatternsTotal { bytes: usize },
    #[error("offer_constraints[{role}].{error}")]
    Constraints { role: Role, error: ConstraintsError },
    #[error("offer_constraints[{role}].groups[{group}][{constraint}].{problem}")]
    Constraint { role: Role, group: usize, constraint: usize, problem: ConstraintProblem },
    #[error(
        "offer_filters[{role}].min_allocatable_resources: {count} alternatives exceed the limit of {ALTERNATIVES_MAX}"
    )]
    Alternatives { role: Role, count: usize },
    #[error(
        "offer_filters: {count} amounts in the min_allocatable_resources of all roles exceed the limit of {AMOUNTS_MAX}"
    )]
    AmountsTotal { count: usize },
    #[error(
        "offer_filters[{role}].min_allocatable_resources[{position}]: must contain at least one quantity"
    )]
    NoQuantity { role: Role, position: usize },
    #[error(
        "offer_filters[{role}].min_allocatable_resources[{position}].{kind}: must be a finite number of at least zero"
    )]
    Quantity { role: Role, position: usize, kind: String },
}

/// Reasons why a single constraint is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum ConstraintProblem {
    #[error("selector: must be an attribute name or a known pseudo attribute")]
    Selector,
    #[error("predicate: must be set to a known predicate")]
    Predicate,
    #[error("predicate.{0}")]
    Pattern(PatternError),
}

/// Converts the offer constraints of a framework, by role. Fails if a pattern does not compile or a limit is
/// exceeded.
pub fn constraints_from_v1(message: &OfferConstraints) -> Result<BTreeMap<Role, Constraints>, InvalidRules> {
    let field = "offer_constraints";
    let roles = &message.role_constraints;
    check_count(field, roles.len())?;
    check_totals(message)?;

    let mut by_role = BTreeMap::new();
    for (role, constraints) in roles {
        let role = parse_role(field, role)?;
        let constraints = role_constraints_from_v1(&role, constraints)?;
        by_role.insert(role, constraints);
    }
    Ok(by_role)
}

/// Checks the limits before any pattern is compiled.
fn check_totals(message: &OfferConstraints) -> Result<(), InvalidRules> {
    let groups = || message.role_constraints.values().flat_map(|role| &role.groups);
    let count = groups().map(|group| group.attribute_constraints.len()).sum();
    if count > CONSTRAINTS_MAX {
        return Err(InvalidRules::ConstraintsTotal { count });
    }

    let bytes = groups().flat_map(|group| &group.attribute_constraints).map(pattern_bytes).sum();
    if bytes > PATTERNS_BYTES_MAX { Err(InvalidRules::PatternsTotal { bytes }) } else { Ok(()) }
}

fn pattern_bytes(constraint: &AttributeConstraint) -> usize {
    match &constraint.predicate.predicate {
        Some(V1Predicate::TextMatches(text)) => text.regex.len(),
        Some(V1Predicate::TextNotMatches(text)) => text.regex.len(),
        _ => 0,
    }
}

fn role_constraints_from_v1(role: &Role, message: &RoleConstraints) -> Result<Constraints, InvalidRules> {
    let mut groups = Vec::with_capacity(message.groups.len());
    for (group, members) in message.groups.iter().enumerate() {
        let mut constraints = Vec::new();
        for (constraint, member) in members.attribute_constraints.iter().enumerate() {
            let invalid =
                |problem| InvalidRules::Constraint { role: role.clone(), group, constraint, problem };
            let selector = selector(&member.selector).ok_or(invalid(ConstraintProblem::Selector))?;
            let predicate = predicate(&member.predicate).map_err(invalid)?;
            constraints.push(Constraint { selector, predicate });
        }
        groups.push(constraints);
    }

    Constraints::new(groups).map_err(|error| InvalidRules::Constraints { role: role.clone(), error })
}

fn selector(message: &attribute_constraint::Selector) -> Option<Selector> {
    match message.selector.as_ref()? {
        V1Selector::AttributeName(name) => Some(Selector::Attribute(name.as_str().into())),
        V1Selector::PseudoattributeType(number) => match PseudoattributeType::try_from(*number).ok()? {
            PseudoattributeType::Hostname => Some(Selector::Hostname),
            PseudoattributeType::Region => Some(Selector::Region),
            PseudoattributeType::Zone => Some(Selector::Zone),
            PseudoattributeType::Unknown => None,
        },
    }
}

fn predicate(message: &attribute_constraint::Predicate) -> Result<Predicate, ConstraintProblem> {
    let pattern = |regex: &str| BoundedRegex::new(regex).map_err(ConstraintProblem::Pattern);
    Ok(match message.predicate.as_ref().ok_or(ConstraintProblem::Predicate)? {
        V1Predicate::Exists(_) => Predicate::Exists,
        V1Predicate::NotExists(_) => Predicate::NotExists,
        V1Predicate::TextEquals(text) => Predicate::TextEquals(text.value.as_str().into()),
        V1Predicate::TextNotEquals(text) => Predicate::TextNotEquals(text.value.as_str().into()),
        V1Predicate::TextMatches(text) => Predicate::TextMatches(pattern(&text.regex)?),
        V1Predicate::TextNotMatches(text) => Predicate::TextNotMatches(pattern(&text.regex)?),
    })
}

/// Converts offer constraints back to the v1 API, for clients that read a framework's settings.
pub fn constraints_to_v1(rules: &BTreeMap<Role, Constraints>) -> OfferConstraints {
    let roles = rules.iter().map(|(role, constraints)| {
        let groups = constraints.groups().map(|group| role_constraints::Group {
            attribute_constraints: group.iter().map(constraint_to_v1).collect(),
        });
        (role.to_string(), RoleConstraints { groups: groups.collect() })
    });
    OfferConstraints { role_constraints: roles.collect() }
}

fn constraint_to_v1(constraint: &Constraint) -> AttributeConstraint {
    use attribute_constraint::predicate as v1;

    let pseudo = |pseudo: PseudoattributeType| V1Selector::PseudoattributeType(pseudo as i32);
    let selector = match &constraint.selector {
        Selector::Attribute(name) => V1Selector::AttributeName(name.to_string()),
        Selector::Hostname => pseudo(PseudoattributeType::Hostname),
        Selector::Region => pseudo(PseudoattributeType::Region),
        Selector::Zone => pseudo(PseudoattributeType::Zone),
    };

    let predicate = match &constraint.predicate {
        Predicate::Exists => V1Predicate::Exists(v1::Exists {}),
        Predicate::NotExists => V1Predicate::NotExists(v1::NotExists {}),
        Predicate::TextEquals(text) => V1Predicate::TextEquals(v1::TextEquals { value: text.to_string() }),
        Predicate::TextNotEquals(text) => {
            V1Predicate::TextNotEquals(v1::TextNotEquals { value: text.to_string() })
        }
        Predicate::TextMatches(pattern) => {
            V1Predicate::TextMatches(v1::TextMatches { regex: pattern.as_str().to_owned() })
        }
        Predicate::TextNotMatches(pattern) => {
            V1Predicate::TextNotMatches(v1::TextNotMatches { regex: pattern.as_str().to_owned() })
        }
    };

    AttributeConstraint {
        selector: attribute_constraint::Selector { selector: Some(selector) },
        predicate: attribute_constraint::Predicate { predicate: Some(predicate) },
    }
}

/// Converts the minimum offer sizes of a framework, by role. Skips roles whose filters do not set them.
pub fn min_allocatable_from_v1(
    filters: &BTreeMap<String, OfferFilters>,
) -> Result<BTreeMap<Role, Vec<Quantities>>, InvalidRules> {
    let field = "offer_filters";
    check_count(field, filters.len())?;
    let minimum = filters.values().filter_map(|filters| filters.min_allocatable_resources.as_ref());
    let count =
        minimum.flat_map(|minimum| &minimum.quantities).map(|alternative| alternative.quantities.len()).sum();
    if count > AMOUNTS_MAX {
        return Err(InvalidRules::AmountsTotal { count });
    }

    let mut by_role = BTreeMap::new();
    for (role, filters) in filters {
        let role = parse_role(field, role)?;
        let Some(minimum) = &filters.min_allocatable_resources else { continue };
        let count = minimum.quantities.len();
        if count > ALTERNATIVES_MAX {
            return Err(InvalidRules::Alternatives { role, count });
        }

        let mut alternatives = Vec::new();
        for (position, alternative) in minimum.quantities.iter().enumerate() {
            let amounts = alternative.quantities.iter().map(|(kind, scalar)| (kind.as_str(), scalar.value));
            alternatives.push(quantities(&role, position, amounts)?);
        }
        by_role.insert(role, alternatives);
    }
    Ok(by_role)
}

fn quantities<'a>(
    role: &Role,
    position: usize,
    amounts: impl Iterator<Item = (&'a str, f64)>,
) -> Result<Quantities, InvalidRules> {
    let mut converted: Vec<(Arc<str>, Scalar)> = Vec::new();
    for (kind, value) in amounts {
        let Some(amount) = Scalar::from_f64(value).filter(|amount| amount.0 >= 0) else {
            return Err(InvalidRules::Quantity { role: role.clone(), position, kind: kind.to_owned() });
        };
        converted.push((Arc::from(kind), amount));
    }

    if converted.is_empty() {
        return Err(InvalidRules::NoQuantity { role: role.clone(), position });
    }
    Ok(converted.into_iter().collect())
}

fn check_count(field: &'static str, count: usize) -> Result<(), InvalidRules> {
    if count > ROLES_MAX { Err(InvalidRules::Roles { field, count }) } else { Ok(()) }
}

fn parse_role(field: &'static str, role: &str) -> Result<Role, InvalidRules> {
    Role::parse(role).map_err(|error| InvalidRules::Role { field, role: role.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn constraints(json: &str) -> Result<BTreeMap<Role, Constraints>, InvalidRules> {
        let message: OfferConstraints = serde_json::from_str(json).expect("a message");
        constraints_from_v1(&message)
    }

    fn of_eng(constraint: &str) -> String {
        format!(
            r#"{{"role_constraints":{{"eng":{{"groups":[{{"attribute_constraints":[{constraint}]}}]}}}}}}"#
        )
    }

    #[test]
    fn every_selector_and_predicate_is_converted() {
        let rack = Selector::Attribute("rack".into());
        let pattern = BoundedRegex::new("r[0-9]+").expect("good");
        let table = [
            (
                r#"{"selector":{"attribute_name":"rack"},"predicate":{"exists":{}}}"#,
                rack.clone(),
                Predicate::Exists,
            ),
            (
                r#"{"selector":{"pseudoattribute_type":"HOSTNAME"},"predicate":{"not_exists":{}}}"#,
                Selector::Hostname,
                Predicate::NotExists,
            ),
            (
                r#"{"selector":{"pseudoattribute_type":"REGION"},"predicate":{"text_equals":{"value":"eu"}}}"#,
                Selector::Region,
                Predicate::TextEquals("eu".into()),
            ),
            (
                r#"{"selector":{"pseudoattribute_type":"ZONE"},"predicate":{"text_not_equals":{"value":"a"}}}"#,
                Selector::Zone,
                Predicate::TextNotEquals("a".into()),
            ),
            (
                r#"{"selector":{"attribute_name":"rack"},"predicate":{"text_matches":{"regex":"r[0-9]+"}}}"#,
                rack.clone(),
                Predicate::TextMatches(pattern.clone()),
            ),
            (
                r#"{"selector":{"attribute_name":"rack"},"predicate":{"text_not_matches":{"regex":"r[0-9]+"}}}"#,
                rack,
                Predicate::TextNotMatches(pattern),
            ),
        ];
        for (json, selector, predicate) in table {
            let read = constraints(&of_eng(json)).expect(json);
            let expect = Constraints::new(vec![vec![Constraint { selector, predicate }]]).expect("one");
            assert_eq!(read, [(Role::from("eng"), expect)].into());
            assert_eq!(constraints_from_v1(&constraints_to_v1(&read)), Ok(read));
        }
    }

    #[test]
    fn invalid_constraints_are_rejected_with_their_position() {
        let table = [
            (
                r#"{"role_constraints":{"eng":{}}}"#.to_owned(),
                "offer_constraints[eng].groups: must not be empty",
            ),
            (of_eng(""), "offer_constraints[eng].groups[0]: must not be empty"),
            (r#"{"role_constraints":{"a b":{}}}"#.to_owned(), "offer_constraints[\"a b\"]: "),
            (
                of_eng(r#"{"selector":{"pseudoattribute_type":"UNKNOWN"},"predicate":{"exists":{}}}"#),
                "offer_constraints[eng].groups[0][0].selector",
            ),
            (
                of_eng(r#"{"selector":{"attribute_name":"a"},"predicate":{}}"#),
                "offer_constraints[eng].groups[0][0].predicate",
            ),
            (
                of_eng(
                    r#"{"selector":{"attribute_name":"a"},"predicate":{"text_matches":{"regex":"a{101}"}}}"#,
                ),
                "groups[0][0].predicate.regex: \"a{101}\" compiles to",
            ),
        ];
        for (json, expect) in table {
            let error = constraints(&json).expect_err(expect).to_string();
            assert!(error.contains(expect), "{error}");
        }
    }

    #[test]
    fn constraint_limits_apply_to_all_roles_together() {
        let refused = |roles: usize, each: usize, pattern: &str| {
            let constraint = format!(
                r#"{{"selector":{{"attribute_name":"a"}},"predicate":{{"text_matches":{{"regex":"{pattern}"}}}}}}"#
            );
            let one: OfferConstraints =
                serde_json::from_str(&of_eng(&vec![constraint; each].join(","))).expect("a message");
            let groups = &one.role_constraints["eng"];
            let all = (0..roles).map(|role| (format!("r{role}"), groups.clone())).collect();
            let result = constraints_from_v1(&OfferConstraints { role_constraints: all });
            result.err().map(|error| error.to_string())
        };
        let many = refused(5, 500, "a").expect("2500 constraints");
        assert!(
            many.starts_with("offer_constraints: 2500 constraints in all roles exceed the limit of 2000"),
            "{many}"
        );
        let long = refused(3, 100, &"(".repeat(1000)).expect("300,000 bytes");
        assert!(
            long.contains(
                "the patterns (regex) of all roles have 300000 bytes, which exceeds the limit of 65536"
            ),
            "{long}"
        );
        assert_eq!(refused(20, 10, "rack-[0-9]"), None);
    }

    fn least(json: &str) -> Result<BTreeMap<Role, Vec<Quantities>>, InvalidRules> {
        let filters: OfferFilters = serde_json::from_str(json).expect("a message");
        min_allocatable_from_v1(&[("eng".to_owned(), filters)].into())
    }

    #[test]
    fn minimum_offer_sizes_are_alternatives_and_may_be_empty() {
        let one = r#"{"min_allocatable_resources":{"quantities":[{"quantities":{"cpus":{"value":0.5}}},
            {"quantities":{"mem":{"value":32},"gpus":{"value":0}}}]}}"#;
        let expect: Vec<Quantities> =
            vec!["cpus:0.5".parse().expect("good"), "mem:32;gpus:0".parse().expect("good")];
        assert_eq!(least(one), Ok([(Role::from("eng"), expect)].into()));
        let anything = least(r#"{"min_allocatable_resources":{}}"#);
        assert_eq!(anything, Ok([(Role::from("eng"), Vec::new())].into()));
        assert_eq!(least("{}"), Ok(BTreeMap::new()));
        for (json, expect) in [
            (
                r#"{"min_allocatable_resources":{"quantities":[{}]}}"#,
                "[0]: must contain at least one quantity",
            ),
            (
                r#"{"min_allocatable_resources":{"quantities":[{"quantities":{"cpus":{"value":-1}}}]}}"#,
                "[0].cpus: ",
            ),
            (
                r#"{"min_allocatable_resources":{"quantities":[{"quantities":{"cpus":{"value":1e300}}}]}}"#,
                "[0].cpus: ",
            ),
        ] {
            let error = least(json).expect_err(expect).to_string();
            assert!(error.contains(expect), "{error}");
        }
        let zeros: Vec<String> = (0..5001).map(|kind| format!(r#""{kind}":{{"value":0}}"#)).collect();
        let json = format!(
            r#"{{"min_allocatable_resources":{{"quantities":[{{"quantities":{{{}}}}}]}}}}"#,
            zeros.join(",")
        );
        let error = least(&json).expect_err("too many").to_string();
        assert!(error.contains("5001 amounts"), "{error}");
    }
}
