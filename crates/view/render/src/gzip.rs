//! Gzip streams that contain precompressed fragments.
//!
//! A fragment is compressed once and used in many responses. This works because a fragment ends at a byte
//! boundary and contains no references to earlier data, and neither does the data between fragments. The
//! result is a single, standard gzip stream.

use std::io;

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress, Status};

/// The fastest level. Higher levels take several times as long and save little.
const LEVEL: Compression = Compression::fast();
/// Gzip header (RFC 1952): deflate, no name, no time, fastest level, unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 255];
/// Minimum free space in the output buffer, in bytes.
const ROOM: usize = 16 * 1024;

#[derive(Debug)]
pub(crate) struct CompressedFragment {
    bytes: Bytes,
    /// Checksum and length of the uncompressed fragment.
    crc: Crc,
}

impl CompressedFragment {
    pub(crate) fn of(text: &[u8]) -> io::Result<Self> {
        let mut bytes = Vec::with_capacity(text.len() / 8);
        run(&mut Compress::new(LEVEL, false), text, &mut bytes, FlushCompress::Sync)?;
        bytes.shrink_to_fit();
        let mut crc = Crc::new();
        crc.update(text);
        Ok(Self { bytes: bytes.into(), crc })
    }
}

/// An unfinished gzip stream.
#[derive(Debug)]
pub(crate) struct Gzip {
    out: Vec<u8>,
    deflate: Compress,
    crc: Crc,
}

impl Gzip {
    pub(crate) fn new() -> Self {
        Self { out: HEADER.to_vec(), deflate: Compress::new(LEVEL, false), crc: Crc::new() }
    }

    /// Returns the output buffer, so that the caller can take its contents.
    pub(crate) fn out(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    pub(crate) fn write(&mut self, text: &[u8]) -> io::Result<()> {
        self.crc.update(text);
        run(&mut self.deflate, text, &mut self.out, FlushCompress::None)
    }

    pub(crate) fn put(&mut self, part: &CompressedFragment) -> io::Result<()> {
        if self.deflate.total_in() > 0 {
            run(&mut self.deflate, &[], &mut self.out, FlushCompress::Sync)?;
            // Reset the compressor. Otherwise it would refer to data before the fragment.
            self.deflate.reset();
        }
        self.out.extend_from_slice(&part.bytes);
        self.crc.combine(&part.crc);
        Ok(())
    }

    /// Finishes the stream and returns the rest of it.
    pub(crate) fn end(mut self) -> io::Result<Vec<u8>> {
        run(&mut self.deflate, &[], &mut self.out, FlushCompress::Finish)?;
        self.out.extend_from_slice(&self.crc.sum().to_le_bytes());
        self.out.extend_from_slice(&self.crc.amount().to_le_bytes());
        Ok(self.out)
    }
}

/// Compresses all of `text` and flushes as requested.
///
/// # Errors
/// Returns an error if compression fails. The stream is then unusable.
fn run(deflate: &mut Compress, mut text: &[u8], out: &mut Vec<u8>, flush: FlushCompress) -> io::Result<()> {
    loop {
        out.reserve(ROOM);
        let before = deflate.total_in();
        let status = deflate.compress_vec(text, out, flush)?;
        let taken = usize::try_from(deflate.total_in() - before).unwrap_or(text.len());
        text = &text[taken..];
        // The output buffer has free space left, so the compressor has no more output.
        if text.is_empty() && (out.len() < out.capacity() || status != Status::Ok) {
            return Ok(());
        }
        if status != Status::Ok {
            return Err(io::Error::other("the compressor stopped before the end of its input"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use proptest::prelude::*;

    use super::*;

    fn plain(stream: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        // Decode only the first gzip member, because some clients stop after it.
        flate2::read::GzDecoder::new(stream).read_to_end(&mut text).expect("a good stream");
        text
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn fragments_and_text_in_any_order_form_one_gzip_stream(
            all in prop::collection::vec((any::<bool>(), 0..100_000_usize, 1..400_usize), 0..12),
        ) {
            let mut gzip = Gzip::new();
            let mut expect = Vec::new();
            let mut stream = Vec::new();
            for (is_part, length, period) in all {
                let text: Vec<u8> = (0..length).map(|at| (at % period * period % 251) as u8).collect();
                if is_part {
                    gzip.put(&CompressedFragment::of(&text).expect("compressed")).expect("compressed");
                } else {
                    gzip.write(&text).expect("compressed");
                }
                expect.extend(text);
                stream.append(gzip.out());
            }
            stream.extend(gzip.end().expect("compressed"));
            prop_assert!(plain(&stream) == expect);
        }
    }

    #[test]
    fn incompressible_data_is_complete() {
        let mut seed = 1_u64;
        let mut random = || {
            seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (seed >> 56) as u8
        };
        let text: Vec<u8> = (0..300_000).map(|_| random()).collect();
        let mut gzip = Gzip::new();
        gzip.write(&text).expect("compressed");
        gzip.put(&CompressedFragment::of(&text).expect("compressed")).expect("compressed");
        assert!(plain(&gzip.end().expect("compressed")) == [&text[..], &text].concat());
    }
}
