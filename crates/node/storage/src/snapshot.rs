//! Snapshot files. A file is written under a temporary name, synced and renamed, and completely checked
//! before it is used.
//!
//! Format: magic number, version, length of the metadata, metadata (what the snapshot covers), the state as
//! one zstd stream, and a trailer with the checksum of everything before it. The leader sends the file
//! unchanged to a lagging node. So the state is encoded only once, and the receiver checks the same checksum.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use mesarch_telemetry::names;
use mesarch_types::with_causes;
use parking_lot::Mutex;
use zstd::zstd_safe::{CCtx, CParameter};

use crate::DiskError;
use crate::codec::{from_bytes, to_bytes};
use crate::disk::{cannot, create_dir, sync_dir};
use crate::types::SnapshotMeta;

const MAGIC: [u8; 8] = *b"MSRHSNAP";
const TRAILER_MAGIC: [u8; 4] = *b"SEND";
const VERSION: u32 = 1;
const HEAD_BYTES: u64 = 16;
const TRAILER_BYTES: u64 = 16;
/// Maximum size of the metadata, in bytes. Usually it contains a few addresses.
const META_BYTES_MAX: u32 = 1 << 20;
/// Level 1 is fast and already reduces the size to a sixth.
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 256 << 10;
/// Number of bytes after which a growing file is synced. The Raft log uses the same disk, and its next sync
/// waits for writes in progress: 10 ms longer if a snapshot of 7 MB is synced at once, 1 ms at most with this
/// limit.
const SYNC_EVERY_BYTES: usize = BUFFER_BYTES;

/// A snapshot file that was completely checked. Cheap to clone; stays readable after the file was deleted.
#[derive(Clone, Debug)]
pub struct SnapshotFile(Arc<Open>);

#[derive(Debug)]
struct Open {
    path: PathBuf,
    file: File,
    bytes: u64,
    body_from: u64,
    meta: SnapshotMeta,
    /// Set for a file that is not part of the store yet. Such a file is deleted when its last handle is
    /// dropped.
    temporary: AtomicBool,
    /// The last error of a reader of the state.
    read_error: Mutex<Option<DiskError>>,
}

impl Drop for Open {
    fn drop(&mut self) {
        if self.temporary.load(Ordering::Acquire) {
            // Ignore errors: the next start also removes unfinished files.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl SnapshotFile {
    /// The last log entry and the membership that the snapshot covers.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.0.meta
    }

    /// Size of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }

    /// Reads up to `length` bytes from `offset` on. Returns fewer bytes only at the end of the file. Blocks.
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let length = (self.0.bytes.saturating_sub(offset)).min(length as u64) as usize;
        let mut part = vec![0; length];
        self.0.file.read_exact_at(&mut part, offset)?;
        Ok(part)
    }

    /// Returns a reader of the state, which decompresses while reading. Blocks.
    pub fn state(&self) -> io::Result<impl Read + Send + use<>> {
        let to = self.0.bytes - TRAILER_BYTES;
        let body = Section { open: self.0.clone(), at: self.0.body_from, to };
        zstd::stream::read::Decoder::new(BufReader::with_capacity(BUFFER_BYTES, body))
    }

    /// Returns the error if a reader from [`SnapshotFile::state`] could not read the file. Its content may be
    /// intact.
    pub fn take_read_error(&self) -> Option<DiskError> {
        self.0.read_error.lock().take()
    }

    /// Opens a snapshot file in place and checks all of its content. Blocks.
    ///
    /// # Errors
    /// Fails if the file is not a snapshot, is damaged, or was written by a newer version.
    pub fn read(path: &Path) -> Result<Self, DiskError> {
        Self::open(path, false)
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns a handle of the same file, which is already checked, under its new path.
    fn moved_to(&self, path: &Path) -> Result<Self, DiskError> {
        let Open { file, bytes, body_from, meta, .. } = &*self.0;
        let file = file.try_clone().map_err(cannot("open", path))?;

        let temporary = AtomicBool::new(false);
        let path = path.to_path_buf();
        Ok(Self(Arc::new(Open {
            path,
            file,
            bytes: *bytes,
            body_from: *body_from,
            meta: meta.clone(),
            temporary,
            read_error: Mutex::default(),
        })))
    }

    fn open(path: &Path, temporary: bool) -> Result<Self, DiskError> {
        let file = File::open(path).map_err(cannot("open", path))?;
        let bytes = file.metadata().map_err(cannot("inspect", path))?.len();
        let (meta, body_from) = check(path, &file, bytes)?;

        let temporary = AtomicBool::new(temporary);
        Ok(Self(Arc::new(Open {
            path: path.to_path_buf(),
            file,
            bytes,
            body_from,
            meta,
            temporary,
            read_error: Mutex::default(),
        })))
    }
}

/// Reads a section of a snapshot file sequentially.
struct Section {
    open: Arc<Open>,
    at: u64,
    to: u64,
}

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.to - self.at).min(buffer.len() as u64) as usize;
        if let Err(error) = self.open.file.read_exact_at(&mut buffer[..length], self.at) {
            let copy = io::Error::new(error.kind(), error.to_string());
            *self.open.read_error.lock() = Some(DiskError::io(&self.open.path, "read", error));
            return Err(copy);
        }

        self.at += length as u64;
        Ok(length)
    }
}

/// The snapshots of a node: the newest one, its predecessor, and files that are being written or received.
#[derive(Clone)]
pub struct SnapshotStore(Arc<Store>);

struct Store {
    folder: PathBuf,
    kept: Mutex<RetainedSnapshots>,
    /// Counter for the names of unfinished files.
    unfinished: AtomicU64,
    /// The error of the newest snapshot that could not be read when the folder was opened.
    read_error: Mutex<Option<DiskError>>,
    /// Shared by all snapshots. zstd allocates its 1.3 MB with the C library, which keeps freed memory in an
    /// arena for each thread, and each snapshot has a new thread.
    compressor: Mutex<CCtx<'static>>,
}

impl SnapshotStore {
    /// Opens the folder, removes unfinished files and selects the newest valid snapshot. A damaged or
    /// unreadable snapshot is logged and skipped, and its file stays. A snapshot of a newer format version is
    /// an error.
    pub fn open(folder: &Path) -> Result<Self, DiskError> {
        create_dir(folder)?;

        let mut names = Vec::new();
        for entry in fs::read_dir(folder).map_err(cannot("list", folder))? {
            let path = entry.map_err(cannot("list", folder))?.path();
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("snapshot") => names.push(path),
                Some("unfinished") => fs::remove_file(&path).map_err(cannot("remove", &path))?,
                _ => {}
            }
        }
        names.sort();

        let mut read_error = None;
        let newest =
            names.iter().rev().find_map(|path| open_or_log(path, &mut read_error).transpose()).transpose()?;
        metrics::gauge!(names::RAFT_SNAPSHOT_BYTES)
            .set(newest.as_ref().map_or(0.0, |newest| newest.bytes() as f64));

        let kept = Mutex::new(RetainedSnapshots { newest, former: None });
        let store = Store {
            folder: folder.to_path_buf(),
            kept,
            unfinished: AtomicU64::new(0),
            read_error: Mutex::new(read_error),
            compressor: Mutex::new(CCtx::create()),
        };
        Ok(Self(Arc::new(store)))
    }

    /// Returns the error if [`SnapshotStore::open`] has skipped a snapshot that it could not read. That one
    /// may be intact.
    pub fn take_read_error(&self) -> Option<DiskError> {
        self.0.read_error.lock().take()
    }

    /// The newest snapshot, if there is one.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.0.kept.lock().newest.clone()
    }

    /// Writes a snapshot with the metadata `meta`. `encode` writes the state. The snapshot is durable when
    /// this function returns. Blocks.
    pub fn write(
        &self,
        meta: &SnapshotMeta,
        encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SnapshotFile, DiskError> {
        let started = Instant::now();

        let (path, file) = self.create()?;
        let written = write_file(file, meta, &mut self.0.compressor.lock(), encode);
        let written = written.map_err(cannot("write the snapshot", &path));
        let file = written.and_then(|()| SnapshotFile::open(&path, true)).inspect_err(|_| {
            let _ = fs::remove_file(&path);
        })?;

        let adopted = self.adopt(&file)?;
        metrics::histogram!(names::RAFT_SNAPSHOT_WRITE_SECONDS).record(started.elapsed());
        Ok(adopted)
    }

    /// Starts to receive a snapshot file of `bytes` bytes. Blocks.
    pub fn receive(&self, bytes: u64) -> Result<IncomingSnapshot, DiskError> {
        let (path, file) = self.create()?;
        Ok(IncomingSnapshot { path, file: Some(IncrementalSyncFile::new(file)), expected: bytes, written: 0 })
    }

    /// Moves a written or received file to its final name, durably. Removes all snapshots except the newest
    /// one and its predecessor. A file that already has its final name stays unchanged. Blocks.
    pub fn adopt(&self, snapshot: &SnapshotFile) -> Result<SnapshotFile, DiskError> {
        let mut kept = self.0.kept.lock();
        let path = self.0.folder.join(file_name(snapshot.meta()));
        let placed = if snapshot.0.temporary.swap(false, Ordering::AcqRel) {
            fs::rename(&snapshot.0.path, &path).map_err(cannot("rename into place", &path))?;
            sync_dir(&self.0.folder)?;
            snapshot.moved_to(&path)?
        } else {
            snapshot.clone()
        };

        kept.take(&placed);
        self.remove_all_but(&kept)?;
        Ok(placed)
    }

    fn remove_all_but(&self, kept: &RetainedSnapshots) -> Result<(), DiskError> {
        let folder = &self.0.folder;
        for entry in fs::read_dir(folder).map_err(cannot("list", folder))? {
            let path = entry.map_err(cannot("list", folder))?.path();
            if path.extension().is_some_and(|extension| extension == "snapshot") && !kept.has(&path) {
                fs::remove_file(&path).map_err(cannot("remove", &path))?;
            }
        }
        Ok(())
    }

    fn create(&self) -> Result<(PathBuf, File), DiskError> {
        let number = self.0.unfinished.fetch_add(1, Ordering::Relaxed);
        let path = self.0.folder.join(format!("{number}.unfinished"));
        let mut options = OpenOptions::new();
        // Only the owner may read the file: it contains the environment variables of all tasks.
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&path).map_err(cannot("create", &path))?;
        Ok((path, file))
    }
}

/// The snapshots that stay in the folder: the newest one and its predecessor. The predecessor is used for
/// debugging and if the newest one is damaged.
#[derive(Debug)]
struct RetainedSnapshots {
    newest: Option<SnapshotFile>,
    former: Option<SnapshotFile>,
}

impl RetainedSnapshots {
    /// Records a new snapshot. Has no effect if the snapshot is not newer than the newest one.
    fn take(&mut self, placed: &SnapshotFile) {
        let last = |snapshot: &SnapshotFile| snapshot.meta().last_log_id;
        if self.newest.as_ref().is_none_or(|newest| last(newest) < last(placed)) {
            metrics::gauge!(names::RAFT_SNAPSHOT_BYTES).set(placed.bytes() as f64);
            self.former = self.newest.replace(placed.clone());
        }
    }

    fn has(&self, path: &Path) -> bool {
        self.newest.iter().chain(&self.former).any(|snapshot| snapshot.path() == path)
    }
}

/// A snapshot file that is being received. The file is removed if this value is dropped before `finish`.
#[derive(Debug)]
pub struct IncomingSnapshot {
    path: PathBuf,
    file: Option<IncrementalSyncFile>,
    expected: u64,
    written: u64,
}

impl IncomingSnapshot {
    /// Appends the next part of the file. Blocks.
    pub fn write(&mut self, part: &[u8]) -> Result<(), DiskError> {
        self.written += part.len() as u64;
        if self.written > self.expected {
            return Err(DiskError::corrupt(&self.path, "the sender sent more bytes than announced"));
        }

        match &mut self.file {
            Some(file) => file.write_all(part).map_err(cannot("write", &self.path)),
            None => Ok(()),
        }
    }

    /// Syncs the file and checks all of its content. Blocks.
    pub fn finish(mut self) -> Result<SnapshotFile, DiskError> {
        if self.written != self.expected {
            return Err(DiskError::corrupt(&self.path, "the sender sent fewer bytes than announced"));
        }

        if let Some(file) = &self.file {
            file.finish().map_err(cannot("sync", &self.path))?;
        }

        let checked = SnapshotFile::open(&self.path, true)?;
        // From now on, the `SnapshotFile` removes the file.
        self.file = None;
        Ok(checked)
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if self.file.is_some() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Opens a snapshot, or logs the error and returns `None` if it is damaged or unreadable. Stores the first
/// failed read in `read_error`.
///
/// Skipping a damaged snapshot loses nothing. The caller compares the older snapshot with the purged part of
/// the log, and stops if entries between them are missing. If no entry is missing, the older state and the
/// log lead to the same state as the damaged snapshot.
fn open_or_log(path: &Path, read_error: &mut Option<DiskError>) -> Result<Option<SnapshotFile>, DiskError> {
    match SnapshotFile::open(path, false) {
        Ok(snapshot) => Ok(Some(snapshot)),
        Err(error @ DiskError::Version { .. }) => Err(error),
        Err(error) => {
            tracing::error!(path = %path.display(), error = with_causes(&error), "this snapshot cannot be used");
            if !matches!(error, DiskError::Corrupt { .. }) {
                read_error.get_or_insert(error);
            }
            Ok(None)
        }
    }
}

fn file_name(meta: &SnapshotMeta) -> String {
    let (index, term) = meta.last_log_id.map_or((0, 0), |id| (id.index, id.leader_id.term));
    format!("{index:020}-{term:020}.snapshot")
}

/// A file that is synced while it grows, so that the final sync is short.
#[derive(Debug)]
struct IncrementalSyncFile {
    file: File,
    unsynced: usize,
}

impl IncrementalSyncFile {
    const fn new(file: File) -> Self {
        Self { file, unsynced: 0 }
    }

    /// Makes the complete file durable, including its length.
    fn finish(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for IncrementalSyncFile {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.file.write(buffer)?;
        self.unsynced += count;
        if self.unsynced >= SYNC_EVERY_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }

        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Counts the written bytes and computes their checksum.
struct Checksummed<W> {
    to: W,
    crc: u32,
    bytes: u64,
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.to.write(buffer)?;
        self.crc = crc32c::crc32c_append(self.crc, &buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn write_file(
    file: File,
    meta: &SnapshotMeta,
    compressor: &mut CCtx<'static>,
    encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let file = BufWriter::with_capacity(BUFFER_BYTES, IncrementalSyncFile::new(file));
    let mut out = Checksummed { to: file, crc: 0, bytes: 0 };

    let meta = to_bytes(meta);
    out.write_all(&MAGIC)?;
    out.write_all(&VERSION.to_le_bytes())?;
    out.write_all(&(meta.len() as u32).to_le_bytes())?;
    out.write_all(&meta)?;

    let mut body = zstd::stream::write::Encoder::with_context(&mut out, compressor);
    body.set_parameter(CParameter::CompressionLevel(ZSTD_LEVEL))?;
    encode(&mut body)?;
    body.finish()?;

    let mut trailer = out.bytes.to_le_bytes().to_vec();
    trailer.extend_from_slice(&out.crc.to_le_bytes());
    trailer.extend_from_slice(&TRAILER_MAGIC);
    out.to.write_all(&trailer)?;
    out.to.into_inner().map_err(|error| error.into_error())?.finish()
}

/// Checks the complete file. Returns its metadata and the position of the state. The magic number, the
/// version and the trailer have the same position in all versions, so that damage is not mistaken for a newer
/// version.
fn check(path: &Path, file: &File, bytes: u64) -> Result<(SnapshotMeta, u64), DiskError> {
    let wrong = |what: &str| DiskError::corrupt(path, what);
    let content = bytes.checked_sub(TRAILER_BYTES).filter(|content| *content >= HEAD_BYTES);
    let content = content.ok_or_else(|| wrong("too short for a snapshot"))?;

    let mut head = [0; HEAD_BYTES as usize];
    file.read_exact_at(&mut head, 0).map_err(cannot("read", path))?;
    if head[..8] != MAGIC {
        return Err(wrong("it is not a snapshot"));
    }

    check_trailer(path, file, content)?;
    match u32::from_le_bytes([head[8], head[9], head[10], head[11]]) {
        1 => meta_of_version_1(path, file, &head, content),
        newer => Err(DiskError::newer(path, newer, VERSION)),
    }
}

fn meta_of_version_1(
    path: &Path,
    file: &File,
    head: &[u8; HEAD_BYTES as usize],
    content: u64,
) -> Result<(SnapshotMeta, u64), DiskError> {
    let wrong = |what: &str| DiskError::corrupt(path, what);
    let meta_bytes = u32::from_le_bytes([head[12], head[13], head[14], head[15]]);
    let body_from = HEAD_BYTES + u64::from(meta_bytes);
    if meta_bytes > META_BYTES_MAX || body_from > content {
        return Err(wrong("the meta data is too long"));
    }

    let mut meta = vec![0; meta_bytes as usize];
    file.read_exact_at(&mut meta, HEAD_BYTES).map_err(cannot("read", path))?;
    let meta = from_bytes(&meta, "snapshot meta data").map_err(|error| wrong(&error.to_string()))?;
    Ok((meta, body_from))
}

fn check_trailer(path: &Path, file: &File, content: u64) -> Result<(), DiskError> {
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, content).map_err(cannot("read", path))?;

    let mut expected = content.to_le_bytes().to_vec();
    expected.extend_from_slice(&checksum(file, content).map_err(cannot("read", path))?.to_le_bytes());
    expected.extend_from_slice(&TRAILER_MAGIC);

    if trailer[..] != expected[..] {
        return Err(DiskError::corrupt(path, "the checksum does not match"));
    }
    Ok(())
}

fn checksum(file: &File, bytes: u64) -> io::Result<u32> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut crc = 0;
    let mut at = 0;

    while at < bytes {
        let length = (bytes - at).min(BUFFER_BYTES as u64) as usize;
        file.read_exact_at(&mut buffer[..length], at)?;
        crc = crc32c::crc32c_append(crc, &buffer[..length]);
        at += length as u64;
    }

    Ok(crc)
}

#[cfg(test)]
mod tests;
