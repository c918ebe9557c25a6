//! The hosts at which pages link to no task.
//!
//! Browsers send a cookie to every port of its host. A task on a master's host would thus get the session of
//! each user who follows a link to it.

use std::collections::BTreeSet;

use url::Url;

use crate::PageContext;

/// The host names and IP addresses for which a browser may have a session cookie.
pub(crate) struct MasterHosts(BTreeSet<String>);

impl MasterHosts {
    pub(crate) fn of(context: &PageContext) -> Self {
        let members = context.masters.members.iter().flat_map(|member| [&member.client, &member.raft]);
        let addresses = members.chain(&context.own_addresses);
        Self(addresses.filter_map(|address| host(&format!("http://{address}"))).collect())
    }

    /// Returns true if a page may link to this URL of a task or a framework.
    pub(crate) fn allows_link(&self, url: &str) -> bool {
        host(url).is_some_and(|host| !self.0.contains(&host))
    }
}

/// The host of a URL as a browser reads it. One host has many spellings, such as `10.0.0.1` and `0xa000001`.
fn host(url: &str) -> Option<String> {
    Some(Url::parse(url).ok()?.host_str()?.trim_end_matches('.').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_masters_host_is_linked() {
        let masters = MasterHosts(["m1", "10.0.0.1", "[fd00::1]"].map(str::to_owned).into());
        for address in ["M1.:8443", "other@m1", "m1\\@other", "%6d1", "0xa000001", "[fd00:0::1]:1", ""] {
            assert!(!masters.allows_link(&format!("https://{address}/")), "{address}");
        }
        assert!(masters.allows_link("https://m1@other/"));
    }
}
