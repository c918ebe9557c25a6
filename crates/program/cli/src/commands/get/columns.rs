//! The columns of each kind of object.

use anyhow::Result;
use mesarch_proto::cluster::{Agent, Framework, Kind, Master, Objects, Offer, Role, Stack};
use mesarch_types::TASK_ID_BYTES;
use serde::Serialize;

use super::{Format, usage, usage::MeasuredTask};
use crate::commands::stack::lookup::{author, revision};
use crate::format::{Amounts, age, amount_of, or_dash, printable};
use crate::table::Style::{self, Exact, Flexible, Host, Number, State};
use crate::table::{Screen, render_with_expendable};

/// A column of the table of `T`.
pub(crate) struct Column<T> {
    title: &'static str,
    style: Style,
    /// Formats a cell. The number is the current time.
    cell: fn(&T, f64) -> String,
    /// True if only `-o wide` has this column.
    is_wide: bool,
}

fn column<T>(title: &'static str, style: Style, cell: fn(&T, f64) -> String) -> Column<T> {
    Column { title, style, cell, is_wide: false }
}

fn wide<T>(title: &'static str, style: Style, cell: fn(&T, f64) -> String) -> Column<T> {
    Column { title, style, cell, is_wide: true }
}

/// An object that `mesarch get` lists.
pub(crate) trait Row: Serialize + Sized {
    /// The titles of the columns that a narrow terminal leaves out, the least important first.
    const EXPENDABLE: &[&str] = &[];

    /// The full id, for `-o name` and as the first column of `-o wide`.
    fn key(&self) -> &str;

    /// Number of bytes of the id beyond the usual width of the first column. A pipe gets them in addition to
    /// its width.
    fn cut_bytes(&self) -> usize {
        0
    }

    fn columns() -> Vec<Column<Self>>;
}

/// Formats objects as a table, a list of ids, or JSON.
pub(crate) fn show<T: Row>(rows: &[T], format: Format, screen: Screen, now: f64) -> Result<String> {
    let is_wide = match format {
        Format::Json => return Ok(format!("{}\n", serde_json::to_string_pretty(rows)?)),
        Format::Name => return Ok(rows.iter().map(|row| printable(row.key()) + "\n").collect()),
        Format::Table => false,
        Format::Wide => true,
    };

    let mut columns = T::columns();
    let cut_bytes = if screen.is_terminal { 0 } else { rows.iter().map(T::cut_bytes).max().unwrap_or(0) };
    let screen = Screen { width: if is_wide { usize::MAX } else { screen.width + cut_bytes }, ..screen };
    if is_wide || cut_bytes > 0 {
        columns[0].cell = |row, _| row.key().to_owned();
    }

    // A column that is empty in all rows, such as the reasons of running tasks, is left out.
    columns.retain(|column| {
        let is_requested = is_wide || !column.is_wide;
        is_requested && (rows.is_empty() || rows.iter().any(|row| !(column.cell)(row, now).is_empty()))
    });

    let cells = |row: &T| columns.iter().map(|column| (column.cell)(row, now)).collect();
    let titles: Vec<_> = columns.iter().map(|column| (column.title, column.style)).collect();
    Ok(render_with_expendable(screen, &titles, &rows.iter().map(cells).collect::<Vec<_>>(), T::EXPENDABLE))
}

/// Formats the objects of an answer. Tasks have no measured usage.
pub fn show_objects(kind: Kind, objects: &Objects, format: Format, now: f64) -> Result<String> {
    let screen = Screen::of_stdout();
    match kind {
        Kind::Master => show(&objects.masters, format, screen, now),
        Kind::Agent => show(&objects.agents, format, screen, now),
        Kind::Framework => show(&objects.frameworks, format, screen, now),
        Kind::Offer => show(&objects.offers, format, screen, now),
        Kind::Stack => show(&objects.stacks, format, screen, now),
        Kind::Task => {
            let tasks: Vec<_> = objects.tasks.iter().cloned().map(MeasuredTask::from).collect();
            show(&tasks, format, screen, now)
        }
        Kind::Role | Kind::Unspecified => show(&objects.roles, format, screen, now),
    }
}

/// Formats the used and the total amount, such as `2/8`.
fn load(agent: &Agent, name: &str) -> String {
    if agent.resources.get(name).is_some_and(|total| *total > 0.0) {
        format!("{}/{}", amount_of(&agent.used_resources, name), amount_of(&agent.resources, name))
    } else {
        "-".to_owned()
    }
}

/// Formats the amounts of a quota, in which zero has a meaning.
pub(crate) fn quota(amounts: &Amounts) -> String {
    amounts.keys().map(|name| format!("{name}:{}", amount_of(amounts, name))).collect::<Vec<_>>().join(";")
}

impl Row for Master {
    fn key(&self) -> &str {
        &self.address
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ADDRESS", Exact, |master: &Self, _| master.address.clone()),
            column("ROLE", State, |master, _| master.state().to_string().replace('_', " ")),
            column("HOST", Exact, |master, _| or_dash(master.hostname.clone())),
            wide("NODE", Number, |master, _| master.node.to_string()),
            wide("DOMAIN", Exact, |master, _| or_dash(master.domain.clone())),
        ]
    }
}

impl Row for Agent {
    const EXPENDABLE: &[&str] = &["AGE", "LIMITS", "DISK"];

    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |agent: &Self, _| agent.short_id.clone()),
            column("HOST", Host, |agent, _| agent.hostname.clone()),
            column("STATE", State, |agent, _| agent.state().to_string()),
            column("CPUS", Number, |agent, _| load(agent, "cpus")),
            column("MEM", Number, |agent, _| load(agent, "mem")),
            column("DISK", Number, |agent, _| load(agent, "disk")),
            wide("GPUS", Number, |agent, _| load(agent, "gpus")),
            column("TASKS", Number, |agent, _| agent.tasks.to_string()),
            column("LIMITS", Exact, |agent, _| match (agent.is_connected, agent.has_limits) {
                (false, _) => "-".to_owned(),
                (_, true) => "yes".to_owned(),
                (_, false) => "no".to_owned(),
            }),
            column("AGE", Number, |agent, now| age(Some(agent.registered_time), now)),
            wide("ADDRESS", Exact, |agent, _| agent.address.clone()),
            wide("DOMAIN", Exact, |agent, _| or_dash(agent.domain.clone())),
            wide("VERSION", Exact, |agent, _| or_dash(agent.version.clone())),
            wide("LEVEL", Number, |agent, _| agent.feature_level.to_string()),
            wide("ATTRIBUTES", Exact, |agent, _| {
                agent
                    .attributes
                    .iter()
                    .map(|(name, value)| format!("{name}:{value}"))
                    .collect::<Vec<_>>()
                    .join(";")
            }),
        ]
    }
}

impl Row for Framework {
    const EXPENDABLE: &[&str] = &["AGE", "CPUS", "MEM"];

    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |framework: &Self, _| framework.short_id.clone()),
            column("NAME", Flexible, |framework, _| or_dash(framework.name.clone())),
            column("ROLES", Flexible, |framework, _| framework.roles.join(",")),
            column("STATE", State, |framework, _| framework.state().to_string()),
            column("TASKS", Number, |framework, _| framework.tasks.to_string()),
            column("CPUS", Number, |framework, _| amount_of(&framework.used_resources, "cpus")),
            column("MEM", Number, |framework, _| amount_of(&framework.used_resources, "mem")),
            column("AGE", Number, |framework, now| age(Some(framework.registered_time), now)),
            wide("USER", Exact, |framework, _| or_dash(framework.user.clone())),
            wide("PRINCIPAL", Exact, |framework, _| or_dash(framework.principal.clone().unwrap_or_default())),
        ]
    }
}

impl Row for MeasuredTask {
    const EXPENDABLE: &[&str] = &["FRAMEWORK", "CPUS", "MEM", "AGE", "HOST", "ID"];

    fn key(&self) -> &str {
        &self.task.id
    }

    fn cut_bytes(&self) -> usize {
        self.task.id.len().saturating_sub(TASK_ID_BYTES)
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |row: &Self, _| row.task.short_id.clone()),
            column("NAME", Flexible, |row, _| or_dash(row.task.name.clone())),
            column("FRAMEWORK", Flexible, |row, _| or_dash(row.task.framework_name.clone())),
            column("STATE", State, |row, _| row.task.state().to_string()),
            column("HOST", Host, |row, _| row.task.hostname.clone()),
            column("CPUS", Number, |row, _| amount_of(&row.task.resources, "cpus")),
            wide("CPU TIME", Number, |row, _| usage::cpu_time(row)),
            column("MEM", Number, |row, _| usage::memory(row)),
            column("AGE", Number, |row, now| age(row.task.end_time.or(row.task.start_time), now)),
            wide("AGENT", Exact, |row, _| row.task.agent_id.clone()),
            column("REASON", Flexible, |row, _| row.task.reason.clone()),
        ]
    }
}

impl Row for Offer {
    const EXPENDABLE: &[&str] = &["ROLE"];

    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |offer: &Self, _| offer.short_id.clone()),
            column("FRAMEWORK", Flexible, |offer, _| or_dash(offer.framework_name.clone())),
            column("ROLE", Flexible, |offer, _| offer.role.clone()),
            column("HOST", Host, |offer, _| offer.hostname.clone()),
            column("CPUS", Number, |offer, _| amount_of(&offer.resources, "cpus")),
            column("MEM", Number, |offer, _| amount_of(&offer.resources, "mem")),
            wide("AGENT", Exact, |offer, _| offer.agent_id.clone()),
        ]
    }
}

impl Row for Role {
    const EXPENDABLE: &[&str] = &["FRAMEWORKS", "WEIGHT"];

    fn key(&self) -> &str {
        &self.name
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("NAME", Exact, |role: &Self, _| role.name.clone()),
            column("WEIGHT", Number, |role, _| role.weight.to_string()),
            column("FRAMEWORKS", Number, |role, _| role.frameworks.len().to_string()),
            column("CPUS", Number, |role, _| amount_of(&role.used_resources, "cpus")),
            column("MEM", Number, |role, _| amount_of(&role.used_resources, "mem")),
            column("GUARANTEE", Flexible, |role, _| quota(&role.guarantee)),
            column("LIMIT", Flexible, |role, _| quota(&role.limit)),
        ]
    }
}

impl Row for Stack {
    const EXPENDABLE: &[&str] = &["SERVICES", "CHANGED", "REVISION", "ROLE"];

    fn key(&self) -> &str {
        &self.name
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("NAME", Exact, |stack: &Self, _| stack.name.clone()),
            column("ROLE", Flexible, |stack, _| stack.role.clone()),
            column("STATE", State, |stack, _| stack.state().to_string()),
            column("READY", Number, |stack, _| {
                let ready: u32 = stack.services.iter().map(|service| service.ready).sum();
                format!("{ready}/{}", stack.services.iter().map(|service| service.desired).sum::<u32>())
            }),
            column("REVISION", Number, |stack, _| revision(stack).to_string()),
            column("CHANGED", Number, |stack, now| {
                age(stack.revision.as_ref().map(|newest| newest.time), now)
            }),
            wide("BY", Exact, |stack, _| author(stack).to_owned()),
            column("SERVICES", Flexible, |stack, _| {
                stack.services.iter().map(|service| &*service.name).collect::<Vec<_>>().join(",")
            }),
            column("REASON", Flexible, |stack, _| stack.reason.clone()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::cluster::Task;

    use super::*;

    #[test]
    fn a_pipe_gets_whole_ids() {
        let id = "run-sleep-13f7fbd0_task.1.4c00000-eff493e7";
        let tasks =
            [MeasuredTask::from(Task { id: id.into(), short_id: id[..24].into(), ..Task::default() })];
        for (is_terminal, expected) in [(false, id), (true, &id[..24])] {
            let table =
                show(&tasks, Format::Table, Screen { width: 120, has_colors: false, is_terminal }, 0.0);
            assert!(table.unwrap().contains(&format!("\n{expected}  ")), "{expected}");
        }
    }

    #[test]
    fn tasks_with_long_names_fit_and_ids_are_never_shortened() {
        let long = || "x".repeat(200);
        let task = Task {
            short_id: "i".repeat(24),
            name: long(),
            framework_name: long(),
            hostname: long(),
            reason: long(),
            ..Task::default()
        };
        let tasks = [MeasuredTask::from(task)];
        for (width, is_terminal, has_id) in [(120, false, true), (80, true, true), (60, true, false)] {
            let table =
                show(&tasks, Format::Table, Screen { width, has_colors: false, is_terminal }, 0.0).unwrap();
            assert!(table.lines().all(|line| line.chars().count() <= width), "{table}");
            assert!(table.lines().count() == 2 && table.contains(&"i".repeat(24)) == has_id, "{table}");
        }
    }
}
