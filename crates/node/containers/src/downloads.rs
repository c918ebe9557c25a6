//! Settings for everything that an agent downloads for tasks: files and images.
//!
//! The agent passes them to its built-in executors and launchers in an environment variable. The programs of
//! tasks do not get them, because the address of a proxy can contain a password.

use std::{collections::BTreeMap, env, time::Duration};

use serde::{Deserialize, Serialize};

/// Variable with the encoded [`DownloadSettings`].
pub(crate) const DOWNLOADS: &str = "MESARCH_DOWNLOADS";
/// Variables that name proxies. Some programs read only the names in capitals, and others only those in small
/// letters.
const PROXIES: [&str; 5] = ["http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"];
/// Variables that name the certificates of trusted authorities.
const CERTIFICATES: [&str; 3] = ["SSL_CERT_FILE", "SSL_CERT_DIR", "CURL_CA_BUNDLE"];

/// Settings for downloads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadSettings {
    /// Maximum time without any data.
    pub stall_timeout: Duration,
    /// Registries that may speak plain HTTP or have unknown certificates, as `host` or `host:port`.
    pub insecure_registries: Vec<String>,
    /// Environment variables of the programs that download.
    pub variables: BTreeMap<String, String>,
}

impl Default for DownloadSettings {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(60),
            insecure_registries: Vec::new(),
            variables: BTreeMap::new(),
        }
    }
}

impl DownloadSettings {
    /// The settings that the agent has passed to this process.
    pub(crate) fn of_process() -> Self {
        let text = env::var(DOWNLOADS).ok();
        text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// The value of [`DOWNLOADS`].
    pub(crate) fn to_variable(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// The proxies and certificates among the environment variables of an agent.
pub fn variables(own: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let proxies = PROXIES.iter().filter_map(|name| {
        let capitals = name.to_uppercase();
        let value = own(name).or_else(|| own(&capitals))?;
        Some([((*name).to_owned(), value.clone()), (capitals, value)])
    });
    let certificates = CERTIFICATES.iter().filter_map(|name| Some(((*name).to_owned(), own(name)?)));
    proxies.flatten().chain(certificates).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloads_use_the_proxies_and_certificates_of_the_agent() {
        let own = BTreeMap::from([
            ("HTTP_PROXY", "http://proxy:3128"),
            ("no_proxy", "localhost"),
            ("SSL_CERT_FILE", "/etc/ca.pem"),
            ("SECRET", "x"),
        ]);
        let found = variables(|name| own.get(name).map(|value| (*value).to_owned()));
        let expected = [
            ("HTTP_PROXY", "http://proxy:3128"),
            ("NO_PROXY", "localhost"),
            ("SSL_CERT_FILE", "/etc/ca.pem"),
            ("http_proxy", "http://proxy:3128"),
            ("no_proxy", "localhost"),
        ];
        assert_eq!(
            found.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect::<Vec<_>>(),
            expected
        );
    }
}
