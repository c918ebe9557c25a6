//! Decompresses request bodies with the header `Content-Encoding`.

use std::io::Read;

use bytes::{Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use http::{HeaderMap, header};

use crate::BodyError;

/// Number of bytes that are decompressed at once. Other requests are served between two steps.
const STEP: usize = 64 * 1024;

/// Supported content encodings of request bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentEncoding {
    /// The body is not compressed.
    Identity,
    /// The body is compressed with gzip.
    Gzip,
}

impl ContentEncoding {
    /// Returns the content encoding of a request.
    ///
    /// # Errors
    /// Fails with [`BodyError::UnknownEncoding`] if it is not supported.
    pub fn of(headers: &HeaderMap) -> Result<Self, BodyError> {
        let mut found = Self::Identity;
        for value in headers.get_all(header::CONTENT_ENCODING) {
            let names = value.to_str().map_err(|_| BodyError::UnknownEncoding)?;
            for name in names.split(',').map(|name| name.trim().to_ascii_lowercase()) {
                match name.as_str() {
                    "" | "identity" => {}
                    "gzip" | "x-gzip" if found == Self::Identity => found = Self::Gzip,
                    _ => return Err(BodyError::UnknownEncoding),
                }
            }
        }
        Ok(found)
    }
}

/// Decompresses a gzip body. `reserve` is called with each new size of the result, before the memory is used.
pub(crate) async fn gunzip(
    compressed: &[u8],
    mut reserve: impl FnMut(usize) -> Result<(), BodyError>,
) -> Result<Bytes, BodyError> {
    let mut decoder = MultiGzDecoder::new(compressed);
    let mut plain = BytesMut::new();
    let mut step = vec![0; STEP];
    loop {
        let count = decoder.read(&mut step).map_err(|_| BodyError::Corrupt)?;
        if count == 0 {
            return Ok(plain.freeze());
        }

        reserve(plain.len() + count)?;
        plain.extend_from_slice(&step[..count]);
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_gzip_is_supported() {
        for (values, expect) in [
            (&[][..], Ok(ContentEncoding::Identity)),
            (&["identity"], Ok(ContentEncoding::Identity)),
            (&["GZIP"], Ok(ContentEncoding::Gzip)),
            (&["identity, x-gzip"], Ok(ContentEncoding::Gzip)),
            (&["gzip", "gzip"], Err(BodyError::UnknownEncoding)),
            (&["br"], Err(BodyError::UnknownEncoding)),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::CONTENT_ENCODING, HeaderValue::from_static(value));
            }
            assert_eq!(ContentEncoding::of(&headers), expect, "{values:?}");
        }
    }
}
