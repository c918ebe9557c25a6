//! Rejects requests that a foreign web page has made an operator's browser send.
//!
//! A browser reaches private networks and loopback, and a page can use that in three ways:
//!
//! | attack | defense |
//! |---|---|
//! | cross-site request forgery: a form or script sends a POST | the headers `Sec-Fetch-Site` and `Origin` |
//! | JSONP: the page loads a response as a script | JSONP is off by default |
//! | DNS rebinding: the page's own name resolves to this server | the header `Host` |
//!
//! A page cannot set these headers. Clients other than browsers send neither `Sec-Fetch-Site` nor `Origin`.

use std::net::IpAddr;

use http::{HeaderName, Method, Request, Version, header};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");
/// Query parameter with the name of the JSONP callback.
const JSONP: &str = "jsonp";

/// Exceptions from the protection against foreign web pages.
#[derive(Clone, Debug, Default)]
pub struct CrossOriginPolicy {
    /// Host names that clients may use for this server, in addition to its own.
    pub allowed_hosts: Vec<String>,
    /// Serves JSONP, so that every web page can read the responses to GET requests.
    pub allow_jsonp: bool,
}

/// Reason for rejecting a request with status 403.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CrossOriginError {
    #[error(
        "requests from web pages of other sites are not allowed; to open this address, enter it in the address bar"
    )]
    ForeignPage,
    #[error(
        "jsonp: JSONP is off, because it lets every web page read this cluster; --allow-jsonp turns it on"
    )]
    Jsonp,
    #[error(
        "Host: {0:?} is not a known name of this server; use its IP address, or start it with --allowed-host for this name"
    )]
    UnknownHost(String),
}

impl CrossOriginPolicy {
    /// Checks the head of a request. `is_own_name` compares a host name in lower case with the advertised
    /// names. `is_page` allows links from other sites.
    pub(crate) fn check<B>(
        &self,
        request: &Request<B>,
        is_page: bool,
        is_own_name: impl FnOnce(&str) -> bool,
    ) -> Result<(), CrossOriginError> {
        let text = |name| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let authority = text(&header::HOST).unwrap_or_default();
        // Browsers use HTTP/2 only with TLS, where the certificate restricts the names.
        if request.version() < Version::HTTP_2 {
            self.check_host(&authority, is_own_name)?;
        }

        let query = request.uri().query().unwrap_or_default();
        if form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == JSONP) {
            if !self.allow_jsonp {
                return Err(CrossOriginError::Jsonp);
            }
            if request.method() == Method::GET {
                return Ok(());
            }
        }

        // The user has followed a link. The other site cannot read the new page.
        let is_navigation = request.headers().get(SEC_FETCH_DEST).is_some_and(|kind| kind == "document");
        if is_page && is_navigation && request.method() == Method::GET {
            return Ok(());
        }

        // Browsers send `Sec-Fetch-Site` only to loopback and over TLS. It stays correct behind a proxy that
        // changes `Host`.
        let is_own_page = match (text(&SEC_FETCH_SITE), text(&header::ORIGIN)) {
            (Some(site), _) => site == "same-origin" || site == "none",
            (None, Some(origin)) => {
                origin.split_once("://").is_some_and(|(_, origin)| origin.eq_ignore_ascii_case(&authority))
            }
            (None, None) => true,
        };
        if is_own_page { Ok(()) } else { Err(CrossOriginError::ForeignPage) }
    }

    fn check_host(
        &self,
        authority: &str,
        is_own_name: impl FnOnce(&str) -> bool,
    ) -> Result<(), CrossOriginError> {
        let host = authority.split_once(':').map_or(authority, |(host, _port)| host);
        // Public DNS has no names without a dot, so a page cannot come from such a name. An IPv6 address has
        // no dot before its first colon.
        if !host.contains('.') || host.parse::<IpAddr>().is_ok() {
            return Ok(());
        }

        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let is_allowed = self.allowed_hosts.iter().any(|allowed| is_same_name(allowed, &name));
        if is_allowed || is_own_name(&name) { Ok(()) } else { Err(CrossOriginError::UnknownHost(name)) }
    }
}

/// Returns true if two host names are equal in DNS.
pub fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::{CrossOriginError::*, *};

    fn check(allow_jsonp: bool, line: &str, headers: &[(&str, &str)]) -> Result<(), CrossOriginError> {
        let (method, uri) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(uri);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let policy = CrossOriginPolicy { allowed_hosts: vec!["Leader.Mesos".to_owned()], allow_jsonp };
        policy.check(&request.body(()).unwrap(), uri.starts_with("/ui/"), |name| name == "m1.example.org")
    }

    #[test]
    fn only_http_1_needs_a_known_host() {
        let policy = CrossOriginPolicy { allowed_hosts: Vec::new(), allow_jsonp: false };
        let request = |version| {
            Request::builder().version(version).header("host", "other.example.org").body(()).unwrap()
        };
        assert_eq!(
            [Version::HTTP_11, Version::HTTP_2]
                .map(|version| policy.check(&request(version), false, |_| false).is_ok()),
            [false, true]
        );
    }

    #[test]
    fn only_own_pages_may_send_requests() {
        for (site, origin, expect) in [
            (None, None, Ok(())),
            (Some("none"), None, Ok(())),
            (Some("same-origin"), Some("https://proxy.example.org"), Ok(())),
            (Some("same-site"), None, Err(ForeignPage)),
            (Some("cross-site"), Some("http://10.0.0.1:5050"), Err(ForeignPage)),
            (None, Some("http://10.0.0.1:5050"), Ok(())),
            (None, Some("http://10.0.0.1:31000"), Err(ForeignPage)),
            (None, Some("http://evil.example"), Err(ForeignPage)),
            (None, Some("null"), Err(ForeignPage)),
        ] {
            let headers = [("host", Some("10.0.0.1:5050")), ("sec-fetch-site", site), ("origin", origin)];
            let headers: Vec<_> =
                headers.iter().filter_map(|(name, value)| Some((*name, (*value)?))).collect();
            assert_eq!(check(false, "POST /teardown", &headers), expect, "{headers:?}");
        }
    }

    #[test]
    fn other_sites_may_only_link_to_pages() {
        let from_site =
            |line, kind| check(false, line, &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", kind)]);
        assert_eq!(from_site("GET /ui/agents", "document"), Ok(()));
        assert_eq!(from_site("GET /ui/agents", "iframe"), Err(ForeignPage));
        assert_eq!(from_site("GET /ui/agents", "script"), Err(ForeignPage));
        assert_eq!(from_site("POST /ui/agents/1-S1/drain", "document"), Err(ForeignPage));
        assert_eq!(from_site("GET /logging/toggle", "document"), Err(ForeignPage));
    }

    #[test]
    fn only_known_host_names_are_served() {
        let known = ["", "10.0.0.1:5050", "[::1]:5050", "[::ffff:10.0.0.1]", "localhost:5050", "m1"];
        for host in known.into_iter().chain(["M1.example.org.:5050", "leader.mesos"]) {
            assert_eq!(check(false, "GET /state", &[("host", host)]), Ok(()), "{host}");
        }
        for host in ["evil.example", "m1.example.org.evil.example", "10.0.0.1.evil.example"] {
            let checked = check(true, "GET /state?jsonp=f", &[("host", &format!("{host}:5050"))]);
            assert_eq!(checked, Err(UnknownHost(host.to_owned())));
        }
    }

    #[test]
    fn jsonp_needs_its_flag_and_never_admits_changes() {
        let foreign = [("sec-fetch-site", "cross-site")];
        assert_eq!(check(false, "GET /state?jsonp=f", &[]), Err(Jsonp));
        assert_eq!(check(false, "GET /state?a=b&%6asonp=f", &[]), Err(Jsonp));
        assert_eq!(check(true, "GET /state?jsonp=f", &foreign), Ok(()));
        assert_eq!(check(true, "GET /state", &foreign), Err(ForeignPage));
        assert_eq!(check(true, "POST /teardown?jsonp=f", &foreign), Err(ForeignPage));
    }
}
