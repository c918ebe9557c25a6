//! Writes a Compose file in block style. YAML writers for serde would need a type for each mapping to order
//! its keys.

use serde_json::Value;

/// The usual order of keys. Other keys follow in alphabetical order, and `x-mesarch` comes last.
const ORDER: &str = "name services image pull_policy entrypoint command network_mode ports environment source \
                     target published protocol mode volumes secrets depends_on healthcheck test interval timeout \
                     retries deploy replicas resources placement update_config restart_policy soft";

/// Keeps the reader from substituting variables in the texts of a value.
pub(crate) fn literal(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(text.replace('$', "$$")),
        Value::Array(items) => Value::Array(items.into_iter().map(literal).collect()),
        Value::Object(entries) => {
            Value::Object(entries.into_iter().map(|(key, value)| (key, literal(value))).collect())
        }
        scalar => scalar,
    }
}

/// Omits nulls, and collections that have nothing else.
pub(crate) fn write(value: &Value) -> String {
    lines(value).iter().map(|line| format!("{line}\n")).collect()
}

fn lines(value: &Value) -> Vec<String> {
    let indent = |line: String| format!("  {line}");
    let mut all = Vec::new();
    match value {
        Value::Null => {}
        Value::Bool(_) | Value::Number(_) => all.push(value.to_string()),
        Value::String(text) => all.push(quote(text)),
        Value::Array(items) => {
            for mut item in items.iter().map(|item| lines(item).into_iter()) {
                all.extend(item.next().map(|first| format!("- {first}")));
                all.extend(item.map(indent));
            }
        }
        Value::Object(entries) => {
            let rank = |key: &str| ORDER.split(' ').position(|known| known == key).unwrap_or(usize::MAX);
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by_cached_key(|&(key, _)| (rank(key), key == "x-mesarch", key));

            for (key, value) in entries {
                let key = quote(key);
                let nested = lines(value);
                if !value.is_array() && !value.is_object() {
                    all.extend(nested.iter().map(|scalar| format!("{key}: {scalar}")));
                } else if !nested.is_empty() {
                    all.push(format!("{key}:"));
                    all.extend(nested.into_iter().map(indent));
                }
            }
        }
    }

    all
}

/// Quotes a text unless YAML 1.1 and 1.2 both read it as that text.
fn quote(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

    let is_printable = |letter: char| matches!(letter, ' '..='~') || letter.is_alphanumeric();
    let is_word = |text: &str| text.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '/');
    let is_amount = text.strip_suffix(['s', 'M']).is_some_and(|number| number.parse::<u32>().is_ok());
    let starts_as_text = is_word(text) || is_word(text.trim_start_matches('-')) || is_amount;
    let is_keyword = KEYWORDS.contains(&text.to_lowercase().as_str());
    let has_yaml_syntax = text.ends_with([' ', ':']) || text.contains(": ") || text.contains(" #");
    let is_plain = starts_as_text && !is_keyword && !has_yaml_syntax;

    if text.chars().all(is_printable) {
        if is_plain {
            return text.to_owned();
        }
        if text.contains(['"', '\\']) {
            return format!("'{}'", text.replace('\'', "''"));
        }
    }

    let escape = |letter: char| match letter {
        '"' | '\\' | '\n' | '\r' | '\t' => letter.escape_default().to_string(),
        _ if is_printable(letter) || letter > '\u{ffff}' => letter.to_string(),
        _ => format!("\\u{:04x}", u32::from(letter)),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}
