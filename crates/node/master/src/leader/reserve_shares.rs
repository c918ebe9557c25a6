//! Limits what one user writes to the log while the disk is almost full.
//!
//! Some calls may use all of the reserved disk space, because they free resources or keep tasks alive. A user
//! who repeats such calls would fill the disk, and the masters would stop.

use mesarch_consensus::{ReserveUse, ResourceExhausted};
use mesarch_http_server::Caller;
use mesarch_types::Shares;
use parking_lot::Mutex;

/// The share of a user is the reserve divided by this number.
const SHARES: u64 = 32;
/// Approximate size of a log entry without its command, in bytes.
const ENTRY_BYTES: usize = 128;

/// The bytes that each user has written into the last quarter of the reserve.
#[derive(Debug, Default)]
pub(crate) struct ReserveShares(Mutex<Shares>);

impl ReserveShares {
    /// Counts a call of `bytes`. Fails if its user's share is used up. Administrators have no limit.
    pub(crate) fn charge(
        &self,
        shortage: Option<ResourceExhausted>,
        caller: &Caller,
        bytes: impl FnOnce() -> usize,
    ) -> Result<(), ResourceExhausted> {
        let Some(principal) = caller.principal() else { return Ok(()) };
        if caller.is_admin {
            return Ok(());
        }

        let mut written = self.0.lock();
        let Some(shortage) = shortage.filter(|shortage| shortage.refuses(ReserveUse::Most)) else {
            *written = Shares::default();
            return Ok(());
        };

        let share_max = (shortage.reserve / SHARES) as usize;
        if written.try_add(principal, ENTRY_BYTES + bytes(), share_max) { Ok(()) } else { Err(shortage) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_consensus::Resource;
    use mesarch_http_server::CallerKind;

    use super::*;

    #[test]
    fn a_user_writes_one_share_until_there_is_space_again() {
        let shares = ReserveShares::default();
        let user = |name: &str| Caller::new(CallerKind::User(name.into()), Arc::default());
        let charge = |free, caller: &Caller| {
            let shortage = ResourceExhausted { what: Resource::Disk, free, reserve: 32_000 };
            shares.charge(Some(shortage), caller, || 300).is_ok()
        };
        assert_eq!([(); 3].map(|()| charge(7_000, &user("eve"))), [true, true, false]);
        assert!(charge(7_000, &user("ann")) && charge(7_000, &Caller::admin(user("eve").kind)));
        assert!(charge(9_000, &user("eve")) && charge(7_000, &user("eve")));
    }
}
