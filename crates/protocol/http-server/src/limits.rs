//! Limits for connections and request heads.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Minimum number of connections, even if the limit of open files is lower.
const CONNECTIONS_MIN: usize = 16;
/// Divisor for the reserve: one eighth of the connections is reserved for clients that are not frameworks.
const RESERVE_SHARE: usize = 8;
/// Maximum number of reserved connections.
const RESERVE_MAX: usize = 1024;

/// Limits for connections and request heads.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Number of connections that are reserved for agents, executors, masters and operators. They can connect
    /// even if frameworks use all other connections.
    pub reserve: usize,
    /// Maximum time until the head of a new connection's first request has arrived.
    pub first_wait: Duration,
    /// Same as `first_wait`, for reserved connections.
    pub reserve_first_wait: Duration,
    /// Maximum idle time between two requests, including the head of the second one.
    pub idle_wait: Duration,
    /// Maximum length of a request URI, in bytes.
    pub uri_bytes_max: usize,
    /// Maximum size of all headers of a request, names and values, in bytes.
    pub headers_bytes_max: usize,
    /// Maximum time for open requests to finish after shutdown has started.
    pub drain_wait: Duration,
}

impl Limits {
    /// Returns the default limits for `connections_max` connections.
    pub const fn of(connections_max: usize) -> Self {
        let share = connections_max / RESERVE_SHARE;
        Self {
            connections_max,
            reserve: if share < RESERVE_MAX { share } else { RESERVE_MAX },
            first_wait: Duration::from_secs(20),
            reserve_first_wait: Duration::from_secs(5),
            idle_wait: Duration::from_secs(75),
            uri_bytes_max: 16 * 1024,
            headers_bytes_max: 64 * 1024,
            drain_wait: Duration::from_secs(2),
        }
    }
}

/// Raises the process's limit of open files to the allowed maximum. Returns the new limit; `None` means that
/// there is none.
pub fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "failed to raise the limit of open files");
            limit.current
        }
    }
}

/// Raises the process's limit of open files to the allowed maximum. Returns the number of connections that
/// leave `reserve` files for other uses.
pub fn connection_capacity(reserve: u64) -> usize {
    let limit = raise_open_files();
    let capacity = capacity(limit, reserve);
    tracing::debug!(limit, capacity, "determined the connection limit");
    capacity
}

/// Returns the number of connections. `None` as `limit` means that the number of open files is unlimited.
fn capacity(limit: Option<u64>, reserve: u64) -> usize {
    let free = limit.unwrap_or(u64::MAX).saturating_sub(reserve);
    usize::try_from(free).unwrap_or(usize::MAX).max(CONNECTIONS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Agents can share connections, so only the limit of open files restricts the number of connections.
    #[test]
    fn some_file_descriptors_are_reserved_at_any_limit() {
        let table =
            [(Some(0), 16), (Some(128), 16), (Some(200), 72), (Some(1024), 896), (Some(1 << 20), 1_048_448)];
        for (limit, expect) in table {
            assert_eq!(capacity(limit, 128), expect, "{limit:?}");
        }
        assert_eq!(capacity(None, 128), usize::MAX - 128);
    }

    #[test]
    fn an_eighth_of_the_connections_is_reserved() {
        for (capacity, reserve) in [(16, 2), (72, 9), (16_384, 1024)] {
            assert_eq!(Limits::of(capacity).reserve, reserve);
        }
    }
}
