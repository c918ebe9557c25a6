//! Finds the registry of an image, and copies the image from there.

use std::{fs, io, net::IpAddr, path::Path, time::Duration};

use mesarch_mesos_api::registry::{named_registry, registry_of};
use tokio::process::Command;

use super::store::finish;

/// A registry that some Mesos sites name explicitly. Only the short name lets `skopeo` complete the names of
/// official images.
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
const DOCKER_HUB_SHORT_NAME: &str = "docker.io";

/// Address of an image in a registry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// The address, as `skopeo` needs it.
    pub(super) url: String,
    /// The registry may speak plain HTTP, and its certificate is not checked.
    pub(super) is_insecure: bool,
}

impl Address {
    /// The address of an image. If its name does not contain a registry, the image comes from `default`,
    /// which is a URL, or else from Docker Hub. `insecure` are registries in the form `host` or `host:port`;
    /// those on this machine also count, as in Docker.
    pub(super) fn new(image: &str, default: Option<&str>, insecure: &[String]) -> Self {
        let image = without_tag(image);
        let default = default.filter(|_| named_registry(&image).is_none());
        let speaks_http = default.is_some_and(|url| url.starts_with("http://"));
        let place =
            default.map(|url| url.split_once("://").map_or(url, |(_, place)| place).trim_end_matches('/'));
        let (host, image) = match place {
            Some(place) => (
                place.split('/').next(),
                format!("{}/{image}", place.replacen(DOCKER_HUB_HOST, DOCKER_HUB_SHORT_NAME, 1)),
            ),
            None => (named_registry(&image), image.clone()),
        };
        let is_insecure = speaks_http || host.is_some_and(|host| is_local(host) || is_listed(host, insecure));
        Self { url: format!("docker://{image}"), is_insecure }
    }

    pub(super) fn registry(&self) -> &str {
        registry_of(self.url.strip_prefix("docker://").unwrap_or(&self.url))
    }
}

/// Removes the tag from a name that also has a digest, which alone counts. `skopeo` refuses such names.
fn without_tag(image: &str) -> String {
    image
        .split_once('@')
        .map_or_else(|| image.to_owned(), |(name, digest)| format!("{}@{digest}", repository(name)))
}

/// The name of an image without its tag and its digest.
pub(crate) fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    // A colon before a slash belongs to the port of the registry.
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(host, _)| host)
}

fn is_local(host: &str) -> bool {
    let host = without_port(host);
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

fn is_listed(host: &str, list: &[String]) -> bool {
    list.iter().any(|listed| listed == host || listed == without_port(host))
}

/// Runs a program that copies an image from a registry into `directory`. Kills it if the registry stops
/// sending data.
pub(super) async fn finish_unless_stalled(
    program: Command,
    directory: &Path,
    stall: Duration,
) -> io::Result<Vec<u8>> {
    let stalled = async {
        let mut received = size(directory);
        loop {
            tokio::time::sleep(stall).await;
            let now = size(directory);
            if now == received {
                return;
            }
            received = now;
        }
    };
    tokio::select! {
        finished = finish(program) => finished,
        () = stalled => {
            let message = format!("the registry has not sent any data for {} seconds", stall.as_secs());
            Err(io::Error::new(io::ErrorKind::TimedOut, message))
        }
    }
}

/// Size of the files in a directory, and their number. The program writes each file there, and moves it when
/// it is complete.
fn size(directory: &Path) -> (u64, usize) {
    let files =
        fs::read_dir(directory).into_iter().flatten().flatten().filter_map(|file| file.metadata().ok());
    files.fold((0, 0), |(bytes, count), facts| (bytes + facts.len(), count + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_come_from_the_registry_in_their_name_or_the_default_one() {
        let insecure = ["reg.lan".to_owned(), "other.lan:5000".to_owned()];
        let digest = format!("sha256:{}", "0".repeat(64));
        for (image, default, url, is_insecure) in [
            ("app:1", None, "app:1", false),
            ("team/app", None, "team/app", false),
            ("app", Some("https://host/"), "host/app", false),
            ("app", Some("http://host:5000"), "host:5000/app", true),
            ("app", Some("https://host/team"), "host/team/app", false),
            ("app", Some("https://localhost:5000"), "localhost:5000/app", true),
            ("app", Some("https://registry-1.docker.io"), "docker.io/app", false),
            ("quay.io/team/app", Some("http://host"), "quay.io/team/app", false),
            ("localhost/app", None, "localhost/app", true),
            ("127.0.0.1:5000/app", None, "127.0.0.1:5000/app", true),
            ("[::1]:5000/app", None, "[::1]:5000/app", true),
            ("127.0.0.1.example.org/app", None, "127.0.0.1.example.org/app", false),
            ("reg.lan:5000/app", None, "reg.lan:5000/app", true),
            ("other.lan:5000/app", None, "other.lan:5000/app", true),
            ("other.lan/app", None, "other.lan/app", false),
            (&format!("app:1@{digest}"), None, &format!("app@{digest}"), false),
            (&format!("host:5000/app@{digest}"), None, &format!("host:5000/app@{digest}"), false),
        ] {
            let expected = Address { url: format!("docker://{url}"), is_insecure };
            assert_eq!(Address::new(image, default, &insecure), expected, "{image} from {default:?}");
        }
    }
    #[tokio::test]
    async fn a_registry_that_sends_nothing_is_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = super::super::store::program("sleep");
        copy.arg("1000");
        let error = finish_unless_stalled(copy, dir.path(), Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
