//! Writes a data directory in the current formats to `tests/golden`.
//!
//! Run this example only when a format has a new version, after increasing `NEWEST`. Never run it to fix a
//! failing test: files of released versions must not change.

#[path = "../tests/integration/support.rs"]
mod support;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

use mesarch_storage::codec::to_bytes;
use mesarch_storage::log::open_in;
use mesarch_storage::types::log_id;
use mesarch_storage::{DataDir, Fatal, SnapshotStore};
use openraft::storage::{IOFlushed, RaftLogStorage};
use support::{
    DAMAGE, NEWEST, NODE, PEER, REMOVAL, STATE, archive, committed, entries, given_vote, nodes, purged,
    snapshot_meta,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    write(folder.path()).await?;
    let mut files = BTreeMap::new();
    collect(folder.path(), Path::new(""), &mut files)?;
    fs::write(archive(NEWEST), zstd::encode_all(&to_bytes(&files)[..], 19)?)?;
    Ok(())
}

/// Writes all files that a master can have in its data directory.
async fn write(path: &Path) -> Result<(), Box<dyn Error>> {
    let dir = DataDir::open(path, NODE)?;
    dir.begin_bootstrap(&nodes())?;
    let (peer, disk) = PEER;
    dir.know_peer(peer, disk)?;
    dir.record_damage(&DAMAGE)?;
    dir.record_removal(REMOVAL)?;
    let mut log = open_in(&dir.log_folder(), Fatal::default())?;
    log.save_vote(&given_vote()).await?;
    let entries = entries();
    // Truncate and rewrite the end of the log once.
    log.append(entries[..4].to_vec(), IOFlushed::noop()).await?;
    log.truncate_after(Some(log_id(1, 2))).await?;
    log.append(entries[3..].to_vec(), IOFlushed::noop()).await?;
    log.save_committed(Some(committed())).await?;
    log.purge(purged()).await?;
    log.close().await?;
    SnapshotStore::open(&dir.snapshot_folder())?.write(&snapshot_meta(), |out| out.write_all(STATE))?;
    Ok(())
}

/// Adds all files in `root/below` to `files`, with their paths relative to `root`.
fn collect(root: &Path, below: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect(root, &path, files)?;
        } else {
            files.insert(path, fs::read(entry.path())?);
        }
    }
    Ok(())
}
