//! Stores the number of the newest sync in a separate file, to detect acknowledged data that sled has lost.
//!
//! When sled finds a damaged record in its file, it treats the record as the torn end of the file and ignores
//! everything after it. The result is a log that is shorter than acknowledged, or that lacks a vote.
//! Therefore every sync has a number. The number is stored in sled before the sync, and in this file after
//! the sync. If sled has a lower number than this file, sled has lost data.
//!
//! This file is not synced, so it costs almost nothing. It survives a crash of the process. After a crash of
//! the host, its number may be some seconds old. The check is then weaker, but never reports a false error.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::DiskError;
use crate::disk::{cannot, seal, unseal};

const MAGIC: [u8; 8] = *b"MSRHWTNS";
const VERSION: u32 = 1;
const NAME: &str = "witness";

/// The file and the number of the newest sync.
#[derive(Debug)]
pub(super) struct SyncMarker {
    file: File,
    path: PathBuf,
    newest: u64,
    confirms_log: bool,
}

impl SyncMarker {
    /// Opens the file in sled's directory and compares its number with `in_sled`, the number that sled has
    /// stored. Returns [`DiskError::Corrupt`] if sled has lost data.
    pub(super) fn open(folder: &Path, in_sled: u64) -> Result<Self, DiskError> {
        let path = folder.join(NAME);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(cannot("open", &path))?;

        let acknowledged = read(&file, &path)?;
        if acknowledged > in_sled {
            let what = format!(
                "the log ends after sync {in_sled}, but {acknowledged} syncs were acknowledged: the rest is damaged"
            );
            return Err(DiskError::corrupt(folder, what));
        }

        // The process may have crashed between a sync and the write of its number.
        let confirms_log = acknowledged > 0 && in_sled <= acknowledged + 1;
        Ok(Self { file, path, newest: in_sled, confirms_log })
    }

    /// Returns false if the file was out of date when it was opened, and so cannot show that the log is
    /// complete.
    pub(super) fn confirms_log(&self) -> bool {
        self.confirms_log
    }

    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// Records that the next sync has finished.
    pub(super) fn advance(&mut self) -> Result<(), DiskError> {
        self.newest += 1;
        let sealed = seal(MAGIC, VERSION, &self.newest.to_le_bytes());
        self.file.write_all_at(&sealed, 0).map_err(cannot("write", &self.path))
    }
}

/// Reads the number. Returns 0 if the file is empty or was not on disk when the host crashed.
fn read(file: &File, path: &Path) -> Result<u64, DiskError> {
    let mut sealed = [0; 24];
    let count = file.read_at(&mut sealed, 0).map_err(cannot("read", path))?;
    if sealed[..count].iter().all(|byte| *byte == 0) {
        return Ok(0);
    }

    match unseal(path, MAGIC, &sealed[..count])? {
        (1, body) => {
            let number =
                body.try_into().map_err(|_| DiskError::corrupt(path, "it does not contain a number"))?;
            Ok(u64::from_le_bytes(number))
        }
        (newer, _) => Err(DiskError::newer(path, newer, VERSION)),
    }
}
