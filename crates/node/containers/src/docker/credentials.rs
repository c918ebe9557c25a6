//! Credentials for registries, from the files that the Docker command line uses.

use std::{collections::BTreeMap, fs::File, io::Read, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use bollard::auth::DockerCredentials;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use serde::Deserialize;

/// Files with credentials in the sandbox of a task, which usually come from one of its URIs. The first one counts.
const IN_SANDBOX: [&str; 2] = [".docker/config.json", ".dockercfg"];
/// Name of Docker's own registry, and the name under which its credentials are stored.
const DOCKER_HUB: [&str; 2] = ["docker.io", "index.docker.io"];
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Both formats of the file: the newer one has the registries in `auths`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Config {
    New { auths: BTreeMap<String, Login> },
    Old(BTreeMap<String, Login>),
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Login {
    /// `user:password` in base64.
    auth: Option<String>,
    identitytoken: Option<String>,
}

/// Finds the credentials for the registry of an image: in the sandbox, or else in the agent's own file.
pub(super) fn find(image: &str, sandbox: &Path, agent: Option<&Path>) -> Option<DockerCredentials> {
    let own = IN_SANDBOX.iter().find_map(|name| read(sandbox, Path::new(name)));
    let text = own.or_else(|| std::fs::read_to_string(agent?).ok())?;
    of_registry(registry(image), &text)
}

/// Reads a file in a sandbox. The user of the task can put links there, and these are not followed.
fn read(sandbox: &Path, name: &Path) -> Option<String> {
    let directory =
        rustix::fs::openat(CWD, sandbox, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let file = File::from(openat2(directory, name, flags, Mode::empty(), resolve).ok()?);
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

fn of_registry(registry: &str, config: &str) -> Option<DockerCredentials> {
    let (Config::New { auths } | Config::Old(auths)) = serde_json::from_str(config).ok()?;
    let host = |name: &str| {
        let name = name.trim_start_matches("https://").trim_start_matches("http://");
        name.split('/').next().unwrap_or_default().to_owned()
    };
    let is_wanted =
        |name: &str| name == registry || (DOCKER_HUB.contains(&name) && DOCKER_HUB.contains(&registry));
    let (_, login) = auths.into_iter().find(|(name, _)| is_wanted(&host(name)))?;
    let plain =
        login.auth.and_then(|auth| STANDARD.decode(auth).ok()).and_then(|auth| String::from_utf8(auth).ok());
    let (username, password) = plain.as_deref().and_then(|plain| plain.split_once(':')).unzip();
    Some(DockerCredentials {
        username: username.map(str::to_owned),
        password: password.map(str::to_owned),
        identitytoken: login.identitytoken,
        serveraddress: Some(registry.to_owned()),
        ..Default::default()
    })
}

/// The registry of an image. Names without a host belong to Docker's own registry.
fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => DOCKER_HUB[0],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_is_part_of_the_name_of_an_image() {
        for (image, expect) in [
            ("busybox", "docker.io"),
            ("library/busybox:1", "docker.io"),
            ("localhost/x", "localhost"),
            ("reg.example.org:5000/team/x@sha256:0", "reg.example.org:5000"),
        ] {
            assert_eq!(registry(image), expect);
        }
    }

    #[test]
    fn credentials_come_from_the_sandbox_or_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let sandbox = dir.path().join("sandbox");
        let agent = dir.path().join("agent.json");
        std::fs::create_dir_all(sandbox.join(".docker")).unwrap();
        let login = |user: &str| STANDARD.encode(format!("{user}:p:w"));
        let hub = format!(r#"{{"auths":{{"https://index.docker.io/v1/":{{"auth":"{}"}}}}}}"#, login("hub"));
        std::fs::write(&agent, hub).unwrap();
        let user = |image: &str| find(image, &sandbox, Some(&agent)).and_then(|found| found.username);
        assert_eq!(user("busybox").as_deref(), Some("hub"));
        assert_eq!(user("reg.io/x"), None);
        std::fs::write(sandbox.join(".dockercfg"), format!(r#"{{"reg.io":{{"auth":"{}"}}}}"#, login("old")))
            .unwrap();
        let found = find("reg.io/x", &sandbox, Some(&agent)).unwrap();
        assert_eq!((found.username.as_deref(), found.password.as_deref()), (Some("old"), Some("p:w")));
        std::os::unix::fs::symlink(&agent, sandbox.join(".docker/config.json")).unwrap();
        assert_eq!(user("busybox"), None, "links are not followed, and the older file counts");
    }
}
