//! The `addresses` file, with which a master keeps its addresses when the routes of its machine change.

use std::net::SocketAddr;
use std::path::Path;

use crate::DiskError;
use crate::data_dir::read;
use crate::disk::replace;

pub(crate) const ADDRESSES_FILE: &str = "addresses";

/// The addresses on which a master listens. The file has one line for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenAddresses {
    /// Address for agents, frameworks and operators.
    pub client: SocketAddr,
    /// Address for other masters.
    pub raft: SocketAddr,
}

impl ListenAddresses {
    /// Reads the addresses in a data directory, if it has any. Blocks.
    pub fn read(dir: &Path) -> Result<Option<Self>, DiskError> {
        let path = dir.join(ADDRESSES_FILE);
        let Some(bytes) = read(&path)? else { return Ok(None) };

        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines().map(str::parse::<SocketAddr>);
        match (lines.next(), lines.next()) {
            (Some(Ok(client)), Some(Ok(raft))) => Ok(Some(Self { client, raft })),
            _ => Err(DiskError::corrupt(
                &path,
                "expected two addresses; a start with --listen writes them again",
            )),
        }
    }

    /// Stores the addresses in a data directory that the caller has locked. Blocks.
    pub fn store(&self, dir: &Path) -> Result<(), DiskError> {
        let path = dir.join(ADDRESSES_FILE);
        let bytes = format!("{}\n{}\n", self.client, self.raft).into_bytes();

        // A restart must not need space on the disk.
        if read(&path)?.is_some_and(|stored| stored == bytes) {
            return Ok(());
        }

        replace(&path, &bytes)
    }
}
