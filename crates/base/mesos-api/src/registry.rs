//! Names the registries of images, and the secrets with the logins of teams.
//!
//! The login is a secret of the team, see [`secret_name`]. The leader adds it to each launch, so no task or
//! revision has a copy, and a new password needs no deploy.

use mesarch_proto::mesos::v1::{TaskInfo, container_info::Type};

/// The registry of the images whose names contain none.
pub const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Returns the name of the image in which a task runs.
pub fn image_of(task: &TaskInfo) -> Option<&str> {
    let container = task.container.as_ref()?;
    if container.r#type() == Type::Docker {
        return Some(container.docker.as_ref()?.image.as_str());
    }
    Some(container.mesos.as_ref()?.image.as_ref()?.docker.as_ref()?.name.as_str())
}

/// Returns the registry in the name of an image. As in Docker, the first part is a registry if it looks like
/// a host.
pub fn named_registry(image: &str) -> Option<&str> {
    let (first, _) = image.split_once('/')?;
    let is_only_in_hosts = |letter: char| letter.is_ascii_uppercase() || matches!(letter, '.' | ':');
    (first == "localhost" || first.contains(is_only_in_hosts)).then_some(first)
}

/// Returns the registry of an image, in the form of [`normalize`].
pub fn registry_of(image: &str) -> &str {
    named_registry(image).map_or(DOCKER_HUB, normalize)
}

/// Returns `HOST[:PORT]` for the name or the URL of a registry.
pub fn normalize(server: &str) -> &str {
    let address = server.split_once("://").map_or(server, |(_, address)| address);
    let host = address.split_once('/').map_or(address, |(host, _)| host);
    if DOCKER_HUB_ALIASES.contains(&host) { DOCKER_HUB } else { host }
}

/// Returns the name of the secret that has a team's login for a registry, as `USER:PASSWORD`.
pub fn secret_name(team: &str, registry: &str) -> String {
    format!("{team}/registry/{}", registry.to_ascii_lowercase().replace([':', '[', ']'], "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_is_part_of_the_name_of_an_image() {
        for (image, expected) in [
            ("busybox", "docker.io"),
            ("library/busybox:1", "docker.io"),
            ("index.docker.io/library/busybox", "docker.io"),
            ("localhost/x", "localhost"),
            ("Host/x", "Host"),
            ("reg.example.org:5000/team/x@sha256:0", "reg.example.org:5000"),
        ] {
            assert_eq!(registry_of(image), expected, "{image}");
        }
    }

    #[test]
    fn each_spelling_of_a_registry_has_the_same_secret() {
        let name = |server| secret_name("shop", normalize(server));
        assert_eq!(name("https://index.docker.io/v1/"), "shop/registry/docker.io");
        assert_eq!(name("Reg.lan:5000/team"), "shop/registry/reg.lan_5000");
        assert_eq!(name("[::1]:5000"), "shop/registry/___1__5000");
    }
}
