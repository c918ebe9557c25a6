//! The inputs of a page.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use mesarch_cluster_view::Health;
use mesarch_types::{WallMillis, acl::Permissions};

use crate::{Assets, Parameters, View, format::MINUTE_MS};

/// The inputs that all pages have.
#[derive(Clone, Debug)]
pub struct PageContext {
    /// The state, restricted with the permissions of `visitor`.
    pub view: Arc<View>,
    /// The user who requests the page.
    pub visitor: Visitor,
    /// The masters and their health.
    pub masters: Arc<Health>,
    /// Node id of the master that serves the page.
    pub own_node: u64,
    /// Further addresses of that master, with or without a port: the one in the request, and its other names.
    pub own_addresses: Vec<String>,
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

impl PageContext {
    pub(crate) fn is_stale(&self) -> bool {
        /// Age of the state above which pages say so although there is a leader.
        const STALE_AFTER_MS: u64 = 10_000;
        self.staleness_ms > Some(STALE_AFTER_MS)
    }

    /// Returns an entity tag for a page that depends only on this context and on `more`. The tag changes
    /// every minute, because pages show ages.
    pub fn entity_tag(&self, more: impl Hash) -> String {
        let mut hasher = DefaultHasher::new();
        let masters = &*self.masters;
        (self.view.index, self.now.0 / MINUTE_MS, self.own_node, self.assets.version()).hash(&mut hasher);
        (&self.visitor, self.theme, self.is_stale(), more).hash(&mut hasher);
        (masters.term, masters.leader, masters.failures_tolerated, &masters.allocation).hash(&mut hasher);
        for problem in &self.view.problems(masters) {
            (problem.code, &problem.ids).hash(&mut hasher);
        }
        for member in &masters.members {
            (member.node, member.is_voter, member.is_healthy, &member.domain).hash(&mut hasher);
        }
        format!("W/\"{:016x}\"", hasher.finish())
    }
}
