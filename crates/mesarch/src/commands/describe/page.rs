//! The description of one object, as text or as JSON.

use anyhow::Result;
use serde::Serialize;
use serde_json::Value;

use crate::commands::admin_request::Output;
use crate::commands::cluster_view::Task;
use crate::commands::cluster_view::history::{Event, sorted};
use crate::commands::format::{printable, utc_seconds};
use crate::commands::get::{Format, columns::show};
use crate::commands::table::{Screen, Style, render};

/// Maximum number of tasks, and of events, in one section of the text.
const ROWS_MAX: usize = 20;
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

    /// Adds a section with tasks, unless there are none.
    pub(super) fn tasks<'a>(
        &mut self,
        title: &str,
        key: &str,
        tasks: impl Iterator<Item = &'a Task>,
    ) -> Result<()> {
        let tasks: Vec<&Task> = tasks.collect();
        if !tasks.is_empty() {
            let (title, newest) = newest(title, &tasks);
            self.section(&title, &show(newest, Format::Table, self.screen, self.now)?);
        }
        self.set(key, tasks)
    }

    /// Adds the history, in which no reason is shortened.
    pub(super) fn history(&mut self, events: impl IntoIterator<Item = Event>) -> Result<()> {
        let events = sorted(events);
        let (title, newest) = newest("History", &events);
        let rows = newest.iter().map(|it| vec![utc_seconds(it.time), it.event.clone(), it.detail.clone()]);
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
        Ok(facts.chain([self.sections]).collect())
    }
}

/// Returns the last rows of a section, and a title that says so if there are more.
fn newest<'a, T>(title: &str, rows: &'a [T]) -> (String, &'a [T]) {
    match rows.len().checked_sub(ROWS_MAX).filter(|hidden| *hidden > 0) {
        Some(hidden) => (format!("{title} (the newest {ROWS_MAX} of {})", rows.len()), &rows[hidden..]),
        None => (title.to_owned(), rows),
    }
}
