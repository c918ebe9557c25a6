//! Shows a page again and again, for `--watch`.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};

use crate::commands::cluster_view::fetch::next_poll;
use crate::commands::format::{now, printable, utc_seconds};
use crate::commands::{eprint, is_stdout_closed, print};

/// Minimum time between two updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Prints `page` until the user interrupts or the reader has left. Only an error of the first page ends the loop.
///
/// A terminal shows the newest page. Other readers get each page that differs from the previous one.
pub(super) async fn watch(page: impl AsyncFn() -> Result<String>) -> Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut shown: Option<String> = None;
    while !is_stdout_closed() {
        let began = Instant::now();
        match (page().await, &shown) {
            (Err(error), None) => return Err(error),
            (Err(error), Some(old)) if is_terminal => draw(old, &format!("no update: {error:#}"))?,
            (Err(error), Some(_)) => eprint(&format!("no update: {error:#}")),
            (Ok(new), old) => {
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

fn draw(page: &str, footer: &str) -> Result<()> {
    /// Lines for the number of hidden lines, the footer and the cursor.
    const RESERVED_LINES: usize = 4;
    let height = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_row));
    let room = if height > RESERVED_LINES { height - RESERVED_LINES } else { usize::MAX };
    let mut lines = page.split_inclusive('\n');
    let visible: String = lines.by_ref().take(room).collect();
    let hidden = match lines.count() {
        0 => String::new(),
        more => format!("… and {more} more\n"),
    };
    print(&format!("{CLEAR}{visible}{hidden}\n{}\n", printable(footer)))
}
