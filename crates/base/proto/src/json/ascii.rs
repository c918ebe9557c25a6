//! Formatter for JSON that contains only ASCII characters.

use std::io;

use serde_json::ser::Formatter;

/// Writes compact JSON. Writes each non-ASCII character as `\uXXXX`, with a surrogate pair if necessary.
///
/// Some clients count characters when they split an event stream into records, although record lengths are in
/// bytes. For ASCII text, both are equal.
pub(super) struct AsciiFormatter;

impl Formatter for AsciiFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        if fragment.is_ascii() {
            return writer.write_all(fragment.as_bytes());
        }
        for c in fragment.chars() {
            if c.is_ascii() {
                writer.write_all(&[c as u8])?;
            } else {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    write!(writer, "\\u{unit:04x}")?;
                }
            }
        }
        Ok(())
    }
}
