//! Formats log commands for people and programs.
//!
//! It reads the fields from the JSON form of a command, so a new command needs no code here.

use anyhow::{Context, Result};
use mesarch_state::Command;
use mesarch_state::command::{AuditSubject, Audited};
use serde_json::Value;

/// Maximum number of values per label in a text line. The line counts the others.
const VALUES_SHOWN_MAX: usize = 8;

/// Fields that identify an object, as the end of the field's path and a label, in the order of the output. A
/// path starts with the name of the command.
const LABELS: &[(&[&str], &str)] = &[
    (&["framework"], "framework"),
    (&["frameworks"], "framework"),
    (&["agent"], "agent"),
    (&["agents"], "agent"),
    (&["offers"], "offers"),
    (&["task"], "tasks"),
    (&["task", "id"], "tasks"),
    (&["tasks", "spec", "id"], "tasks"),
    (&["executor"], "executors"),
    (&["executor", "id"], "executors"),
    (&["executors", "spec", "id"], "executors"),
    (&["operation"], "operations"),
    (&["operations", "id"], "operations"),
    (&["updates", "state"], "states"),
    (&["role"], "roles"),
    (&["roles"], "roles"),
    (&["weights"], "roles"),
    (&["spec", "name"], "name"),
    (&["SetPolicy", "name"], "policy"),
    (&["hostname"], "hosts"),
    (&["hosts"], "hosts"),
    (&["level"], "level"),
    (&["action"], "action"),
    (&["origin", "principal"], "by"),
];

/// Fields that identify no object, such as amounts and Mesos messages.
const OPAQUE: &[&str] =
    &["info", "status", "policy", "resources", "total", "attributes", "conversion", "validated"];

/// A log command in a readable form.
pub(super) struct FormattedCommand {
    /// Name of the command, such as `AcceptOffers`.
    pub(super) name: String,
    /// All fields.
    pub(super) fields: Value,
}

impl FormattedCommand {
    pub(super) fn new(command: &Command) -> Result<Self> {
        if let Command::Audited(Audited {
            origin,
            subject: AuditSubject::Command(inner) | AuditSubject::Once(inner),
        }) = command
        {
            let mut formatted = Self::new(inner)?;
            if let Some(fields) = formatted.fields.as_object_mut() {
                fields.insert("origin".to_owned(), serde_json::to_value(origin)?);
            }
            return Ok(formatted);
        }

        let (name, fields) = match serde_json::to_value(command)? {
            Value::Object(variant) => variant.into_iter().next().context("a command has a name")?,
            Value::String(name) => (name, Value::Object(Default::default())),
            other => anyhow::bail!("{other} is no command"),
        };
        Ok(Self { name, fields })
    }

    /// The affected objects as `framework=… tasks=…`. Empty if the command names none.
    pub(super) fn subjects(&self) -> String {
        let mut found = Vec::new();
        gather(&self.fields, &mut vec![self.name.as_str()], &mut found);
        found.sort_by_key(|(label, _)| LABELS.iter().position(|(_, known)| known == label));

        let pieces = found.into_iter().map(|(label, values)| {
            let hidden = values.len().saturating_sub(VALUES_SHOWN_MAX);
            let shown = values[..values.len() - hidden].join(",");
            if hidden == 0 { format!("{label}={shown}") } else { format!("{label}={shown},…(+{hidden})") }
        });
        pieces.collect::<Vec<_>>().join(" ")
    }
}

/// Collects the names in `value` into `found`, by label and without duplicates.
fn gather<'a>(value: &'a Value, path: &mut Vec<&'a str>, found: &mut Vec<(&'static str, Vec<String>)>) {
    let label = LABELS.iter().find(|(end, _)| path.ends_with(end)).map(|(_, label)| *label);
    match (value, label) {
        (Value::Object(fields), _) => {
            for (name, value) in fields.iter().filter(|(name, _)| !OPAQUE.contains(&name.as_str())) {
                path.push(name);
                gather(value, path, found);
                path.pop();
            }
        }
        (Value::Array(values), _) => {
            for value in values {
                gather(value, path, found);
            }
        }
        (Value::String(text), Some(label)) => add_unique(found, label, text),
        (Value::Number(level), Some("level")) => add_unique(found, "level", &level.to_string()),
        _ => {}
    }
}

fn add_unique(found: &mut Vec<(&'static str, Vec<String>)>, label: &'static str, text: &str) {
    match found.iter_mut().find(|(known, _)| *known == label) {
        Some((_, values)) if values.iter().any(|value| value == text) => {}
        Some((_, values)) => values.push(text.to_owned()),
        None => found.push((label, vec![text.to_owned()])),
    }
}

#[cfg(test)]
mod tests {
    use mesarch_state::command::{AcknowledgeUpdates, Acknowledgement, RequestKill, RescindOffers, SetLevel};
    use mesarch_types::{AgentId, FrameworkId, OfferId, TaskId, UpdateUuid};

    use super::*;

    fn check(command: &Command, name: &str, subjects: &str) -> serde_json::Value {
        let formatted = FormattedCommand::new(command).unwrap();
        assert_eq!((formatted.name.as_str(), formatted.subjects().as_str()), (name, subjects));
        formatted.fields
    }

    #[test]
    fn commands_are_shown_with_name_and_affected_objects() {
        let framework = FrameworkId::from("F");
        let offers: Vec<OfferId> = (0..10).map(|number| OfferId::from(format!("O{number}"))).collect();
        check(&Command::SetLevel(SetLevel { level: 3 }), "SetLevel", "level=3");
        check(
            &Command::RescindOffers(RescindOffers { offers: offers.clone() }),
            "RescindOffers",
            "offers=O0,O1,O2,O3,O4,O5,O6,O7,…(+2)",
        );
        check(
            &Command::RequestKill(RequestKill {
                framework: framework.clone(),
                task: TaskId::from("t"),
                agent: None,
                policy: None,
            }),
            "RequestKill",
            "framework=F tasks=t",
        );
        let item = |task: &str| Acknowledgement {
            framework: framework.clone(),
            agent: AgentId::from("S"),
            task: TaskId::from(task),
            uuid: UpdateUuid([10; 16]),
        };
        let json = check(
            &Command::AcknowledgeUpdates(AcknowledgeUpdates { items: vec![item("a"), item("b"), item("a")] }),
            "AcknowledgeUpdates",
            "framework=F agent=S tasks=a,b",
        );
        assert_eq!(json["items"][1]["task"], "b");
        assert_eq!(json["items"][0]["uuid"], "0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a");
    }

    #[test]
    fn a_command_without_fields_has_a_name() {
        assert_eq!(FormattedCommand::new(&Command::RecordBackup).unwrap().name, "RecordBackup");
    }
}
