//! Upper estimates of the memory that input causes.
//!
//! The size of input says little: in HTTP/2, one byte can stand for a whole header, and twelve bytes for a
//! request. The estimate must come before the decoder, which also keeps unfinished headers, trailers and
//! unread responses that no handler sees.

use crate::http_version::{HttpVersion, PREFACE};

/// Cost of the buffers of an HTTP connection, including one HTTP/1 request with 100 headers, in bytes.
const CONNECTION_COST: usize = 48 << 10;
/// Cost of an HTTP/2 request with its task and its response, in bytes.
const REQUEST_COST: usize = 32 << 10;
/// Cost of any other HTTP/2 frame in a queue, without its payload, in bytes.
const OTHER_FRAME_COST: usize = 512;
/// Cost of one byte of HTTP/2 headers: an entry of 72 bytes, in a list that grows by doubling.
const HEADER_BYTE_COST: usize = 160;
/// Cost of one byte of HTTP/1. Short pipelined requests have longer responses, which the client may not read.
const HTTP1_BYTE_COST: usize = 32;

/// Size of the header of an HTTP/2 frame: 3 bytes of length, 1 of type, and 5 that do not matter here.
const FRAME_HEADER_BYTES: usize = 9;
/// Frame types that contain headers.
const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;

/// Computes the cost of the input of one connection. The result does not depend on how the input is split.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InputCost {
    /// Each byte costs one byte.
    Received,
    /// Before the first byte of an HTTP connection.
    Start(HttpVersion),
    Http1,
    /// Inside the header of an HTTP/2 frame.
    FrameHeader {
        bytes: [u8; FRAME_HEADER_BYTES],
        count: usize,
    },
    /// Inside the payload of an HTTP/2 frame, or inside the preface.
    Payload {
        missing: usize,
        byte_cost: usize,
    },
}

impl InputCost {
    const FRAME: Self = Self::FrameHeader { bytes: [0; FRAME_HEADER_BYTES], count: 0 };

    /// Returns the cost of the next input, in bytes.
    pub(crate) fn of(&mut self, mut input: &[u8]) -> usize {
        let mut total = 0;
        while !input.is_empty() {
            let (consumed, cost) = self.step(input);
            input = &input[consumed..];
            total += cost;
        }
        total
    }

    /// Consumes the start of `input`, which is not empty. Returns the number of consumed bytes, and their
    /// cost.
    fn step(&mut self, input: &[u8]) -> (usize, usize) {
        match *self {
            Self::Received => (input.len(), input.len()),
            Self::Http1 => (input.len(), input.len() * HTTP1_BYTE_COST),
            Self::Start(version) => {
                *self = match version {
                    HttpVersion::Http1 => Self::Http1,
                    HttpVersion::Http2 => Self::Payload { missing: PREFACE.len(), byte_cost: 0 },
                };
                (0, CONNECTION_COST)
            }
            Self::FrameHeader { mut bytes, count } if count + 1 < FRAME_HEADER_BYTES => {
                bytes[count] = input[0];
                *self = Self::FrameHeader { bytes, count: count + 1 };
                (1, 0)
            }
            Self::FrameHeader { bytes: [high, middle, low, kind, ..], .. } => {
                let missing = u32::from_be_bytes([0, high, middle, low]) as usize;
                let has_headers = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION);
                *self = Self::Payload { missing, byte_cost: if has_headers { HEADER_BYTE_COST } else { 1 } };
                (1, if kind == HEADERS { REQUEST_COST } else { OTHER_FRAME_COST })
            }
            Self::Payload { missing, byte_cost } => {
                let consumed = missing.min(input.len());
                let missing = missing - consumed;
                *self = if missing == 0 { Self::FRAME } else { Self::Payload { missing, byte_cost } };
                (consumed, consumed * byte_cost)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: u8 = 0;

    fn frame(kind: u8, length: u16) -> Vec<u8> {
        let [high, low] = length.to_be_bytes();
        [vec![0, high, low, kind, 0, 0, 0, 0, 1], vec![HEADERS; length.into()]].concat()
    }

    fn cost(version: HttpVersion, input: &[u8], piece_bytes: usize) -> usize {
        let mut cost = InputCost::Start(version);
        input.chunks(piece_bytes).map(|piece| cost.of(piece)).sum()
    }

    #[test]
    fn frames_cost_by_their_type_however_they_are_split() {
        let frames = [frame(DATA, 0), frame(HEADERS, 300), frame(CONTINUATION, 7), frame(DATA, 1000)];
        let input = [PREFACE, &frames.concat()[..]].concat();
        let expected = CONNECTION_COST + REQUEST_COST + 3 * OTHER_FRAME_COST + 307 * HEADER_BYTE_COST + 1000;
        for piece_bytes in [1, 2, 9, 10, 4096] {
            assert_eq!(
                cost(HttpVersion::Http2, &input, piece_bytes),
                expected,
                "in pieces of {piece_bytes} bytes"
            );
        }
    }

    #[test]
    fn all_bytes_of_http1_cost_the_same() {
        assert_eq!(cost(HttpVersion::Http1, b"POST /", 1), CONNECTION_COST + 6 * HTTP1_BYTE_COST);
    }
}
