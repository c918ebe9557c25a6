//! Anonymous volumes: the VOLUMEs of an image that nothing covers, and the paths that a task declares.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

use mesarch_types::data::{ANONYMOUS_VOLUME_LABEL, LOCAL_LABEL, UNBOUND_LABEL, VolumeId, VolumeKind};

use super::{hash, labels};
use crate::Container;

/// Maximum length of the readable part of a volume's name, in characters.
const READABLE_CHARS_MAX: usize = 96;

/// The container paths of a task's anonymous volumes, parents first. `mounted` has the paths of its other
/// mounts.
pub(crate) fn paths(container: &Container, of_image: &[String], mounted: &[String]) -> Vec<String> {
    let covered: BTreeSet<String> = mounted.iter().map(|path| normalize(path)).collect();
    let all = of_image.iter().map(|path| normalize(path)).chain(declared(container));
    let uncovered: BTreeSet<String> = all.filter(|path| path != "/" && !covered.contains(path)).collect();
    uncovered.into_iter().collect()
}

/// The paths of the anonymous volumes that the task itself declares.
pub(crate) fn declared(container: &Container) -> Vec<String> {
    labels(container, ANONYMOUS_VOLUME_LABEL).into_iter().map(normalize).collect()
}

/// The id of the slot that keeps the anonymous volumes; `None` if they end with the task.
pub(crate) fn slot(container: &Container) -> Option<VolumeId> {
    labels(container, LOCAL_LABEL).into_iter().map(VolumeId::from).find(|id| id.kind() == VolumeKind::Slot)
}

/// The id of the task's slot, if the task may start without the content of its anonymous volumes.
pub(super) fn unbound_slot(container: &Container) -> Option<VolumeId> {
    labels(container, UNBOUND_LABEL).first().copied().map(VolumeId::from)
}

/// The name of the volume that a slot keeps for a container path, such as `shop_db_var_lib_data-1f0c…`.
pub(crate) fn name(slot: &VolumeId, path: &str) -> String {
    let service = slot.as_str().split('@').next().unwrap_or_default();
    let letters = service.chars().chain(path.chars()).skip_while(|letter| !letter.is_ascii_alphanumeric());
    let valid = |letter: char| if letter.is_ascii_alphanumeric() || letter == '-' { letter } else { '_' };
    let readable: String = letters.map(valid).take(READABLE_CHARS_MAX).collect();
    format!("{readable}-{}", hash(&format!("{slot}:{path}")))
}

/// Makes a path absolute, and removes `.`, `..` and extra slashes.
pub(super) fn normalize(path: &str) -> String {
    let mut normal = PathBuf::from("/");
    for component in Path::new(path).components() {
        if component == Component::ParentDir {
            normal.pop();
        } else if let Component::Normal(name) = component {
            normal.push(name);
        }
    }
    normal.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use mesarch_types::data::is_volume_name;

    use super::*;

    #[test]
    fn names_are_readable_and_differ() {
        let slot = VolumeId::of_slot("shop", "db", 1);
        assert!(name(&slot, "/var/data").starts_with("shop_db_var_data-"));
        assert_ne!(name(&slot, "/var/data"), name(&slot, "/var_data"));
        assert_ne!(name(&slot, "/data"), name(&VolumeId::of_slot("shop", "db", 2), "/data"));
        assert!(is_volume_name(&name(&slot, &"/ä:".repeat(500))));
    }
}
