//! Users of this machine, as which tasks run, and the permissions of their directories and of the agent's
//! files.

use std::{
    fs, io,
    os::fd::AsFd,
    os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, fchown},
    path::{Path, PathBuf},
};

use mesarch_types::team::team_user_id;
use nix::unistd::{Uid, User};
use rustix::io::Errno;

/// Permissions of sandboxes: full access for the user of the task, and read access for its group.
const SANDBOX: u32 = 0o750;
/// Permission to pass through a directory, for all users but its owner.
const PASS: u32 = 0o011;
/// Permissions of the agent's own files.
pub const PRIVATE: u32 = 0o600;
/// Permissions of a directory that contains the directories of several users.
const SHARED: u32 = 0o755;

/// Finds a user by name. The numbers that are reserved for teams need no account. Blocking: the user may come
/// from a directory service.
///
/// # Errors
/// Returns an error that names the user if it does not exist, or is a second name of another user.
pub fn find(name: &str) -> io::Result<User> {
    if let Some(id) = team_user_id(name) {
        let (passwd, gecos) = Default::default();
        let name = name.to_owned();
        let dir = "/nonexistent".into();
        let shell = "/bin/sh".into();
        return Ok(User { name, passwd, uid: id.into(), gid: id.into(), gecos, dir, shell });
    }
    let missing = || {
        io::Error::new(io::ErrorKind::NotFound, format!("the user {name:?} does not exist on this machine"))
    };
    let user = User::from_name(name)?.ok_or_else(missing)?;

    // The masters grant accounts by name, so a second name of root or of a colleague would pass their checks.
    if let Some(owner) = User::from_uid(user.uid)?.filter(|owner| owner.name != user.name) {
        let message = format!("the user {name:?} has the id of {:?} on this machine", owner.name);
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(user)
}

/// The user of this process.
pub fn current() -> io::Result<User> {
    let uid = Uid::effective();
    let missing =
        || io::Error::new(io::ErrorKind::NotFound, format!("the user {uid} of the agent has no name"));
    User::from_uid(uid)?.ok_or_else(missing)
}

/// The ids of a user and of its main group.
pub(crate) fn ids(user: &User) -> (u32, u32) {
    (user.uid.as_raw(), user.gid.as_raw())
}

/// Returns true if this process can start tasks as other users.
pub fn can_switch() -> bool {
    Uid::effective().is_root()
}

/// Lets all users pass through a directory of the agent's user, to directories that belong to them.
pub fn share(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, fs::Permissions::from_mode(SHARED))
}

/// Lets all users pass through the work directory to their sandboxes. Returns the directories above it
/// through which they cannot pass.
pub fn open_path(work_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mode = |directory: &Path| fs::metadata(directory).map(|found| found.permissions().mode());
    let own = mode(work_dir)?;
    if own & PASS != PASS {
        fs::set_permissions(work_dir, fs::Permissions::from_mode(own | PASS))?;
    }
    let closed = |directory: &&Path| mode(directory).is_ok_and(|mode| mode & PASS != PASS);
    Ok(work_dir.ancestors().skip(1).filter(closed).map(Path::to_owned).collect())
}

/// Creates a file that only the agent's user can read, or empties it.
pub fn create_private(path: &Path) -> io::Result<fs::File> {
    fs::File::options().write(true).create(true).truncate(true).mode(PRIVATE).open(path)
}

/// Gives an open file to a user.
pub fn give_file(file: impl AsFd, owner: &User) -> io::Result<()> {
    fchown(file, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))
}

/// Sets the permissions of a sandbox or a directory in it, and gives it to a user.
pub fn give(directory: &Path, owner: Option<&User>) -> io::Result<()> {
    fs::set_permissions(directory, fs::Permissions::from_mode(SANDBOX))?;
    owner.map_or(Ok(()), |user| chown(directory, Some(user.uid.as_raw()), Some(user.gid.as_raw())))
}

/// Lets only the group of a user pass through a directory of the agent's user.
pub(crate) fn reserve_for_group(directory: &Path, member: &User) -> io::Result<()> {
    chown(directory, None, Some(member.gid.as_raw()))?;
    fs::set_permissions(directory, fs::Permissions::from_mode(SANDBOX))
}

/// Gives a directory to root and a group, and removes the ACLs by which its last owner could keep access.
pub fn take_back(directory: &Path, group: u32, mode: u32) -> io::Result<()> {
    chown(directory, Some(0), Some(group))?;
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        match rustix::fs::removexattr(directory, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(mode))
}
