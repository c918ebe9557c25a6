//! The audit trail: the newest changes that operators have made.

use mesarch_types::{Epoch, WallMillis};
use minicbor::{Decode, Encode};
use serde::Serialize;

/// Number of records in the audit trail. The oldest one is dropped first.
pub const AUDIT_RECORDS_MAX: usize = 10_000;
/// Number of records of all users who are not administrators. The rest of the trail is reserved for
/// administrators.
pub const AUDIT_RECORDS_OF_USERS_MAX: usize = 5_000;
/// Number of records of one such user. A further one replaces that user's oldest record.
pub const AUDIT_RECORDS_PER_USER_MAX: usize = 500;
/// The action of a command that a user has started in a container. An agent reports it, so these records have
/// shares of their own.
pub const EXEC_ACTION: &str = "exec";
/// Maximum number of records of [`EXEC_ACTION`]: for one user on one agent, for one agent, and in total.
pub const EXEC_RECORDS_MAX: [usize; 3] = [50, 500, 2_000];

/// The request that has caused a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Origin {
    /// The authenticated caller; empty for an anonymous one.
    #[n(0)]
    pub principal: String,
    /// IP address of the caller.
    #[n(1)]
    pub address: String,
    /// Id of the request, as in its response and in the log.
    #[n(2)]
    pub request: String,
}

/// One change. Texts are cut after 1 KiB and contain no secrets.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AuditRecord {
    /// Log position of the change.
    #[n(0)]
    pub epoch: Epoch,
    /// Time of the change.
    #[n(1)]
    pub at: WallMillis,
    /// The request.
    #[n(2)]
    pub origin: Origin,
    /// The kind of change, for example `drain_agent`.
    #[n(3)]
    pub action: String,
    /// The ids or names of the changed objects.
    #[n(4)]
    pub object: String,
    /// The value before the change.
    #[n(5)]
    pub before: String,
    /// The value after the change.
    #[n(6)]
    pub after: String,
    /// True if the record counts for the share of a user who is no administrator.
    #[n(7)]
    pub is_of_user: bool,
}
