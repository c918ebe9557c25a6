//! The inputs of a page.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use mesarch_types::{WallMillis, acl::Permissions};
use serde::{Deserialize, Serialize};

use crate::{Assets, Parameters, View, format::MINUTE_MS};

/// The inputs that all pages have.
#[derive(Clone, Debug)]
pub struct PageContext {
    /// The state, restricted with the permissions of `visitor`.
    pub view: Arc<View>,
    /// The user who requests the page.
    pub visitor: Visitor,
    /// The masters and their health.
    pub masters: Arc<Masters>,
    /// Node id of the master that serves the page.
    pub own_node: u64,
    /// Time since this master was last known to be up to date, in milliseconds.
    pub staleness_ms: Option<u64>,
    /// Name of the cluster; may be empty.
    pub cluster: String,
    /// Names of the allocation policies that this master supports.
    pub policies: Vec<String>,
    /// The files that the page links.
    pub assets: Arc<Assets>,
    /// The parameters of the URL.
    pub parameters: Parameters,
    /// The color scheme that the user has chosen.
    pub theme: Option<Theme>,
    /// The present time.
    pub now: WallMillis,
}

/// The user who requests a page.
#[derive(Clone, Debug, Hash)]
pub struct Visitor {
    /// The principal; empty without a credential.
    pub name: String,
    /// True if the user may manage masters and read the audit log.
    pub is_admin: bool,
    /// The ACLs as they apply to the user.
    pub permissions: Arc<Permissions>,
}

/// A color scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Theme {
    /// Dark text on a light background.
    Light,
    /// Light text on a dark background.
    Dark,
}

/// The masters, with the facts that only the leader knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Masters {
    /// The Raft term.
    pub term: u64,
    /// Node id of the leader.
    pub leader: Option<u64>,
    /// Number of voters that can still fail. `None` if the leader has not answered.
    pub failures_tolerated: Option<u32>,
    /// The members, by node id.
    pub members: Vec<Member>,
    /// Ids of the frameworks that want offers, hold nothing, and have got nothing for ten allocation intervals.
    pub starving: Vec<String>,
}

/// A master.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// Node id.
    pub node: u64,
    /// Address for other masters.
    pub raft: String,
    /// Address for clients.
    pub client: String,
    /// True if the master counts for the quorum.
    pub is_voter: bool,
    /// True if the master answers the leader and has nearly the whole log. `None` if the leader has not answered.
    pub is_healthy: Option<bool>,
    /// Time at which `is_healthy` last changed, in milliseconds since 1970.
    pub health_changed_ms: Option<u64>,
    /// Time since the last answer to the leader, in milliseconds.
    pub silent_ms: Option<u64>,
    /// Number of log entries that the master lacks.
    pub lag_entries: Option<u64>,
}

impl Theme {
    /// Returns the theme in a header `Cookie`. The script sets the cookie.
    pub fn of_cookies(header: &str) -> Option<Self> {
        header.split(';').find_map(|cookie| match cookie.trim() {
            "mesarch-theme=light" => Some(Self::Light),
            "mesarch-theme=dark" => Some(Self::Dark),
            _ => None,
        })
    }
}

impl Masters {
    pub(crate) fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter).count()
    }

    pub(crate) fn quorum(&self) -> usize {
        self.voters() / 2 + 1
    }

    pub(crate) fn unhealthy(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_healthy == Some(false))
    }
}

impl PageContext {
    pub(crate) fn is_stale(&self) -> bool {
        /// Age of the state above which pages say so although there is a leader.
        const STALE_AFTER_MS: u64 = 10_000;
        self.staleness_ms > Some(STALE_AFTER_MS)
    }

    /// Returns an entity tag for a page that depends only on this context and on `more`. The tag changes every minute,
    /// because pages show ages.
    pub fn entity_tag(&self, more: impl Hash) -> String {
        let mut hasher = DefaultHasher::new();
        let masters = &*self.masters;
        (self.view.index, self.now.0 / MINUTE_MS, self.own_node, self.assets.version()).hash(&mut hasher);
        (&self.visitor, self.theme, self.is_stale(), more).hash(&mut hasher);
        (masters.term, masters.leader, masters.failures_tolerated, &masters.starving).hash(&mut hasher);
        masters.members.iter().for_each(|it| (it.node, it.is_voter, it.is_healthy).hash(&mut hasher));
        format!("W/\"{:016x}\"", hasher.finish())
    }
}
