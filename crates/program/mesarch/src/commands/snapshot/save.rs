//! `mesarch snapshot save`: saves a backup while the cluster runs.

use std::fs::File;
use std::io::{self, IsTerminal, Seek, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mesarch_proto::admin::{
    RecordBackupRequest, SaveSnapshotRequest, SnapshotHeader, SnapshotPiece, snapshot_piece::Piece,
};
use mesarch_storage::SnapshotFile;
use mesarch_types::ClusterId;
use tempfile::NamedTempFile;
use tokio::time::timeout;
use tonic::Streaming;

use super::retention;
use mesarch_cli::admin_request::{Target, ask, ask_any_master};
use mesarch_cli::exit_status::{causes, usage};
use mesarch_cli::messages::eprint;
use mesarch_cli::process::{command_runtime, print};

/// Timeout for the next chunk of the file.
const PIECE_WITHIN: Duration = Duration::from_secs(60);

/// Saves the masters' state to a file while the cluster runs
///
/// The file contains all changes that were acknowledged before the command started. It is verified completely
/// before it gets its final name. Only then does the cluster count it as its last backup.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// File to write; it must not exist. With `-`, the checked backup goes to standard output, through a
    /// temporary file
    file: PathBuf,
    /// Treat FILE as a directory: add a backup with the time and the cluster in its name, and then delete all
    /// but the newest N of this cluster. Backups from before a restore are not deleted
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Read from the first master of --master that answers, even without a leader; the state may be out of
    /// date, so it does not count as the last backup
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let path = &arguments.file;
    match arguments.keep {
        None if path == Path::new("-") => write_to_stdout(arguments)?,
        None if path.is_dir() => {
            return Err(usage(format!("{} is a directory; name a file, or add --keep", path.display())));
        }
        None => write_to_file(arguments, path)?,
        Some(_) if !path.is_dir() => {
            return Err(usage(format!("--keep: {} is not a directory", path.display())));
        }
        Some(keep) => command_runtime()?.block_on(add_to_directory(arguments, path, keep))?,
    }

    if !arguments.stale {
        report_stored(&arguments.target)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// A failure is only a warning, because the backup is good.
fn report_stored(target: &Target) -> Result<()> {
    let report = ask(target, async |mut client| client.record_backup(RecordBackupRequest {}).await);
    if let Err(error) = command_runtime()?.block_on(report) {
        eprint(&format!(
            "warning: the backup is stored, but the cluster has not recorded that: {}",
            causes(&error)
        ));
    }
    Ok(())
}

async fn add_to_directory(arguments: &Arguments, directory: &Path, keep: NonZeroUsize) -> Result<()> {
    retention::delete_abandoned(directory)?;
    let download = Download::begin(arguments).await?;
    let cluster = ClusterId::try_from(&download.header.cluster[..]).ok();
    let cluster = cluster.context("the master did not name its cluster; nothing was saved")?;
    let origin = retention::Origin { cluster, incarnation: download.header.incarnation };

    // Later files stay, so that concurrent commands do not delete each other's backups.
    let earlier = retention::list(directory, origin)?;
    // A lower number must free a full disk, but a failed backup must not cost a good one.
    retention::delete_oldest(&earlier, keep.get())?;
    download.write_to(&retention::new_path(directory, origin)).await?;
    retention::delete_oldest(&earlier, keep.get() - 1)
}

fn write_to_file(arguments: &Arguments, file: &Path) -> Result<()> {
    if file.exists() {
        return Err(usage(format!("{} already exists; use a new file name", file.display())));
    }
    command_runtime()?.block_on(async { Download::begin(arguments).await?.write_to(file).await })
}

fn write_to_stdout(arguments: &Arguments) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(usage("a backup is not text; redirect the output, or name a file"));
    }

    let beside = std::env::temp_dir().join("mesarch-backup");
    let (header, complete) =
        command_runtime()?.block_on(async { Download::begin(arguments).await?.receive(&beside).await })?;

    // A slow reader must not leave the file behind if this process is killed.
    let mut file = complete.into_file();
    let mut stdout = io::stdout().lock();
    let copied = file.rewind().and_then(|()| io::copy(&mut file, &mut stdout)).and_then(|_| stdout.flush());
    copied.context("cannot write the backup to standard output")?;
    eprint(&describe(&header));
    Ok(())
}

fn describe(header: &SnapshotHeader) -> String {
    let SnapshotHeader { bytes, index, term, node, .. } = header;
    format!("{bytes} bytes, all up to log entry {index} of term {term}, from master {node}")
}

/// A snapshot of which only the header has arrived.
struct Download {
    header: SnapshotHeader,
    pieces: Streaming<SnapshotPiece>,
}

impl Download {
    async fn begin(arguments: &Arguments) -> Result<Self> {
        let request = SaveSnapshotRequest { stale: arguments.stale };
        let mut pieces = if arguments.stale {
            ask_any_master(&arguments.target, async |mut client| client.save_snapshot(request).await).await?
        } else {
            ask(&arguments.target, async |mut client| client.save_snapshot(request).await).await?
        };
        let Some(Piece::Header(header)) = next(&mut pieces).await? else {
            bail!("the master sent no snapshot header");
        };
        Ok(Self { header, pieces })
    }

    async fn write_to(self, file: &Path) -> Result<()> {
        let (header, complete) = self.receive(file).await?;
        rename_complete(complete, file)?;
        print(&format!("{}: {}\n", file.display(), describe(&header)))
    }

    /// Writes the snapshot to a temporary file next to `file`, and verifies it.
    async fn receive(self, file: &Path) -> Result<(SnapshotHeader, NamedTempFile)> {
        let Self { header, mut pieces } = self;
        let write_error = || format!("cannot write {}", file.display());
        let mut unfinished = create_beside(file).with_context(write_error)?;
        while let Some(piece) = next(&mut pieces).await? {
            let Piece::Data(data) = piece else { bail!("the master sent a second snapshot header") };
            unfinished.write_all(&data).with_context(write_error)?;
        }
        unfinished.as_file().sync_all().with_context(write_error)?;

        let checked = SnapshotFile::read(unfinished.path())?;
        let index = checked.meta().last_log_id.map_or(0, |last| last.index);
        ensure!(
            checked.bytes() == header.bytes && index == header.index,
            "the size or the last entry of the received snapshot differs from its header"
        );
        Ok((header, unfinished))
    }
}

async fn next(pieces: &mut Streaming<SnapshotPiece>) -> Result<Option<Piece>> {
    let next = timeout(PIECE_WITHIN, pieces.message())
        .await
        .with_context(|| format!("the master sent no data for {} s", PIECE_WITHIN.as_secs()))?;
    let next =
        next.map_err(|status| anyhow::anyhow!("the master stopped the transfer: {}", status.message()))?;
    Ok(next.and_then(|piece| piece.piece))
}

/// Creates a temporary file next to `file` that only its owner may read. Dropping the handle deletes the
/// incomplete backup.
fn create_beside(file: &Path) -> io::Result<NamedTempFile> {
    let name = file.file_name().unwrap_or_default();
    tempfile::Builder::new().prefix(name).suffix(retention::UNFINISHED).tempfile_in(folder_of(file))
}

/// Renames the complete backup to its final name and syncs the directory. Fails if the file exists meanwhile.
fn rename_complete(complete: NamedTempFile, file: &Path) -> Result<()> {
    let named = complete.persist_noclobber(file).map_err(|refused| refused.error);
    named.with_context(|| format!("cannot rename to {}", file.display()))?;

    let folder = folder_of(file);
    let synced = File::open(folder).and_then(|folder| folder.sync_all());
    synced.with_context(|| format!("cannot sync {}", folder.display()))
}

fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn concurrent_saves_keep_the_first_complete_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("backup");
        let mut first = create_beside(&file).unwrap();
        let second = create_beside(&file).unwrap();
        first.write_all(b"first").unwrap();
        rename_complete(first, &file).unwrap();
        assert!(rename_complete(second, &file).is_err());
        assert_eq!(fs::read(&file).unwrap(), b"first");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
