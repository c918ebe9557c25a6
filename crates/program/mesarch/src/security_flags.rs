//! Security flags, shared by masters and agents.

use std::path::{Path, PathBuf};

use mesarch_http_server::node_api::mesos_flags;
use mesarch_master::PortOptions;
use mesarch_security::{HttpsCertificate, Identity, JoinToken, SecurityMode};

use mesarch_cli::exit_status::usage;

/// Settings of TLS and authentication.
#[derive(clap::Args)]
#[command(next_help_heading = "Security")]
pub(crate) struct Security {
    /// Token from `mesarch join-token create` with which this machine joins its cluster; ignored after that.
    /// All users of this machine can read its command line, so pass a token with several uses in a file or in
    /// the variable
    #[arg(long, env = "MESARCH_JOIN", hide_env_values = true, value_name = "TOKEN|file:///PATH")]
    join: Option<String>,
    /// Turn TLS, authentication and ACLs off. Anyone who can connect, also any task, controls the cluster
    #[arg(long, env = "MESARCH_INSECURE")]
    insecure: bool,
    /// Accept machines and clients without TLS and credentials too, while a running cluster is moved to
    /// security
    #[arg(long)]
    accept_insecure: bool,
    /// Accept HTTP beside HTTPS, for clients without TLS. They still need credentials, which the network can
    /// then read
    #[arg(long)]
    plain_http: bool,
    /// PEM file with your own certificate for browsers and other HTTPS clients; read again every 30 s
    /// [default: a certificate of the cluster's CA]
    #[arg(long, requires = "tls_key", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, requires = "tls_cert", value_name = "FILE")]
    tls_key: Option<PathBuf>,
}

impl Security {
    pub(crate) fn mode(&self) -> SecurityMode {
        match (self.insecure, self.accept_insecure) {
            (true, _) => SecurityMode::Off,
            (_, true) => SecurityMode::Optional,
            _ => SecurityMode::Required,
        }
    }

    /// Checks the combination of flags. Clap would count `MESARCH_INSECURE=false` as a conflict.
    fn check(&self) -> anyhow::Result<()> {
        if self.insecure && (self.accept_insecure || self.tls_cert.is_some()) {
            return Err(usage(
                "--insecure (or MESARCH_INSECURE) cannot be used with --accept-insecure or --tls-cert",
            ));
        }
        Ok(())
    }

    /// Checks the flags and parses the token. Clap would repeat an invalid one in its error. `keys` is the
    /// folder with this machine's certificates: after the machine has joined, the file with the token may be
    /// deleted.
    pub(crate) fn token(&self, keys: &Path) -> anyhow::Result<Option<JoinToken>> {
        self.check()?;
        let parse = |value| mesos_flags::text(value)?.parse::<JoinToken>().map_err(|error| error.to_string());
        let given = self.join.as_deref().filter(|value| !value.is_empty());
        match given.map(parse).transpose() {
            Err(_) if Identity::exists(keys) && given.is_some_and(|value| value.starts_with("file://")) => {
                Ok(None)
            }
            token => token.map_err(|error| usage(format!("--join: {error}"))),
        }
    }

    /// Adds the settings of TLS to those of a port.
    pub(crate) fn apply_to(&self, port: PortOptions) -> PortOptions {
        let files = self.tls_cert.clone().zip(self.tls_key.clone());
        let https_certificate = files.map(|(chain, key)| HttpsCertificate { chain, key });
        PortOptions { plain_http: self.plain_http, https_certificate, ..port }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Security = Security {
        join: None,
        insecure: false,
        accept_insecure: false,
        plain_http: false,
        tls_cert: None,
        tls_key: None,
    };

    #[test]
    fn only_their_own_flags_weaken_security() {
        assert_eq!(DEFAULT.mode(), SecurityMode::Required);
        assert_eq!(Security { plain_http: true, ..DEFAULT }.mode(), SecurityMode::Required);
        assert_eq!(Security { accept_insecure: true, ..DEFAULT }.mode(), SecurityMode::Optional);
        assert_eq!(Security { insecure: true, ..DEFAULT }.mode(), SecurityMode::Off);
        assert!(!DEFAULT.apply_to(PortOptions::default()).plain_http);
    }

    #[test]
    fn conflicting_flags_and_damaged_tokens_are_refused() {
        let keys = Path::new("/no/such/folder");
        assert_eq!(Security { insecure: true, ..DEFAULT }.token(keys).unwrap(), None);
        for (flags, reason) in [
            (Security { insecure: true, accept_insecure: true, ..DEFAULT }, "cannot be used with"),
            (Security { insecure: true, tls_cert: Some("a.pem".into()), ..DEFAULT }, "cannot be used with"),
            (Security { join: Some("agent.hidden".to_owned()), ..DEFAULT }, "not a complete join token"),
            (Security { join: Some("file:///no/such/file".to_owned()), ..DEFAULT }, "--join"),
        ] {
            let error = flags.token(keys).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains("hidden"), "{error}");
        }
    }
}
