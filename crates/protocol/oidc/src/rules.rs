//! Decides which rules a JWT matches, and names its user.

use std::collections::BTreeSet;

use mesarch_security::sha256;
use mesarch_types::issuer::{Issuer, Rule};
use serde_json::Value;

use crate::{Claims, jwt::has_value};

/// Maximum number of claims in a rule.
const CLAIMS_MAX: usize = 8;
/// Maximum length of the name and of the value of a claim in a rule, in bytes.
const CLAIM_BYTES_MAX: usize = 256;
/// Maximum length of the readable part of a user's name, in bytes. The whole name then fits into a principal.
const LABEL_BYTES_MAX: usize = 80;

/// Claims that strangers cannot choose. Anybody can have a branch `main` at a public issuer, and request any
/// audience.
const OWNER_CLAIMS: [&str; 17] = [
    "sub",
    "oid",
    "email",
    "hd",
    "tid",
    "repository",
    "repository_id",
    "repository_owner",
    "repository_owner_id",
    "project_path",
    "project_id",
    "namespace_path",
    "namespace_id",
    "organization_id",
    "groups_direct",
    "repositoryUuid",
    "oidc.circleci.com/project-id",
];
/// Endings of further such claims, such as `cognito:groups` and `realm_access.roles`.
const OWNER_CLAIM_ENDINGS: [&str; 2] = ["groups", "roles"];

/// Checks a new rule.
///
/// # Errors
/// The text names the limit, and says how to correct the rule.
pub fn check_rule(rule: &Rule) -> Result<(), String> {
    let is_plain =
        |text: &String| (1..=CLAIM_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    if rule.claims.len() > CLAIMS_MAX || !rule.claims.keys().chain(rule.claims.values()).all(is_plain) {
        return Err(format!(
            "claims: at most {CLAIMS_MAX}, with names and values of 1 to {CLAIM_BYTES_MAX} bytes without control characters"
        ));
    }

    if rule.claims.values().any(|value| value.contains('*')) {
        return Err(
            "claims: values are compared exactly, and `*` is no pattern; add one rule for each value"
                .to_owned(),
        );
    }

    if !rule.claims.keys().any(|name| is_owner_claim(name)) {
        return Err(format!(
            "claims: this rule could admit every account of the provider; add a claim whose name ends with {}, or one of {}",
            OWNER_CLAIM_ENDINGS.join(" or "),
            OWNER_CLAIMS.join(", ")
        ));
    }
    Ok(())
}

fn is_owner_claim(name: &str) -> bool {
    OWNER_CLAIMS.contains(&name) || OWNER_CLAIM_ENDINGS.iter().any(|end| name.ends_with(end))
}

/// Returns the numbers of the rules whose claims the JWT has.
pub fn matching(issuer: &Issuer, claims: &Claims) -> BTreeSet<u64> {
    let matches = |rule: &Rule| {
        rule.claims.iter().all(|(name, value)| claims.get(name).is_some_and(|claim| has_value(claim, value)))
    };
    issuer.rules.iter().filter(|(_, rule)| matches(rule)).map(|(number, _)| *number).collect()
}

/// Returns the principal, such as `ann@example.org(corp-3f9a0c1b2d4e5f60)`.
///
/// The hash of `iss` and `sub` makes it unique. For jobs it also covers the matching rules, because parallel
/// jobs with different rights share a `sub`. The label keeps revisions and the audit trail readable after the
/// user is pruned.
pub fn user_name(issuer_name: &str, issuer: &Issuer, claims: &Claims) -> String {
    let verified = claims.get("email").and_then(Value::as_str).map(str::to_owned);
    // Entra ID verifies no address, and its `sub` is unreadable. Without the `@`, the label cannot pass for a
    // verified one.
    let unverified = claims.0.get("email").and_then(Value::as_str).map(|email| email.replace('@', "_"));
    let email = verified.or(unverified).filter(|email| !email.is_empty());
    let sanitize =
        |letter: char| if letter.is_ascii_alphanumeric() || "@.+-_/".contains(letter) { letter } else { '_' };
    let label: String =
        email.as_deref().unwrap_or(claims.subject()).chars().take(LABEL_BYTES_MAX).map(sanitize).collect();

    let mut identity = vec![issuer.url.clone(), claims.subject().to_owned()];
    if issuer.client.is_none() {
        identity.extend(matching(issuer, claims).iter().map(u64::to_string));
    }
    let hash = sha256(identity.join("\n").as_bytes());
    let hash: String = hash[..8].iter().map(|byte| format!("{byte:02x}")).collect();

    format!("{label}({issuer_name}-{hash})")
}

#[cfg(test)]
mod tests {
    use mesarch_types::issuer::{Grant, InteractiveClient, is_user_of_issuer};
    use serde_json::json;

    use super::*;
    use crate::jwt::tests::issuer;

    fn rule(claims: &[(&str, &str)]) -> Rule {
        let claims = claims.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        Rule { claims, grant: Grant::ReadOnly }
    }

    fn claims(json: Value) -> Claims {
        Claims(serde_json::from_value(json).unwrap())
    }

    fn admits(expected: &[(&str, &str)], json: Value) -> bool {
        !matching(&Issuer { rules: [(1, rule(expected))].into(), ..issuer() }, &claims(json)).is_empty()
    }

    #[test]
    fn a_rule_needs_all_of_its_claims_exactly() {
        let expected = [("repository", "acme/shop"), ("ref", "main")];
        assert!(admits(&expected, json!({"repository": "acme/shop", "ref": "main", "run": 1})));
        assert!(!admits(&expected, json!({"repository": "acme/shop2", "ref": "main"})));
        assert!(!admits(&expected, json!({"repository": "acme/shop", "ref": "other"})));
        assert!(!admits(&expected, json!({"repository": "acme/shop"})));
    }

    #[test]
    fn lists_members_numbers_and_flags_match() {
        let all = json!({"groups": ["a", "b"], "realm": {"roles": ["c"]}, "x.org/id": 7, "protected": true});
        for (name, right, wrong) in [
            ("groups", "b", "c"),
            ("realm.roles", "c", "a"),
            ("x.org/id", "7", "8"),
            ("protected", "true", "false"),
        ] {
            assert!(admits(&[(name, right)], all.clone()), "{name}");
            assert!(!admits(&[(name, wrong)], all.clone()), "{name}");
        }
    }

    #[test]
    fn an_unverified_address_matches_no_rule_and_looks_different() {
        for (flag, counts) in [(json!(true), true), (json!(false), false), (Value::Null, false)] {
            let json = json!({"sub": "7", "email": "ann@example.org", "email_verified": flag});
            assert_eq!(admits(&[("email", "ann@example.org")], json.clone()), counts);
            let label = if counts { "ann@example.org(corp-" } else { "ann_example.org(corp-" };
            assert!(user_name("corp", &issuer(), &claims(json)).starts_with(label), "{label}");
        }
    }

    #[test]
    fn a_rule_must_name_an_owner() {
        assert_eq!(check_rule(&rule(&[("repository", "acme/shop"), ("ref", "main")])), Ok(()));
        assert_eq!(check_rule(&rule(&[("cognito:groups", "shop")])), Ok(()));
        assert_eq!(check_rule(&rule(&[("oid", "7")])), Ok(()));
        assert!(check_rule(&rule(&[("ref", "main")])).unwrap_err().contains("every account"));
        assert!(check_rule(&rule(&[])).unwrap_err().contains("every account"));
        assert!(check_rule(&rule(&[("repository", "acme/*")])).unwrap_err().contains("no pattern"));
        assert!(check_rule(&rule(&[("repository", "")])).unwrap_err().contains("1 to 256"));
    }

    #[test]
    fn other_rules_make_another_job_but_the_same_person() {
        let rules = [(1, rule(&[("workflow", "shop")])), (2, rule(&[("workflow", "blog")]))];
        let jobs = Issuer { rules: rules.into(), ..issuer() };
        let people = Issuer { client: Some(InteractiveClient::default()), ..jobs.clone() };
        let name = |issuer: &Issuer, workflow: &str| {
            user_name("corp", issuer, &claims(json!({"sub": "7", "workflow": workflow})))
        };
        assert_ne!(name(&jobs, "shop"), name(&jobs, "blog"));
        assert_eq!(name(&people, "shop"), name(&people, "blog"));
    }

    #[test]
    fn the_issuer_and_the_subject_decide_the_user() {
        let name = |url: &str, subject: &str| {
            let claims = claims(json!({"sub": subject, "email": "admin", "email_verified": true}));
            user_name("corp", &Issuer { url: url.into(), ..issuer() }, &claims)
        };
        assert_ne!(name("a", "1"), name("a", "2"));
        assert_ne!(name("a", "1"), name("b", "1"));
        let odd = user_name(&"c".repeat(24), &issuer(), &claims(json!({"sub": "(ä: )".repeat(40)})));
        assert!(is_user_of_issuer(&odd) && odd.len() <= 128 && !odd.contains([':', ' ']), "{odd}");
    }
}
