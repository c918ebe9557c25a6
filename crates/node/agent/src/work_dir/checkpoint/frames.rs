//! The file format of the log: a header followed by frames.

/// Current version of the file format.
pub(super) const VERSION: u32 = 4;
const MAGIC: [u8; 8] = *b"MESAGENT";
const VERSION_BYTES: usize = 4;
/// Length and checksum.
const FRAME_HEADER_BYTES: usize = 8;

/// Begins each frame of a file. It is random for each file and never leaves the agent, so no batch contains
/// it, although frameworks choose most bytes of the batches.
pub(super) type Marker = [u8; 16];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameError {
    /// The file was written by another program.
    Foreign,
    /// The version is unknown.
    Version(u32),
    /// The frame at this offset is damaged, and later frames exist.
    Broken(usize),
}

/// The offset of a frame, and the batch in it.
pub(super) type Batch<'a> = (usize, &'a [u8]);

/// The first bytes of a log: magic number, version and marker.
pub(super) fn header(marker: &Marker) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), marker].concat()
}

/// Encodes a batch as a frame.
pub(super) fn frame(marker: &Marker, batch: &[u8]) -> Vec<u8> {
    let length = (batch.len() as u32).to_le_bytes();
    [&marker[..], &length, &checksum(length, batch).to_le_bytes(), batch].concat()
}

/// Checksum over length and batch. It covers the length, because a damaged length could look like the end of
/// the log.
fn checksum(length: [u8; 4], batch: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&length), batch)
}

/// The content of a log file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Content<'a> {
    /// The intact batches, in order.
    pub(super) batches: Vec<Batch<'a>>,
    /// Length of the intact part in bytes, without the remains of an unfinished write.
    pub(super) good: usize,
    pub(super) marker: Marker,
}

/// Splits a log file into batches.
pub(super) fn split(content: &[u8]) -> Result<Content<'_>, FrameError> {
    let start = MAGIC.len() + VERSION_BYTES;
    if !content.starts_with(&MAGIC) || content.len() < start {
        return Err(FrameError::Foreign);
    }
    let marker: Marker = match word(content, MAGIC.len()) {
        VERSION => *content[start..].first_chunk().ok_or(FrameError::Foreign)?,
        version => return Err(FrameError::Version(version)),
    };

    let mut batches = Vec::new();
    let mut at = start + marker.len();
    while let Some((batch, end)) = whole_frame(content, at, &marker) {
        batches.push((at, batch));
        at = end;
    }

    if !is_torn(content, at, &marker) {
        return Err(FrameError::Broken(at));
    }
    Ok(Content { batches, good: at, marker })
}

/// The batch of an intact frame at `at`, and the end of the frame. `None` if the frame is incomplete or
/// damaged.
fn whole_frame<'a>(content: &'a [u8], at: usize, marker: &[u8]) -> Option<(&'a [u8], usize)> {
    let header = content.get(at..)?.strip_prefix(marker)?.first_chunk::<FRAME_HEADER_BYTES>()?;
    let length = word(header, 0);
    let sum = word(header, 4);
    let start = at + marker.len() + FRAME_HEADER_BYTES;
    let end = start.checked_add(length as usize)?;
    let batch = content.get(start..end)?;
    if checksum(length.to_le_bytes(), batch) != sum {
        return None;
    }
    Some((batch, end))
}

/// Returns true if the bytes after the last intact frame are only an unfinished write.
///
/// All synced data lies before an unfinished write. If an intact frame follows the damaged bytes, synced data
/// is damaged.
fn is_torn(content: &[u8], at: usize, marker: &[u8]) -> bool {
    let mut markers = memchr::memmem::find_iter(&content[at..], marker);
    !markers.any(|later| whole_frame(content, at + later, marker).is_some())
}

fn word(content: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([content[at], content[at + 1], content[at + 2], content[at + 3]])
}
