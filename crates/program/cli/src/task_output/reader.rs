//! Reads the standard output or error of a task from its agent, as one sequence of bytes across rotations.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use mesarch_client::AgentChannel;
use mesarch_client::v1::agent::{Call, Response, call};
use mesarch_mesos_api::output_index::{self, Entry};
use mesarch_proto::api::agent_operator_client::AgentOperatorClient;
use tokio::time::timeout;
use tonic::{Code, Status};

/// Maximum number of bytes in one response of an agent.
const PART_BYTES: u64 = 64 * 1024;
/// Number of parts that are requested at once while the reader is behind.
const PARTS_AT_ONCE: usize = 8;
/// Number of entries of an index that are read at once.
const ENTRIES_AT_ONCE: u64 = 1024;
/// Timeout for one response. Keep-alive detects a dead connection earlier, and gives up on links below about
/// 25 KB/s.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// A part of a file.
#[derive(Default)]
struct Part {
    file_bytes: u64,
    data: Bytes,
}

/// A part of the output.
pub(super) struct Chunk {
    /// Position of the first byte. It is above the requested one if older output was deleted.
    pub(super) position: u64,
    /// Empty at the end of the output.
    pub(super) data: Bytes,
    /// Position after the last byte of the file that was read; `None` if there is no such file.
    pub(super) file_end: Option<u64>,
}

/// Reader of one output file and its rotated predecessor.
pub(super) struct Reader {
    channel: AgentChannel,
    directory: String,
    pub(super) name: &'static str,
    /// Position of the first byte of the current file.
    base: u64,
}

impl Reader {
    pub(super) fn new(channel: AgentChannel, directory: &str, name: &'static str) -> Self {
        Self { channel, directory: directory.to_owned(), name, base: 0 }
    }

    /// Reads the next bytes from `position` on. A missing file counts as empty.
    pub(super) async fn read(&mut self, mut position: u64) -> Result<Chunk, Status> {
        let requested = position;
        loop {
            let (name, offset) = match position.checked_sub(self.base) {
                Some(offset) => (self.name.to_owned(), offset),
                None => {
                    let older = self.part(&self.older(), 0, 0).await?.unwrap_or_default();
                    let start = self.base.saturating_sub(older.file_bytes);
                    position = position.max(start);
                    (self.older(), position - start)
                }
            };
            let part = self.parts(&name, offset).await?;
            let is_current = name == self.name;
            // An empty file has just been created or rotated, or the agent is recovering.
            if is_current && part.as_ref().is_none_or(|part| part.file_bytes == 0) {
                return Ok(Chunk { position, data: Bytes::new(), file_end: part.map(|_| position) });
            }
            let Part { file_bytes, data } = part.unwrap_or_default();
            if self.has_rotated().await? {
                position = requested;
            } else if is_current && file_bytes < offset {
                // The task has truncated its file.
                self.base = position;
            } else if is_current || !data.is_empty() {
                return Ok(Chunk {
                    position,
                    data,
                    file_end: Some(position.saturating_add(file_bytes.saturating_sub(offset))),
                });
            } else {
                position = self.base;
            }
        }
    }

    /// The position after the last byte so far; `None` if there is no such file.
    pub(super) async fn end(&mut self) -> Result<Option<u64>, Status> {
        loop {
            let part = self.part(self.name, 0, 0).await?;
            if !self.has_rotated().await? {
                return Ok(part.map(|part| self.base.saturating_add(part.file_bytes)));
            }
        }
    }

    /// The position at which the last `lines` lines before `end` begin; 0 if some of them were rotated away.
    pub(super) async fn tail(&mut self, lines: u64, end: u64) -> Result<u64, Status> {
        // The last line may end with a line break or without.
        let mut missing = lines;
        let mut until = end.saturating_sub(1);
        if lines == 0 {
            return Ok(end);
        }
        while until > 0 {
            let file_start = if until > self.base { self.base } else { 0 };
            let from = until.saturating_sub(PART_BYTES * PARTS_AT_ONCE as u64).max(file_start);
            let chunk = self.read(from).await?;
            let breaks = chunk.data.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
            for position in breaks
                .map(|(offset, _)| chunk.position.saturating_add(offset as u64))
                .filter(|it| *it < until)
            {
                missing -= 1;
                if missing == 0 {
                    return Ok(position + 1);
                }
            }
            if chunk.position > from {
                break;
            }
            if chunk.data.is_empty() {
                return Ok(chunk.position);
            }
            until = from;
        }
        Ok(0)
    }

    /// The position of the first byte that was written in `second` or later, or `end` if there is none; 0 if
    /// that byte may have been rotated away. `None` if the output has no index.
    pub(super) async fn since(&self, second: u64, end: u64) -> Result<Option<u64>, Status> {
        let mut has_index = false;
        for name in [self.older(), self.name.to_owned()] {
            let index = output_index::name_of(&name);
            let entries = self.entry_count(&index).await?;
            has_index |= entries > 0;
            let mut low = 0;
            let mut high = entries;
            let mut found = None;
            while low < high {
                let middle = low.midpoint(high);
                match self.entry(&index, middle).await?.filter(|entry| entry.second >= second) {
                    Some(entry) => (high, found) = (middle, Some(entry.position)),
                    None => low = middle + 1,
                }
            }
            if let Some(position) = found {
                let is_oldest_entry = name != self.name && high == 0;
                return Ok(Some(if is_oldest_entry { 0 } else { position.min(end) }));
            }
        }
        Ok(has_index.then_some(end))
    }

    /// Returns the entries that date the bytes of a chunk, and possibly some before and after them. Empty
    /// without an index.
    pub(super) async fn entries_of(&self, chunk: &Chunk) -> Result<Vec<Entry>, Status> {
        // The file may have been rotated since the chunk was read.
        for index in [self.name.to_owned(), self.older()].map(|name| output_index::name_of(&name)) {
            if self.entry(&index, 0).await?.is_some_and(|first| first.position <= chunk.position) {
                return self.entries_in(&index, chunk).await;
            }
        }
        Ok(Vec::new())
    }

    async fn entries_in(&self, index: &str, chunk: &Chunk) -> Result<Vec<Entry>, Status> {
        let count = self.entry_count(index).await?;
        let bytes = chunk.data.len() as u64;
        let mut low = 0;
        let mut high = count;
        while high - low > ENTRIES_AT_ONCE {
            let middle = low.midpoint(high);
            match self.entry(index, middle).await? {
                Some(entry) if entry.position <= chunk.position => low = middle,
                _ => high = middle,
            }
        }
        let mut entries = Vec::new();
        // Each entry has at least one byte. The bound also holds if the task has replaced its index.
        for first in (low..count.min(high + bytes)).step_by(ENTRIES_AT_ONCE as usize) {
            let [offset, length] = [first, ENTRIES_AT_ONCE].map(|number| number * Entry::BYTES as u64);
            let part = self.part(index, offset, length).await?.unwrap_or_default();
            entries.extend(part.data.chunks(Entry::BYTES).filter_map(Entry::decode));
            if entries.last().is_none_or(|last| last.position.saturating_sub(chunk.position) >= bytes) {
                break;
            }
        }
        Ok(entries)
    }

    async fn entry_count(&self, index: &str) -> Result<u64, Status> {
        Ok(self.part(index, 0, 0).await?.map_or(0, |part| part.file_bytes / Entry::BYTES as u64))
    }

    fn older(&self) -> String {
        format!("{}.1", self.name)
    }

    /// Updates `base`. Returns true if it has changed, so that what was read before may be from another file.
    async fn has_rotated(&mut self) -> Result<bool, Status> {
        let first = self.entry(&output_index::name_of(self.name), 0).await?;
        let newer = first.map(|entry| entry.position).filter(|base| *base > self.base);
        self.base = newer.unwrap_or(self.base);
        Ok(newer.is_some())
    }

    async fn entry(&self, index: &str, number: u64) -> Result<Option<Entry>, Status> {
        let bytes = Entry::BYTES as u64;
        Ok(self.part(index, number * bytes, bytes).await?.and_then(|part| Entry::decode(&part.data)))
    }

    /// Like [`Reader::part`], but reads several parts if the file has them.
    async fn parts(&self, name: &str, offset: u64) -> Result<Option<Part>, Status> {
        let Some(first) = self.part(name, offset, PART_BYTES).await? else { return Ok(None) };
        let offsets = (offset..first.file_bytes).step_by(PART_BYTES as usize).take(PARTS_AT_ONCE).skip(1);
        let further = try_join_all(offsets.map(|offset| self.part(name, offset, PART_BYTES))).await?;
        let mut data = BytesMut::from(first.data);
        for (part, number) in further.into_iter().zip(1..) {
            // After a short part, the next one would leave a gap.
            match part.filter(|_| data.len() as u64 == number * PART_BYTES) {
                Some(part) => data.extend_from_slice(&part.data),
                None => break,
            }
        }
        Ok(Some(Part { file_bytes: first.file_bytes, data: data.freeze() }))
    }

    /// Reads from a file of the sandbox. Returns `None` if it does not exist.
    async fn part(&self, name: &str, offset: u64, length: u64) -> Result<Option<Part>, Status> {
        let read_file =
            call::ReadFile { path: format!("{}/{name}", self.directory), offset, length: Some(length) };
        let call =
            Call { r#type: Some(call::Type::ReadFile as i32), read_file: Some(read_file), ..Call::default() };
        match self.submit(call).await {
            Ok(response) => Ok(response.read_file.map(|it| Part { file_bytes: it.size, data: it.data })),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Returns the time of the current file's last change in seconds since 1970, if the agent can list the
    /// sandbox.
    pub(super) async fn modified(&self) -> Option<u64> {
        let list_files = Some(call::ListFiles { path: self.directory.clone() });
        let call = Call { r#type: Some(call::Type::ListFiles as i32), list_files, ..Call::default() };
        let files = self.submit(call).await.ok()?.list_files?.file_infos;
        let file = files.iter().find(|file| file.path.rsplit('/').next() == Some(self.name))?;
        Some(Duration::from_nanos(file.mtime?.nanoseconds.try_into().ok()?).as_secs())
    }

    async fn submit(&self, call: Call) -> Result<Response, Status> {
        let answer = async { AgentOperatorClient::new(self.channel.get().await?).submit(call).await };
        let late = |_| Status::unavailable(format!("no answer within {} s", ANSWER_WITHIN.as_secs()));
        Ok(timeout(ANSWER_WITHIN, answer).await.map_err(late)??.into_inner())
    }
}
