//! Tells the images that stacks may have to start from those that agents can delete.

use std::collections::BTreeSet;

use mesarch_state::State;

/// The images of all definitions that stacks have, or would have after a rollout or its failure. An image
/// needs no instance for that: its job may be scheduled, or its service stopped.
#[derive(Debug)]
pub struct PresentImages(BTreeSet<String>);

impl PresentImages {
    /// Collects the images of all stacks.
    pub fn of(state: &State) -> Self {
        let mut keys = BTreeSet::new();
        for stack in state.stacks() {
            for spec in stack.claiming_specs() {
                let key = stack.digest(&spec.template).or_else(|| spec.template.image().map(key_of));
                keys.extend(key.map(str::to_owned));
            }

            let of_jobs = stack.services.values().filter_map(|job| job.last_image.as_ref());
            keys.extend(of_jobs.map(|image| image.digest.clone()));
        }
        Self(keys)
    }

    /// Returns true if a stack needs the image with this name, which is a tag or has a digest.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(key_of(name))
    }
}

/// Returns the digest in a name, or else its shortest spelling.
fn key_of(name: &str) -> &str {
    if let Some((_, digest)) = name.split_once('@') {
        return digest;
    }

    let prefixes = ["index.docker.io/", "docker.io/", "library/"];
    let name = prefixes.iter().fold(name, |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    name.strip_suffix(":latest").unwrap_or(name)
}
