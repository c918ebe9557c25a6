//! Tables that say what happens to each key of a mapping.
//!
//! A field takes effect, is ignored with a warning, or is refused with the way out. A key without a row is an
//! error. The rows run in the order of their table, and only for fields that are set.

use crate::field::{Field, Mapping};

/// The reason for ignoring a field that no user will miss. All these fields share one warning.
pub(crate) const HARMLESS: &str = "they cannot matter in a cluster";

/// One key of a mapping that is read into a `T`.
pub(crate) struct Row<T: 'static> {
    key: &'static str,
    rule: Rule<T>,
}

enum Rule<T: 'static> {
    Read(fn(&Field, &mut T)),
    Text(fn(&Field, &mut T)),
    Elsewhere,
    Section(&'static [Row<T>]),
    Ignored(&'static str),
    Refused(&'static str),
}

impl<T> Row<T> {
    /// A field that takes effect.
    pub(crate) const fn read(key: &'static str, read: fn(&Field, &mut T)) -> Self {
        Self { key, rule: Rule::Read(read) }
    }

    /// Like [`Self::read`], but an empty text counts as absent. An unset variable leaves such a text.
    pub(crate) const fn text(key: &'static str, read: fn(&Field, &mut T)) -> Self {
        Self { key, rule: Rule::Text(read) }
    }

    /// A field that takes effect, and is read together with others after the table.
    pub(crate) const fn elsewhere(key: &'static str) -> Self {
        Self { key, rule: Rule::Elsewhere }
    }

    /// A mapping with fixed keys, whose rows fill the same `T`.
    pub(crate) const fn section(key: &'static str, table: &'static [Self]) -> Self {
        Self { key, rule: Rule::Section(table) }
    }

    /// A field without effect. `reason` follows "ignored, because".
    pub(crate) const fn ignored(key: &'static str, reason: &'static str) -> Self {
        Self { key, rule: Rule::Ignored(reason) }
    }

    /// A field that is an error. `message` names the way out.
    pub(crate) const fn refused(key: &'static str, message: &'static str) -> Self {
        Self { key, rule: Rule::Refused(message) }
    }
}

impl Mapping<'_> {
    /// Takes the keys of a table, and applies their rows.
    pub(crate) fn read<T>(&mut self, table: &[Row<T>], target: &mut T) {
        for row in table {
            let field = self.take(row.key);
            if !field.is_set() {
                continue;
            }

            match row.rule {
                Rule::Text(_) if field.expanded().is_none_or(|value| value.text.is_empty()) => {}
                Rule::Read(read) | Rule::Text(read) => read(&field, target),
                Rule::Elsewhere => {}
                Rule::Section(table) => field.mapping().read(table, target),
                Rule::Ignored(reason) => field.ignore(reason),
                Rule::Refused(message) => field.error(message),
            }
        }
    }
}

impl Field<'_> {
    /// Reads a mapping into a new `T`.
    pub(crate) fn read<T: Default>(&self, table: &[Row<T>]) -> T {
        let mut target = T::default();
        self.mapping().read(table, &mut target);
        target
    }
}

#[cfg(test)]
mod tests;
