//! The ACL file and the credentials file of Mesos.

use std::collections::BTreeSet;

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

/// Parses the JSON of Mesos' flag `--acls`.
///
/// # Errors
/// Unknown lists and fields are errors. Mesos ignores them, so that a misspelled rule silently has no effect.
pub fn parse_acls(text: &str) -> Result<Acls, InvalidFile> {
    if text.len() > ACLS_BYTES_MAX {
        return invalid(format!("{} bytes exceed the limit of {ACLS_BYTES_MAX}", text.len()));
    }
    let fields: Map<String, Value> =
        serde_json::from_str(text).or_else(|error| invalid(format!("not a JSON object: {error}")))?;
    let mut acls = Acls { permissive: true, ..Acls::default() };
    for (name, value) in fields {
        if name == "permissive" {
            acls.permissive = match (value.as_bool(), value.as_str()) {
                (Some(true), _) | (_, Some("true")) => true,
                (Some(false), _) | (_, Some("false")) => false,
                _ => return invalid("permissive: must be true or false".to_owned()),
            };
            continue;
        }
        let action = action(&name)?;
        acls.lists.insert(name, list(action, &value)?);
    }
    Ok(acls)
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

fn list(action: Action, value: &Value) -> Result<Vec<Rule>, InvalidFile> {
    let name = action.list();
    let Some(rules) = value.as_array().filter(|rules| rules.len() <= RULES_MAX) else {
        return invalid(format!("{name}: must be a list of at most {RULES_MAX} rules"));
    };
    let rules = rules.iter().enumerate();
    rules
        .map(|(index, value)| {
            rule(action, value).or_else(|error| invalid(format!("{name}[{index}]: {error}")))
        })
        .collect()
}

fn rule(action: Action, value: &Value) -> Result<Rule, String> {
    let field = action.objects();
    let (Some(principals), Some(objects), Some(2)) =
        (value.get("principals"), value.get(field), value.as_object().map(Map::len))
    else {
        return Err(format!("must have exactly the fields 'principals' and '{field}'"));
    };
    let principals = entity(principals).map_err(|error| format!("principals: {error}"))?;
    let objects = entity(objects).map_err(|error| format!("{field}: {error}"))?;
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

fn entity(value: &Value) -> Result<Entity, &'static str> {
    let fields = value.as_object().filter(|fields| fields.keys().all(|key| key == "type" || key == "values"));
    let fields = fields.ok_or("must be an object with 'type' or 'values'")?;
    let values: BTreeSet<String> = match fields.get("values") {
        None => BTreeSet::new(),
        Some(values) => {
            serde_json::from_value(values.clone()).map_err(|_| "values: must be a list of strings")?
        }
    };
    match fields.get("type").map_or(Some("SOME"), Value::as_str) {
        Some("SOME") => Ok(Entity::Some(values)),
        Some("ANY" | "NONE") if !values.is_empty() => Err("the types ANY and NONE must have no values"),
        Some("ANY") => Ok(Entity::Any),
        Some("NONE") => Ok(Entity::None),
        _ => Err("type: must be SOME, ANY or NONE"),
    }
}

/// Parses the file of Mesos' flag `--credentials`: JSON, or lines with a principal and a secret. Returns these pairs.
///
/// # Errors
/// The error never contains a secret.
pub fn parse_credentials(text: &str) -> Result<Vec<(String, String)>, InvalidFile> {
    if !text.trim_start().starts_with('{') {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
        let pair = |(number, line): (usize, &str)| match *line.split_whitespace().collect::<Vec<_>>() {
            [principal, secret] => Ok((principal.to_owned(), secret.to_owned())),
            _ => invalid(format!("line {number}: must be a principal and a secret")),
        };
        return lines.map(pair).collect();
    }
    let file: Value = serde_json::from_str(text).or_else(|error| invalid(format!("not JSON: {error}")))?;
    let Some(list) = file["credentials"].as_array() else {
        return invalid("credentials: must be a list".to_owned());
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
            (format!(r#"{{"run_tasks":[{{{any},"roles":{{}}}}]}}"#), "run_tasks[0]: must have exactly"),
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
    fn credentials_are_json_or_lines() {
        let expected = Ok(vec![("alice".to_owned(), "s1".to_owned())]);
        assert_eq!(parse_credentials("\nalice  s1\r\n"), expected);
        assert_eq!(parse_credentials(r#" {"credentials":[{"principal":"alice","secret":"s1"}]}"#), expected);
        let error = parse_credentials("alice s1\nbob top secret").unwrap_err();
        assert_eq!(error.to_string(), "line 2: must be a principal and a secret");
    }

    proptest! {
        #[test]
        fn no_text_causes_a_panic(text in r#"(\{|\}|\[|\]|:|,|"credentials"|"principals?"|"run_tasks"|"users"|"values"|"type"|"ANY"|1|\PC| |\n){0,30}"#) {
            let _ = (parse_acls(&text), parse_credentials(&text));
        }
    }
}
