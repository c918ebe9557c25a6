//! Access to files in sandboxes: the endpoints `/files/*` and the calls LIST_FILES and READ_FILE.
//!
//! All sandboxes in the work directory can be read, including those of previous agents. A sandbox can be named by its
//! path on disk, or as `/frameworks/F/executors/E/runs/C`, where `latest` is the newest run. No other file can be read.

mod listing;
mod tree;

use std::{collections::BTreeMap, fs::File, io, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mesarch_mesos_api::Query;
use mesarch_proto::mesos::v1::FileInfo;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::listing::{Entry, Kind};
use super::context::{HandlerContext, answer};
use crate::{
    sandbox::SandboxPaths,
    snapshot::{AgentSnapshot, StartupInfo},
};

/// Maximum number of chunks that a download reads ahead.
const PIECES_MAX: usize = 2;
/// Maximum time that a download waits until the client takes a chunk.
const PIECE_WITHIN: Duration = Duration::from_secs(60);

/// Reason why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("Expecting 'path' to be present")]
    NoPath,
    #[error("{0} is not a non-negative integer")]
    BadNumber(&'static str),
    #[error("no such file")]
    NotFound,
    #[error("permission denied")]
    Forbidden,
    #[error("the path is a directory")]
    IsFolder,
    #[error("the path is neither a directory nor a regular file")]
    NoFile,
    #[error("the directory has more than {} entries", listing::ENTRIES_MAX)]
    TooMany,
    #[error("not implemented: files on a kernel without openat2")]
    NoKernel,
    #[error("cannot read the file")]
    Failed(#[source] io::Error),
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        use rustix::io::Errno;
        match Errno::from_io_error(&error) {
            Some(
                Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG | Errno::NXIO,
            ) => Self::NotFound,
            Some(Errno::ACCESS | Errno::PERM) => Self::Forbidden,
            Some(Errno::NOSYS) => Self::NoKernel,
            _ => Self::Failed(error),
        }
    }
}

impl IntoResponse for FileError {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::NoPath | Self::BadNumber(_) | Self::IsFolder | Self::NoFile | Self::TooMany => {
                StatusCode::BAD_REQUEST
            }
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NoKernel => StatusCode::NOT_IMPLEMENTED,
            Self::Failed(error) => {
                tracing::warn!(%error, "cannot read a file of a sandbox");
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        (status, format!("{self}\n")).into_response()
    }
}

/// Lists the entries of a directory. Blocking.
pub(super) fn list(facts: &StartupInfo, path: &str) -> Result<Vec<FileInfo>, FileError> {
    let folder = open(facts, path)?;
    match listing::kind(&folder)? {
        Kind::Folder => listing::list(&folder, path)?.ok_or(FileError::TooMany),
        Kind::File(_) | Kind::Other => Err(FileError::NotFound),
    }
}

/// Reads a part of a file, at most 64 KiB. Also returns the size of the file. Blocking.
pub(super) fn read(
    facts: &StartupInfo,
    path: &str,
    offset: u64,
    length: Option<u64>,
) -> Result<(u64, Vec<u8>), FileError> {
    let (file, _) = open_file(facts, path)?;
    Ok(listing::part(&file, offset, length)?)
}

/// Returns the sandbox that a path is in.
pub(super) fn sandbox_of(facts: &StartupInfo, path: &str) -> Option<tree::SandboxPath> {
    tree::find(&facts.work_dir, facts.id().as_ref(), path)
}

fn open(facts: &StartupInfo, path: &str) -> Result<File, FileError> {
    let place = sandbox_of(facts, path).ok_or(FileError::NotFound)?;
    Ok(tree::open(&facts.work_dir, &place)?)
}

fn open_file(facts: &StartupInfo, path: &str) -> Result<(File, u64), FileError> {
    let file = open(facts, path)?;
    match listing::kind(&file)? {
        Kind::File(bytes) => Ok((file, bytes)),
        Kind::Folder => Err(FileError::IsFolder),
        Kind::Other => Err(FileError::NoFile),
    }
}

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
pub(super) async fn browse(context: &HandlerContext, query: Query) -> Response {
    let facts = context.facts.clone();
    let work = move || {
        let entries = list(&facts, &path_of(&query)?)?;
        let entries: Vec<Entry> = entries.into_iter().map(Entry::from).collect();
        Ok::<_, FileError>(answer(&json!(entries), &query))
    };
    context.blocking(move || work().unwrap_or_else(FileError::into_response)).await
}

/// Handles `/files/read`. Without an offset, the response contains the size of the file.
pub(super) async fn read_part(context: &HandlerContext, query: Query) -> Response {
    let facts = context.facts.clone();
    let work = move || {
        let (path, length) = (path_of(&query)?, number(&query, "length")?);
        let told = match number(&query, "offset")? {
            None => json!({ "offset": open_file(&facts, &path)?.1, "data": "" }),
            Some(offset) => {
                let (size, data) = read(&facts, &path, offset, length)?;
                let more_follows = offset + (data.len() as u64) < size;
                json!({ "offset": offset, "data": listing::text(data, more_follows) })
            }
        };
        Ok::<_, FileError>(answer(&told, &query))
    };
    context.blocking(move || work().unwrap_or_else(FileError::into_response)).await
}

/// Handles `/files/download`. Sends the file in chunks, up to its size at the start of the download.
pub(super) async fn download(context: &HandlerContext, query: Query) -> Response {
    let (facts, tasks) = (context.facts.clone(), context.tasks.clone());
    let Ok(place) = context.downloads.clone().try_acquire_owned() else {
        let busy = "too many downloads; try again later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], busy).into_response();
    };
    let work = move || {
        let path = path_of(&query)?;
        let (file, bytes) = open_file(&facts, &path)?;
        let (pieces, body) = mpsc::channel(PIECES_MAX);
        tasks.spawn("download", async move {
            send(file, bytes, &pieces).await;
            drop(place);
        });
        Ok::<_, FileError>(attachment(&path, bytes, Body::from_stream(ReceiverStream::new(body))))
    };
    context.blocking(move || work().unwrap_or_else(FileError::into_response)).await
}

/// Sends a file to a download.
///
/// Stops if the client has disconnected or is too slow, or if reading fails. The client notices this, because the
/// response is shorter than announced.
async fn send(file: File, bytes: u64, pieces: &mpsc::Sender<io::Result<Bytes>>) {
    let (file, mut offset) = (Arc::new(file), 0);
    while offset < bytes {
        let (part, rest) = (file.clone(), bytes - offset);
        let read = tokio::task::spawn_blocking(move || listing::part(&part, offset, Some(rest))).await;
        let piece = match read.map_err(io::Error::other).flatten() {
            Ok((_, data)) if data.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((_, data)) => Ok(Bytes::from(data)),
            Err(error) => Err(error),
        };
        offset += piece.as_ref().map_or(bytes, |piece| piece.len() as u64);
        let taken = tokio::time::timeout(PIECE_WITHIN, pieces.send(piece)).await;
        if !matches!(taken, Ok(Ok(()))) {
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

/// Handles `/files/debug`: maps the virtual paths of all known runs to paths on disk.
pub(super) fn names(snapshot: &AgentSnapshot) -> BTreeMap<String, String> {
    let durable = snapshot.core.durable();
    let running = durable.runs.iter().map(|(key, facts)| key.run(&facts.container));
    let ended = snapshot.history.ended().map(|past| past.run.clone());
    let Some(agent) = snapshot.core.id() else { return BTreeMap::new() };
    let mut names = BTreeMap::new();
    for run in running.chain(ended) {
        let real = SandboxPaths::new(&snapshot.facts.work_dir, agent, &run).sandbox.display().to_string();
        let virtual_path =
            format!("/frameworks/{}/executors/{}/runs/{}", run.framework, run.executor, run.container);
        names.insert(virtual_path, real.clone());
        names.insert(real.clone(), real);
    }
    names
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
