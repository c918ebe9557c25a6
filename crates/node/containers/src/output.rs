//! The output of tasks: files in the sandbox that do not grow without limit.
//!
//! A file that has reached its maximum size is renamed, `stdout` to `stdout.1`, and replaces the previous one
//! there. A task writes into a pipe, so it cannot write faster than the executor copies. [`output_index`]
//! describes the index of a file.

use std::{
    fs::File,
    io::{self, Write},
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt, MetadataExt},
    },
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use mesarch_mesos_api::output_index::{self, Entry};
use nix::unistd::User;
use rustix::fs::{AtFlags, Mode, OFlags, open, openat, renameat, unlinkat};
use tokio::{io::AsyncReadExt, net::unix::pipe, task::JoinHandle, time::timeout};

use crate::users;

/// Bytes that are copied at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of an index at which its file is rotated, in bytes. This is 12 days with output in each second.
const INDEX_BYTES_MAX: u64 = 16 << 20;
/// Maximum time to copy the rest of the output after the end of a task. A process that has escaped from the
/// task could hold the pipe open forever.
pub(crate) const REST_WITHIN: Duration = Duration::from_secs(10);

/// One output file of a task.
#[derive(Debug)]
pub(crate) struct OutputFile {
    /// The directory that contains the file. Its user can change everything in it, so no path is followed
    /// again.
    directory: OwnedFd,
    name: &'static str,
    owner: Option<User>,
    file: File,
    bytes: u64,
    bytes_max: u64,
    /// Size of the failed writes since the last successful one.
    lost_bytes: u64,
    /// The file's first byte.
    first: Entry,
    /// The open index. `None` until the output needs one.
    index: Option<File>,
    index_bytes: u64,
    /// Time of the newest entry of the index.
    indexed_second: u64,
}

impl OutputFile {
    /// Opens or creates a file for appending. Blocking.
    pub(crate) fn open(
        directory: &Path,
        name: &'static str,
        owner: Option<User>,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let directory = open(directory, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let file = create(&directory, name, OFlags::empty(), owner.as_ref())?;
        let bytes = file.metadata()?.len();
        let second = now();
        let first = Entry { position: 0, second };
        let mut output = Self {
            directory,
            name,
            owner,
            file,
            bytes,
            bytes_max,
            lost_bytes: 0,
            first,
            index: None,
            index_bytes: 0,
            indexed_second: second,
        };
        if bytes > 0 {
            // Without the index, only the times of the output are lost.
            let _ = output.resume_index();
        }
        Ok(output)
    }

    /// Appends data, and rotates the file if it is full. Blocking.
    pub(crate) fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let result = self.report_loss().and_then(|()| self.write_at(data, now()));
        if result.is_err() {
            self.lost_bytes += data.len() as u64;
            // A part may have been written.
            self.bytes = self.file.metadata().map_or(self.bytes, |facts| facts.len());
        }
        result
    }

    /// Marks the place at which output was lost, so that readers do not take the file for complete.
    fn report_loss(&mut self) -> io::Result<()> {
        if self.lost_bytes > 0 {
            let line =
                format!("\nmesarch: up to {} bytes of output could not be written here\n", self.lost_bytes);
            self.write_at(line.as_bytes(), now())?;
            self.lost_bytes = 0;
        }
        Ok(())
    }

    fn write_at(&mut self, data: &[u8], second: u64) -> io::Result<()> {
        let is_full = self.bytes.saturating_add(data.len() as u64) > self.bytes_max
            || self.index_bytes >= INDEX_BYTES_MAX;
        // Tasks that clean their working directory remove the file.
        let rotates = self.bytes > 0 && is_full || self.file.metadata()?.nlink() == 0;
        if rotates {
            self.rotate(second)?;
        }
        if rotates || second != self.indexed_second {
            // Without the index, only the times of the output are lost.
            let _ = self.add_entry(second);
        }
        self.file.write_all(data)?;
        self.bytes += data.len() as u64;
        Ok(())
    }

    /// Starts a new file. The file stays empty until its index exists, so readers never take its bytes for
    /// older ones.
    fn rotate(&mut self, second: u64) -> io::Result<()> {
        let older = format!("{}.1", self.name);
        // Renaming fails if the task has removed or replaced the files. Its older output is lost then.
        if renameat(&self.directory, self.name, &self.directory, &older).is_err() {
            let _ = unlinkat(&self.directory, &older, AtFlags::empty());
        }
        self.file = self.replace(self.name)?;
        let _ = renameat(
            &self.directory,
            output_index::name_of(self.name),
            &self.directory,
            output_index::name_of(&older),
        );
        self.first = Entry { position: self.first.position.saturating_add(self.bytes), second };
        (self.bytes, self.index, self.index_bytes) = (0, None, 0);
        Ok(())
    }

    fn add_entry(&mut self, second: u64) -> io::Result<()> {
        self.indexed_second = second;
        let entry = Entry { position: self.first.position.saturating_add(self.bytes), second };
        let mut entries = Vec::new();
        if self.index_bytes == 0 && self.bytes > 0 {
            entries.extend(self.first.encode());
        }
        entries.extend(entry.encode());
        let index = match self.index.take() {
            Some(index) => index,
            None => self.replace(&output_index::name_of(self.name))?,
        };
        self.index.insert(index).write_all(&entries)?;
        self.index_bytes += entries.len() as u64;
        Ok(())
    }

    /// Continues the index of a file that another process has begun.
    fn resume_index(&mut self) -> io::Result<()> {
        let name = output_index::name_of(self.name);
        let index = create(&self.directory, &name, OFlags::empty(), self.owner.as_ref())?;
        let mut first = [0; Entry::BYTES];
        let first = index.read_exact_at(&mut first, 0).ok().and_then(|()| Entry::decode(&first));
        self.first = first.unwrap_or(self.first);
        (self.index_bytes, self.indexed_second) = (index.metadata()?.len(), 0);
        self.index = Some(index);
        Ok(())
    }

    fn replace(&self, name: &str) -> io::Result<File> {
        match create(&self.directory, name, OFlags::EXCL, self.owner.as_ref()) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                // The task was faster.
                unlinkat(&self.directory, name, AtFlags::empty())?;
                create(&self.directory, name, OFlags::EXCL, self.owner.as_ref())
            }
            created => created,
        }
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn create(directory: &OwnedFd, name: &str, flags: OFlags, owner: Option<&User>) -> io::Result<File> {
    // Without NONBLOCK, opening a named pipe could take forever.
    let safe = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let flags = flags | safe | OFlags::CREATE | OFlags::APPEND | OFlags::RDWR;
    let file = File::from(openat(directory, name, flags, Mode::from_raw_mode(0o644))?);
    let facts = file.metadata()?;
    if !facts.is_file() || facts.nlink() > 1 {
        return Err(io::Error::other(format!("{name} in the sandbox is not a regular file of its own")));
    }
    owner.map_or(Ok(()), |owner| users::give_file(&file, owner)).map(|()| file)
}

/// Writes an output file outside the main loop.
#[derive(Debug)]
pub(crate) struct OutputWriter {
    /// `None` while a background thread writes, and after a panic of that thread.
    file: Option<OutputFile>,
}

impl OutputWriter {
    pub(crate) fn new(file: OutputFile) -> Self {
        Self { file: Some(file) }
    }

    fn has_unreported_loss(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.lost_bytes > 0)
    }

    /// Appends data. After an error, for example because the disk is full, this data is lost and later data
    /// is written again if possible.
    pub(crate) async fn write(&mut self, data: Vec<u8>) {
        let Some(mut file) = self.file.take() else { return };
        let written = tokio::task::spawn_blocking(move || {
            let written = file.write(&data);
            (file, written)
        });
        // Fails only if the writing thread panics.
        let Ok((file, written)) = written.await else { return };
        if let Err(error) = written {
            tracing::warn!(file = file.name, %error, "cannot write the output of a task");
        }
        self.file = Some(file);
    }
}

/// Copies from a pipe to an output file, until all writers have closed the pipe.
#[derive(Debug)]
pub(crate) struct OutputPipe(JoinHandle<()>);

impl OutputPipe {
    /// Creates a pipe. Returns its writing end, for the processes of the task.
    pub(crate) fn new(file: OutputFile) -> io::Result<(OwnedFd, Self)> {
        let (reader, writer) = io::pipe()?;
        // Programs that open `/dev/stdout` need access to the pipe itself.
        file.owner.as_ref().map_or(Ok(()), |owner| users::give_file(&writer, owner))?;
        Ok((writer.into(), Self::copy(pipe::Receiver::from_owned_fd(reader.into())?, file)))
    }

    /// Copies what a terminal shows.
    pub(crate) fn of_terminal(controller: OwnedFd, file: OutputFile) -> io::Result<Self> {
        Ok(Self::copy(pipe::Receiver::from_owned_fd_unchecked(controller)?, file))
    }

    fn copy(mut reader: pipe::Receiver, file: OutputFile) -> Self {
        let mut output = OutputWriter::new(file);
        let copy = async move {
            loop {
                let mut data = Vec::with_capacity(CHUNK_BYTES);
                match reader.read_buf(&mut data).await {
                    Ok(0) | Err(_) if output.has_unreported_loss() => return output.write(data).await,
                    Ok(0) | Err(_) => return,
                    Ok(_) => output.write(data).await,
                }
            }
        };
        Self(tokio::spawn(copy))
    }

    /// Waits until everything is copied.
    pub(crate) async fn finish(mut self) {
        if timeout(REST_WITHIN, &mut self.0).await.is_err() {
            self.0.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::read_to_string;

    use super::*;

    #[test]
    fn a_full_file_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let content = |name: &str| read_to_string(dir.path().join(name)).unwrap_or_default();
        let open = || OutputFile::open(dir.path(), "stdout", None, 10).unwrap();
        let mut output = open();
        output.write(b"12345").unwrap();
        output.write(b"67890").unwrap();
        assert_eq!((content("stdout"), content("stdout.1")), ("1234567890".into(), String::new()));
        output.write(b"a").unwrap();
        assert_eq!((content("stdout"), content("stdout.1")), ("a".into(), "1234567890".into()));
        open().write(b"more than ten bytes").unwrap();
        assert_eq!((content("stdout"), content("stdout.1")), ("more than ten bytes".into(), "a".into()));
    }

    #[test]
    fn the_index_has_the_position_of_each_second_across_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let open = || OutputFile::open(dir.path(), "stdout", None, 100).unwrap();
        let mut output = open();
        let start = output.first.second;
        let entries = |name: &str| {
            let bytes = std::fs::read(dir.path().join(output_index::name_of(name))).unwrap_or_default();
            let entries = bytes.chunks(Entry::BYTES).filter_map(Entry::decode);
            entries.map(|entry| (entry.position, entry.second - start)).collect::<Vec<_>>()
        };
        output.write_at(&[0; 10], start).unwrap();
        assert_eq!(entries("stdout"), []);
        for second in [5, 5, 7] {
            output.write_at(&[0; 30], start + second).unwrap();
        }
        assert_eq!(entries("stdout"), [(0, 0), (10, 5), (70, 7)]);
        output.write_at(&[0; 60], start + 7).unwrap();
        assert_eq!((entries("stdout.1").len(), entries("stdout")), (3, vec![(100, 7)]));
        let mut resumed = open();
        resumed.write_at(&[0; 1], start + 8).unwrap();
        assert_eq!(entries("stdout"), [(100, 7), (160, 8)]);
    }

    #[test]
    fn lost_output_is_reported_in_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = OutputFile::open(dir.path(), "stdout", None, 100).unwrap();
        let writable = std::mem::replace(&mut output.file, File::open(dir.path().join("stdout")).unwrap());
        output.write(b"lost").unwrap_err();
        output.file = writable;
        output.write(b"kept").unwrap();
        let expect = "\nmesarch: up to 4 bytes of output could not be written here\nkept";
        assert_eq!(read_to_string(dir.path().join("stdout")).unwrap(), expect);
    }

    #[test]
    fn a_removed_file_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = OutputFile::open(dir.path(), "stdout", None, 100).unwrap();
        output.write(b"lost").unwrap();
        std::fs::remove_file(dir.path().join("stdout")).unwrap();
        output.write(b"kept").unwrap();
        assert_eq!(
            (read_to_string(dir.path().join("stdout")).unwrap(), output.first.position),
            ("kept".into(), 4)
        );
    }

    #[test]
    fn a_full_index_rotates_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = OutputFile::open(dir.path(), "stdout", None, 100).unwrap();
        output.write_at(b"a", 1).unwrap();
        output.index_bytes = INDEX_BYTES_MAX;
        output.write_at(b"b", 2).unwrap();
        assert_eq!(read_to_string(dir.path().join("stdout")).unwrap(), "b");
    }

    #[test]
    fn a_task_cannot_redirect_its_output_to_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("other");
        std::fs::write(&other, "kept").unwrap();
        let sandbox = dir.path().join("sandbox");
        std::fs::create_dir(&sandbox).unwrap();
        let mut output = OutputFile::open(&sandbox, "stdout", None, 1).unwrap();
        output.write(b"a").unwrap();
        for name in ["stdout", "stdout.1"] {
            let _ = std::fs::remove_file(sandbox.join(name));
            std::os::unix::fs::symlink(&other, sandbox.join(name)).unwrap();
        }
        output.write(b"b").unwrap();
        output.write(b"c").unwrap();
        assert_eq!(read_to_string(&other).unwrap(), "kept");
        assert_eq!(read_to_string(sandbox.join("stdout")).unwrap(), "c");
        assert!(OutputFile::open(&sandbox, "stdout.1", None, 1).is_ok());
    }

    #[tokio::test]
    async fn everything_in_the_pipe_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let (writer, pipe) =
            OutputPipe::new(OutputFile::open(dir.path(), "stdout", None, 1 << 30).unwrap()).unwrap();
        std::thread::spawn(move || File::from(writer).write_all(&[b'x'; 1 << 20]).unwrap());
        pipe.finish().await;
        assert_eq!(dir.path().join("stdout").metadata().unwrap().len(), 1 << 20);
    }
}
