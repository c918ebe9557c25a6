//! Keeps the container of a team from getting more rights than the team's tasks outside of containers have.
//!
//! The two can pass open directories to each other, through a socket in a sandbox or a volume. Root in the container would then
//! be root among the files of the machine, and a task outside could open a device of the image without the container's limits.

use std::{fs, io, path::Path};

use futures::TryStreamExt;
use mesarch_mesos_api::team;
use mesarch_proto::mesos::v1::CommandInfo;
use tar::{Archive, EntryType};
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::{container::DockerContainer, describe};
use crate::Container;

/// Directory in the work directory with an empty file for each image that has no devices.
const CHECKED_IMAGES: &str = "checked-images";

/// Returns the user and group of a command in a confined container, as numbers, because an image can give any number to a name.
/// Blocking.
///
/// Returns `None` outside of teams, on an agent that does not switch users, and for a container that asks for privileges, which
/// the masters have then allowed.
pub(super) fn user(container: &Container, command: Option<&CommandInfo>) -> io::Result<Option<String>> {
    if !container.is_of_team() || !container.task.container.as_ref().is_some_and(team::is_baseline_docker) {
        return Ok(None);
    }
    Ok(container.owner(command)?.map(|user| format!("{}:{}", user.uid, user.gid)))
}

/// Fails if the image of a created container has a device. Reads all of its files, unless this agent has done so before.
pub(super) async fn check_image(container: &DockerContainer, work_dir: &Path) -> io::Result<()> {
    let failed = |error| io::Error::other(format!("cannot check the image: {}", describe(&error)));
    let found = container.docker.inspect_container(&container.name, None).await.map_err(failed)?;
    let checked = work_dir.join(CHECKED_IMAGES);
    let record = checked.join(found.image.ok_or_else(|| io::Error::other("the image has no id"))?);
    if record.exists() {
        return Ok(());
    }
    let files = container.docker.export_container(&container.name).map_err(failed);
    let files = SyncIoBridge::new(StreamReader::new(Box::pin(files)));
    tokio::task::spawn_blocking(move || check_archive(files)).await??;
    // If this fails, the next start reads the image again.
    let _ = fs::create_dir_all(checked).and_then(|()| fs::write(record, ""));
    Ok(())
}

fn check_archive(files: impl io::Read) -> io::Result<()> {
    // Old images have devices there. Docker covers the directory.
    let is_covered = |path: &Path| path.starts_with("dev");
    for entry in Archive::new(files).entries()? {
        let entry = entry?;
        let is_device = match entry.header().entry_type() {
            EntryType::Block | EntryType::Char => true,
            EntryType::Link => entry.link_name()?.is_some_and(|target| is_covered(&target)),
            _ => false,
        };
        let path = entry.path()?;
        if is_device && !is_covered(&path) {
            return Err(io::Error::other(format!(
                "the image has the device {path:?}; the images of teams may have devices only in /dev"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_may_be_only_in_dev() {
        for (kind, path, is_allowed) in [
            (EntryType::Regular, "disk", true),
            (EntryType::Symlink, "disk", true),
            (EntryType::Block, "dev/disk", true),
            (EntryType::Block, "device/disk", false),
            (EntryType::Char, "memory", false),
            (EntryType::Link, "disk", false),
        ] {
            let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
            header.set_entry_type(kind);
            header.set_size(0);
            archive.append_link(&mut header, path, "dev/disk").unwrap();
            let result = check_archive(archive.into_inner().unwrap().as_slice());
            assert_eq!(result.is_ok(), is_allowed, "{kind:?} {path}: {result:?}");
        }
    }
}
