//! Keeps a new VOLUME of an image from hiding the files of the volume around it.
//!
//! Docker mounts a volume at each VOLUME, also inside another mount, and has no option against that. The
//! masters do not know images, so the agent refuses the start. Files at that path are no reason by
//! themselves, because Docker copies those of the image into the outer volume. They count only if the program
//! has run on that volume before, and has never had this VOLUME.

use std::{collections::BTreeSet, io, path::Path};

use mesarch_types::data::MountRefusal;

use super::{DataMount, container_paths, shown, user_names};
use crate::{
    Container,
    data::{anonymous, mark::Mark, refuse, source::AgentVolumes},
};

/// The anonymous volumes of a task that are inside its other volumes.
pub(super) struct NestedVolumes<'a> {
    container: &'a Container,
    mounts: &'a [DataMount],
    nested: Vec<NestedVolume<'a>>,
}

struct NestedVolume<'a> {
    path: &'a String,
    /// The nearest mount above `path`.
    outer: &'a DataMount,
    /// The covered folder, relative to `outer`.
    folder: &'a Path,
}

impl<'a> NestedVolumes<'a> {
    pub(super) fn of(container: &'a Container, mounts: &'a [DataMount], anonymous: &'a [String]) -> Self {
        let mut targets = Vec::new();
        for mount in mounts {
            targets
                .extend(container_paths(container, mount, anonymous).into_iter().map(|path| (path, mount)));
        }

        let mut nested = Vec::new();
        for path in anonymous {
            let others = targets.iter().filter(|(target, _)| target != path);
            let candidates = others.filter_map(|&(ref target, outer)| {
                Some(NestedVolume { path, outer, folder: Path::new(path).strip_prefix(target).ok()? })
            });
            nested.extend(candidates.min_by_key(|volume| volume.folder.components().count()));
        }
        Self { container, mounts, nested }
    }

    /// Fails if a VOLUME would hide files that the program has seen until now.
    pub(super) async fn check(&self, volumes: &AgentVolumes) -> io::Result<()> {
        let users = user_names(self.container);
        let declared = anonymous::declared(self.container);

        for volume in &self.nested {
            // The masters ask for consent to the paths in the file.
            if declared.contains(volume.path) {
                continue;
            }
            let mark = volumes.marks.get(&volume.outer.id).await?;
            if !is_new(&mark, &users, volume.path) {
                continue;
            }

            let content = volumes.content(&volume.outer.source).await?;
            if content.has_files_in(volume.folder).await? {
                let message = format!(
                    "the image's new VOLUME {} would hide a part of the data {}; use an image without it, or \
                     move those files into a volume for that path; to start without them, add the path to \
                     `volumes`",
                    shown(volume.path),
                    shown(volume.outer.id.as_str())
                );
                return Err(refuse(MountRefusal::Mismatch, message));
            }
        }
        Ok(())
    }

    pub(super) async fn record(&self, volumes: &AgentVolumes) -> io::Result<()> {
        for mount in self.mounts {
            let users = user_names(self.container);
            let paths = self.paths_in(mount);
            let change = move |mark: &mut Mark| {
                for user in users {
                    mark.nested_paths.entry(user).or_default().extend(paths.iter().cloned());
                }
            };
            volumes.marks.update(&mount.id, change).await?;
        }
        Ok(())
    }

    fn paths_in(&self, mount: &DataMount) -> BTreeSet<String> {
        let inside = self.nested.iter().filter(|volume| volume.outer.id == mount.id);
        inside.map(|volume| volume.path.clone()).collect()
    }
}

/// Returns true if a program has used the volume of a mark, but never with an anonymous volume at `path`.
fn is_new(mark: &Mark, users: &[String], path: &str) -> bool {
    let earlier: Vec<_> = users.iter().filter_map(|user| mark.nested_paths.get(user)).collect();
    !earlier.is_empty() && earlier.iter().all(|paths| !paths.contains(path))
}
