//! The parser for the addresses of machines in flags, files and forms.
//!
//! It accepts every form that has only one meaning. The programs store and send only `host:port` and
//! `[ipv6]:port`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Maximum length of a host name, as in DNS.
const NAME_BYTES_MAX: usize = 253;
/// Texts that may precede an address: the schemes of URLs, and the name of Mesos' master process.
const PREFIXES: [&str; 4] = ["http://", "https://", "mesos://", "master@"];

/// A host with an optional port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Host name or IP address, without brackets.
    pub host: String,
    /// The port. It is never 0.
    pub port: Option<u16>,
}

impl Address {
    /// Parses `host`, `host:port`, `[ipv6]` or `[ipv6]:port`, also as a URL without a path or after
    /// `master@`. An IPv6 address without brackets has no port.
    pub fn parse(text: &str) -> Option<Self> {
        let text =
            PREFIXES.iter().fold(text.trim(), |rest, prefix| rest.strip_prefix(prefix).unwrap_or(rest));
        let text = text.trim_end_matches('/');
        if let Some(host) = bare_host(text).or_else(|| is_ipv6(text).then_some(text)) {
            return Some(Self { host: host.to_owned(), port: None });
        }
        let (host, port) = text.rsplit_once(':')?;
        Some(Self { host: bare_host(host)?.to_owned(), port: Some(parse_port(port)?) })
    }

    /// Formats the address as `host:port` or `[ipv6]:port`. `default` replaces a missing port.
    pub fn with_port_or(&self, default: u16) -> String {
        let host = &self.host;
        let port = self.port.unwrap_or(default);
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

/// Returns true if the text is exactly `host:port` or `[ipv6]:port`.
pub fn is_host_port(text: &str) -> bool {
    Address::parse(text).is_some_and(|address| address.port.is_some() && address.with_port_or(0) == text)
}

/// Parses an address to listen on. `PORT` replaces a missing port.
///
/// # Errors
/// Fails if the host is no IP address.
pub fn parse_listen<const PORT: u16>(text: &str) -> Result<SocketAddr, &'static str> {
    let other_form = || {
        let address = Address::parse(text)?;
        Some(SocketAddr::new(address.host.parse::<IpAddr>().ok()?, address.port.unwrap_or(PORT)))
    };
    // Only a listener may have the port 0.
    text.parse().ok().or_else(other_form).ok_or("expected IP or IP:PORT, such as 10.0.0.1 or [fd00::1]:80")
}

/// Addresses of a master, as used by other machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasterAddress {
    /// Address for other masters, as `host:port`.
    pub raft: String,
    /// Address for agents, frameworks and operators, as `host:port`.
    pub client: String,
}

/// Parses `number=host:raftport/clientport` or `number=host:raftport/host:clientport`.
pub fn parse_member(text: &str) -> Option<(u64, MasterAddress)> {
    let with_port = |text: &str| Address::parse(text).filter(|address| address.port.is_some());
    let (node, addresses) = text.trim().split_once('=')?;
    let (raft, client) = addresses.rsplit_once('/')?;
    let raft = with_port(raft)?;
    let client = match parse_port(client) {
        Some(port) => Address { host: raft.host.clone(), port: Some(port) },
        None => with_port(client)?,
    };
    let address = MasterAddress { raft: raft.with_port_or(0), client: client.with_port_or(0) };
    Some((node.trim().parse().ok()?, address))
}

/// Splits a list at commas and line breaks, and leaves out empty entries.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty())
}

/// Returns a name or an IPv4 address as it is, and an IPv6 address in brackets without them.
fn bare_host(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix('[') {
        return rest.strip_suffix(']').filter(|host| is_ipv6(host));
    }
    is_name(text).then_some(text)
}

fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Returns true for an IPv6 address, which may have a zone such as `%2`.
fn is_ipv6(text: &str) -> bool {
    let address = text.split_once('%').filter(|(_, zone)| is_name(zone)).map_or(text, |(address, _)| address);
    address.parse::<Ipv6Addr>().is_ok()
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse::<u16>().ok().filter(|port| *port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_with_one_meaning_is_accepted() {
        for (text, expected) in [
            (" m1.example.org\r\n", "m1.example.org:5050"),
            ("10.0.0.1:80", "10.0.0.1:80"),
            ("fd07::1", "[fd07::1]:5050"),
            ("fd07::1:80", "[fd07::1:80]:5050"),
            ("[fd07::1]", "[fd07::1]:5050"),
            ("[fe80::1%2]:80", "[fe80::1%2]:80"),
            ("https://[fd07::1]:80/", "[fd07::1]:80"),
            ("mesos://m1:80", "m1:80"),
            ("master@10.0.0.1:80", "10.0.0.1:80"),
        ] {
            let found = Address::parse(text).map(|address| address.with_port_or(5050));
            assert_eq!(found.as_deref(), Some(expected), "{text:?}");
            assert_eq!(is_host_port(text), text == expected, "{text:?}");
        }
    }

    #[test]
    fn other_forms_are_refused() {
        for text in
            ["", ":80", "a:", "a:0", "a:65536", "a b", "a:b:80", "[a]:80", "[::1", "ann@a", "http://a/b"]
        {
            assert_eq!(Address::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_listener_needs_an_ip_address_and_no_port() {
        for (text, expected) in [
            ("10.0.0.1", Some("10.0.0.1:7")),
            ("::", Some("[::]:7")),
            ("[::1]", Some("[::1]:7")),
            ("127.0.0.1:0", Some("127.0.0.1:0")),
            ("m1:80", None),
        ] {
            let found = parse_listen::<7>(text).ok().map(|address| address.to_string());
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }
}
