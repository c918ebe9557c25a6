//! Parser for resources in the format of Mesos' flags:
//! `cpus(eng):4;mem:1024;ports:[31000-32000];gpus{REV}:1`.

use std::sync::Arc;

use super::{
    Ranges, Reservation, ReservationKind, Resource, ResourceError, Resources, ScalarTextError, Set, Value,
};
use crate::{InvalidRole, Role, size::parse_megabytes};

/// Reason why a text does not describe resources. Each error contains the invalid part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceTextError {
    /// A part is not of the form `name:value`.
    #[error("{piece:?} is not of the form name:value")]
    Syntax {
        /// The text between two semicolons.
        piece: String,
    },
    /// A value is not a valid amount.
    #[error("the value in {piece:?} is not a valid number")]
    Scalar {
        /// The text between two semicolons.
        piece: String,
        /// Error of the amount.
        #[source]
        source: ScalarTextError,
    },
    /// The amount of `mem` or `disk` has a unit, and is not a valid size.
    #[error("the value in {piece:?} is not a size such as 512M or 1.5G")]
    Size {
        /// The text between two semicolons.
        piece: String,
    },
    /// An amount above zero is less than 0.0005 and would be rounded to zero.
    #[error("the value in {piece:?} rounds to zero")]
    TooSmall {
        /// The text between two semicolons.
        piece: String,
    },
    /// The value is not of the form `[begin-end, …]` with `begin <= end`.
    #[error("{piece:?} does not contain valid ranges")]
    Ranges {
        /// The text between two semicolons.
        piece: String,
    },
    /// The value is not of the form `{name, …}` with distinct, non-empty names.
    #[error("{piece:?} does not contain a valid set")]
    Set {
        /// The text between two semicolons.
        piece: String,
    },
    /// The name of a role is invalid.
    #[error("the role in {piece:?} is invalid")]
    Role {
        /// The text between two semicolons.
        piece: String,
        /// Error of the role.
        #[source]
        source: InvalidRole,
    },
    /// A reservation does not refine the previous one.
    #[error("{piece:?}: a refined reservation needs a principal and a descendant of the previous role")]
    Refinement {
        /// The text between two semicolons.
        piece: String,
    },
    /// A reservation names a preemptible role.
    #[error("{piece:?}: a preemptible role borrows only unreserved resources; reserve for a regular role")]
    Preemptible {
        /// The text between two semicolons.
        piece: String,
    },
    /// Only plain amounts are allowed here.
    #[error("{piece:?} is not a plain amount")]
    NotAQuantity {
        /// The invalid resource.
        piece: String,
    },
    /// The resources are invalid as a whole.
    #[error(transparent)]
    Resources(#[from] ResourceError),
}

/// Parses resources in the format of Mesos' flags. Resources without a role are statically reserved for
/// `default_role`. With the default role `*` they are unreserved.
///
/// `name(role)` is a static reservation and `name(role,principal)` a dynamic one, whose principal may be
/// empty. Further groups in parentheses are refinements. `{REV}` marks revocable resources. Spaces are
/// ignored. Resources are separated by semicolons or line breaks. Amounts of `mem` and `disk` are in MB,
/// unless they have a unit.
pub fn parse_resources(text: &str, default_role: &Role) -> Result<Resources, ResourceTextError> {
    Ok(Resources::new(parse_list(text, default_role)?)?)
}

/// Parses resources without merging them. Keeps zero amounts.
pub(super) fn parse_list(text: &str, default_role: &Role) -> Result<Vec<Resource>, ResourceTextError> {
    let pieces = text.split([';', '\n']).map(without_spaces).filter(|piece| !piece.is_empty());
    pieces.map(|piece| parse_resource(&piece, default_role)).collect()
}

pub(crate) fn without_spaces(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace()).collect()
}

fn parse_resource(piece: &str, default_role: &Role) -> Result<Resource, ResourceTextError> {
    let syntax = || ResourceTextError::Syntax { piece: piece.to_owned() };
    let name_end = piece.find(['(', '{', '[', ':']).filter(|end| *end > 0).ok_or_else(syntax)?;
    let (name, mut rest) = piece.split_at(name_end);

    let mut reservations = Vec::new();
    while let Some(group) = rest.strip_prefix('(') {
        let (inside, after) = group.split_once(')').ok_or_else(syntax)?;
        reservations.extend(parse_reservation(inside, piece)?);
        rest = after;
    }

    let revocable = rest.starts_with("{REV}");
    rest = rest.strip_prefix("{REV}").unwrap_or(rest);
    let value = parse_value(name, rest.strip_prefix(':').ok_or_else(syntax)?, piece)?;

    let names_no_role = piece[name_end..].starts_with([':', '{']);
    if names_no_role && default_role.as_str() != "*" {
        reservations.push(static_to(default_role.clone()));
    }
    check_refinement(&reservations, piece)?;
    if reservations.iter().any(|reservation| reservation.role.is_preemptible()) {
        return Err(ResourceTextError::Preemptible { piece: piece.to_owned() });
    }

    Ok(Resource { reservations: reservations.into(), revocable, ..Resource::new(name, value) })
}

fn static_to(role: Role) -> Reservation {
    Reservation { kind: ReservationKind::Static, role, principal: None, labels: Default::default() }
}

/// Parses `role` or `role,principal`. Returns `None` for `*`, which is no reservation.
fn parse_reservation(inside: &str, piece: &str) -> Result<Option<Reservation>, ResourceTextError> {
    let (role, principal) = match inside.split_once(',') {
        Some((role, principal)) => (role, Some(principal)),
        None => (inside, None),
    };
    let role =
        Role::parse(role).map_err(|source| ResourceTextError::Role { piece: piece.to_owned(), source })?;

    match (role.as_str(), principal) {
        ("*", None) => Ok(None),
        ("*", Some(_)) => Err(ResourceTextError::Syntax { piece: piece.to_owned() }),
        (_, None) => Ok(Some(static_to(role))),
        (_, Some(principal)) => Ok(Some(Reservation {
            kind: ReservationKind::Dynamic,
            principal: if principal.is_empty() { None } else { Some(Arc::from(principal)) },
            ..static_to(role)
        })),
    }
}

fn check_refinement(reservations: &[Reservation], piece: &str) -> Result<(), ResourceTextError> {
    for pair in reservations.windows(2) {
        let outer = &pair[0];
        let inner = &pair[1];
        if inner.kind != ReservationKind::Dynamic || !outer.role.is_ancestor_of(&inner.role) {
            return Err(ResourceTextError::Refinement { piece: piece.to_owned() });
        }
    }
    Ok(())
}

fn parse_value(name: &str, text: &str, piece: &str) -> Result<Value, ResourceTextError> {
    let piece = || piece.to_owned();
    match text.bytes().next() {
        Some(b'[') => {
            parse_ranges(text).map(Value::Ranges).ok_or_else(|| ResourceTextError::Ranges { piece: piece() })
        }
        Some(b'{') => {
            parse_set(text).map(Value::Set).ok_or_else(|| ResourceTextError::Set { piece: piece() })
        }
        _ if matches!(name, "mem" | "disk") && text.ends_with(char::is_alphabetic) => {
            parse_megabytes(text).map(Value::Scalar).map_err(|_| ResourceTextError::Size { piece: piece() })
        }
        _ => {
            let amount: super::Scalar =
                text.parse().map_err(|source| ResourceTextError::Scalar { piece: piece(), source })?;
            let rounded_away = amount.is_zero() && text.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
            if rounded_away {
                Err(ResourceTextError::TooSmall { piece: piece() })
            } else {
                Ok(Value::Scalar(amount))
            }
        }
    }
}

/// Parses `[1-2,5-9]`. The text must not contain spaces.
pub(crate) fn parse_ranges(text: &str) -> Option<Ranges> {
    let inside = text.strip_prefix('[')?.strip_suffix(']')?;
    if inside.is_empty() {
        return Some(Ranges::default());
    }

    let mut pairs: Vec<(u64, u64)> = Vec::new();
    for range in inside.split(',') {
        let (begin, end) = range.split_once('-')?;
        pairs.push((begin.parse().ok()?, end.parse().ok()?));
    }
    Ranges::new(pairs)
}

/// Parses `{a,b}`. The text must not contain spaces.
fn parse_set(text: &str) -> Option<Set> {
    let inside = text.strip_prefix('{')?.strip_suffix('}')?;
    if inside.is_empty() {
        return Some(Set::default());
    }

    let names: Vec<&str> = inside.split(',').collect();
    let set: Set = names.iter().copied().collect();
    let has_duplicates = set.count() != names.len();
    if has_duplicates || names.contains(&"") { None } else { Some(set) }
}

#[cfg(test)]
mod tests;
