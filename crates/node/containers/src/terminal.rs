//! Pseudoterminals for programs in the containers of tasks.

use std::{
    ffi::OsString,
    io,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStringExt, fs::chown},
    },
    path::PathBuf,
};

use mesarch_proto::mesos::v1::{TtyInfo, tty_info::WindowSize};
use nix::unistd::User;
use rustix::{
    fs::{Mode, OFlags, open},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};

/// A new pseudoterminal.
pub(crate) struct Terminal {
    /// The controller side, from which the output is read and to which the input is written.
    pub(crate) controller: OwnedFd,
    /// Path of the user side, which the program opens.
    pub(crate) path: PathBuf,
    /// The user side. Reading from the controller fails while no process has the user side open.
    pub(crate) user_side: OwnedFd,
}

impl Terminal {
    /// Creates a terminal for a program of this user. Its descriptors do not block.
    pub(crate) fn open(info: &TtyInfo, owner: Option<&User>) -> io::Result<Self> {
        let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        grantpt(&controller)?;
        unlockpt(&controller)?;
        rustix::io::ioctl_fionbio(&controller, true)?;
        let path = PathBuf::from(OsString::from_vec(ptsname(&controller, Vec::new())?.into_bytes()));
        if let Some(owner) = owner {
            chown(&path, Some(owner.uid.as_raw()), None)?;
        }
        info.window_size.as_ref().map_or(Ok(()), |size| resize(&controller, size))?;
        let user_side = open(&path, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { controller, path, user_side })
    }
}

/// Changes the size of a terminal.
pub(crate) fn resize(terminal: &OwnedFd, size: &WindowSize) -> io::Result<()> {
    let characters = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    let ws_row = characters(size.rows);
    let ws_col = characters(size.columns);
    Ok(tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 })?)
}
