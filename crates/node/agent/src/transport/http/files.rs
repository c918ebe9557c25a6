//! The endpoints `/files/*`.

use std::{fs::File, io, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mesarch_mesos_api::Query;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Handled, answer};
use crate::api::{
    context::HandlerContext,
    error::ApiError,
    files::{
        FileError, SandboxFile,
        listing::{self, Entry},
    },
};

/// Maximum number of chunks that a download reads ahead.
const CHUNKS_MAX: usize = 2;
/// Maximum time that a download waits until the client takes a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

fn path_of(query: &Query) -> Result<String, FileError> {
    query.get("path").filter(|path| !path.is_empty()).map(str::to_owned).ok_or(FileError::NoPath)
}

/// Parses an optional number. −1 means that the number is missing.
fn number(query: &Query, name: &'static str) -> Result<Option<u64>, FileError> {
    match query.get(name) {
        None | Some("" | "-1") => Ok(None),
        Some(text) => text.parse().map(Some).map_err(|_| FileError::BadNumber(name)),
    }
}

/// Handles `/files/browse`.
pub(super) async fn browse(context: &HandlerContext, query: Query) -> Handled {
    let file = SandboxFile::find(context, path_of(&query)?).await?;
    let work = move || {
        let entries = file.list()?;
        let entries: Vec<Entry> = entries.into_iter().map(Entry::from).collect();
        Ok(answer(&json!(entries), &query))
    };
    context.blocking(work).await
}

/// Handles `/files/read`. Without an offset, the response contains the size of the file.
pub(super) async fn read_part(context: &HandlerContext, query: Query) -> Handled {
    let file = SandboxFile::find(context, path_of(&query)?).await?;
    let work = move || {
        let length = number(&query, "length")?;
        let part = match number(&query, "offset")? {
            None => {
                let (_, size) = file.open_file()?;
                json!({ "offset": size, "data": "" })
            }
            Some(offset) => {
                let (size, data) = file.read(offset, length)?;
                let more_follows = offset + (data.len() as u64) < size;
                json!({ "offset": offset, "data": listing::text(data, more_follows) })
            }
        };
        Ok(answer(&part, &query))
    };
    context.blocking(work).await
}

/// Handles `/files/download`. Sends the file in chunks, up to its size at the start of the download.
pub(super) async fn download(context: &HandlerContext, query: Query) -> Handled {
    let path = path_of(&query)?;
    let tasks = context.tasks.clone();
    let file = SandboxFile::find(context, path.clone()).await?;
    let Some(permit) = context.downloads.begin(context.caller.name()) else {
        return Err(ApiError::Unavailable("too many downloads; try again later\n".to_owned()));
    };

    let work = move || {
        let (file, bytes) = file.open_file()?;
        let (chunks, body) = mpsc::channel(CHUNKS_MAX);
        tasks.spawn("download", async move {
            send(file, bytes, &chunks).await;
            drop(permit);
        });
        Ok(attachment(&path, bytes, Body::from_stream(ReceiverStream::new(body))))
    };
    context.blocking(work).await
}

/// Sends a file to a download.
///
/// Stops if the client has disconnected or is too slow, or if reading fails. The client notices this, because
/// the response is shorter than announced.
async fn send(file: File, bytes: u64, chunks: &mpsc::Sender<io::Result<Bytes>>) {
    let file = Arc::new(file);
    let mut offset = 0;
    while offset < bytes {
        let part = file.clone();
        let rest = bytes - offset;
        let read = tokio::task::spawn_blocking(move || listing::part(&part, offset, Some(rest))).await;
        let chunk = match read.map_err(io::Error::other).flatten() {
            Ok((_, data)) if data.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((_, data)) => Ok(Bytes::from(data)),
            Err(error) => Err(error),
        };

        // An error moves the offset to the end, so that the error is the last chunk.
        offset += chunk.as_ref().map_or(bytes, |chunk| chunk.len() as u64);
        let sent = tokio::time::timeout(CHUNK_TIMEOUT, chunks.send(chunk)).await;
        if !matches!(sent, Ok(Ok(()))) {
            return;
        }
    }
}

fn attachment(path: &str, bytes: u64, body: Body) -> Response {
    let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let plain = |c: char| if c.is_ascii_graphic() && !matches!(c, '"' | '\\') || c == ' ' { c } else { '_' };
    let disposition = format!("attachment; filename=\"{}\"", name.chars().map(plain).collect::<String>());

    let mut response = body.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type(name)));
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(bytes));
    if let Ok(disposition) = HeaderValue::from_str(&disposition) {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
    response
}

/// Media type for a file name. No type is returned that a browser would execute with the rights of this site.
fn media_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, end)| end) {
        Some("txt" | "log") => "text/plain",
        Some("json") => "application/json",
        Some("csv") => "text/csv",
        Some("gz" | "tgz") => "application/gzip",
        Some("zip") => "application/zip",
        Some("png") => "image/png",
        Some("jpg" | "jpeg") => "image/jpeg",
        Some("pdf") => "application/pdf",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_optional_and_not_negative() {
        let check = |text: &str, expect: Result<Option<u64>, &str>| {
            let found = number(&Query::parse(Some(text)), "offset").map_err(|error| error.to_string());
            assert_eq!(found, expect.map_err(str::to_owned), "{text}");
        };
        check("", Ok(None));
        check("offset=-1", Ok(None));
        check("offset=0", Ok(Some(0)));
        check("offset=-2", Err("offset is not a non-negative integer"));
        check("offset=x", Err("offset is not a non-negative integer"));
    }

    #[test]
    fn a_download_cannot_break_its_headers() {
        let response = attachment("/a/b\"\r\nX: y/\u{e4}.log", 3, Body::from("abc"));
        assert_eq!(response.headers()[header::CONTENT_DISPOSITION], "attachment; filename=\"_.log\"");
        assert_eq!(response.headers()[header::CONTENT_TYPE], "text/plain");
        let response = attachment("/a/b\"\r\n", 3, Body::from("abc"));
        assert_eq!(response.headers()[header::CONTENT_DISPOSITION], "attachment; filename=\"b___\"");
        assert_eq!(response.headers()[header::CONTENT_TYPE], "application/octet-stream");
    }
}
