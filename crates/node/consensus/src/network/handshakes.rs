//! Limits the unfinished TLS handshakes on the Raft port. A new connection never waits, so strangers cannot
//! delay an election.

use std::net::IpAddr;

use tokio_util::sync::CancellationToken;

/// Maximum number of unfinished handshakes. At the limit, the address with the most handshakes loses its
/// oldest one.
pub(super) const HANDSHAKES_MAX: usize = 64;

/// The unfinished handshakes, oldest first. The token of a handshake is cancelled when it ends or must end.
#[derive(Debug, Default)]
pub(super) struct Handshakes(Vec<(Option<IpAddr>, CancellationToken)>);

impl Handshakes {
    /// Adds a handshake, and returns its token.
    pub(super) fn begin(&mut self, address: Option<IpAddr>, token: CancellationToken) -> CancellationToken {
        self.0.retain(|(_, token)| !token.is_cancelled());
        if self.0.len() >= HANDSHAKES_MAX {
            let count = |address| self.0.iter().filter(|(other, _)| *other == address).count();
            // `max_by_key` returns the last of equal items, so the reversed list yields the oldest one.
            let oldest = self.0.iter().rev().max_by_key(|(address, _)| count(*address));
            if let Some((_, oldest_token)) = oldest {
                oldest_token.cancel();
            }
        }

        self.0.push((address, token.clone()));
        token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_ends_only_its_own_handshakes() {
        let mut handshakes = Handshakes::default();
        let mut begin = |host| handshakes.begin(Some([10, 0, 0, host].into()), CancellationToken::new());
        let master = begin(1);
        let flood: Vec<_> = (0..3 * HANDSHAKES_MAX).map(|_| begin(9)).collect();
        assert!(!master.is_cancelled() && flood[0].is_cancelled());
        assert_eq!(flood.iter().filter(|token| !token.is_cancelled()).count(), HANDSHAKES_MAX - 1);
    }
}
