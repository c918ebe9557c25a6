//! Short forms of host names, such as `worker-02` for `worker-02.example.com`.

use std::net::IpAddr;

/// Returns a host name without its domain. An IP address has no short form.
pub fn short(host: &str) -> &str {
    match host.split_once('.') {
        Some((label, _)) if !label.is_empty() && host.parse::<IpAddr>().is_err() => label,
        _ => host,
    }
}

/// Returns true if `name` has the first labels of `host`, but not all. Case does not matter.
pub fn is_short_for(name: &str, host: &str) -> bool {
    let parts = host.split_at_checked(name.len());
    parts.is_some_and(|(labels, rest)| labels.eq_ignore_ascii_case(name) && rest.starts_with('.'))
        && short(host) != host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_labels_of_names_are_short_forms() {
        let host = "worker-02.fra1.example.com";
        assert_eq!([host, "node", "10.0.0.1"].map(short), ["worker-02", "node", "10.0.0.1"]);
        assert!(["worker-02", "WORKER-02.fra1"].iter().all(|name| is_short_for(name, host)));
        assert!(!["", "worker-0", "worker-02.", host].iter().any(|name| is_short_for(name, host)));
        assert!(!is_short_for("10", "10.0.0.1") && !is_short_for("", ".a"));
    }
}
