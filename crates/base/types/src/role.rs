//! Role names. They form a hierarchy: `eng/web/front` is a child of `eng/web`, which is a child of `eng`.

use crate::{Role, id::TEXT_ID_BYTES_MAX};

/// Maximum length of a role in bytes. As for ids, because the role becomes the name of the directory of its
/// volumes.
pub const ROLE_BYTES_MAX: usize = TEXT_ID_BYTES_MAX;

/// Maximum number of components of a role. The masters keep data for every ancestor of a role.
pub const ROLE_DEPTH_MAX: usize = 32;

/// Last component of the roles whose work may be preempted.
const PREEMPTIBLE: &str = "preemptible";

/// Like [`Role::is_preemptible`], for the name of a role.
pub(crate) fn is_preemptible(role: &str) -> bool {
    role.strip_suffix(PREEMPTIBLE).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
}

/// Reason why a text is not a valid role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRole {
    /// The text is empty.
    #[error("a role must not be empty")]
    Empty,
    /// The text is longer than [`ROLE_BYTES_MAX`].
    #[error("a role of {bytes} bytes exceeds the limit of {ROLE_BYTES_MAX} bytes")]
    TooLong {
        /// Length of the rejected text.
        bytes: usize,
    },
    /// The text has more than [`ROLE_DEPTH_MAX`] components.
    #[error("role {role:?} has {depth} components, which exceeds the limit of {ROLE_DEPTH_MAX}")]
    TooDeep {
        /// The rejected text.
        role: String,
        /// Number of components.
        depth: usize,
    },
    /// A component is empty: the text starts or ends with a slash, or has two in a row.
    #[error("role {role:?} has an empty component")]
    EmptyComponent {
        /// The rejected text.
        role: String,
    },
    /// A component is `.`, `..` or `*`.
    #[error("role {role:?} has the reserved component {component:?}")]
    ReservedComponent {
        /// The rejected text.
        role: String,
        /// The invalid component.
        component: String,
    },
    /// A component starts with a dash and could be mistaken for a flag.
    #[error("role {role:?} has the component {component:?}, which starts with a dash")]
    LeadingDash {
        /// The rejected text.
        role: String,
        /// The invalid component.
        component: String,
    },
    /// The text contains whitespace or a delete character, which cause problems in paths and logs.
    #[error("role {role:?} contains whitespace or a delete character")]
    Character {
        /// The rejected text.
        role: String,
    },
}

impl Role {
    /// Parses a role name: `*`, or non-empty components that are separated by slashes. A component must not
    /// be `.`, `..` or `*`, start with `-`, or contain whitespace or delete characters. A role has at most
    /// [`ROLE_BYTES_MAX`] bytes and [`ROLE_DEPTH_MAX`] components.
    pub fn parse(text: &str) -> Result<Self, InvalidRole> {
        if text.len() > ROLE_BYTES_MAX {
            return Err(InvalidRole::TooLong { bytes: text.len() });
        }
        if text == "*" {
            return Ok(Self::any());
        }
        if text.is_empty() {
            return Err(InvalidRole::Empty);
        }
        if text.contains(['\t', '\n', '\x0b', '\x0c', '\r', ' ', '\x7f']) {
            return Err(InvalidRole::Character { role: text.to_owned() });
        }
        text.split('/').try_for_each(|component| check_component(text, component))?;
        let role = Self::from(text);
        match role.depth() {
            depth if depth > ROLE_DEPTH_MAX => Err(InvalidRole::TooDeep { role: text.to_owned(), depth }),
            _ => Ok(role),
        }
    }

    /// Returns true if [`Role::parse`] accepts the name.
    pub fn is_valid(&self) -> bool {
        Self::parse(self.as_str()).is_ok()
    }

    /// Returns true if this is the default role `*`.
    pub fn is_any(&self) -> bool {
        self.as_str() == "*"
    }

    /// Returns true if the last component is `preemptible`. Work in such a role borrows idle resources, and
    /// is killed when regular work needs them.
    pub fn is_preemptible(&self) -> bool {
        is_preemptible(self.as_str())
    }

    /// The role in which the owner of this role borrows. Fails if that role would be too long or too deep.
    pub fn preemptible(&self) -> Result<Self, InvalidRole> {
        if self.is_preemptible() {
            Ok(self.clone())
        } else if self.is_any() {
            Ok(Self::from(PREEMPTIBLE))
        } else {
            Self::parse(&format!("{self}/{PREEMPTIBLE}"))
        }
    }

    /// The components between the slashes.
    pub fn components(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.as_str().split('/')
    }

    /// Number of components; at least one.
    pub fn depth(&self) -> usize {
        self.components().count()
    }

    /// All ancestors, outermost first. For `a/b/c` these are `a` and `a/b`.
    ///
    /// A role that was not parsed can have more than [`ROLE_DEPTH_MAX`] components. Such a role has only its
    /// outermost ancestors. The text of all of them would grow with the square of its length.
    pub fn ancestors(&self) -> impl Iterator<Item = &str> {
        let slashes = self.as_str().match_indices('/').take(ROLE_DEPTH_MAX - 1);
        slashes.map(|(slash, _)| &self.as_str()[..slash])
    }

    /// The parent role; `None` for a top-level role.
    pub fn parent(&self) -> Option<&str> {
        self.as_str().rsplit_once('/').map(|(parent, _)| parent)
    }

    /// The top-level role of the path. May be this role itself.
    pub fn top_level(&self) -> &str {
        self.as_str().split_once('/').map_or(self.as_str(), |(top, _)| top)
    }

    /// Returns true if `other` is a descendant of this role.
    pub fn is_ancestor_of(&self, other: &Self) -> bool {
        other.as_str().strip_prefix(self.as_str()).is_some_and(|rest| rest.starts_with('/'))
    }
}

fn check_component(role: &str, component: &str) -> Result<(), InvalidRole> {
    let role = role.to_owned();
    let named = component.to_owned();
    match component {
        "" => Err(InvalidRole::EmptyComponent { role }),
        "." | ".." | "*" => Err(InvalidRole::ReservedComponent { role, component: named }),
        _ if component.starts_with('-') => Err(InvalidRole::LeadingDash { role, component: named }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_names_are_validated() {
        for good in ["*", "a", "eng/web", "a.b", "a-b", "..a", "a:b(c)", "ünï"] {
            assert!(Role::parse(good).is_ok(), "{good:?}");
        }
        for bad in
            ["", "/", "/a", "a/", "a//b", ".", "a/..", "a/*", "*/a", "-a", "a/-b", "a b", "a\t", "a\x7f"]
        {
            assert!(Role::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn length_and_depth_are_limited() {
        let deep = |depth: usize| vec!["a"; depth].join("/");
        assert!(Role::parse(&deep(32)).is_ok());
        assert!(Role::parse(&"a".repeat(255)).is_ok());
        let error = |text: &str| Role::parse(text).expect_err("above a limit").to_string();
        assert!(error(&deep(33)).ends_with("has 33 components, which exceeds the limit of 32"));
        assert_eq!(error(&deep(30_000)), "a role of 59999 bytes exceeds the limit of 255 bytes");
        let stored = Role::from(deep(30_000));
        assert_eq!(stored.ancestors().map(str::len).sum::<usize>(), 961, "1 + 3 + … + 61 bytes");
    }

    #[test]
    fn only_the_whole_last_component_makes_a_role_preemptible() {
        for regular in ["*", "eng", "non-preemptible", "eng/preemptible/web"] {
            let regular = Role::from(regular);
            assert!(!regular.is_preemptible(), "{regular}");

            let borrower = regular.preemptible().unwrap();
            assert!(borrower.is_valid() && borrower.is_preemptible(), "{borrower}");
            assert_eq!(borrower.preemptible().as_ref(), Ok(&borrower));
        }
    }

    #[test]
    fn nothing_is_reserved_for_a_preemptible_role() {
        for (text, default_role) in [("cpus(eng/preemptible):1", "*"), ("cpus:1", "preemptible")] {
            let error = crate::parse_resources(text, &default_role.into()).unwrap_err();
            assert!(error.to_string().contains("reserve for a regular role"), "{error}");
        }
    }

    #[test]
    fn errors_name_the_component() {
        let error = Role::parse("eng/../x").expect_err("reserved");
        assert_eq!(error.to_string(), "role \"eng/../x\" has the reserved component \"..\"");
    }

    #[test]
    fn ancestors_and_depth_follow_from_the_name() {
        let leaf = Role::from("a/b/c");
        assert_eq!(leaf.ancestors().collect::<Vec<_>>(), ["a", "a/b"]);
        assert_eq!((leaf.parent(), leaf.top_level(), leaf.depth()), (Some("a/b"), "a", 3));
        for (other, expect) in [("a", true), ("a/b", true), ("a/b/c", false), ("a/bc", false), ("*", false)] {
            assert_eq!(Role::from(other).is_ancestor_of(&leaf), expect, "{other}");
        }
        assert_eq!(Role::any().ancestors().count(), 0);
    }
}
