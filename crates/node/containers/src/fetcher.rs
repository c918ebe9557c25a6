//! Fetches the files that a command needs into its sandbox, and unpacks archives.
//!
//! This runs in the launcher of the task, with the rights of the task's user, and ends if the task is killed.
//! Like in Mesos, downloads and archives are left to the programs `curl`, `tar`, `gzip` and `unzip`. They
//! know all the formats, and they place no file of an archive outside the sandbox.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use mesarch_proto::mesos::v1::command_info::Uri;
use rustix::{
    fs::{MemfdFlags, OFlags, memfd_create},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use crate::{
    downloads::DownloadSettings,
    environment::PATH,
    fetch_cache::{CacheError, FetchCache},
};

/// Schemes that `curl` fetches.
const REMOTE: [&str; 4] = ["http://", "https://", "ftp://", "ftps://"];
/// Suffixes of archives that `tar` unpacks. It recognizes the compression itself.
const TAR: [&str; 7] = [".tar", ".tgz", ".tar.gz", ".tbz2", ".tar.bz2", ".txz", ".tar.xz"];
const EXECUTABLE: u32 = 0o755;
/// Maximum size of each fetched or unpacked file, in bytes.
const FILE_BYTES_MAX: u64 = 64 << 30;

/// A file could not be fetched.
#[derive(Debug, thiserror::Error)]
#[error("cannot fetch {uri:?}: {source}")]
pub(crate) struct FetchError {
    uri: String,
    source: io::Error,
}

/// Reason why these files are not supported, if any.
pub fn refusal(uris: &[Uri]) -> Option<String> {
    uris.iter().find_map(|uri| {
        let known = is_remote(&uri.value) || local_path(&uri.value).is_some();
        if !known {
            return Some(format!(
                "not implemented: fetching {:?} (only http, https, ftp, ftps and absolute local paths)",
                without_secrets(&uri.value)
            ));
        }
        let named = output_name(uri).is_some();
        (!named).then(|| {
            format!("the output file of {:?} is not a path below the sandbox", without_secrets(&uri.value))
        })
    })
}

/// Removes the user, the password and the query from a URI. Messages become part of a task's status, which
/// read-only users see.
fn without_secrets(uri: &str) -> String {
    let (scheme, rest) = uri.split_at(uri.find("://").map_or(0, |end| end + "://".len()));
    // Passwords often contain '/' or '?' that nobody has escaped.
    let rest = rest.rsplit('@').next().unwrap_or_default();
    format!("{scheme}{}", rest.split('?').next().unwrap_or_default())
}

/// Fetches the files of one command.
#[derive(Debug, Default)]
pub(crate) struct Fetcher<'cache> {
    pub(crate) cache: Option<&'cache FetchCache>,
    pub(crate) settings: DownloadSettings,
}

impl Fetcher<'_> {
    /// Fetches all files into the sandbox. Blocking.
    pub(crate) fn fetch(&self, uris: &[Uri], sandbox: &Path) -> Result<(), FetchError> {
        let Some(first) = uris.first() else { return Ok(()) };
        let failed = |uri: &Uri, source| FetchError { uri: without_secrets(&uri.value), source };
        let before = getrlimit(Resource::Fsize);
        let limited = Rlimit {
            current: Some(before.maximum.map_or(FILE_BYTES_MAX, |max| max.min(FILE_BYTES_MAX))),
            ..before
        };
        let limit =
            |uri: &Uri, limit| setrlimit(Resource::Fsize, limit).map_err(|errno| failed(uri, errno.into()));
        limit(first, limited)?;
        let volumes = links_in(sandbox);
        let fetched = uris.iter().try_for_each(|uri| {
            self.fetch_one(uri, sandbox)
                .and_then(|()| check_links(&volumes))
                .map_err(|source| failed(uri, source))
        });
        // The limit is not for the program of the task.
        limit(first, before)?;
        fetched
    }

    fn fetch_one(&self, uri: &Uri, sandbox: &Path) -> io::Result<()> {
        let name = output_name(uri).ok_or(io::ErrorKind::InvalidInput)?;
        let to = sandbox.join(&name);
        if let Some(directory) = to.parent() {
            fs::create_dir_all(directory)?;
        }
        match (local_path(&uri.value), self.cache.filter(|_| uri.cache())) {
            (Some(from), _) => copy(from, &to)?,
            (None, Some(cache)) => match cache.get(&uri.value, |to| self.download(&uri.value, to)) {
                Ok((cached, _lock)) if copy(&cached, &to).is_ok() => {}
                Err(CacheError::Download(error)) => return Err(error),
                Ok(_) | Err(CacheError::Unusable(_)) => self.download(&uri.value, &to)?,
            },
            (None, None) => self.download(&uri.value, &to)?,
        }
        if uri.executable() {
            return fs::set_permissions(&to, fs::Permissions::from_mode(EXECUTABLE));
        }
        if uri.extract() { unpack(&to, sandbox) } else { Ok(()) }
    }

    fn download(&self, uri: &str, to: &Path) -> io::Result<()> {
        let mut curl = program("curl");
        // A `.curlrc` of the task's user could write the password of the proxy to a file.
        curl.args(["--disable", "--fail", "--silent", "--show-error", "--location", "--globoff"]);
        let stall = self.settings.stall_timeout.as_secs().max(1).to_string();
        curl.args(["--connect-timeout", &stall]);
        curl.args(["--speed-limit", "1", "--speed-time", &stall, "--output"]).arg(to);
        // The URI may contain a password, and every user of the machine can read arguments.
        let config = File::from(memfd_create("uri", MemfdFlags::CLOEXEC)?);
        let quoted = uri.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\r', "\\r");
        config.write_all_at(format!("url = \"{quoted}\"\n").as_bytes(), 0)?;
        curl.args(["--config", "-"]).stdin(config);
        run(curl.envs(&self.settings.variables))
    }
}

/// The links in a directory with their targets. In a new sandbox, these are the persistent volumes.
fn links_in(sandbox: &Path) -> Vec<(PathBuf, PathBuf)> {
    let entries = fs::read_dir(sandbox).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), fs::read_link(entry.path()).ok()?))).collect()
}

/// Fails if a link was replaced. The task would write its data to the sandbox instead of the volume.
fn check_links(links: &[(PathBuf, PathBuf)]) -> io::Result<()> {
    match links.iter().find(|(link, target)| !fs::read_link(link).is_ok_and(|now| now == *target)) {
        Some((link, _)) => Err(io::Error::other(format!("it replaces the volume at {}", link.display()))),
        None => Ok(()),
    }
}

/// Copies a regular file. Reading anything else could take forever, for example a pipe without a writer.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).map_err(io::Error::other)?;
    let mut file = File::options().read(true).custom_flags(flags).open(from)?;
    let facts = file.metadata()?;
    if !facts.is_file() {
        return Err(io::Error::other("this is not a regular file"));
    }
    io::copy(&mut file, &mut File::create(to)?)?;
    fs::set_permissions(to, facts.permissions())
}

/// Unpacks an archive next to itself. Other files stay as they are.
fn unpack(archive: &Path, sandbox: &Path) -> io::Result<()> {
    let name = archive.to_string_lossy();
    let has = |suffix: &str| name.ends_with(suffix);
    if TAR.into_iter().any(has) {
        let mut tar = program("tar");
        // Otherwise, root would get files of the users in the archive, and `.` in it would change the
        // sandbox.
        tar.args(["--no-same-owner", "--no-same-permissions", "--no-overwrite-dir"]);
        // Persistent volumes are links. As in Mesos, a directory of the same name is unpacked into the
        // volume.
        tar.arg("--keep-directory-symlink");
        tar.arg("--extract").arg("--directory").arg(sandbox).arg("--file").arg(archive);
        return run(&mut tar);
    }
    if has(".zip") {
        let mut unzip = program("unzip");
        unzip.args(["-o", "-q", "-d"]).arg(sandbox).arg(archive);
        return run(&mut unzip);
    }
    if has(".gz") {
        let mut gzip = program("gzip");
        gzip.args(["--decompress", "--keep", "--force"]).arg(archive);
        return run(&mut gzip);
    }
    Ok(())
}

fn program(name: &str) -> Command {
    let mut program = Command::new(name);
    program.env_clear().env("PATH", PATH).stdin(Stdio::null());
    program
}

/// Runs a program to its end. The error contains what it has said.
fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output =
        command.output().map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} ended with {}: {}", output.status, said.trim())))
}

fn is_remote(uri: &str) -> bool {
    REMOTE
        .iter()
        .any(|scheme| uri.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme)))
}

/// Path of a file on this machine: `/PATH`, `file:///PATH` or `file://localhost/PATH`.
fn local_path(uri: &str) -> Option<&Path> {
    let path = uri.strip_prefix("file://").map(|path| path.strip_prefix("localhost").unwrap_or(path));
    Some(Path::new(path.unwrap_or(uri))).filter(|path| path.is_absolute())
}

/// Path of the copy, relative to the sandbox. `None` if the path would leave the sandbox.
///
/// Without a requested name, it is everything after the last slash, as in Mesos.
fn output_name(uri: &Uri) -> Option<PathBuf> {
    let name = uri.output_file.as_deref().or_else(|| uri.value.trim_end_matches('/').rsplit('/').next())?;
    let path = PathBuf::from(name);
    let inside = path.components().all(|part| matches!(part, std::path::Component::Normal(_)));
    (inside && path.file_name().is_some()).then_some(path)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
        time::Duration,
    };

    use super::*;
    use crate::downloads;

    fn uri(value: &str) -> Uri {
        Uri { value: value.to_owned(), ..Default::default() }
    }

    fn fetch(uris: &[Uri], sandbox: &Path) -> Result<(), FetchError> {
        Fetcher::default().fetch(uris, sandbox)
    }

    /// Runs a shell command in a directory.
    fn sh(directory: &Path, line: &str) {
        assert!(
            Command::new("sh").args(["-ec", line]).current_dir(directory).status().unwrap().success(),
            "{line}"
        );
    }

    #[test]
    fn messages_have_no_passwords() {
        let sandbox = tempfile::tempdir().unwrap();
        let failed =
            fetch(&[uri("http://ann:swordfish@127.0.0.1:1/a")], sandbox.path()).unwrap_err().to_string();
        assert!(failed.contains("http://127.0.0.1:1/a") && !failed.contains("swordfish"), "{failed}");
        for value in ["s3://ann:sword/fish@host/a", "s3://host/a?signature=sword", "ann:sword@host/a"] {
            assert!(!refusal(&[uri(value)]).unwrap().contains("sword"), "{value}");
        }
    }

    #[test]
    fn files_come_from_known_places_into_the_sandbox() {
        let good = |uri: Uri| assert_eq!(refusal(&[uri]), None);
        let bad = |uri: Uri| assert!(refusal(&[uri]).is_some());
        good(uri("/etc/hostname"));
        good(uri("file:///etc/hostname"));
        good(uri("file://localhost/etc/hostname"));
        good(uri("HTTPS://host/a/file"));
        good(Uri { output_file: Some("a/b".into()), ..uri("/x") });
        bad(uri("relative"));
        bad(uri("file://other-host/etc/hostname"));
        bad(uri("file://localhost.example.org/etc/hostname"));
        bad(uri("hdfs://x/y"));
        bad(uri("http://host/.."));
        bad(Uri { output_file: Some("../b".into()), ..uri("/x") });
        bad(Uri { output_file: Some("/b".into()), ..uri("/x") });
    }

    #[test]
    fn a_file_is_copied_and_made_executable() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        fs::write(&from, "content").unwrap();
        let sandbox = dir.path().join("sandbox");
        let uri = Uri {
            executable: Some(true),
            output_file: Some("bin/run".into()),
            ..uri(from.to_str().unwrap())
        };
        fetch(&[uri], &sandbox).unwrap();
        let to = sandbox.join("bin/run");
        assert_eq!(fs::read_to_string(&to).unwrap(), "content");
        assert_eq!(fs::metadata(&to).unwrap().permissions().mode() & 0o777, EXECUTABLE);
        assert!(fetch(&[super::tests::uri("/no/such/file")], &sandbox).is_err());
    }

    #[test]
    fn only_regular_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        sh(dir.path(), "mkfifo pipe");
        for path in [dir.path().join("pipe"), "/dev/zero".into(), "/tmp".into()] {
            let error = fetch(&[uri(path.to_str().unwrap())], dir.path()).unwrap_err();
            assert!(error.to_string().ends_with("this is not a regular file"), "{error}");
        }
    }

    #[test]
    fn archives_are_unpacked_unless_the_task_wants_them_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        sh(
            dir.path(),
            "echo x > inner; tar cf a.tar inner; for z in gz:gzip bz2:bzip2 xz:xz; do tar cf a.tar.${z%:*} --${z#*:} inner; done",
        );
        sh(dir.path(), "gzip -c inner > single.gz; python3 -m zipfile -c a.zip inner");
        for (archive, inner) in [
            ("a.tar", "inner"),
            ("a.tar.gz", "inner"),
            ("a.tar.bz2", "inner"),
            ("a.tar.xz", "inner"),
            ("a.zip", "inner"),
            ("single.gz", "single"),
        ] {
            let sandbox = tempfile::tempdir().unwrap();
            let uri = uri(dir.path().join(archive).to_str().unwrap());
            fetch(&[Uri { extract: Some(false), ..uri.clone() }], sandbox.path()).unwrap();
            assert!(!sandbox.path().join(inner).exists());
            fetch(&[uri], sandbox.path()).unwrap();
            assert_eq!(fs::read_to_string(sandbox.path().join(inner)).unwrap(), "x\n", "{archive}");
        }
    }

    #[test]
    fn archives_do_not_replace_persistent_volumes() {
        let dir = tempfile::tempdir().unwrap();
        sh(dir.path(), "mkdir volume sandbox data; ln -s $PWD/volume sandbox/data; touch data/seed");
        sh(
            dir.path(),
            "tar cf a.tar ./data; python3 -m zipfile -c a.zip data; rm -r data; touch data; tar cf file.tar data",
        );
        let fetch =
            |name| fetch(&[uri(dir.path().join(name).to_str().unwrap())], &dir.path().join("sandbox"));
        for archive in ["a.tar", "a.zip"] {
            fetch(archive).unwrap();
            fs::remove_file(dir.path().join("volume/seed")).unwrap();
        }
        assert!(fetch("file.tar").unwrap_err().to_string().contains("it replaces the volume at"));
    }

    #[test]
    fn archives_cannot_write_outside_the_sandbox() {
        let dir = tempfile::tempdir().unwrap();
        let sandbox = dir.path().join("sandbox");
        fs::create_dir(&sandbox).unwrap();
        sh(dir.path(), "mkdir in; echo x > escaped; cd in; tar cPf ../up.tar ../escaped; rm ../escaped");
        sh(
            dir.path(),
            "ln -s .. link; tar cf link.tar link; rm link; mkdir link; echo x > link/escaped; tar rf link.tar link/escaped",
        );
        for archive in ["up.tar", "link.tar"] {
            // Whether the rest of the archive is unpacked depends on `tar`.
            let _ = fetch(&[uri(dir.path().join(archive).to_str().unwrap())], &sandbox);
            assert!(!dir.path().join("escaped").exists(), "{archive}");
        }
    }

    #[test]
    fn files_are_downloaded() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in server.incoming().take(2) {
                let mut stream = stream.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).unwrap();
                let answer: &[u8] = if request[..length].starts_with(b"GET /file ") {
                    b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntext"
                } else {
                    b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
                };
                stream.write_all(answer).unwrap();
            }
        });
        let sandbox = tempfile::tempdir().unwrap();
        fetch(&[uri(&format!("http://{address}/file"))], sandbox.path()).unwrap();
        assert_eq!(fs::read_to_string(sandbox.path().join("file")).unwrap(), "text");
        let error =
            fetch(&[uri(&format!("http://{address}/other"))], sandbox.path()).unwrap_err().to_string();
        assert!(error.contains("/other") && error.contains("404"), "{error}");
    }
    #[test]
    #[ignore = "slow"]
    fn a_server_that_never_answers_is_given_up() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = DownloadSettings { stall_timeout: Duration::from_secs(1), ..Default::default() };
        let fetcher = Fetcher { cache: None, settings };
        let sandbox = tempfile::tempdir().unwrap();
        // The kernel accepts the connection.
        for scheme in ["http", "https", "ftp"] {
            let uri = uri(&format!("{scheme}://{}/file", server.local_addr().unwrap()));
            let error = fetcher.fetch(&[uri], sandbox.path()).unwrap_err().to_string();
            assert!(error.contains("(28)"), "{error}");
        }
    }

    #[test]
    fn files_are_downloaded_through_the_proxy() {
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", proxy.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = proxy.accept().unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            assert!(request[..length].starts_with(b"GET http://no-such-host.invalid/file "));
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntext").unwrap();
        });
        let variables = downloads::variables(|name| (name == "HTTP_PROXY").then(|| address.clone()));
        let fetcher = Fetcher { cache: None, settings: DownloadSettings { variables, ..Default::default() } };
        let sandbox = tempfile::tempdir().unwrap();
        fetcher.fetch(&[uri("http://no-such-host.invalid/file")], sandbox.path()).unwrap();
        assert_eq!(fs::read_to_string(sandbox.path().join("file")).unwrap(), "text");
    }
}
