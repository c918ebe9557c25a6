//! The ACL file and the credentials file of Mesos.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::acl::{Acls, Action, Entity, Rule};
use serde_json::{Map, Value};

/// Maximum size of an ACL file, in bytes.
pub const ACLS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of rules in one list.
const RULES_MAX: usize = 2000;

/// Reason why a file is invalid. The text names the field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFile(String);

fn invalid<T>(text: String) -> Result<T, InvalidFile> {
    Err(InvalidFile(text))
}

/// A part of an ACL file that has no effect, here or in Mesos.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skipped {
    /// Names the part, and says why it is skipped.
    pub text: String,
    /// True if the author probably meant to forbid something that is allowed without this part.
    pub allows_more: bool,
}

/// Lists of older versions of Mesos, with their successors.
const RENAMED_LISTS: [(&str, &str); 3] = [
    ("shutdown_frameworks", "teardown_frameworks"),
    ("set_quotas", "update_quotas"),
    ("remove_quotas", "update_quotas"),
];
/// Fields with the objects of a rule in older versions of Mesos.
const OLD_OBJECTS: [&str; 2] = ["resources", "volume_types"];

/// Parses the JSON of Mesos' flag `--acls`, without skipping anything.
///
/// # Errors
/// Same as [`import_acls`]. Also fails if that function skips something, because no person sees a warning.
pub fn parse_acls(text: &str) -> Result<Acls, InvalidFile> {
    let (acls, skipped) = import_acls(text)?;
    skipped.into_iter().next().map_or(Ok(acls), |skipped| invalid(skipped.text))
}

/// Parses the JSON of Mesos' flag `--acls`. Skips unknown lists and fields as Mesos does, and returns them
/// too.
///
/// # Errors
/// Fails if a rule is incomplete or invalid, or if the file exceeds a limit.
pub fn import_acls(text: &str) -> Result<(Acls, Vec<Skipped>), InvalidFile> {
    if text.len() > ACLS_BYTES_MAX {
        return invalid(format!("{} bytes exceed the limit of {ACLS_BYTES_MAX}", text.len()));
    }
    let mut fields: Map<String, Value> =
        serde_json::from_str(text).or_else(|error| invalid(format!("not a JSON object: {error}")))?;
    let permissive = match fields.remove("permissive").unwrap_or_default() {
        Value::Null => true,
        Value::Bool(permissive) => permissive,
        value => value
            .as_str()
            .and_then(|text| text.parse().ok())
            .ok_or(InvalidFile("permissive: must be true or false".to_owned()))?,
    };
    let mut acls = Acls { permissive, ..Acls::default() };
    let mut skipped = Vec::new();
    for (name, value) in fields {
        match action(&name) {
            Ok(action) => drop(acls.lists.insert(name, list(action, &value, &mut skipped)?)),
            Err(InvalidFile(unknown)) => {
                let successor = RENAMED_LISTS.iter().find(|(old, _)| *old == name);
                let text = successor
                    .map_or(unknown, |(_, new)| format!("{name:?} is a list of older versions; use {new}"));
                // Teams allow what no rule forbids, also in a closed cluster. A value that is no list may be
                // a misspelled `permissive`.
                skipped.push(Skipped {
                    text,
                    allows_more: forbids(&value) || (permissive && !value.is_array()),
                });
            }
        }
    }
    Ok((acls, skipped))
}

/// Returns true if a list or rule contains an entity of the type NONE.
fn forbids(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(forbids),
        Value::Object(fields) => fields.values().any(forbids),
        other => other == "NONE",
    }
}

/// Returns the items of a list. Like Mesos, it accepts a single item or `null` too.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        single => std::slice::from_ref(single),
    }
}

/// Finds the action of a list.
///
/// # Errors
/// The error names similar lists.
pub fn action(list: &str) -> Result<Action, InvalidFile> {
    Action::of_list(list).ok_or_else(|| {
        let all = || Action::ALL.iter().map(|action| action.list());
        let verb = list.split('_').next().unwrap_or_default();
        let similar: Vec<_> = all().filter(|name| name.starts_with(verb)).collect();
        let known = if similar.is_empty() { all().collect() } else { similar };
        InvalidFile(format!("{list:?} is not an ACL; use one of {}", known.join(", ")))
    })
}

fn list(action: Action, value: &Value, skipped: &mut Vec<Skipped>) -> Result<Vec<Rule>, InvalidFile> {
    let name = action.list();
    let mut rules = Vec::new();
    if items(value).len() > RULES_MAX {
        return invalid(format!("{name}: must be a list of at most {RULES_MAX} rules"));
    }
    for (index, value) in items(value).iter().enumerate() {
        let mut skip = |text: String, allows_more| {
            skipped.push(Skipped { text: format!("{name}[{index}]: {text}"), allows_more })
        };
        let old = OLD_OBJECTS
            .into_iter()
            .find(|old| value.get(old).is_some() && value.get(action.objects()).is_none());
        if let Some(old) = old {
            skip(
                format!("the rule has '{old}' of older versions instead of '{}'", action.objects()),
                forbids(value),
            );
            continue;
        }
        rules.push(
            rule(action, value, &mut skip).or_else(|error| invalid(format!("{name}[{index}]: {error}")))?,
        );
    }
    Ok(rules)
}

fn rule(action: Action, value: &Value, skip: &mut impl FnMut(String, bool)) -> Result<Rule, String> {
    let field = action.objects();
    let Some(fields) =
        value.as_object().filter(|fields| fields.contains_key("principals") && fields.contains_key(field))
    else {
        return Err(format!("must have the fields 'principals' and '{field}'"));
    };
    for (name, other) in fields.iter().filter(|(name, _)| *name != "principals" && *name != field) {
        skip(format!("{name:?} is not a field of this list"), other.is_object() && other["type"] != "ANY");
    }
    let mut read = |name: &str| {
        let mut skip = |text: String, widens: bool| skip(format!("{name}: {text}"), widens || forbids(value));
        entity(&value[name], &mut skip).map_err(|error| format!("{name}: {error}"))
    };
    let principals = read("principals")?;
    let objects = read(field)?;
    match &objects {
        Entity::Some(_) if !action.names_objects() => Err(format!("{field}: type must be ANY or NONE")),
        Entity::Some(values) if action.is_hierarchical() && !has_valid_patterns(values) => {
            Err(format!("{field}: a value with '%' must end with '/%' and be the only one of its rule"))
        }
        _ => Ok(Rule { principals, objects }),
    }
}

fn has_valid_patterns(values: &BTreeSet<String>) -> bool {
    values.iter().filter(|value| value.ends_with('%')).all(|value| value.ends_with("/%") && values.len() == 1)
}

fn entity(value: &Value, skip: &mut impl FnMut(String, bool)) -> Result<Entity, &'static str> {
    let fields = value.as_object().ok_or("must be an object with 'type' or 'values'")?;
    for name in fields.keys().filter(|name| *name != "type" && *name != "values") {
        skip(format!("{name:?} is neither 'type' nor 'values'"), false);
    }
    let values: Option<BTreeSet<String>> =
        items(&value["values"]).iter().map(|item| item.as_str().map(str::to_owned)).collect();
    let values = values.ok_or("values: must be a list of strings")?;
    let entity = match fields.get("type").filter(|kind| !kind.is_null()).map_or(Some("SOME"), Value::as_str) {
        Some("SOME") => return Ok(Entity::Some(values)),
        Some("ANY") => Entity::Any,
        Some("NONE") => Entity::None,
        _ => return Err("type: must be SOME, ANY or NONE"),
    };
    if !values.is_empty() {
        skip("the types ANY and NONE ignore their values".to_owned(), entity == Entity::Any);
    }
    Ok(entity)
}

/// Parses the file of Mesos' flag `--credentials` or `--credential`: JSON, or lines with a principal and a
/// secret. Returns these pairs, with each principal once.
///
/// # Errors
/// Fails if the file is malformed, or if a principal has different secrets. The error never contains a
/// secret.
pub fn parse_credentials(text: &str) -> Result<Vec<(String, String)>, InvalidFile> {
    let mut secrets = BTreeMap::<String, String>::new();
    for (principal, secret) in credential_entries(text)? {
        if secrets.get(&principal).is_some_and(|known| *known != secret) {
            return invalid(format!(
                "the principal {principal:?} has different secrets; keep only the one that its clients use"
            ));
        }
        secrets.insert(principal, secret);
    }
    Ok(secrets.into_iter().collect())
}

fn credential_entries(text: &str) -> Result<Vec<(String, String)>, InvalidFile> {
    if !text.trim_start().starts_with('{') {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
        let pair = |(number, line): (usize, &str)| match *line.split_whitespace().collect::<Vec<_>>() {
            [principal, secret] => Ok((principal.to_owned(), secret.to_owned())),
            _ => invalid(format!("line {number}: must be a principal and a secret")),
        };
        return lines.map(pair).collect();
    }
    let file: Value = serde_json::from_str(text).or_else(|error| invalid(format!("not JSON: {error}")))?;
    let list = match file["credentials"].as_array() {
        Some(list) => list.as_slice(),
        None if file["principal"].is_string() => std::slice::from_ref(&file),
        None => return invalid("credentials: must be a list".to_owned()),
    };
    let pair = |(index, entry): (usize, &Value)| match (entry["principal"].as_str(), entry["secret"].as_str())
    {
        (Some(principal), Some(secret)) => Ok((principal.to_owned(), secret.to_owned())),
        _ => invalid(format!("credentials[{index}]: must have the strings 'principal' and 'secret'")),
    };
    list.iter().enumerate().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_file_of_mesos_is_read_and_written_back() {
        let acls = parse_acls(
            r#"{"permissive": "false", "register_frameworks": [
                {"principals": {"values": ["alice"]}, "roles": {"values": ["eng/%"]}},
                {"principals": {"type": "ANY"}, "roles": {"type": "NONE"}}]}"#,
        )
        .unwrap();
        let alice = acls.permissions_of(Some("alice"));
        let allows = |role| alice.allows(Action::RegisterFramework, Some(role));
        assert_eq!((allows("eng/web"), allows("eng"), acls.permissive), (true, false, false));
        assert_eq!(parse_acls(&serde_json::to_string(&acls).unwrap()), Ok(acls));
        assert!(parse_acls("{}").unwrap().permissive);
    }

    #[test]
    fn errors_name_the_field() {
        let any = r#""principals":{"type":"ANY"}"#;
        for (text, expected) in [
            (r#"{"run_task":[]}"#.to_owned(), "\"run_task\" is not an ACL; use one of run_tasks, "),
            (format!(r#"{{"run_tasks":[{{{any},"roles":{{}}}}]}}"#), "run_tasks[0]: must have the fields"),
            (
                format!(r#"{{"view_flags":[{{{any},"flags":{{"values":["x"]}}}}]}}"#),
                "view_flags[0]: flags: type must",
            ),
            (
                format!(r#"{{"view_roles":[{{{any},"roles":{{"values":["a/%","b"]}}}}]}}"#),
                "view_roles[0]: roles: a value",
            ),
            (
                format!(r#"{{"view_roles":[{{{any},"roles":{{"type":"ANY","values":["b"]}}}}]}}"#),
                "view_roles[0]: roles: the",
            ),
        ] {
            let error = parse_acls(&text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn the_parts_that_mesos_ignores_are_skipped_and_listed() {
        let any = r#"{"type":"ANY"}"#;
        let none = r#"{"type":"NONE"}"#;
        let file = |head: &str, list: &str, rule: &str| {
            format!(r#"{{{head}"{list}":[{{"principals":{any},{rule}}}]}}"#)
        };
        let closed = r#""permissive":false,"#;
        for (text, rules, allows_more) in [
            (file("", "shutdown_frameworks", &format!(r#""framework_principals":{any}"#)), 0, false),
            (file("", "remove_quotas", &format!(r#""quota_principals":{none}"#)), 0, true),
            (file(closed, "remove_quotas", &format!(r#""quota_principals":{none}"#)), 0, true),
            (file(r#""permisive":false,"#, "run_tasks", &format!(r#""users":{any}"#)), 1, true),
            (file(closed, "create_volumes", &format!(r#""roles":{any},"volume_types":{any}"#)), 1, false),
            (file(closed, "create_volumes", &format!(r#""roles":{any},"volume_types":{none}"#)), 1, true),
            (file("", "reserve_resources", &format!(r#""resources":{any}"#)), 0, false),
            (file("", "reserve_resources", &format!(r#""resources":{none}"#)), 0, true),
            (file("", "run_tasks", r#""users":{"type":"ANY","values":"ann"}"#), 1, true),
            (file("", "run_tasks", r#""users":{"value":["ann"]}"#), 1, false),
        ] {
            let (acls, skipped) = import_acls(&text).unwrap();
            assert_eq!(acls.lists.values().flatten().count(), rules, "{text}");
            assert_eq!(skipped.iter().map(|it| it.allows_more).collect::<Vec<_>>(), [allows_more], "{text}");
            assert!(parse_acls(&text).is_err());
        }
    }

    #[test]
    fn credentials_are_json_or_lines() {
        let expected = Ok(vec![("alice".to_owned(), "s1".to_owned())]);
        assert_eq!(parse_credentials("\nalice  s1\r\n"), expected);
        assert_eq!(parse_credentials(r#" {"credentials":[{"principal":"alice","secret":"s1"}]}"#), expected);
        assert_eq!(parse_credentials(r#"{"principal":"alice","secret":"s1"}"#), expected);
        let error = parse_credentials("alice s1\nbob top secret").unwrap_err();
        assert_eq!(error.to_string(), "line 2: must be a principal and a secret");
    }

    #[test]
    fn a_principal_may_be_repeated_only_with_the_same_secret() {
        let lines = "alice s1\nbob s1\nalice REPEATED";
        let json = r#"{"credentials": [{"principal": "alice", "secret": "s1"},
            {"principal": "bob", "secret": "s1"}, {"principal": "alice", "secret": "REPEATED"}]}"#;
        for file in [lines, json] {
            let pairs = parse_credentials(&file.replace("REPEATED", "s1")).unwrap();
            assert_eq!(pairs, ["alice", "bob"].map(|name| (name.to_owned(), "s1".to_owned())));

            let error = parse_credentials(&file.replace("REPEATED", "s2")).unwrap_err();
            assert_eq!(
                error.to_string(),
                r#"the principal "alice" has different secrets; keep only the one that its clients use"#
            );
        }
    }

    proptest! {
        #[test]
        fn no_text_causes_a_panic(text in r#"(\{|\}|\[|\]|:|,|"credentials"|"principals?"|"run_tasks"|"users"|"values"|"type"|"ANY"|1|\PC| |\n){0,30}"#) {
            let _ = (parse_acls(&text), parse_credentials(&text));
        }
    }

    #[test]
    fn a_type_that_is_null_counts_as_missing() {
        let file = |head| {
            format!(r#"{{"run_tasks":[{{"principals":{{{head}"values":["a"]}},"users":{{"type":"ANY"}}}}]}}"#)
        };
        assert_eq!(parse_acls(&file(r#""type":null,"#)).unwrap(), parse_acls(&file("")).unwrap());
    }
}
