//! The index of an output file, which says when each part of a task's output was written.
//!
//! The output of a task is one sequence of bytes, even if its file is rotated. The index of `stdout` is the
//! file `.stdout.index`, and is rotated with it. It has one [`Entry`] for each second with output. The first
//! entry has the position of the file's first byte. Output that ends in the second of its start needs no
//! index, and gets none.

/// Returns the name of the index of the output file `name`.
pub fn name_of(name: &str) -> String {
    format!(".{name}.index")
}

/// Returns true if `name` is the index of a current or rotated output file.
pub fn is_index(name: &str) -> bool {
    let output = name.strip_prefix('.').and_then(|name| name.strip_suffix(".index"));
    matches!(output, Some("stdout" | "stderr" | "stdout.1" | "stderr.1"))
}

/// The beginning of the output of one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Number of bytes that the task has written before, including those of rotated files.
    pub position: u64,
    /// Time in seconds since 1970, by the agent's clock.
    pub second: u64,
}

impl Entry {
    /// Size of an encoded entry in bytes.
    pub const BYTES: usize = 16;

    /// Decodes the entry at the beginning of `bytes`. Returns `None` if they are too few.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (position, rest) = bytes.split_first_chunk()?;
        Some(Self {
            position: u64::from_be_bytes(*position),
            second: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }

    /// Encodes the entry.
    pub fn encode(self) -> [u8; Self::BYTES] {
        (u128::from(self.position) << 64 | u128::from(self.second)).to_be_bytes()
    }
}
