//! Revisions as Compose files, and their differences. The masters write the text, so that sealed values never
//! leave them.

use std::collections::BTreeMap;

use mesarch_mesos_api::command_line::command_line;
use mesarch_mesos_api::secrets::secret_variables_mut;
use mesarch_proto::{
    cluster::{RevisionRequest, RevisionText},
    mesos::v1::{Secret, TaskInfo, secret},
    stack::Definition,
};
use mesarch_services_core::{decompile, template_task};
use mesarch_state::model::stack::{Revision, Stack};
use similar::TextDiff;

use super::StackRow;
use crate::{QueryError, View};

/// Maximum number of lines of a file that is compared. The time of a comparison can grow with their square.
const COMPARED_LINES_MAX: usize = 5000;

/// The oldest revision that has each sealed value, by service, variable or path, and ciphertext. Equal values
/// have equal ciphertexts.
struct Origins(BTreeMap<(String, String, Option<Vec<u8>>), u32>);

/// Calls `visit` with each secret of a task, and with the name of its variable or the path of its file.
fn visit_secrets(task: &mut TaskInfo, mut visit: impl FnMut(&str, &mut Secret)) {
    for variable in secret_variables_mut(task) {
        if let Some(secret) = &mut variable.secret {
            visit(&variable.name, secret);
        }
    }
    for volume in task.container.iter_mut().flat_map(|container| &mut container.volumes) {
        if let Some(secret) = volume.source.as_mut().and_then(|source| source.secret.as_mut()) {
            visit(&volume.container_path, secret);
        }
    }
}

impl Origins {
    fn key(service: &str, place: &str, secret: &Secret) -> (String, String, Option<Vec<u8>>) {
        (service.to_owned(), place.to_owned(), secret.value.as_ref().map(|value| value.data.to_vec()))
    }

    fn of(stack: &Stack) -> Self {
        let mut origins = BTreeMap::new();
        for (number, revision) in &stack.revisions {
            for (name, spec) in &revision.services {
                visit_secrets(&mut template_task(&spec.template), |place, secret| {
                    origins.entry(Self::key(name, place, secret)).or_insert(*number);
                });
            }
        }
        Self(origins)
    }

    /// Replaces each sealed value by a reference to its origin. A comparison then shows which values have
    /// changed.
    fn hide(&self, service: &str, task: &mut TaskInfo) {
        visit_secrets(task, |place, sealed| {
            let origin = self.0.get(&Self::key(service, place, sealed)).copied().unwrap_or_default();
            let reference = secret::Reference { name: format!("sealed in revision {origin}"), key: None };
            *sealed = Secret { reference: Some(reference), ..Secret::default() };
        });
    }
}

/// Writes the facts of a revision for which a Compose file has no field.
fn remarks(revision: &Revision) -> String {
    let mut text = String::new();
    for name in &revision.secrets {
        text += &format!("# has a copy of the stored secret {name:?}\n");
    }
    for (name, spec) in &revision.services {
        let template = &spec.template;
        for (event, number) in [("restarted", template.restarted_in), ("pulled", template.pulled_in)] {
            if number > 0 {
                text += &format!("# {name} was {event} in revision {number}\n");
            }
        }
    }
    text
}

impl View {
    /// Returns true if the user may read the definitions of a stack. They contain the variables of its tasks.
    pub fn shows_definitions(&self, row: &StackRow) -> bool {
        row.shows_instances && !self.permissions.hides_variables()
    }

    /// Returns the command of a job as one would type it; `None` if the user may not read definitions.
    pub fn job_command(&self, row: &StackRow, job: &str) -> Option<String> {
        let spec = row.stack.current_spec(job).filter(|_| self.shows_definitions(row))?;
        let task = template_task(&spec.template);
        Some(command_line(task.command.as_ref()?, task.container.as_ref()))
    }

    /// Returns a revision as a Compose file, or its differences from another one.
    ///
    /// # Errors
    /// Fails if the stack or a revision is missing, if the user may not read them, or if they are too long
    /// for a comparison.
    pub fn revision_text(&self, request: &RevisionRequest) -> Result<RevisionText, QueryError> {
        let row = self.find_stack(&request.stack)?;
        if !self.shows_definitions(row) {
            return Err(QueryError::HiddenDefinition);
        }
        let stack = &row.stack;
        let origins = Origins::of(stack);
        let file = |number: u32| match stack.revisions.get(&number) {
            Some(revision) => Ok(self.compose_file(stack, revision, &origins)),
            None => Err(QueryError::UnknownRevision(
                stack.revisions.keys().map(u32::to_string).collect::<Vec<_>>().join(", "),
            )),
        };
        let revision = if request.revision == 0 { stack.revision() } else { request.revision };
        if request.revision == 0
            && request.base.is_none()
            && let Some(newest) = stack.revisions.get(&revision)
        {
            return Ok(RevisionText {
                source: None,
                revision,
                text: self.file_in_force(row, newest, &origins),
            });
        }

        let new = file(revision)?;
        let base = match request.base {
            None => return Ok(RevisionText { source: None, revision, text: new }),
            Some(0) => stack.revisions.range(..revision).next_back().map_or(0, |(number, _)| *number),
            Some(base) => base,
        };
        let old = file(base)?;
        let lines = old.lines().count().max(new.lines().count());
        if lines > COMPARED_LINES_MAX {
            return Err(QueryError::Invalid(format!(
                "{lines} lines exceed the limit of {COMPARED_LINES_MAX} for a comparison; print both revisions with `mesarch stack config`"
            )));
        }
        let difference = TextDiff::from_lines(old.as_str(), new.as_str());
        let text = difference
            .unified_diff()
            .header(&format!("revision {base}"), &format!("revision {revision}"))
            .to_string();
        Ok(RevisionText { source: None, revision, text })
    }

    /// Writes the newest revision, with the earlier definition of each service that was rolled back.
    fn file_in_force(&self, row: &StackRow, newest: &Revision, origins: &Origins) -> String {
        let mut in_force = newest.clone();
        let mut text = String::new();
        for service in row.services.iter().filter(|service| service.has_rollback()) {
            let Some(number) = service.record.revision else { continue };
            text +=
                &format!("# {} was rolled back, and has its definition of revision {number}\n", service.name);
            in_force.services.insert(service.name.clone(), service.spec.clone());
        }
        text + &self.compose_file(&row.stack, &in_force, origins)
    }

    fn compose_file(&self, stack: &Stack, revision: &Revision, origins: &Origins) -> String {
        let mut definition = Definition { user: self.user_of(stack).to_owned(), ..Definition::default() };
        for (name, spec) in &revision.services {
            let mut service = decompile(name, spec, &stack.role);
            if let Some(task) = &mut service.task {
                origins.hide(name, task);
            }
            definition.services.push(service);
        }
        remarks(revision) + &mesarch_compose::write(&stack.name, definition)
    }
}
