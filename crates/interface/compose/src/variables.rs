//! Substitutes `${…}`, and reads files with variables.
//!
//! The dotenv crates have another syntax than Compose, read the environment of the process, and replace an unset variable by an
//! empty text.

use std::collections::BTreeMap;
use std::path::Path;

use crate::reader::Reader;

/// Maximum nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 8;

pub(crate) type Variables = BTreeMap<String, String>;

/// A text after substitution.
#[derive(Default)]
pub(crate) struct Expanded {
    pub(crate) text: String,
    /// True if the text depends on a variable, and may therefore be secret.
    pub(crate) has_variable: bool,
}

/// Substitutes the variables of `reader`, or else those of `local`.
pub(crate) fn expand(reader: &Reader, local: &Variables, text: &str) -> Result<Expanded, String> {
    reader.charge(text.len())?;
    let mut expansion = Expansion { reader, local, result: Expanded::default() };
    expansion.push_text(text, 0)?;
    Ok(expansion.result)
}

struct Expansion<'a> {
    reader: &'a Reader,
    local: &'a Variables,
    result: Expanded,
}

impl Expansion<'_> {
    fn push_text(&mut self, mut rest: &str, depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX {
            return Err(format!("variables are nested more than {DEPTH_MAX} levels deep"));
        }
        while let Some((before, after)) = rest.split_once('$') {
            self.result.text += before;
            let expression;
            (expression, rest) = match after.strip_prefix('{') {
                Some(inner) => {
                    split_at_closing_brace(inner).ok_or("`${` has no `}`; write $$ for a dollar sign")?
                }
                None => split_name(after),
            };
            if rest.len() == after.len() {
                self.result.text.push('$');
                rest = rest.strip_prefix('$').unwrap_or(rest);
            } else {
                self.push_variable(expression, depth)?;
            }
        }
        self.result.text += rest;
        Ok(())
    }

    fn push_variable(&mut self, expression: &str, depth: usize) -> Result<(), String> {
        const EXPECTED: &str = "expected ${NAME}, ${NAME:-default}, ${NAME:+other} or ${NAME:?error}; write $$ for a dollar sign";
        self.result.has_variable = true;
        let (name, modifier) = split_name(expression);
        if name.is_empty() || modifier == ":" {
            return Err(EXPECTED.to_owned());
        }
        let value = self.reader.variable(name)?.or(self.local.get(name));
        let value = value.filter(|value| !(value.is_empty() && modifier.starts_with(':')));
        let mut operand = modifier.strip_prefix(':').unwrap_or(modifier).chars();
        match (operand.next(), value) {
            (None | Some('-' | '?'), Some(value)) => {
                self.reader.charge(value.len())?;
                self.result.text += value;
                Ok(())
            }
            (Some('-'), None) | (Some('+'), Some(_)) => self.push_text(operand.as_str(), depth + 1),
            (Some('+'), None) => Ok(()),
            (Some('?'), None) => Err(format!("the variable {name} is required: {}", operand.as_str())),
            (None, None) => Err(format!(
                "the variable {name} is not set; set it, or write $${name} to leave it to the instance"
            )),
            _ => Err(EXPECTED.to_owned()),
        }
    }
}

/// Splits a text after the name of a variable, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|letter: char| letter.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(
        text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len()),
    )
}

fn split_at_closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut open = 1;
    text.split_once(|letter| {
        open += i32::from(letter == '{') - i32::from(letter == '}');
        open == 0
    })
}

/// Reads lines of the form `NAME=VALUE`. Fails only if the file cannot be read, and reports invalid lines to `reader`.
pub(crate) fn read_file(reader: &Reader, path: &Path) -> Result<Variables, String> {
    let text = reader.read_text(path)?;
    let mut variables = Variables::new();
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start().trim_start_matches("export ");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) =
            line.split_once('=').map_or((line.trim(), None), |(name, value)| (name.trim(), Some(value)));
        let template = match value {
            _ if name.is_empty() || name.contains(char::is_whitespace) => {
                Err("expected NAME=VALUE".to_owned())
            }
            Some(value) => unquote(value, lines.by_ref().map(|(line, _)| line)),
            None => match reader.variable(name).transpose() {
                Some(found) => found.map(|_| format!("${{{name}}}")),
                None => continue,
            },
        };
        match template.and_then(|template| expand(reader, &variables, &template)) {
            Ok(value) => drop(variables.insert(name.to_owned(), value.text)),
            Err(message) => reader.error(path, number, message),
        }
    }
    Ok(variables)
}

/// Removes quotes, escapes and the comment, and doubles literal dollar signs. A quoted value may continue in `next_lines`.
fn unquote<'a>(value: &'a str, mut next_lines: impl Iterator<Item = &'a str>) -> Result<String, String> {
    let mut letters = value.trim_start().chars();
    let Some(quote @ ('"' | '\'')) = letters.next() else {
        return Ok(value.split_once(" #").map_or(value, |(value, _)| value).trim().to_owned());
    };
    let mut text = String::new();
    loop {
        match letters.next() {
            None => {
                letters = next_lines.next().ok_or("the closing quote is missing")?.chars();
                text.push('\n');
            }
            Some(letter) if letter == quote => break,
            Some('$') if quote == '\'' => text += "$$",
            Some('\\') if letters.as_str().starts_with(quote) => text.extend(letters.next()),
            Some('\\') if quote == '"' => match letters.next() {
                Some('n') => text.push('\n'),
                Some('r') => text.push('\r'),
                Some('t') => text.push('\t'),
                Some('$') => text += "$$",
                Some('\\') | None => text.push('\\'),
                Some(other) => text.extend(['\\', other]),
            },
            Some(letter) => text.push(letter),
        }
    }
    match letters.find(|letter| !letter.is_whitespace()) {
        None | Some('#') => Ok(text),
        Some(_) => Err("only a comment can follow the closing quote".to_owned()),
    }
}
