//! Shows a page again and again, for `--watch`.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use mesarch_proto::cluster::{Freshness, Source};
use tokio::time::{Instant, sleep_until};

use crate::exit_status::causes;
use crate::format::{now, printable, utc_seconds};
use crate::messages::eprint;
use crate::model::not_older_than;
use crate::process::{is_stdout_closed, print};
use crate::table::Screen;
use crate::wrap::visible_width;

/// Minimum time between two updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Prints `page` until the user interrupts or the reader has left. Only an error of the first page ends the
/// loop.
///
/// A terminal shows the newest page. Other readers get each page that differs from the previous one.
pub(super) async fn watch(
    page: impl AsyncFn(Option<Freshness>) -> Result<(String, Option<Source>)>,
) -> Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut shown: Option<String> = None;
    let mut freshness = None;
    while !is_stdout_closed() {
        let began = Instant::now();
        match (page(freshness).await, &shown) {
            (Err(error), None) => return Err(error),
            (Err(error), Some(old)) if is_terminal => draw(old, &format!("no update: {}", causes(&error)))?,
            (Err(error), Some(_)) => eprint(&format!("no update: {}", causes(&error))),
            (Ok((new, source)), old) => {
                freshness = not_older_than(source.as_ref());
                if is_terminal {
                    draw(&new, &format!("{}  Ctrl-C ends", utc_seconds(now())))?;
                } else if old.as_ref() != Some(&new) {
                    print(&format!("{}{new}", if old.is_some() { "\n" } else { "" }))?;
                }
                shown = Some(new);
            }
        }
        sleep_until(next_poll(INTERVAL, began)).await;
    }
    Ok(())
}

/// Returns the time of the next poll, right after the previous one. The pause grows if a poll is slow, so
/// that a large cluster spends little of its time on one client.
fn next_poll(pause_min: Duration, poll_began: Instant) -> Instant {
    /// Time for connections and handshakes, which does not depend on the size of the cluster.
    const OVERHEAD: Duration = Duration::from_millis(300);
    /// Limits the pause after a poll that has waited for a failed master.
    const PAUSE_MAX: Duration = Duration::from_secs(10);
    Instant::now() + (poll_began.elapsed().saturating_sub(OVERHEAD) * 9).min(PAUSE_MAX).max(pause_min)
}

/// Returns the number of lines of a page that the terminal can show. `None` without a terminal.
pub(crate) fn visible_lines() -> Option<usize> {
    /// Lines for the sign of hidden lines, the footer and the cursor.
    const RESERVED_LINES: usize = 4;
    let height = usize::from(rustix::termios::tcgetwinsize(std::io::stdout()).ok()?.ws_row);
    height.checked_sub(RESERVED_LINES).filter(|lines| *lines > 0)
}

/// Returns the number of first lines of a page that fit into a terminal, which wraps long lines.
fn fitting_lines(page: &str, columns: usize, rows: usize) -> usize {
    let mut used = 0;
    page.lines()
        .take_while(|line| {
            used += visible_width(line).div_ceil(columns).max(1);
            used <= rows
        })
        .count()
}

fn draw(page: &str, footer: &str) -> Result<()> {
    let count = fitting_lines(page, Screen::of_stdout().width, visible_lines().unwrap_or(usize::MAX));
    let mut lines = page.split_inclusive('\n');
    let visible: String = lines.by_ref().take(count).collect();
    let hidden = if lines.next().is_some() { "…\n" } else { "" };
    print(&format!("{CLEAR}{visible}{hidden}\n{}\n", printable(footer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_lines_take_several_rows_and_colors_take_none() {
        let page = "12345\n\x1b[32m1234\x1b[0m\n\nlast\n";
        assert_eq!([1, 2, 3, 4, 5].map(|rows| fitting_lines(page, 4, rows)), [0, 1, 2, 3, 4]);
    }
}
