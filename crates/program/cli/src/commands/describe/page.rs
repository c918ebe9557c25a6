//! The description of one object, as text or as JSON.

use anyhow::Result;
use mesarch_proto::cluster::{Event, Objects};
use serde::Serialize;
use serde_json::Value;

use crate::admin_request::Output;
use crate::commands::get::{Format, columns::show, usage::MeasuredTask};
use crate::format::{printable, utc_seconds};
use crate::table::{Screen, Style, render};

/// Maximum number of tasks, and of events, in one section of the text.
pub(super) const ROWS_MAX: usize = 20;
/// Indentation of a section.
const INDENT: &str = "  ";

/// Facts and sections. The JSON has the whole object, and a key for each section.
pub(super) struct Page {
    screen: Screen,
    now: f64,
    facts: Vec<(&'static str, String)>,
    sections: String,
    json: Value,
}

impl Page {
    pub(super) fn new(object: &impl Serialize, now: f64) -> Result<Self> {
        let screen = Screen::of_stdout();
        let screen = Screen { width: screen.width.saturating_sub(INDENT.len()), ..screen };
        Ok(Self {
            screen,
            now,
            facts: Vec::new(),
            sections: String::new(),
            json: serde_json::to_value(object)?,
        })
    }

    /// Adds a line, unless its value is empty.
    pub(super) fn fact(&mut self, name: &'static str, value: impl AsRef<str>) {
        if !value.as_ref().is_empty() {
            self.facts.push((name, printable(value.as_ref())));
        }
    }

    /// Adds the line with the state, followed by `rest`.
    pub(super) fn state(&mut self, state: &str, rest: &str) {
        self.facts.push(("State", self.screen.state(state) + &printable(rest)));
    }

    /// Sets a key of the JSON.
    pub(super) fn set(&mut self, key: &str, value: impl Serialize) -> Result<()> {
        self.json[key] = serde_json::to_value(value)?;
        Ok(())
    }

    fn section(&mut self, title: &str, body: &str) {
        self.sections += &format!("\n{title}\n");
        self.sections.extend(body.lines().map(|line| format!("{INDENT}{line}\n")));
    }

    /// Adds a section with lines of text, unless there are none.
    pub(super) fn lines(&mut self, title: &str, key: &str, lines: &[String]) -> Result<()> {
        if !lines.is_empty() {
            self.section(title, &lines.iter().map(|line| printable(line) + "\n").collect::<String>());
        }
        self.set(key, lines)
    }

    /// Adds a table that repeats parts of the object, unless it is empty.
    pub(super) fn table(&mut self, title: &str, columns: &[(&str, Style)], rows: &[Vec<String>]) {
        if !rows.is_empty() {
            self.section(title, &render(self.screen, columns, rows));
        }
    }

    /// Adds a section with the first page of tasks in descending order, unless there are none.
    pub(super) fn tasks(&mut self, title: &str, key: &str, page: Objects) -> Result<()> {
        let tasks: Vec<MeasuredTask> = page.tasks.into_iter().rev().map(MeasuredTask::from).collect();
        if !tasks.is_empty() {
            self.section(
                &with_total(title, page.total as usize),
                &show(&tasks, Format::Table, self.screen, self.now)?,
            );
        }
        self.set(key, tasks)
    }

    /// Adds the history, in which no reason is shortened.
    pub(super) fn history(&mut self, events: &[Event]) -> Result<()> {
        let title = with_total("History", events.len());
        let newest = &events[events.len().saturating_sub(ROWS_MAX)..];
        let rows = newest
            .iter()
            .map(|event| vec![utc_seconds(event.time), event.event.clone(), event.detail.clone()]);
        self.table(
            &title,
            &[("", Style::Exact), ("", Style::State), ("", Style::Exact)],
            &rows.collect::<Vec<_>>(),
        );
        self.set("history", events)
    }

    pub(super) fn show(self, output: Output) -> Result<String> {
        if matches!(output, Output::Json) {
            return Ok(format!("{}\n", serde_json::to_string_pretty(&self.json)?));
        }

        let width = self.facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        let facts = self.facts.iter().map(|(name, value)| format!("{name:<width$}  {value}\n"));
        Ok(Screen::of_stdout().wrap(&facts.chain([self.sections]).collect::<String>()))
    }
}

/// Returns the title of a section, which says so if not all rows are shown.
fn with_total(title: &str, rows: usize) -> String {
    if rows > ROWS_MAX { format!("{title} (the newest {ROWS_MAX} of {rows})") } else { title.to_owned() }
}
