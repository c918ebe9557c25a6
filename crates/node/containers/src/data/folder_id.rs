//! Recognizes a directory, whatever its files are.
//!
//! A random *tag* in an extended attribute survives a move to another disk with `cp -a` or `rsync -aX`. Old
//! copies have a tag too, so each start and each end of an instance renews it. Only a copy from after the
//! last use therefore passes for the original.
//!
//! The inode and the birth time identify a directory whose tag is missing or has changed: the file system has
//! no attributes, the agent may not write them, or a container or another agent has written its own.
//!
//! A device number would change with the order of the disks. A file inside would stop programs that demand an
//! empty directory, such as `initdb`.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use ring::rand::{SecureRandom, SystemRandom};
use rustix::{
    fs::{Mode, OFlags, XattrFlags, fgetxattr, fsetxattr},
    io::Errno,
};
use serde::{Deserialize, Serialize};

/// Name of the extended attribute with the tag.
pub(super) const TAG_ATTRIBUTE: &str = "user.mesarch.data";
const TAG_BYTES: usize = 16;

/// The properties by which a directory is recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FolderId {
    tag: Option<[u8; TAG_BYTES]>,
    inode: u64,
    /// The birth time since 1970, if the file system has one.
    born_at: Option<Duration>,
}

impl FolderId {
    /// Identifies the directory to which a path leads. Blocking.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        Self::of(&open(path)?)
    }

    /// Returns true if a directory is the one that had this id, or an up-to-date copy.
    pub(super) fn matches(&self, present: &Self) -> bool {
        let has_same_tag = self.tag.is_some() && self.tag == present.tag;
        // Inode numbers are used again, so a number alone counts only if nothing else is known.
        let trusts_inode = self.born_at.is_some() || self.tag.is_none();
        has_same_tag || (trusts_inode && self.has_inode_of(present))
    }

    pub(super) fn has_inode_of(&self, other: &Self) -> bool {
        self.inode == other.inode && self.born_at == other.born_at
    }

    /// Gives this directory a new tag if possible, and returns its id. Blocking.
    pub(super) fn renew(self, path: &Path) -> io::Result<Self> {
        let directory = open(path)?;
        if !self.matches(&Self::of(&directory)?) {
            return Err(io::Error::other("the directory has been replaced"));
        }

        let mut tag = [0_u8; TAG_BYTES];
        SystemRandom::new().fill(&mut tag).map_err(|_| io::Error::other("cannot get random bytes"))?;
        // Without a birth time, the first tag must stay: a mark that misses the new one would match nothing.
        let flags = if self.born_at.is_some() { XattrFlags::empty() } else { XattrFlags::CREATE };
        if fsetxattr(&directory, TAG_ATTRIBUTE, &tag, flags).is_ok() {
            directory.sync_all()?;
        }
        Self::of(&directory)
    }

    fn of(directory: &File) -> io::Result<Self> {
        let mut value = [0_u8; TAG_BYTES];
        let length = fgetxattr(directory, TAG_ATTRIBUTE, &mut value);
        let tag = match length {
            Ok(TAG_BYTES) => Some(value),
            Ok(_) | Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE | Errno::ACCESS | Errno::PERM) => None,
            Err(error) => return Err(error.into()),
        };

        let metadata = directory.metadata()?;
        let born_at = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(Self { tag, inode: metadata.ino(), born_at: born_at.filter(|time| !time.is_zero()) })
    }
}

fn open(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(tag: Option<u8>, inode: u64, born_at: Option<u64>) -> FolderId {
        FolderId { tag: tag.map(|byte| [byte; TAG_BYTES]), inode, born_at: born_at.map(Duration::from_secs) }
    }

    #[test]
    fn a_folder_is_recognized_by_its_tag_or_else_by_its_inode_and_birth_time() {
        for (case, marked, present, is_same) in [
            ("a fresh copy", id(Some(1), 2, Some(3)), id(Some(1), 8, Some(9)), true),
            ("an old copy", id(Some(1), 2, Some(3)), id(Some(7), 8, Some(9)), false),
            ("a changed tag", id(Some(1), 2, Some(3)), id(Some(7), 2, Some(3)), true),
            ("no attributes", id(None, 2, Some(3)), id(None, 2, Some(3)), true),
            ("a reused inode", id(None, 2, Some(3)), id(None, 2, Some(9)), false),
            ("a reused inode without birth times", id(Some(1), 2, None), id(None, 2, None), false),
            ("only an inode", id(None, 2, None), id(None, 2, None), true),
            ("only another inode", id(None, 2, None), id(None, 8, None), false),
        ] {
            assert_eq!(marked.matches(&present), is_same, "{case}");
        }
    }
}
