//! Reads files with variables: `.env`, and those of `env_file`.
//!
//! The dotenv crates have another syntax than Compose, and read the environment of the process.

use std::collections::BTreeMap;
use std::path::Path;

use crate::field::Field;
use crate::reader::Reader;
use crate::variables::{Expanded, Variables, expand};

/// The letters that follow a backslash between double quotes, each with its meaning.
const ESCAPES: [(char, &str); 9] = [
    ('a', "\x07"),
    ('b', "\x08"),
    ('f', "\x0c"),
    ('n', "\n"),
    ('r', "\r"),
    ('t', "\t"),
    ('v', "\x0b"),
    ('$', "$$"),
    ('\\', "\\"),
];

/// Reads the field `env_file` of a service. The files can refer to earlier ones, and to the service's
/// `environment`.
pub(crate) fn read_field(field: &Field, environment: &BTreeMap<String, Option<Expanded>>) -> Variables {
    let mut variables = Variables::new();
    for item in field.items() {
        let (path, is_required, is_raw) = if item.is_mapping() {
            let mut fields = item.mapping();
            let is_raw = fields.take("format").choice(&[("raw", ())]).is_some();
            (fields.require("path"), fields.take("required").boolean().unwrap_or(true), is_raw)
        } else {
            (item.clone(), true, false)
        };

        let Some(file) =
            path.text().map(|text| path.resolve(&text)).filter(|file| is_required || file.exists())
        else {
            continue;
        };

        let own = environment.iter().filter_map(|(name, value)| Some((name, &value.as_ref()?.text)));
        let outer = own.chain(item.place.origin.variables.iter());
        if field.reader.charge(outer.clone().map(|(name, value)| name.len() + value.len()).sum()).is_err() {
            break;
        }

        let outer: Variables = outer.map(|(name, value)| (name.clone(), value.clone())).collect();
        match field.reader.read_text(&file) {
            Ok(text) if is_raw => parse_raw(field.reader, &file, &text, &outer, &mut variables),
            Ok(text) => parse(field.reader, &file, &text, &outer, &mut variables),
            Err(error) => item.error(format!("{}: {error}", file.display())),
        }
    }

    variables
}

/// Adds the lines `NAME=VALUE`, `NAME: VALUE` and `NAME` to `variables`, and reports invalid lines. Values
/// refer to the variables of `reader`, or else to `outer`, or else to `variables`.
pub(super) fn parse(reader: &Reader, file: &Path, text: &str, outer: &Variables, variables: &mut Variables) {
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let line = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(line);
        let (name, value) =
            line.split_once(['=', ':']).map_or((line, None), |(name, value)| (name, Some(value)));
        let name = name.trim();

        let is_name = !name.is_empty()
            && name.chars().all(|letter| letter.is_alphanumeric() || "_.-[]".contains(letter));
        let value = match value {
            _ if !is_name => Err("expected NAME=VALUE".to_owned()),
            Some(value) => unquote(value, lines.by_ref().map(|(line, _)| line))
                .and_then(|template| expand(reader, &[outer, &*variables], file, number, &template))
                .map(|expanded| Some(expanded.text)),
            None => inherited(reader, outer, name),
        };

        match value {
            Ok(value) => variables.extend(value.map(|value| (name.to_owned(), value))),
            Err(message) => reader.error(file, number, message),
        }
    }
}

/// Like [`parse`], but quotes, `#` and `$` in a value have no meaning.
fn parse_raw(reader: &Reader, file: &Path, text: &str, outer: &Variables, variables: &mut Variables) {
    for (line, number) in text.lines().map(str::trim_start).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value)));
        let value = match value {
            _ if name.is_empty() || name.contains(char::is_whitespace) => {
                Err("expected NAME=VALUE".to_owned())
            }
            Some(value) => Ok(Some(value.to_owned())),
            None => inherited(reader, outer, name),
        };

        match value {
            Ok(value) => variables.extend(value.map(|value| (name.to_owned(), value))),
            Err(message) => reader.error(file, number, message),
        }
    }
}

/// The value for a line that has only a name.
fn inherited(reader: &Reader, outer: &Variables, name: &str) -> Result<Option<String>, String> {
    let value = reader.variable(name)?.or(outer.get(name));
    reader.charge(value.map_or(0, String::len))?;
    Ok(value.cloned())
}

/// Removes quotes, escapes and the comment, and doubles literal dollar signs. A quoted value may continue in
/// `next_lines`.
fn unquote<'a>(value: &'a str, mut next_lines: impl Iterator<Item = &'a str>) -> Result<String, String> {
    let value = value.trim_start();
    let mut letters = value.chars();
    let Some(quote @ ('"' | '\'')) = letters.next() else {
        return Ok(value.split_once(" #").map_or(value, |(value, _)| value).trim_end().to_owned());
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
            Some('\\') => match letters.next() {
                Some(letter) if letter == quote => text.push(quote),
                Some('$') if quote == '\'' => text += "\\$$",
                Some(letter) => match ESCAPES.iter().find(|(escape, _)| *escape == letter && quote == '"') {
                    Some((_, meaning)) => text.push_str(meaning),
                    None => text.extend(['\\', letter]),
                },
                None => text.push('\\'),
            },
            Some(letter) => text.push(letter),
        }
    }

    match letters.find(|letter| !letter.is_whitespace()) {
        None | Some('#') => Ok(text),
        Some(_) => Err("only a comment can follow the closing quote".to_owned()),
    }
}
