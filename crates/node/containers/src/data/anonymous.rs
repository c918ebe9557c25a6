//! Anonymous volumes: the VOLUMEs of an image that nothing covers, and the paths that a task declares.

use std::{
    collections::BTreeSet,
    io,
    path::{Component, Path, PathBuf},
};

use mesarch_types::data::{MountRefusal, VolumeId, VolumeKind};

use super::{
    hash,
    mark::{Mark, Marks},
    refuse,
    source::Source,
    volumes_of,
};
use crate::Container;

/// Maximum length of the readable part of a volume's name, in characters.
const READABLE_CHARS_MAX: usize = 96;

/// Adds to the VOLUMEs of a task's image those that its slot has had before. The program would otherwise
/// write into its container. Cancel-safe.
///
/// # Errors
/// Returns an error if the slot has data, and nothing says where to mount it.
pub(crate) async fn with_earlier(container: &Container, of_image: &[String]) -> io::Result<Vec<String>> {
    let mut all: Vec<String> = of_image.iter().map(|path| normalize(path)).collect();
    let Some(slot) = slot(container) else { return Ok(all) };
    let mark = Marks::new(&container.run.settings.work_dir).get(&slot).await?;

    let is_copied_here = mark.stack.is_empty() && !mark.sources.is_empty();
    if is_copied_here && all.is_empty() && declared(container).is_empty() {
        return Err(refuse(
            MountRefusal::Mismatch,
            "its anonymous volumes were assigned to this agent, but its image has no VOLUME; add their paths \
             to `volumes`",
        ));
    }

    for path in &mark.volume_paths {
        if has_volume(&mark, path) && !all.contains(path) {
            all.push(path.clone());
        }
    }
    Ok(all)
}

/// Returns true if the slot of a mark has an anonymous volume for a container path.
pub(super) fn has_volume(mark: &Mark, path: &str) -> bool {
    let expected = name(&mark.id, path);
    mark.sources.iter().any(|marked| matches!(&marked.source, Source::Named(_, own) if *own == expected))
}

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
    container.instructions.anonymous_volumes.iter().map(|path| normalize(path)).collect()
}

/// The id of the slot that keeps the anonymous volumes; `None` if they end with the task.
pub(crate) fn slot(container: &Container) -> Option<VolumeId> {
    volumes_of(&container.instructions).find(|id| id.kind() == VolumeKind::Slot)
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
