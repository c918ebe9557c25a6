//! Tables without lines, which fit the terminal.

use std::io::IsTerminal;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::format::printable;

/// Width of a table that does not go to a terminal, in columns.
const WIDTH_DEFAULT: usize = 120;
/// Width below which no column is shortened.
const SHORTENED_WIDTH_MIN: usize = 10;
/// Space between two columns.
const GAP: &str = "  ";

/// The content of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    /// A text that users copy, such as an id.
    Exact,
    /// A text that is shortened if the table is too wide.
    Flexible,
    /// A number, aligned to the right.
    Number,
    /// The name of a state, which has a colour on a terminal.
    State,
}

/// Properties of the place to which a table goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    pub(super) width: usize,
    pub(super) has_colors: bool,
}

impl Screen {
    /// A screen without a limit and without colours.
    pub(super) const PLAIN: Self = Self { width: usize::MAX, has_colors: false };

    /// Describes the standard output. Only a terminal has colours, and only without `$NO_COLOR`.
    pub(crate) fn of_stdout() -> Self {
        let stdout = std::io::stdout();
        let width = rustix::termios::tcgetwinsize(&stdout).map_or(0, |size| size.ws_col.into());
        let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        Self {
            width: if width == 0 { WIDTH_DEFAULT } else { width },
            has_colors: stdout.is_terminal() && !is_refused,
        }
    }

    /// Adds the colour of a state to its name.
    pub(super) fn state(self, name: &str) -> String {
        let color = match name {
            "running" | "active" | "leader" | "follower" | "ok" | "ready" | "succeeded" => 32,
            "staging" | "starting" | "killing" | "draining" | "drained" | "deactivated" | "catching up"
            | "disconnected" | "full" | "scheduled" | "warning" | "waiting" | "stopping" | "updating"
            | "degraded" | "paused" => 33,
            "failed" | "error" | "lost" | "dropped" | "gone" | "unreachable" | "no leader" | "down"
            | "unhealthy" | "missed" => 31,
            _ => return name.to_owned(),
        };
        if self.has_colors { format!("\x1b[{color}m{name}\x1b[0m") } else { name.to_owned() }
    }
}

/// Formats a table. The first line has the titles, unless all of them are empty.
pub(super) fn render(screen: Screen, columns: &[(&str, Style)], rows: &[Vec<String>]) -> String {
    let has_titles = columns.iter().any(|(title, _)| !title.is_empty());
    let titles = has_titles.then(|| columns.iter().map(|(title, _)| (*title).to_owned()).collect());
    let rows = rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect());
    let rows: Vec<Vec<String>> = titles.into_iter().chain(rows).collect();
    let widths = widths(screen.width, columns, &rows);
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(columns).zip(&widths).map(|((cell, (_, style)), width)| {
            let cell = shortened(cell, *width);
            let padding = " ".repeat(width.saturating_sub(cell.width()));
            match style {
                Style::Number => padding + &cell,
                Style::State => screen.state(&cell) + &padding,
                Style::Exact | Style::Flexible => cell + &padding,
            }
        });
        format!("{}\n", cells.collect::<Vec<_>>().join(GAP).trim_end())
    };
    rows.iter().map(line).collect()
}

/// Returns the width of each column. The widest flexible columns lose what the table has too much.
fn widths(limit: usize, columns: &[(&str, Style)], rows: &[Vec<String>]) -> Vec<usize> {
    let needed = |column: usize| rows.iter().filter_map(|row| Some(row.get(column)?.width())).max();
    let mut widths: Vec<usize> = (0..columns.len()).map(|column| needed(column).unwrap_or(0)).collect();
    let total = widths.iter().sum::<usize>() + GAP.len() * columns.len().saturating_sub(1);
    for _ in limit..total {
        let flexible = widths.iter_mut().zip(columns).filter(|(_, (_, style))| *style == Style::Flexible);
        match flexible.map(|(width, _)| width).max() {
            Some(widest) if *widest > SHORTENED_WIDTH_MIN => *widest -= 1,
            _ => break,
        }
    }
    widths
}

fn shortened(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut used = 0;
    let fits = |letter: &char| {
        used += letter.width().unwrap_or(0);
        used < width
    };
    text.chars().take_while(fits).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flexible_columns_are_shortened() {
        let columns = [("ID", Style::Exact), ("NAME", Style::Flexible), ("N", Style::Number)];
        let rows = [
            vec!["i".repeat(15), "界".repeat(20), "7".to_owned()],
            vec!["a".into(), "b".into(), "10".into()],
        ];
        let text = render(Screen { width: 34, has_colors: false }, &columns, &rows);
        let expect = [
            "ID               NAME            N",
            "iiiiiiiiiiiiiii  界界界界界界…   7",
            "a                b              10",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expect);
    }

    #[test]
    fn colours_do_not_move_columns() {
        let (columns, rows) =
            ([("STATE", Style::State), ("N", Style::Exact)], [vec!["ok".into(), "1".into()]]);
        let text = render(Screen { width: 80, has_colors: true }, &columns, &rows);
        assert_eq!(text, "STATE  N\n\x1b[32mok\x1b[0m     1\n");
    }
}
