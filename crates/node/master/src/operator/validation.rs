//! Checks that several operations share. Errors contain the field and the limit.

use std::{collections::BTreeSet, fmt::Display};

use mesarch_types::Role;

use super::Invalid;

/// Maximum number of roles, frameworks or machines in one request.
pub(crate) const ENTRIES_MAX: usize = 10_000;

pub(crate) fn invalid(text: impl Display) -> Invalid {
    Invalid(text.to_string())
}

/// Returns an error unless `count` is between 1 and `max`.
pub(crate) fn check_count(field: &str, count: usize, max: usize) -> Result<(), Invalid> {
    match count {
        0 => Err(invalid(format!("{field}: must not be empty"))),
        _ if count > max => Err(invalid(format!("{field}: {count} entries exceed the limit of {max}"))),
        _ => Ok(()),
    }
}

/// Returns an error if a name occurs twice.
pub(crate) fn check_unique<'a>(field: &str, names: impl IntoIterator<Item = &'a str>) -> Result<(), Invalid> {
    let mut known = BTreeSet::new();
    for name in names {
        if !known.insert(name) {
            return Err(invalid(format!("{field}: {name} is named twice")));
        }
    }
    Ok(())
}

/// Parses the name of a role.
pub(crate) fn role(text: &str) -> Result<Role, Invalid> {
    Role::parse(text).map_err(|error| invalid(format!("role: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_neither_empty_nor_too_long_and_name_nothing_twice() {
        let text = |checked: Result<(), Invalid>| checked.unwrap_err().to_string();
        assert_eq!(check_count("quotas", 2, 2), Ok(()));
        assert_eq!(text(check_count("quotas", 0, 2)), "quotas: must not be empty");
        assert_eq!(text(check_count("quotas", 3, 2)), "quotas: 3 entries exceed the limit of 2");
        assert_eq!(check_unique("weights", ["a", "b"]), Ok(()));
        assert_eq!(text(check_unique("weights", ["a", "b", "a"])), "weights: a is named twice");
    }
}
