//! The address of a process.

use std::{fmt, net::SocketAddr, str::FromStr, sync::Arc};

/// Maximum length of the id in a [`Pid`], in bytes.
const ID_BYTES_MAX: usize = 255;

/// A process, written as `id@ip:port`. One program can have several processes at the same address.
///
/// The id contains only characters that are safe in a path, a header and a log line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pid {
    id: Arc<str>,
    address: SocketAddr,
}

/// The text is not a [`Pid`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a pid must be id@ip:port, with an id of 1 to {ID_BYTES_MAX} letters, digits and characters of `()-._`"
)]
pub struct InvalidPid;

impl Pid {
    /// Creates a pid.
    ///
    /// # Errors
    /// The id is empty, too long, or has other characters than those that [`InvalidPid`] names.
    pub fn new(id: &str, address: SocketAddr) -> Result<Self, InvalidPid> {
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"()-._".contains(&byte);
        let is_valid = (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_safe);
        is_valid.then(|| Self { id: id.into(), address }).ok_or(InvalidPid)
    }

    /// Returns the pid of the master at this address.
    pub fn of_master(address: SocketAddr) -> Self {
        Self { id: "master".into(), address }
    }

    /// The name of the process within its program.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The address at which the program listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl FromStr for Pid {
    type Err = InvalidPid;

    fn from_str(text: &str) -> Result<Self, InvalidPid> {
        let (id, address) = text.split_once('@').ok_or(InvalidPid)?;
        Self::new(id, address.parse().map_err(|_| InvalidPid)?)
    }
}

impl fmt::Display for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.id, self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_cannot_change_the_request_that_is_sent_to_it() {
        for text in ["scheduler-9f2c@10.0.0.9:43121", "crammd5-authenticatee(1)@127.0.0.1:1"] {
            assert_eq!(text.parse::<Pid>().unwrap().to_string(), text);
        }
        let long = "x".repeat(ID_BYTES_MAX + 1);
        for id in ["", "a/b", "a b", "a\r\nHost:", "a?b", "a%2f", &long] {
            assert_eq!(format!("{id}@10.0.0.9:1").parse::<Pid>(), Err(InvalidPid), "{id:?}");
        }
        for text in ["a", "a@host:1", "a@10.0.0.9"] {
            assert_eq!(text.parse::<Pid>(), Err(InvalidPid), "{text}");
        }
    }
}
