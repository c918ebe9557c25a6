//! Paths and addresses in URLs.

use std::{borrow::Cow, fmt::Display};

use percent_encoding::percent_decode_str;

/// Joins a host and a port. An IPv6 address gets brackets: `[::1]:5051`.
pub fn authority(host: &str, port: impl Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Decodes a path and removes superfluous slashes: `//slave%281%29/state/` becomes `/slave(1)/state`, and `/`
/// becomes an empty text. Returns `None` for paths that contain `/..`, which Mesos does not serve either.
pub fn normal_path(path: &str) -> Option<Cow<'_, str>> {
    let mut normal = percent_decode_str(path.trim_end_matches('/')).decode_utf8_lossy();
    if normal.contains("//") || normal.ends_with('/') {
        let segments = normal.split('/').filter(|segment| !segment.is_empty());
        normal = segments.map(|segment| format!("/{segment}")).collect::<String>().into();
    }
    (!normal.contains("/..")).then_some(normal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_get_brackets() {
        let hosts = ["::1", "127.0.0.1", "m1.example"].map(|host| authority(host, 5050));
        assert_eq!(hosts, ["[::1]:5050", "127.0.0.1:5050", "m1.example:5050"]);
    }

    #[test]
    fn paths_are_decoded_without_superfluous_slashes() {
        let table = [
            ("/state", Some("/state")),
            ("//state", Some("/state")),
            ("/master//state/", Some("/master/state")),
            ("/slave%281%29/state", Some("/slave(1)/state")),
            ("%2F%2fstate%2F", Some("/state")),
            ("/a%", Some("/a%")),
            ("/", Some("")),
            ("", Some("")),
            ("/state/../health", None),
            ("/state/%2e%2E/health", None),
            ("/..", None),
        ];
        for (path, expect) in table {
            assert_eq!(normal_path(path).as_deref(), expect, "{path}");
        }
    }
}
