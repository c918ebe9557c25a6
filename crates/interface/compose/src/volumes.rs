//! Volumes, configs and secrets: their declarations at the top level, and their use in a service.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bytes::Bytes;
use mesarch_proto::mesos::v1::volume::source::{DockerVolume, Type};
use mesarch_proto::mesos::v1::volume::{Mode, Source};
use mesarch_proto::mesos::v1::{Label, Labels, Secret, Volume, secret};
use mesarch_types::FILE_LABEL_PREFIX;
use mesarch_types::file_targets;
use prost::Message;

use crate::container::{NEEDS_DOCKER, Runtime};
use crate::field::{Field, Mapping};

/// Maximum size of the files of one service.
const FILES_BYTES_MAX: usize = 128 << 10;

pub(crate) fn inline_secret(data: Bytes) -> Secret {
    Secret { r#type: Some(secret::Type::Value.into()), value: Some(secret::Value { data }), reference: None }
}

pub(crate) fn stored_secret(name: String) -> Secret {
    Secret {
        r#type: Some(secret::Type::Reference.into()),
        reference: Some(secret::Reference { name, key: None }),
        value: None,
    }
}

/// The declarations at the top level, by section and key.
pub(crate) struct Declarations(BTreeMap<(&'static str, String), Source>);

impl Declarations {
    pub(crate) fn read(top: &mut Mapping, stack: &str) -> Self {
        let mut sources = BTreeMap::new();
        for section in ["volumes", "configs", "secrets"] {
            for (key, entry) in top.take(section).entries() {
                let source = match section {
                    "volumes" => declared_volume(entry.mapping(), stack, key),
                    "configs" => file_source(declared_config(entry.mapping())),
                    _ => file_source(declared_secret(entry.mapping(), key)),
                };
                sources.insert((section, key.to_owned()), source);
            }
        }
        Self(sources)
    }

    fn find(&self, section: &'static str, key: &str, user: &Field) -> Option<Source> {
        let Some(source) = self.0.get(&(section, key.to_owned())) else {
            return user.fail(format!("{key:?} is not declared in `{section}` at the top level"));
        };
        user.reader.charge(source.encoded_len()).ok().map(|()| source.clone())
    }
}

fn declared_volume(mut fields: Mapping, stack: &str, key: &str) -> Source {
    let default = if fields.take("external").is_true() { key.to_owned() } else { format!("{stack}_{key}") };
    let name = fields.take("name").text().unwrap_or(default);
    // Docker would take a name with a slash for a path of the agent.
    if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter)) {
        fields.field.error("the name of a volume has only letters, digits, `-`, `_` and `.`");
    }
    let driver = fields.take("driver").text().filter(|driver| driver != "local");
    let docker_volume = Some(DockerVolume { name, driver, driver_options: None });
    Source { r#type: Some(Type::DockerVolume.into()), docker_volume, ..Source::default() }
}

fn declared_config(mut fields: Mapping) -> Option<Secret> {
    let file = fields.take("file");
    let content = fields.take("content");
    match (file.is_set(), content.is_set()) {
        (true, false) => read_file(&file, &file.reader.resolve(&file.text()?)),
        (false, true) => Some(inline_secret(content.expanded()?.text.into())),
        _ => fields.field.fail("needs either `file` or `content`"),
    }
}

fn declared_secret(mut fields: Mapping, key: &str) -> Option<Secret> {
    let file = fields.take("file");
    let name = fields.take("name");
    match (file.is_set(), fields.take("external").is_true()) {
        (true, false) => {
            name.ignore("only an external secret has a name in the cluster");
            read_file(&file, &file.reader.resolve(&file.text()?))
        }
        (false, true) => Some(stored_secret(name.text().unwrap_or_else(|| key.to_owned()))),
        _ => fields.field.fail("needs either `file` or `external: true`"),
    }
}

fn read_file(field: &Field, path: &Path) -> Option<Secret> {
    match field.reader.read_bytes(path) {
        Ok(data) => Some(inline_secret(data.into())),
        Err(error) => field.fail(format!("{}: {error}", path.display())),
    }
}

fn file_source(secret: Option<Secret>) -> Source {
    Source { r#type: Some(Type::Secret.into()), secret, ..Source::default() }
}

/// A volume of a service.
struct Mount {
    volume: Volume,
    /// The value of the label [`FILE_LABEL_PREFIX`].
    permissions: Option<String>,
}

impl Mount {
    fn file(&self) -> Option<&Secret> {
        self.volume.source.as_ref()?.secret.as_ref()
    }

    fn new(source: Option<Source>, container_path: String, mode: Mode) -> Self {
        Self {
            volume: Volume { mode: mode.into(), container_path, source, ..Volume::default() },
            permissions: None,
        }
    }
}

/// Returns the volumes of a service, sorted by path, and the labels of its files.
pub(crate) fn read(
    fields: &mut Mapping,
    runtime: Runtime,
    declarations: &Declarations,
) -> (Vec<Volume>, Option<Labels>) {
    let mut mounts = BTreeMap::new();
    for section in ["volumes", "configs", "secrets"] {
        for item in fields.take(section).items() {
            let mount = if section == "volumes" {
                volume(&item, runtime, declarations)
            } else {
                file(&item, section, runtime, declarations)
            };
            let Some(mount) = mount else { continue };
            let target = &mount.volume.container_path;
            if let Some(reason) =
                file_targets::refusal(target, runtime != Runtime::Command, mount.file().is_some())
            {
                item.error(format!("the target {target:?} {reason}"));
            }
            if let Some(first) = mounts.insert(mount.volume.container_path.clone(), mount) {
                item.error(format!("the target {:?} is used twice", first.volume.container_path));
            }
        }
    }
    let targets = mounts.iter().filter_map(|(target, mount)| mount.file().map(|_| target.as_str()));
    file_targets::conflict(targets).iter().for_each(|conflict| fields.field.error(conflict));
    let files = mounts.values().filter_map(|mount| mount.file()?.value.as_ref());
    let bytes: usize = files.map(|file| file.data.len()).sum();
    if bytes > FILES_BYTES_MAX {
        fields
            .field
            .error(format!("the files of the service have {bytes} bytes; the limit is {FILES_BYTES_MAX}"));
    }
    let labels = mounts.iter().map(|(path, mount)| Label {
        key: format!("{FILE_LABEL_PREFIX}{path}"),
        value: mount.permissions.clone(),
    });
    let labels: Vec<Label> = labels.filter(|label| label.value.is_some()).collect();
    (
        mounts.into_values().map(|mount| mount.volume).collect(),
        (!labels.is_empty()).then_some(Labels { labels }),
    )
}

/// Reads an item of `configs` or `secrets`.
fn file(item: &Field, section: &'static str, runtime: Runtime, declarations: &Declarations) -> Option<Mount> {
    let (key, target, permissions) = if item.is_mapping() {
        let mut fields = item.mapping();
        let [uid, gid] =
            ["uid", "gid"].map(|key| fields.take(key).number(0..=u32::MAX - 1).map(|id| id.to_string()));
        let mode = fields.take("mode").parse("an octal mode such as 0440", |text| {
            let mode = u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok()?;
            (mode <= 0o777).then(|| format!("{mode:o}"))
        });
        let permissions =
            Some([uid, gid, mode].map(Option::unwrap_or_default).join(":")).filter(|text| text != "::");
        (fields.require("source").text(), fields.take("target").text(), permissions)
    } else {
        (item.text(), None, None)
    };
    let key = key?;
    let target = match target {
        Some(target) if runtime == Runtime::Command || target.starts_with('/') => target,
        None if runtime == Runtime::Command => format!("{section}/{key}"),
        name if section == "secrets" => format!("/run/secrets/{}", name.as_ref().unwrap_or(&key)),
        name => format!("/{}", name.as_ref().unwrap_or(&key)),
    };
    Some(Mount { permissions, ..Mount::new(Some(declarations.find(section, &key, item)?), target, Mode::Ro) })
}

/// Reads an item of `volumes`.
fn volume(item: &Field, runtime: Runtime, declarations: &Declarations) -> Option<Mount> {
    let (source, target, mode, is_path) = if item.is_mapping() {
        let mut fields = item.mapping();
        let is_path = fields.take("type").choice(&[("volume", false), ("bind", true)]);
        let mode = if fields.take("read_only").is_true() { Mode::Ro } else { Mode::Rw };
        let source = fields.require("source").text();
        let target = fields.require("target").text();
        (source?, target?, mode, is_path)
    } else {
        item.parse(
            "SOURCE:TARGET or SOURCE:TARGET:ro",
            |text| match text.split(':').collect::<Vec<_>>()[..] {
                [source, target] | [source, target, "rw"] => {
                    Some((source.to_owned(), target.to_owned(), Mode::Rw, None))
                }
                [source, target, "ro"] => Some((source.to_owned(), target.to_owned(), Mode::Ro, None)),
                _ => None,
            },
        )?
    };
    if !is_path.unwrap_or(source.starts_with(['/', '.', '~'])) {
        if runtime != Runtime::Docker {
            return item.fail(format!("a named volume {NEEDS_DOCKER}; use an absolute path of the agent"));
        }
        return Some(Mount::new(Some(declarations.find("volumes", &source, item)?), target, mode));
    }
    if source.starts_with('/') {
        let mut mount = Mount::new(None, target, mode);
        mount.volume.host_path = Some(source);
        return Some(mount);
    }
    let path = item.reader.resolve(&source);
    let Some(metadata) = path.metadata().ok().filter(|metadata| metadata.is_file()) else {
        return item.fail(format!("{source:?} is not a file, and only files are copied to the agents; use a named volume, or an absolute path of the agent"));
    };
    if mode == Mode::Rw {
        item.warn(format!("the instances get a read-only copy of {source}; add :ro"));
    }
    let permissions = (metadata.permissions().mode() & 0o100 != 0).then(|| "::555".to_owned());
    Some(Mount { permissions, ..Mount::new(Some(file_source(read_file(item, &path))), target, Mode::Ro) })
}
