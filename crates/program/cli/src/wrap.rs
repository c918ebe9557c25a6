//! Breaks long lines between words. A terminal would break them inside words.

use unicode_width::UnicodeWidthStr;

/// Space between two columns.
pub(crate) const GAP: &str = "  ";
/// Indentation of a text that moves below its label. The help indents flags by up to six columns.
const BELOW_LABEL: usize = 10;

/// Returns the number of columns that a text takes on a terminal.
pub(crate) fn visible_width(text: &str) -> usize {
    // A colour has the form ESC [ … m, and takes no room.
    let mut parts = text.split('\x1b');
    let first = parts.next().unwrap_or_default();
    let coloured = parts.filter_map(|part| part.split_once('m'));
    first.width() + coloured.map(|(_, visible)| visible.width()).sum::<usize>()
}

/// Splits a text into lines of at most `width` columns. A longer word gets a line of its own. A `command`
/// stays on one line if it fits, so that it can be copied.
pub(crate) fn fill(text: &str, width: usize) -> Vec<String> {
    let mut is_quoted = false;
    let phrases = text.split(|letter| {
        is_quoted ^= letter == '`';
        letter == ' ' && !is_quoted
    });
    let words = phrases.flat_map(|phrase| {
        let is_too_long = visible_width(phrase) > width;
        phrase.split(move |letter| letter == ' ' && is_too_long)
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if visible_width(line) + 1 + visible_width(word) <= width => line.extend([" ", word]),
            _ if word.is_empty() => {}
            _ => lines.push(word.to_owned()),
        }
    }
    lines.iter().map(|line| line.trim_end().to_owned()).collect()
}

/// Wraps the lines of a page that are wider than `width`. Each continues below its last column.
pub(crate) fn page(text: &str, width: usize) -> String {
    let lines = text.split('\n').map(|line| wrap_line(line, width).join("\n"));
    lines.collect::<Vec<_>>().join("\n")
}

fn wrap_line(line: &str, width: usize) -> Vec<String> {
    if visible_width(line) <= width {
        return vec![line.to_owned()];
    }
    let indent = line.len() - line.trim_start_matches(' ').len();
    let starts_column = |start: &usize| line[..*start].ends_with(GAP) && !line[*start..].starts_with(' ');
    let columns = line.char_indices().map(|(start, _)| start).filter(|start| *start > indent);
    let columns: Vec<_> = columns.filter(starts_column).collect();
    let leaves_room = |start: &&usize| visible_width(&line[..**start]) <= width / 2;
    match (columns.iter().rfind(leaves_room), columns.first()) {
        (Some(&start), _) => hang(&line[..start], &line[start..], width),
        (None, Some(&start)) => {
            let label = hang(&line[..indent], line[indent..start].trim_end(), width);
            [label, hang(&" ".repeat(BELOW_LABEL.max(indent)), &line[start..], width)].concat()
        }
        (None, None) => {
            let start = if line[indent..].starts_with("- ") { indent + 2 } else { indent };
            hang(&line[..start], &line[start..], width)
        }
    }
}

/// Puts `label` before the first line of `text`, and as many spaces before the others.
fn hang(label: &str, text: &str, width: usize) -> Vec<String> {
    let spaces = " ".repeat(visible_width(label));
    let prefixes = [label].into_iter().chain(std::iter::repeat(&*spaces));
    let lines = fill(text, width.saturating_sub(spaces.len()));
    prefixes.zip(lines).map(|(prefix, line)| format!("{prefix}{line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_continue_below_their_last_column() {
        for (text, expected) in [
            ("short\n\n  too\n", "short\n\n  too\n"),
            ("anyone who can connect controls it", "anyone who can connect\ncontrols it"),
            ("ok  disks  the slowest needs 2 ms", "ok  disks  the slowest\n           needs 2 ms"),
            ("  - this agent is not reachable", "  - this agent is not\n    reachable"),
            ("  --constraint <TEXT>  a condition", "  --constraint <TEXT>\n          a condition"),
            ("Path  /a/path/that/is/too/long/for/it", "Path  /a/path/that/is/too/long/for/it"),
            ("it ends with `mesarch stop web`", "it ends with\n`mesarch stop web`"),
            ("`mesarch stop a-very-long-name`", "`mesarch stop\na-very-long-name`"),
            ("\x1b[32mok\x1b[0m  界界界界界 界界界界 界", "\x1b[32mok\x1b[0m  界界界界界 界界界界\n    界"),
        ] {
            assert_eq!(page(text, 24), expected);
        }
    }
}
