//! Substitutes `${…}`.

use std::collections::BTreeMap;
use std::path::Path;

use crate::reader::Reader;

/// Maximum nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 8;

pub(crate) type Variables = BTreeMap<String, String>;

/// A text after substitution.
#[derive(Clone, Default)]
pub(crate) struct Expanded {
    pub(crate) text: String,
    /// True if the text depends on a variable, and may therefore be secret.
    pub(crate) has_variable: bool,
}

/// Substitutes the variables of `reader`, or else those of the first of `scopes` that has them. The text is
/// in this line of `file`.
pub(crate) fn expand(
    reader: &Reader,
    scopes: &[&Variables],
    file: &Path,
    line: usize,
    text: &str,
) -> Result<Expanded, String> {
    reader.charge(text.len())?;
    let mut expansion = Expansion { reader, scopes, file, line, result: Expanded::default() };
    expansion.push_text(text, 0)?;
    Ok(expansion.result)
}

struct Expansion<'a> {
    reader: &'a Reader,
    scopes: &'a [&'a Variables],
    file: &'a Path,
    line: usize,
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

        let value = self.reader.variable(name)?.or(self.scopes.iter().find_map(|scope| scope.get(name)));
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
            (None, None) => {
                self.reader.warn_unset(self.file, self.line, name);
                Ok(())
            }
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
