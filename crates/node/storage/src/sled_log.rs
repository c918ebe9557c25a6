//! The Raft log in a sled database.
//!
//! sled's cost is per key, so entries that are appended together share a key, up to [`CHUNK_BYTES`]. A larger
//! entry is split over several keys. Values never exceed this size, because sled 0.34 stores values of 16 KB
//! and more in separate files that it never syncs.
//!
//! sled's `flush()` does not flush the disk's write cache. Therefore every sync ends with `fdatasync` on our
//! own file descriptor, and sled's timed flush is disabled.
//!
//! Format:
//! - Key: index of the first entry, part number (both big endian).
//! - Value: checksum of the rest, kind, then either length-prefixed entries or one part of a large entry.
//!
//! After damage to its file, sled can silently lose data. The modules `sync_marker` and `log_checksum` detect
//! this. The module `recovery` prevents that a failed read causes such damage.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mesarch_fault_injection::{Fault, on};

use crate::DiskError;
use crate::backend::{Loaded, LogBackend, MetaKey, Record};
use crate::disk::{cannot, create_dir, sync_dir};

/// Maximum size of a value, in bytes. Must stay well below sled's limit of 16 KB for inline values.
pub const CHUNK_BYTES: usize = 8 << 10;
/// Maximum number of keys removed in one batch. Removing 10,000 keys at once blocks for 0.1 s.
const PURGE_SLICE_KEYS: usize = 64;
/// Size of sled's page cache, in bytes. Reads are served from our own memory, so the cache needs to hold only
/// the newest part of the tree.
const PAGE_CACHE_BYTES: u64 = 64 << 20;
const FORMAT_VERSION: u32 = 1;
/// Maximum time to wait for sled's file lock. The data directory has its own lock, so only an earlier log of
/// this process can hold this one: sled's background jobs continue for a while after their database is
/// dropped.
const LOCK_WAIT: Duration = Duration::from_secs(5);
/// Time between two attempts to take the lock.
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// Key of the number of the newest sync.
const SYNC: &str = "sync";
/// Key of the log's range and checksum at the newest sync, or at a later truncation or purge.
const EXTENT: &str = "extent";
/// Key of the last purged index.
const FLOOR: &str = "floor";

const VALUE_HEAD_BYTES: usize = 5;
const FRAME_HEAD_BYTES: usize = 4;
const KIND_FRAMES: u8 = 1;
const KIND_PART: u8 = 2;

mod error_watch;
mod log_checksum;
mod panics;
mod recovery;
mod scan;
mod sync_marker;

use error_watch::ErrorWatch;
use log_checksum::{LogRange, RunningChecksums};
use panics::as_damage;
pub(crate) use recovery::valid_files;
pub(crate) use scan::Scan;
use sync_marker::SyncMarker;

type Key = [u8; 12];

/// Function that syncs the file to disk. Tests replace it.
pub(crate) type Syncer = Box<dyn FnMut() -> io::Result<()> + Send>;

/// Entries that are stored under one key, or one large entry that is stored under several keys.
#[derive(Clone, Copy)]
struct Chunk {
    last: u64,
    parts: u32,
}

/// The log in a sled database.
pub struct SledLog {
    db: sled::Db,
    log: sled::Tree,
    meta: sled::Tree,
    /// Runs `fdatasync` on sled's own file.
    syncer: Syncer,
    sync_marker: SyncMarker,
    path: PathBuf,
    /// All chunks by the index of their first entry.
    chunks: BTreeMap<u64, Chunk>,
    /// Purge index: all entries up to and including this one are purged.
    floor: Option<u64>,
    /// Range of the log as recorded by an earlier process. Cleared when the log is loaded and checked.
    recorded: Option<LogRange>,
    sums: RunningChecksums,
    to_delete: VecDeque<Key>,
    /// The content that [`SledLog::recover`] has read, until it is loaded.
    recovered: Option<Loaded>,
    _error_watch: ErrorWatch,
}

impl SledLog {
    /// Opens or creates the database in the directory `path`. A failed read can destroy it, so use
    /// [`SledLog::recover`] for the only copy of a log.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        Self::open_with(path, |file| Box::new(move || file.sync_data()))
    }

    /// Same as [`SledLog::open`], with a custom sync function.
    pub(crate) fn open_with(path: &Path, syncer: impl FnOnce(File) -> Syncer) -> Result<Self, DiskError> {
        create_dir(path)?;
        remove_unfinished_snapshots(path)?;

        let db = as_damage(path, || open_db(path))?;
        let error_watch = ErrorWatch::start(db.clone()).map_err(cannot("start a thread for", path))?;

        let tree = |name: &str| {
            as_damage(path, || db.open_tree(name).map_err(|error| sled_error(path, "open the log", error)))
        };
        let log = tree("log")?;
        let meta = tree("meta")?;

        let (newest, recorded) = as_damage(path, || newest_sync(path, &meta))?;
        let sync_marker = SyncMarker::open(path, newest)?;

        let file_path = path.join("db");
        let file = File::open(&file_path).map_err(cannot("open", &file_path))?;
        let syncer = syncer(file);

        let path = path.to_path_buf();
        let chunks = BTreeMap::new();
        let sums = RunningChecksums::default();
        let to_delete = VecDeque::new();
        let mut opened = Self {
            db,
            log,
            meta,
            syncer,
            sync_marker,
            path,
            chunks,
            floor: None,
            recorded,
            sums,
            to_delete,
            recovered: None,
            _error_watch: error_watch,
        };

        opened.guarded(|log| log.check_format().and_then(|()| log.sync()))?;

        // sled writes this file in two steps and never syncs it. sled cannot open a database with an
        // incomplete `conf` file.
        let settings = opened.path.join("conf");
        File::open(&settings).and_then(|file| file.sync_all()).map_err(cannot("sync", &settings))?;
        sync_dir(&opened.path)?;

        Ok(opened)
    }

    /// Runs `work`, which may read pages for the first time, and reports a panic of sled as corruption.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let path = self.path.clone();
        as_damage(&path, || work(self))
    }

    fn check_format(&mut self) -> Result<(), DiskError> {
        let stored = self.meta.get("format").map_err(|e| self.error("read the format version", e))?;
        let Some(stored) = stored else {
            self.put("format", &FORMAT_VERSION.to_le_bytes())?;
            return Ok(());
        };

        let found =
            u32::from_le_bytes(stored.as_ref().try_into().map_err(|_| self.corrupt("format version"))?);
        if found != FORMAT_VERSION {
            return Err(DiskError::newer(&self.path, found, FORMAT_VERSION));
        }

        Ok(())
    }

    fn put(&self, key: &str, value: &[u8]) -> Result<(), DiskError> {
        self.meta.insert(key, value).map(drop).map_err(|error| self.error("write", error))
    }

    /// Stores the log's range, together with the values in `also`, in one atomic batch.
    fn put_extent(&self, also: &[(&str, &[u8])]) -> Result<(), DiskError> {
        let extent = self.recorded.unwrap_or_else(|| self.sums.extent());
        let mut batch = sled::Batch::default();
        batch.insert(EXTENT, extent.encode());
        for (key, value) in also {
            batch.insert(*key, *value);
        }

        self.meta.apply_batch(batch).map_err(|error| self.error("write", error))
    }

    fn apply(&self, batch: sled::Batch) -> Result<(), DiskError> {
        self.log.apply_batch(batch).map_err(|error| self.error("write", error))
    }

    fn error(&self, action: &'static str, error: sled::Error) -> DiskError {
        sled_error(&self.path, action, error)
    }

    fn corrupt(&self, what: impl Into<String>) -> DiskError {
        DiskError::corrupt(&self.path, what)
    }

    /// Adds the removal of up to [`PURGE_SLICE_KEYS`] purged keys to `batch`. Returns their number.
    fn delete_later(&mut self, batch: &mut sled::Batch) -> usize {
        let count = self.to_delete.len().min(PURGE_SLICE_KEYS);
        for key in self.to_delete.drain(..count) {
            batch.remove(&key);
        }
        count
    }

    /// Stores as many of `records` as fit into one value. Returns their number.
    fn put_frames(&mut self, records: &[Record], batch: &mut sled::Batch) -> usize {
        let mut value = new_value(KIND_FRAMES);
        let mut count = 0;
        for record in records {
            if value.len() + FRAME_HEAD_BYTES + record.bytes.len() > CHUNK_BYTES {
                break;
            }
            put_frame(&mut value, &record.bytes);
            count += 1;
        }

        if let (Some(first), Some(last)) = (records.first(), records[..count].last()) {
            batch.insert(&key(first.index, 0), finish_value(value));
            self.chunks.insert(first.index, Chunk { last: last.index, parts: 1 });
        }

        count
    }

    fn put_parts(&mut self, record: &Record, batch: &mut sled::Batch) {
        let mut parts = 0;
        let count = record.bytes.len().div_ceil(PART_DATA_BYTES) as u32;
        for data in record.bytes.chunks(PART_DATA_BYTES) {
            let mut value = new_value(KIND_PART);
            value.extend_from_slice(&count.to_le_bytes());
            value.extend_from_slice(data);
            batch.insert(&key(record.index, parts), finish_value(value));
            parts += 1;
        }
        self.chunks.insert(record.index, Chunk { last: record.index, parts });
    }

    /// If one chunk contains both `from - 1` and `from`, rewrites this chunk without the entries from `from`
    /// on.
    fn cut_chunk(&mut self, from: u64, batch: &mut sled::Batch) -> Result<(), DiskError> {
        let straddling = self.chunks.range(..from).next_back().filter(|(_, chunk)| chunk.last >= from);
        let Some((&first, _)) = straddling else {
            return Ok(());
        };

        let stored = self.log.get(key(first, 0)).map_err(|error| self.error("read", error))?;
        let stored = stored.ok_or_else(|| self.corrupt(format!("entry {first} is missing")))?;
        let (_, body) = self.open_value(first, &stored)?;

        let mut value = new_value(KIND_FRAMES);
        for frame in self.frames(first, body)?.into_iter().take((from - first) as usize) {
            put_frame(&mut value, frame);
        }

        batch.insert(&key(first, 0), finish_value(value));
        self.chunks.insert(first, Chunk { last: from - 1, parts: 1 });
        Ok(())
    }

    fn open_value<'a>(&self, first: u64, value: &'a [u8]) -> Result<(u8, &'a [u8]), DiskError> {
        let (crc, rest) = value
            .split_first_chunk::<4>()
            .ok_or_else(|| self.corrupt(format!("entry {first} is truncated")))?;

        if u32::from_le_bytes(*crc) != crc32c::crc32c(rest) {
            return Err(self.corrupt(format!("the checksum of entry {first} does not match")));
        }

        let (kind, body) =
            rest.split_first().ok_or_else(|| self.corrupt(format!("entry {first} is empty")))?;
        Ok((*kind, body))
    }

    fn frames<'a>(&self, first: u64, mut body: &'a [u8]) -> Result<Vec<&'a [u8]>, DiskError> {
        let mut frames = Vec::new();
        while let Some((length, rest)) = body.split_first_chunk::<4>() {
            let (frame, rest) = rest
                .split_at_checked(u32::from_le_bytes(*length) as usize)
                .ok_or_else(|| self.corrupt(format!("the chunk of entry {first} is truncated")))?;
            frames.push(frame);
            body = rest;
        }
        Ok(frames)
    }

    /// Reads and joins the parts of the large entry `first`. `body` is the content of the first part.
    fn join_parts(&self, first: u64, body: &[u8]) -> Result<(Bytes, u32), DiskError> {
        let missing = || self.corrupt(format!("a part of entry {first} is missing"));
        let (count, data) = body.split_first_chunk::<4>().ok_or_else(missing)?;

        let mut whole = data.to_vec();
        let parts = u32::from_le_bytes(*count);
        for part in 1..parts {
            let value = self.log.get(key(first, part)).map_err(|error| self.error("read", error))?;
            let value = value.ok_or_else(missing)?;
            let (kind, body) = self.open_value(first, &value)?;
            // A part with a different part count belongs to another entry.
            let body = body.strip_prefix(count).filter(|_| kind == KIND_PART);
            whole.extend_from_slice(body.ok_or_else(missing)?);
        }

        Ok((whole.into(), parts))
    }

    fn load_key(
        &mut self,
        stored_key: &[u8],
        value: &[u8],
        records: &mut Vec<Record>,
    ) -> Result<(), DiskError> {
        let stored_key: Key =
            stored_key.try_into().map_err(|_| self.corrupt("a key has the wrong length"))?;
        let (first, part) = split_key(&stored_key);

        if part > 0 {
            if self.chunks.get(&first).is_none_or(|chunk| part >= chunk.parts) {
                self.to_delete.push_back(stored_key);
            }
            return Ok(());
        }

        let (kind, body) = self.open_value(first, value)?;
        let (entries, parts) = match kind {
            KIND_FRAMES => (self.frames(first, body)?.into_iter().map(Bytes::copy_from_slice).collect(), 1),
            KIND_PART => self.join_parts(first, body).map(|(whole, parts)| (vec![whole], parts))?,
            _ => return Err(self.corrupt(format!("entry {first} is of an unknown kind"))),
        };
        if entries.is_empty() {
            return Err(self.corrupt(format!("the chunk of entry {first} is empty")));
        }

        let last = first + entries.len() as u64 - 1;
        if self.floor.is_some_and(|floor| last <= floor) {
            self.to_delete.extend((0..parts).map(|part| key(first, part)));
            return Ok(());
        }

        self.chunks.insert(first, Chunk { last, parts });
        let numbered = (first..).zip(entries).map(|(index, bytes)| Record { index, bytes });
        records.extend(numbered.filter(|record| self.floor.is_none_or(|floor| record.index > floor)));
        Ok(())
    }

    fn load_all(&mut self) -> Result<Loaded, DiskError> {
        let meta = self.load_meta()?;

        let mut records = Vec::new();
        for pair in self.log.clone().iter() {
            let (key, value) = pair.map_err(|error| self.error("read", error))?;
            self.load_key(&key, &value, &mut records)?;
        }

        let recorded = self.recorded.take().unwrap_or_else(|| self.sums.extent());
        self.sums = RunningChecksums::of(&records, recorded).map_err(|what| self.corrupt(what))?;
        Ok(Loaded { records, meta })
    }

    fn load_meta(&mut self) -> Result<BTreeMap<MetaKey, Bytes>, DiskError> {
        let get = |name: &str| self.meta.get(name).map_err(|error| self.error("read", error));

        let mut meta = BTreeMap::new();
        for key in MetaKey::ALL {
            if let Some(value) = get(meta_name(key))? {
                meta.insert(key, Bytes::copy_from_slice(&value));
            }
        }

        if let Some(floor) = get(FLOOR)? {
            let floor = floor.as_ref().try_into().map_err(|_| self.corrupt("the purge floor"))?;
            self.floor = Some(u64::from_be_bytes(floor));
        }

        Ok(meta)
    }
}

impl Drop for SledLog {
    /// Flushes and syncs the database before sled does.
    ///
    /// sled also syncs its file when it is dropped, and panics if that fails. If the sync fails here, or sled
    /// finds damage, the database is leaked instead of dropped. That is acceptable because the process is
    /// about to end.
    fn drop(&mut self) {
        // Even if the file can no longer be opened here, sled still has it open and syncs it.
        let Ok(file) = File::open(self.path.join("db")) else { return };
        let ended = self.guarded(|log| {
            // Ignore the error: the flush fails on a full disk, and sled's own drop handles that case.
            drop(log.db.flush());
            file.sync_all().map_err(cannot("sync", &log.path))
        });

        if let Err(error) = ended {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(%error, cause, "cannot close the log cleanly");
            std::mem::forget((self.db.clone(), self.log.clone(), self.meta.clone()));
        }
    }
}

impl LogBackend for SledLog {
    fn load(&mut self) -> Result<Loaded, DiskError> {
        self.recovered.take().map_or_else(|| self.guarded(Self::load_all), Ok)
    }

    fn append(&mut self, records: &[Record]) -> Result<(), DiskError> {
        if let (Some(first), Some(floor)) = (records.first(), self.floor)
            && first.index <= floor
        {
            return Err(self.corrupt(format!("entry {} was purged and is appended again", first.index)));
        }

        for record in records {
            self.sums.push(record);
        }

        let mut batch = sled::Batch::default();
        let mut rest = records;
        while let Some(first) = rest.first() {
            let mut count = self.put_frames(rest, &mut batch);
            if count == 0 {
                self.put_parts(first, &mut batch);
                count = 1;
            }
            rest = &rest[count..];
        }

        self.delete_later(&mut batch);
        self.apply(batch)
    }

    fn truncate(&mut self, from: u64) -> Result<(), DiskError> {
        // Record the new range first. After a crash between the two writes, the log then has more entries
        // than recorded, never fewer.
        self.sums.truncate(from);
        self.put_extent(&[])?;

        let mut batch = sled::Batch::default();
        self.cut_chunk(from, &mut batch)?;
        for (first, chunk) in self.chunks.split_off(&from) {
            for part in 0..chunk.parts {
                batch.remove(&key(first, part));
            }
        }

        self.apply(batch)
    }

    fn purge(&mut self, upto: u64) -> Result<(), DiskError> {
        let floor = self.floor.map_or(upto, |floor| floor.max(upto));
        self.floor = Some(floor);
        self.sums.purge(floor);
        self.put_extent(&[(FLOOR, &floor.to_be_bytes())])?;

        while let Some(chunk) = self.chunks.first_entry().filter(|chunk| chunk.get().last <= floor) {
            let (first, chunk) = chunk.remove_entry();
            self.to_delete.extend((0..chunk.parts).map(|part| key(first, part)));
        }

        Ok(())
    }

    fn put_meta(&mut self, key: MetaKey, value: &[u8]) -> Result<(), DiskError> {
        self.put(meta_name(key), value)
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        let number = self.sync_marker.newest() + 1;
        self.put_extent(&[(SYNC, &number.to_le_bytes())])?;

        self.db.flush().map_err(|error| self.error("flush", error))?;
        if !on(Fault::SyncSkipped) {
            (self.syncer)().map_err(cannot("sync", &self.path))?;
        }

        self.sync_marker.advance()
    }

    fn housekeep(&mut self) -> Result<bool, DiskError> {
        let mut batch = sled::Batch::default();
        if self.delete_later(&mut batch) > 0 {
            self.apply(batch)?;
        }
        Ok(!self.to_delete.is_empty())
    }
}

/// Returns the number of the newest sync that sled has stored, and the range of the log at that time. A new
/// log has 0 and `None`.
fn newest_sync(path: &Path, meta: &sled::Tree) -> Result<(u64, Option<LogRange>), DiskError> {
    let get = |key| meta.get(key).map_err(|error| sled_error(path, "read", error));
    let Some(stored) = get(SYNC)? else { return Ok((0, None)) };

    let number =
        stored.as_ref().try_into().map_err(|_| DiskError::corrupt(path, "the number of the last sync"))?;
    let number = u64::from_le_bytes(number);
    Ok((number, get(EXTENT)?.and_then(|stored| LogRange::decode(&stored))))
}

/// Opens the database. Waits up to [`LOCK_WAIT`] for an earlier instance of this process to release the lock.
fn open_db(path: &Path) -> Result<sled::Db, DiskError> {
    let deadline = Instant::now() + LOCK_WAIT;
    loop {
        match config(path).open() {
            Ok(db) => return Ok(db),
            Err(error) if is_locked(&error) && Instant::now() < deadline => thread::sleep(LOCK_PAUSE),
            Err(error) => return Err(sled_error(path, "open the log", error)),
        }
    }
}

/// Returns true if the database is locked. sled reports this only in the error text, with the kind `Other`.
fn is_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(cause) if cause.kind() == io::ErrorKind::Other
        && cause.to_string().contains("could not acquire lock"))
}

/// Configuration of sled. The timed flush is disabled, because it would only compete with our own syncs.
fn config(path: &Path) -> sled::Config {
    sled::Config::new().path(path).flush_every_ms(None).cache_capacity(PAGE_CACHE_BYTES)
}

const PART_DATA_BYTES: usize = CHUNK_BYTES - VALUE_HEAD_BYTES - 4;

fn meta_name(key: MetaKey) -> &'static str {
    match key {
        MetaKey::Vote => "vote",
        MetaKey::Committed => "committed",
        MetaKey::Purged => "purged",
    }
}

fn key(index: u64, part: u32) -> Key {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&part.to_be_bytes());
    key
}

fn split_key(key: &Key) -> (u64, u32) {
    let (index, part) = key.split_at(8);
    let index = u64::from_be_bytes(index.try_into().expect("split at eight"));
    (index, u32::from_be_bytes(part.try_into().expect("twelve less eight is four")))
}

fn new_value(kind: u8) -> Vec<u8> {
    let mut value = Vec::with_capacity(CHUNK_BYTES);
    value.extend_from_slice(&[0; 4]);
    value.push(kind);
    value
}

fn finish_value(mut value: Vec<u8>) -> Vec<u8> {
    debug_assert!(value.len() <= CHUNK_BYTES);
    let crc = crc32c::crc32c(&value[4..]);
    value[..4].copy_from_slice(&crc.to_le_bytes());
    value
}

fn put_frame(value: &mut Vec<u8>, bytes: &[u8]) {
    value.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    value.extend_from_slice(bytes);
}

/// Removes `snap.*.generating` files, which a crash can leave. sled does not open a database with such a
/// file. They contain no data that the log does not have.
fn remove_unfinished_snapshots(path: &Path) -> Result<(), DiskError> {
    for entry in fs::read_dir(path).map_err(cannot("list", path))? {
        let file = entry.map_err(cannot("list", path))?.path();
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(&file).map_err(cannot("remove", &file))?;
        }
    }

    Ok(())
}

fn sled_error(path: &Path, action: &'static str, error: sled::Error) -> DiskError {
    match error {
        sled::Error::Io(source) => DiskError::io(path, action, source),
        sled::Error::Corruption { .. } => DiskError::corrupt(path, "sled found a damaged page"),
        other => DiskError::io(path, action, std::io::Error::other(other)),
    }
}

#[cfg(test)]
mod tests;
