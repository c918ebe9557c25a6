//! Unpacks the layers of images, by the rules of the Open Container Initiative, for the overlay file system
//! of the kernel.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Component, Path},
    process::{Command, Stdio},
};

use rustix::{
    fs::{CWD, FileType, Mode, XattrFlags, makedev, mknodat, setxattr},
    io::Errno,
};

use super::{
    store::{finish, program},
    text,
};
use crate::{environment::PATH, files::delete_tree};

/// Beginning of the names of files in a layer that delete a file of the layers below.
const WHITEOUT: &str = ".wh.";
/// A file in a layer that hides the content of its directory in the layers below.
const OPAQUE: &str = ".wh..wh..opq";
/// Beginning of the names of files that an old storage driver of Docker has left in layers. They mean
/// nothing.
const LEFTOVER: &str = ".wh..wh.";

/// Extracts a layer into a directory, which must be empty. The layer is complete after [`convert_whiteouts`].
pub(super) async fn extract(archive: &Path, directory: &Path) -> io::Result<()> {
    let mut tar = program("tar");
    tar.args(["--extract", "--numeric-owner", "--xattrs", "--xattrs-include=*"]);
    // These attributes would have a meaning for the kernel.
    tar.arg("--xattrs-exclude=trusted.overlay.*");
    tar.arg("--file").arg(archive).arg("--directory").arg(directory);
    finish(tar).await.map(drop)
}

/// Translates the files that delete others into the format of the overlay file system. Blocking.
pub(super) fn convert_whiteouts(layer: &Path) -> io::Result<()> {
    let mut find = Command::new("find");
    find.arg(layer).args(["-name", ".wh.*", "-prune", "-print0"]).env_clear().env("PATH", PATH);
    let output = find.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(text(&output.stderr)));
    }
    for path in output.stdout.split(|byte| *byte == 0).filter(|path| !path.is_empty()) {
        let path = Path::new(OsStr::from_bytes(path));
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { continue };
        if path.symlink_metadata()?.is_dir() {
            delete_tree(path)?;
        } else {
            fs::remove_file(path)?;
        }
        let name = name.as_bytes();
        if name == OPAQUE.as_bytes() {
            hide_content(directory)?;
        } else if let Some(deleted) = name.strip_prefix(WHITEOUT.as_bytes())
            && !name.starts_with(LEFTOVER.as_bytes())
        {
            hide(directory, Path::new(OsStr::from_bytes(deleted)))?;
        }
    }
    Ok(())
}

/// Hides a file of the layers below.
fn hide(directory: &Path, name: &Path) -> io::Result<()> {
    if !matches!(name.components().next(), Some(Component::Normal(_))) {
        return Err(io::Error::other(format!("a layer deletes a file with the invalid name {name:?}")));
    }
    let path = directory.join(name);
    match mknodat(CWD, &path, FileType::CharacterDevice, Mode::empty(), makedev(0, 0)) {
        // The layer also has a new file with this name. A directory would show the content of the old one.
        Err(Errno::EXIST) if path.symlink_metadata()?.is_dir() => hide_content(&path),
        Err(Errno::EXIST) => Ok(()),
        made => Ok(made?),
    }
}

/// Hides what the layers below have in a directory.
fn hide_content(directory: &Path) -> io::Result<()> {
    Ok(setxattr(directory, "trusted.overlay.opaque", b"y", XattrFlags::empty())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn unpack(archive: &Path, directory: &Path) -> io::Result<()> {
        extract(archive, directory).await?;
        convert_whiteouts(directory)
    }

    /// Runs a shell script in a directory. Returns its output.
    fn sh(directory: &Path, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
        assert!(output.status.success(), "{script}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    #[tokio::test]
    #[ignore = "system: needs root"]
    async fn layers_hide_what_they_delete_or_replace() {
        let dir = tempfile::tempdir().unwrap();
        sh(
            dir.path(),
            "mkdir layer && cd layer && mkdir emptied replaced deleted kept directory-to-file
            echo old | tee emptied/old replaced/old deleted/old kept/old kept/gone
            echo old | tee file file-to-directory directory-to-file/old
            tar cf ../lower.tar . && rm -r * && mkdir emptied replaced kept file-to-directory .wh..wh.plnk
            echo new | tee emptied/new replaced/new kept/new file file-to-directory/new directory-to-file
            touch emptied/.wh..wh..opq .wh.replaced .wh.deleted kept/.wh.gone .wh.file .wh.file-to-directory .wh.directory-to-file
            touch .wh..wh.aufs .wh..wh.plnk/1.2 && tar czf ../upper.tar .
            cd .. && mkdir lower upper merged",
        );
        for layer in ["lower", "upper"] {
            let archive = dir.path().join(layer).with_extension("tar");
            unpack(&archive, &dir.path().join(layer)).await.unwrap();
        }
        let merged = sh(
            dir.path(),
            "unshare --mount sh -ec 'mount -t overlay -o lowerdir=upper:lower overlay merged
            cd merged && find * -type f | sort | xargs grep -H .'",
        );
        let expected = "directory-to-file:new emptied/new:new file:new file-to-directory/new:new kept/new:new kept/old:old replaced/new:new";
        assert_eq!(merged.split_whitespace().collect::<Vec<_>>().join(" "), expected);
    }

    #[tokio::test]
    async fn layers_cannot_delete_other_directories() {
        for name in [".wh.", ".wh..", ".wh..."] {
            let dir = tempfile::tempdir().unwrap();
            sh(dir.path(), &format!("mkdir layer && touch {name} && tar cf layer.tar {name}"));
            let error = unpack(&dir.path().join("layer.tar"), &dir.path().join("layer")).await.unwrap_err();
            assert!(error.to_string().contains("invalid name"), "{error}");
        }
    }
}
