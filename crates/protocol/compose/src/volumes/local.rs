//! Files and folders of the project, which the agents do not have.
//!
//! | source of a mount | becomes |
//! |---|---|
//! | a file, or a folder that no service writes | a read-only copy in the definition |
//! | a folder that any service writes | a named volume for all its users. A copy fills it once |
//!
//! Each user of such a volume carries the copy, because any of them may start first.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use mesarch_proto::mesos::v1::Secret;
use mesarch_types::archive::{self, Entry, Kind};
use mesarch_types::data::is_volume_name;
use mesarch_types::file_targets::FILES_BYTES_MAX;
use prost::Message;

use super::item::Item;
use super::{MOUNTS_MAX, inline_secret};
use crate::field::Field;
use crate::reader::{Reader, canonical};
use crate::stack::SERVICES_MAX;

/// Size above which a single file is compressed.
const PLAIN_BYTES_MAX: usize = 64 << 10;
/// Endings of names that users mean as files. Many folders have a dot too, such as `conf.d` and
/// `example.org`.
const FILE_ENDINGS: &str = ".cfg .cnf .conf .crt .env .hcl .ini .js .json .key .log .pem .php .properties .py .sh .sql .sqlite \
                            .sqlite3 .toml .txt .xml .yaml .yml Caddyfile";
pub(super) const BRING_DATA: &str = "put programs into the image; copy data to one agent and write its absolute path there, so that the service runs there";

/// The content of a file of a task.
#[derive(Clone, Default)]
pub(super) struct FileCopy {
    pub(super) secret: Secret,
    /// The size of the entries, if the secret is an archive.
    pub(super) unpacked_bytes: Option<usize>,
    /// True for an executable file outside of an archive.
    pub(super) is_program: bool,
    pub(super) is_empty_folder: bool,
}

impl FileCopy {
    fn of(entries: &[Entry]) -> Self {
        match entries {
            [file] if file.kind != Kind::Folder && file.data.len() <= PLAIN_BYTES_MAX => Self {
                secret: inline_secret(file.data.clone().into()),
                is_program: file.kind == Kind::Program,
                ..Self::default()
            },
            _ => Self {
                secret: inline_secret(archive::pack(entries).into()),
                unpacked_bytes: Some(archive::unpacked_bytes(entries)),
                is_program: false,
                is_empty_folder: matches!(entries, [root] if root.kind == Kind::Folder),
            },
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.secret.value.as_ref().map_or(0, |value| value.data.len())
    }
}

/// The meaning of a relative source.
pub(super) enum LocalSource {
    Copy(FileCopy),
    Volume { name: String, seed: FileCopy },
}

/// A relative source, in three forms.
struct LocalPath {
    /// Relative to the first Compose file or to `~`, without redundant parts. It names the volume.
    key: PathBuf,
    path: PathBuf,
    /// Absolute, and without links if it exists.
    location: PathBuf,
}

impl LocalPath {
    fn of(reader: &Reader, item: &Item) -> Option<Self> {
        let source = item.relative_source()?;
        if let Ok(in_home) = Path::new(source).strip_prefix("~") {
            // Each deployer has another home folder, so its path must not name the volume.
            let in_home = normalized(in_home);
            let path = reader.deployer.home.join(&in_home);
            let location = path.canonicalize().unwrap_or_else(|_| normalized(&path));
            return Some(Self { key: Path::new("~").join(in_home), path, location });
        }

        let folder = item.folder.strip_prefix(reader.folder()).unwrap_or(&item.folder);
        // A file may be included through `$PWD`. The place of the checkout must not name the volume.
        let root = canonical(reader.folder()).unwrap_or_default();
        let folder = folder.strip_prefix(&root).unwrap_or(folder);

        let key = normalized(&folder.join(source));
        let path = if key.as_os_str().is_empty() { reader.resolve(".") } else { reader.resolve(&key) };
        let of_missing = |_| normalized(&root.join(&key));
        let location = path.canonicalize().unwrap_or_else(of_missing);

        Some(Self { key, path, location })
    }
}

/// The relative paths of all services.
#[derive(Default)]
pub(super) struct LocalPaths {
    /// The keys of the folders that a service writes, by location.
    written: BTreeMap<PathBuf, PathBuf>,
    copies: RefCell<BTreeMap<PathBuf, Result<FileCopy, String>>>,
    /// The names of the volumes that have their warning.
    announced: RefCell<BTreeSet<String>>,
}

impl LocalPaths {
    /// Finds the written folders. Each item is read again with its service, and equal diagnostics count once.
    pub(super) fn of(services: &Field) -> Self {
        let mut paths = Self::default();
        for service in services.entries().values().take(SERVICES_MAX) {
            let items = service.get("volumes").items();
            let writable =
                items.iter().take(MOUNTS_MAX).filter_map(Item::read).filter(|item| !item.is_read_only);
            let folders = writable
                .filter_map(|item| LocalPath::of(service.reader, &item))
                .filter(|local| !local.path.is_file());
            paths.written.extend(folders.map(|local| (local.location, local.key)));
        }

        paths
    }

    /// Reads a file or a folder. An error begins with the path.
    pub(super) fn copy(&self, reader: &Reader, path: &Path) -> Result<FileCopy, String> {
        let read = || -> Result<FileCopy, String> {
            let copy = FileCopy::of(&reader.read_tree(path)?);
            let bytes = copy.bytes();
            if bytes > FILES_BYTES_MAX {
                return Err(format!(
                    "{}: has {bytes} bytes when compressed; the limit is {FILES_BYTES_MAX}",
                    path.display()
                ));
            }
            Ok(copy)
        };

        let copy = self.copies.borrow_mut().entry(path.to_owned()).or_insert_with(read).clone()?;
        reader.charge(copy.secret.encoded_len())?;
        Ok(copy)
    }

    /// Resolves an item with a relative source, and says what differs from Compose.
    pub(super) fn resolve(&self, field: &Field, item: &Item, stack: &str) -> Option<LocalSource> {
        let source = item.relative_source()?;
        if source.starts_with('~') && !Path::new(source).starts_with("~") {
            return field.fail(format!(
                "{source:?} is in the home folder of another user; write an absolute path on the agent"
            ));
        }

        let local = LocalPath::of(field.reader, item)?;
        let is_missing =
            local.path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_missing && (item.must_exist || looks_like_file(source, &item.target)) {
            return field.fail(format!("{source:?} does not exist; create this file, or else this folder"));
        }

        let is_file = local.path.is_file();
        let copy = if is_missing {
            Ok(FileCopy::of(&[Entry::folder("")]))
        } else {
            self.copy(field.reader, &local.path)
        };
        let copy = copy.map_err(|error| field.error(format!("{error}; otherwise {BRING_DATA}"))).ok()?;

        if let Some(other) = self.overlap(&local) {
            field.warn(format!(
                "{source} and ./{} overlap, but are separate here: neither sees the changes of the other; to share files, mount the same folder",
                other.display()
            ));
        }
        if is_file && !item.is_read_only {
            field.warn(format!("the instances get a read-only copy of {source}; add :ro, or mount a folder if they must write"));
        }

        if is_file || (item.is_read_only && self.written.get(&local.location) != Some(&local.key)) {
            if is_missing {
                field.remark(
                    "a read-only folder that does not exist is mounted as an empty one, as in Compose",
                );
            }
            return Some(LocalSource::Copy(copy));
        }

        let name = volume_name(stack, &local.key);
        if !is_volume_name(&name) {
            return field
                .fail(format!("\"{source:.80}\" is too long for the name of a volume; use a named volume"));
        }

        let rest = if copy.is_empty_folder {
            "; `mesarch stack volume list` shows it"
        } else {
            ". Its files fill that once, and later changes are not copied; to copy them at each deploy, add :ro in all services"
        };
        if self.announced.borrow_mut().insert(name.clone()) {
            // The masters put the team before the name, so only the plan can show it.
            field.warn(format!("{source} becomes a named volume on an agent{rest}"));
        }
        Some(LocalSource::Volume { name, seed: copy })
    }

    /// The key of another written folder that contains a path, is inside it, or is reached through a link.
    fn overlap(&self, local: &LocalPath) -> Option<&PathBuf> {
        let above = local.location.ancestors().filter_map(|location| self.written.get(location));
        let below = self
            .written
            .range(local.location.clone()..)
            .take_while(|(location, _)| location.starts_with(&local.location));
        above.chain(below.map(|(_, key)| key)).find(|key| **key != local.key)
    }
}

/// Compose would create a folder for such a path, and the program would fail.
fn looks_like_file(source: &str, target: &str) -> bool {
    let has_ending = |path: &str| FILE_ENDINGS.split_whitespace().any(|ending| path.ends_with(ending));
    has_ending(source) && has_ending(target)
}

/// Removes `.`, and `..` except at the beginning.
fn normalized(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components().filter(|part| *part != Component::CurDir) {
        if part == Component::ParentDir && normal.file_name().is_some() {
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    normal
}

/// Names the volume of `./db/data` as `STACK_.db.data`. Existing data is found by this name, so the form must
/// never change.
///
/// The first dot separates it from the declared volume `db.data`. Any other dot of the path, and each byte
/// that a name cannot have, becomes two dots and two hexadecimal digits. Different paths therefore have
/// different names.
fn volume_name(stack: &str, key: &Path) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => char::from(byte).to_string(),
        _ => format!("..{byte:02x}"),
    };

    let parts: Vec<String> =
        key.iter().map(|part| part.as_bytes().iter().copied().map(escape).collect()).collect();
    format!("{stack}_.{}", parts.join("."))
}
