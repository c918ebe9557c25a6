//! The columns of each kind of object.

use anyhow::Result;
use serde::Serialize;

use super::masters::Master;
use super::{Format, usage};
use crate::commands::cluster_view::{Agent, Amounts, Framework, Offer, Role, Task, state_name};
use crate::commands::format::age;
use crate::commands::format::printable;
use crate::commands::table::Style::{self, Exact, Flexible, Number, State};
use crate::commands::table::{Screen, render};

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
    /// The full id, for `-o name` and as the first column of `-o wide`.
    fn key(&self) -> &str;
    fn columns() -> Vec<Column<Self>>;
}

/// Formats objects as a table, a list of ids, or JSON.
pub(crate) fn show<T: Row>(rows: &[&T], format: Format, screen: Screen, now: f64) -> Result<String> {
    let is_wide = match format {
        Format::Json => return Ok(format!("{}\n", serde_json::to_string_pretty(rows)?)),
        Format::Name => return Ok(rows.iter().map(|row| printable(row.key()) + "\n").collect()),
        Format::Table => false,
        Format::Wide => true,
    };
    let mut columns = T::columns();
    let screen = if is_wide { Screen { width: usize::MAX, ..screen } } else { screen };
    if is_wide {
        columns[0].cell = |row, _| row.key().to_owned();
    }
    // A column that is empty in all rows, such as the reasons of running tasks, is left out.
    columns.retain(|column| {
        (is_wide || !column.is_wide)
            && (rows.is_empty() || rows.iter().any(|row| !(column.cell)(row, now).is_empty()))
    });
    let cells = |row: &&T| columns.iter().map(|column| (column.cell)(row, now)).collect();
    let titles: Vec<_> = columns.iter().map(|column| (column.title, column.style)).collect();
    Ok(render(screen, &titles, &rows.iter().map(cells).collect::<Vec<_>>()))
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Formats the used and the total amount, such as `2/8`.
fn load(agent: &Agent, name: &str) -> String {
    match agent.resources.get(name) > 0.0 {
        true => format!("{}/{}", agent.used_resources.show(name), agent.resources.show(name)),
        false => "-".to_owned(),
    }
}

/// Formats the amounts of a quota, in which zero has a meaning.
pub(crate) fn quota(amounts: &Amounts) -> String {
    amounts.0.keys().map(|name| format!("{name}:{}", amounts.show(name))).collect::<Vec<_>>().join(";")
}

impl Row for Master {
    fn key(&self) -> &str {
        &self.address
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ADDRESS", Exact, |it: &Self, _| it.address.clone()),
            column("ROLE", State, |it, _| it.role.to_owned()),
            wide("NODE", Number, |it, _| it.node.to_string()),
            wide("SECURITY", Exact, |it, _| or_dash(it.security.clone().unwrap_or_default())),
        ]
    }
}

impl Row for Agent {
    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |it: &Self, _| it.short_id.clone()),
            column("HOST", Flexible, |it, _| it.hostname.clone()),
            column("STATE", State, |it, _| it.condition.name().to_owned()),
            column("CPUS", Number, |it, _| load(it, "cpus")),
            column("MEM", Number, |it, _| load(it, "mem")),
            column("DISK", Number, |it, _| load(it, "disk")),
            wide("GPUS", Number, |it, _| load(it, "gpus")),
            column("TASKS", Number, |it, _| it.tasks.to_string()),
            column("LIMITS", Exact, |it, _| match (&it.address, it.has_limits) {
                (None, _) => "-".to_owned(),
                (_, true) => "yes".to_owned(),
                (_, false) => "no".to_owned(),
            }),
            column("AGE", Number, |it, now| age(it.registered_time, now)),
            wide("ADDRESS", Exact, |it, _| or_dash(it.address.clone().unwrap_or_default())),
            wide("DOMAIN", Exact, |it, _| or_dash(it.domain.clone().unwrap_or_default())),
            wide("ATTRIBUTES", Exact, |it, _| {
                it.attributes
                    .iter()
                    .map(|(name, value)| format!("{name}:{value}"))
                    .collect::<Vec<_>>()
                    .join(";")
            }),
        ]
    }
}

impl Row for Framework {
    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |it: &Self, _| it.short_id.clone()),
            column("NAME", Flexible, |it, _| or_dash(it.name.clone())),
            column("ROLES", Flexible, |it, _| it.roles.join(",")),
            column("STATE", State, |it, _| it.condition.name().to_owned()),
            column("TASKS", Number, |it, _| it.tasks.to_string()),
            column("CPUS", Number, |it, _| it.used_resources.show("cpus")),
            column("MEM", Number, |it, _| it.used_resources.show("mem")),
            column("AGE", Number, |it, now| age(it.registered_time, now)),
            wide("USER", Exact, |it, _| or_dash(it.user.clone())),
            wide("PRINCIPAL", Exact, |it, _| or_dash(it.principal.clone().unwrap_or_default())),
        ]
    }
}

impl Row for Task {
    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |it: &Self, _| it.short_id.clone()),
            column("NAME", Flexible, |it, _| or_dash(it.name.clone())),
            column("FRAMEWORK", Flexible, |it, _| or_dash(it.framework_name.clone())),
            column("STATE", State, |it, _| state_name(it.state)),
            column("HOST", Flexible, |it, _| it.host().to_owned()),
            column("CPUS", Number, |it, _| it.resources.show("cpus")),
            wide("CPU TIME", Number, |it, _| usage::cpu_time(it)),
            column("MEM", Number, |it, _| usage::memory(it)),
            column("AGE", Number, |it, now| age(it.end_time.or(it.start_time), now)),
            wide("AGENT", Exact, |it, _| it.slave_id.clone()),
            column("REASON", Flexible, |it, _| it.reason.clone().unwrap_or_default()),
        ]
    }
}

impl Row for Offer {
    fn key(&self) -> &str {
        &self.id
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("ID", Exact, |it: &Self, _| it.short_id.clone()),
            column("FRAMEWORK", Flexible, |it, _| or_dash(it.framework_name.clone())),
            column("ROLE", Flexible, |it, _| it.role.clone()),
            column("HOST", Flexible, |it, _| it.hostname.clone()),
            column("CPUS", Number, |it, _| it.resources.show("cpus")),
            column("MEM", Number, |it, _| it.resources.show("mem")),
            wide("AGENT", Exact, |it, _| it.slave_id.clone()),
        ]
    }
}

impl Row for Role {
    fn key(&self) -> &str {
        &self.name
    }

    fn columns() -> Vec<Column<Self>> {
        vec![
            column("NAME", Exact, |it: &Self, _| it.name.clone()),
            column("WEIGHT", Number, |it, _| it.weight.to_string()),
            column("FRAMEWORKS", Number, |it, _| it.frameworks.len().to_string()),
            column("CPUS", Number, |it, _| it.allocated.show("cpus")),
            column("MEM", Number, |it, _| it.allocated.show("mem")),
            column("GUARANTEE", Flexible, |it, _| quota(&it.quota.guarantee)),
            column("LIMIT", Flexible, |it, _| quota(&it.quota.limit)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use mesarch_client::v1::TaskState::{TaskFailed, TaskRunning};
    use unicode_width::UnicodeWidthStr;

    use super::*;
    use crate::commands::cluster_view::fixture::Fixture;

    #[test]
    fn two_hundred_tasks_with_long_names_fit_120_columns() {
        let mut fixture = Fixture::default().framework(1, "marathon-of-the-payments-team");
        for number in 0..200 {
            let id = format!("prod_shop_web.instance-{}._app.1", uuid::Uuid::new_v4());
            let (state, reason) = [(TaskRunning, ""), (TaskFailed, "Memory limit exceeded: Requested: 48MB")]
                [number as usize % 2];
            fixture = fixture.agent(number, &format!("node-{number}.rack-17.eu-central.example.com"));
            fixture = fixture.task(&id, "web.shop.prod.example.with.a.long.name", (1, number), state, reason);
        }
        let view = fixture.view();
        let screen = Screen { width: 120, has_colors: false };
        let tasks = show(&view.tasks.iter().collect::<Vec<_>>(), Format::Table, screen, view.now).unwrap();
        let agents = show(&view.agents.iter().collect::<Vec<_>>(), Format::Table, screen, view.now).unwrap();
        for table in [&tasks, &agents] {
            assert_eq!(table.lines().count(), 201);
            assert!(table.lines().all(|line| line.width() <= 120), "{table}");
        }
        for (line, task) in tasks.lines().skip(1).zip(&view.tasks) {
            assert_eq!(view.task(line.split(' ').next().unwrap(), None).unwrap().id, task.id);
        }
    }
}
