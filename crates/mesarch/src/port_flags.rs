//! Flags of the HTTP and gRPC server, shared by masters and agents.

use mesarch_master::PortOptions;

use crate::duration::Span;

/// Settings of the server. The service's defaults apply to those that are not given.
#[derive(clap::Args)]
#[command(next_help_heading = "Connection limits")]
pub(crate) struct Port {
    /// Maximum number of open connections, 16 to 1000000; lower if the limit of open files is lower [default: 1000000]
    #[arg(long, value_name = "N")]
    connections_max: Option<u64>,
    /// Timeout for the first request's headers on a new connection, 1secs to 1hrs [default: 20secs; on agents 30secs]
    #[arg(long, value_name = "TIME")]
    first_request_timeout: Option<Span>,
    /// Timeout for idle connections between two requests, 1secs to 1days [default: 75secs; on agents 30secs]
    #[arg(long, value_name = "TIME")]
    idle_timeout: Option<Span>,
    /// Maximum total size of a request's headers, 4096 to 1048576 [default: 65536]
    #[arg(long, value_name = "BYTES")]
    headers_bytes_max: Option<u64>,
    /// Maximum size of a request's body, 65536 to 8388608 [default: 8388608]
    #[arg(long, value_name = "BYTES")]
    body_bytes_max: Option<u64>,
    /// Maximum memory for the bodies of all concurrent requests, 8388608 to 68719476736 [default: 268435456]
    #[arg(long, value_name = "BYTES")]
    bodies_bytes_max: Option<u64>,
    /// Maximum number of requests per second of one user, 1 to 10000000 [default: 50000]
    #[arg(long, value_name = "N")]
    requests_per_second_max: Option<u64>,
    /// Maximum number of requests of one user that wait for their responses, 1 to 1000000 [default: 4096]
    #[arg(long, value_name = "N")]
    concurrent_requests_max: Option<u64>,
    /// Further DNS names that clients use for this machine, such as that of a load balancer, separated by commas. They are added
    /// to its certificate. Without security, requests for other names with a dot are refused: they could come from a web page
    #[arg(long, value_delimiter = ',', value_parser = host_name, value_name = "NAMES", help_heading = WEB_PAGES)]
    allowed_host: Vec<String>,
    /// Serve JSONP, which some dashboards need. Every web page that an operator opens can then read the state and the sandboxes
    #[arg(long, help_heading = WEB_PAGES)]
    allow_jsonp: bool,
}

const WEB_PAGES: &str = "Protection against foreign web pages";

fn host_name(text: &str) -> Result<String, &'static str> {
    let is_name =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_name
        .then(|| text.to_owned())
        .ok_or("expected a host name without scheme, port or wildcard, such as leader.mesos")
}

impl Port {
    /// Returns the given settings, with `defaults` for those that are not given.
    pub(crate) fn or(self, defaults: &PortOptions) -> PortOptions {
        let ms = |given: Option<Span>, default: u64| given.map_or(default, Span::as_ms);
        PortOptions {
            connections_max: self.connections_max.unwrap_or(defaults.connections_max),
            first_request_timeout_ms: ms(self.first_request_timeout, defaults.first_request_timeout_ms),
            idle_timeout_ms: ms(self.idle_timeout, defaults.idle_timeout_ms),
            headers_bytes_max: self.headers_bytes_max.unwrap_or(defaults.headers_bytes_max),
            body_bytes_max: self.body_bytes_max.unwrap_or(defaults.body_bytes_max),
            bodies_bytes_max: self.bodies_bytes_max.unwrap_or(defaults.bodies_bytes_max),
            allowed_hosts: self.allowed_host,
            allow_jsonp: self.allow_jsonp,
            requests_per_second_max: self.requests_per_second_max.unwrap_or(defaults.requests_per_second_max),
            concurrent_requests_max: self.concurrent_requests_max.unwrap_or(defaults.concurrent_requests_max),
            ..defaults.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        port: Port,
    }

    fn given(flags: &[&str]) -> PortOptions {
        let flags = Flags::try_parse_from([&["x"], flags].concat()).unwrap();
        flags.port.or(&PortOptions::default())
    }

    #[test]
    fn missing_flags_keep_the_defaults() {
        assert_eq!(given(&[]), PortOptions::default());
        let some = given(&["--idle-timeout", "2mins", "--connections-max=100", "--body-bytes-max", "70000"]);
        let expect = PortOptions {
            idle_timeout_ms: 120_000,
            connections_max: 100,
            body_bytes_max: 70_000,
            ..PortOptions::default()
        };
        assert_eq!(some, expect);
    }

    #[test]
    fn help_shows_the_defaults_of_masters() {
        let defaults = PortOptions::default();
        let help = <Flags as clap::CommandFactory>::command().render_long_help().to_string();
        let ms = |ms: u64| Span::from_ms(ms).to_string();
        for default in [
            defaults.connections_max.to_string(),
            ms(defaults.first_request_timeout_ms),
            ms(defaults.idle_timeout_ms),
            defaults.headers_bytes_max.to_string(),
            defaults.body_bytes_max.to_string(),
            defaults.bodies_bytes_max.to_string(),
        ] {
            assert!(help.contains(&format!("[default: {default}")), "{default}: {help}");
        }
    }
}
