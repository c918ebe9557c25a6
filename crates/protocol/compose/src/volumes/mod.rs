//! The mounts of a service: `volumes`, `configs` and `secrets`.

mod declarations;
mod item;
mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use mesarch_proto::instructions::{FileOptions, MountOption, MountOptions};
use mesarch_proto::mesos::v1::volume::source::{DockerVolume, Type};
use mesarch_proto::mesos::v1::volume::{Mode, Source};
use mesarch_proto::mesos::v1::{Parameter, Secret, Volume, secret};
use mesarch_types::archive::{SEED_PATH_PREFIX, UNPACKED_BYTES_MAX};
use mesarch_types::file_targets::{self, FILES_BYTES_MAX};

pub(crate) use self::declarations::Declarations;
use self::item::{Item, Kind, octal_mode};
use self::local::{BRING_DATA, FileCopy, LocalSource};
use crate::container::Runtime;
use crate::field::{Field, Mapping};
use crate::table::Row;

const NO_LABELS: &str = "volumes get no labels; a backup tool must select them by name";

/// Maximum number of items of `volumes`, of `configs` and of `secrets`.
const MOUNTS_MAX: usize = 256;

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

/// The volumes and files of a service.
#[derive(Default)]
pub(crate) struct Mounts {
    /// The mounts that have a source, sorted by path.
    pub(crate) volumes: Vec<Volume>,
    pub(crate) file_options: BTreeMap<String, FileOptions>,
    pub(crate) mount_options: BTreeMap<String, MountOptions>,
    pub(crate) anonymous_volumes: Vec<String>,
    /// The names of the volumes that must exist already.
    pub(crate) external_volumes: Vec<String>,
    /// The parameters of Docker for mounts of the type `tmpfs`.
    pub(crate) parameters: Vec<Parameter>,
}

/// The thing at one path of a container.
enum Mount {
    File { copy: FileCopy, options: FileOptions },
    Named { volume: DockerVolume, is_external: bool, seed: Option<FileCopy>, access: Access },
    HostPath { path: String, access: Access },
    Anonymous,
    Tmpfs { options: Vec<String> },
}

struct Access {
    is_read_only: bool,
    options: Vec<MountOption>,
}

pub(crate) fn read(fields: &mut Mapping, runtime: Runtime, declarations: &Declarations) -> Mounts {
    let mut mounts = BTreeMap::new();
    for section in ["volumes", "configs", "secrets"] {
        let field = fields.take(section);
        let items = field.items();
        field.check_count(items.len(), MOUNTS_MAX);

        for item in items.iter().take(MOUNTS_MAX) {
            let found = if section == "volumes" {
                volume(item, runtime, declarations)
            } else {
                file(item, section, runtime, declarations)
            };
            let Some((target, mount)) = found else { continue };

            let is_file = matches!(mount, Mount::File { .. });
            if let Some(reason) = file_targets::refusal(&target, runtime != Runtime::Command, is_file) {
                item.error(format!("the target {target:?} {reason}"));
            }
            if mounts.insert(target.clone(), mount).is_some() {
                item.error(format!("the target {target:?} is used twice"));
            }
        }
    }

    check_files(&fields.field, &mounts);
    let mut result = Mounts::default();
    for (target, mount) in mounts {
        result.add(target, mount);
    }

    result.volumes.sort_by(|one, other| one.container_path.cmp(&other.container_path));
    let external_volumes: BTreeSet<_> = result.external_volumes.into_iter().collect();
    result.external_volumes = external_volumes.into_iter().collect();
    result
}

fn check_files(service: &Field, mounts: &BTreeMap<String, Mount>) {
    let targets = mounts.iter().filter(|(_, mount)| matches!(mount, Mount::File { .. }));
    if let Some(conflict) = file_targets::conflict(targets.map(|(target, _)| target.as_str())) {
        service.error(format!(
            "{conflict} or a copied folder; move it into that folder, or choose another target"
        ));
    }

    let copies: Vec<_> = mounts
        .values()
        .filter_map(|mount| match mount {
            Mount::File { copy, .. } => Some(copy),
            Mount::Named { seed, .. } => seed.as_ref(),
            _ => None,
        })
        .collect();
    let bytes: usize = copies.iter().map(|copy| copy.bytes()).sum();
    let unpacked_bytes: usize = copies.iter().filter_map(|copy| copy.unpacked_bytes).sum();

    for (form, bytes, max) in
        [("compressed", bytes, FILES_BYTES_MAX), ("unpacked", unpacked_bytes, UNPACKED_BYTES_MAX)]
    {
        if bytes > max {
            service.error(format!(
                "the {form} files of the service have {bytes} bytes; the limit is {max}; {BRING_DATA}"
            ));
        }
    }
}

impl Mounts {
    fn add(&mut self, target: String, mount: Mount) {
        match mount {
            Mount::File { copy, mut options } => {
                if copy.is_program && options == FileOptions::default() {
                    options.mode = Some(0o555);
                }
                self.add_file(target, copy, options);
            }
            Mount::Named { volume, is_external, seed, access } => {
                let seed_path = format!("{SEED_PATH_PREFIX}{}", volume.name);
                if let Some(seed) =
                    seed.filter(|_| self.volumes.iter().all(|other| other.container_path != seed_path))
                {
                    let options = FileOptions { seed_of: Some(target.clone()), ..FileOptions::default() };
                    self.add_file(seed_path, seed, options);
                }

                self.external_volumes.extend(is_external.then(|| volume.name.clone()));
                let source = Source {
                    r#type: Some(Type::DockerVolume.into()),
                    docker_volume: Some(volume),
                    ..Source::default()
                };
                self.add_volume(
                    Volume { container_path: target, source: Some(source), ..Volume::default() },
                    &access,
                );
            }
            Mount::HostPath { path, access } => {
                self.add_volume(
                    Volume { container_path: target, host_path: Some(path), ..Volume::default() },
                    &access,
                );
            }
            Mount::Anonymous => self.anonymous_volumes.push(target),
            Mount::Tmpfs { options } => {
                let value =
                    if options.is_empty() { target } else { format!("{target}:{}", options.join(",")) };
                self.parameters.push(Parameter { key: "tmpfs".to_owned(), value });
            }
        }
    }

    fn add_file(&mut self, container_path: String, copy: FileCopy, mut options: FileOptions) {
        options.is_archive = copy.unpacked_bytes.is_some();
        if options != FileOptions::default() {
            self.file_options.insert(container_path.clone(), options);
        }

        let source =
            Source { r#type: Some(Type::Secret.into()), secret: Some(copy.secret), ..Source::default() };
        self.volumes.push(Volume {
            mode: Mode::Ro.into(),
            container_path,
            source: Some(source),
            ..Volume::default()
        });
    }

    fn add_volume(&mut self, mut volume: Volume, access: &Access) {
        volume.set_mode(if access.is_read_only { Mode::Ro } else { Mode::Rw });
        if !access.options.is_empty() {
            let options = access.options.iter().copied().map(i32::from).collect();
            self.mount_options.insert(volume.container_path.clone(), MountOptions { options });
        }
        self.volumes.push(volume);
    }
}

/// An item of `configs` or `secrets`.
#[derive(Default)]
struct FileItem {
    source: Option<String>,
    target: Option<String>,
    options: FileOptions,
}

const FILE_ITEM: &[Row<FileItem>] = &[
    Row::read("source", |field, item| item.source = field.text()),
    Row::text("target", |field, item| item.target = field.text()),
    Row::text("uid", |field, item| item.options.uid = id(field)),
    Row::text("gid", |field, item| item.options.gid = id(field)),
    Row::read("mode", |field, item| item.options.mode = octal_mode(field, 0o777)),
];

fn id(field: &Field) -> Option<u32> {
    field.number(0..=u32::MAX - 1)
}

/// Reads an item of `configs` or `secrets`, and returns it with its target.
fn file(
    field: &Field,
    section: &'static str,
    runtime: Runtime,
    declarations: &Declarations,
) -> Option<(String, Mount)> {
    let item = if field.is_mapping() {
        field.read(FILE_ITEM)
    } else {
        FileItem { source: field.text(), ..FileItem::default() }
    };
    if field.is_mapping() && !field.get("source").is_set() {
        field.get("source").error("this field is required");
    }

    let key = item.source?;
    let target = match item.target {
        Some(target) if runtime == Runtime::Command || target.starts_with('/') => target,
        None if runtime == Runtime::Command => format!("{section}/{key}"),
        name if section == "secrets" => format!("/run/secrets/{}", name.as_ref().unwrap_or(&key)),
        name => format!("/{}", name.as_ref().unwrap_or(&key)),
    };

    Some((target, Mount::File { copy: declarations.file(section, &key, field)?, options: item.options }))
}

/// Reads an item of `volumes`, and returns it with its target.
fn volume(field: &Field, runtime: Runtime, declarations: &Declarations) -> Option<(String, Mount)> {
    let item = Item::read(field)?;
    let access = |options| Access { is_read_only: item.is_read_only, options };
    let mount = match (item.kind(), &item.source) {
        (Kind::Tmpfs, _) if runtime != Runtime::Docker => {
            return field.fail("a tmpfs needs `image`");
        }
        (Kind::Tmpfs, _) => {
            let mut options = item.tmpfs_options.clone();
            options.extend(item.is_read_only.then(|| "ro".to_owned()));
            Mount::Tmpfs { options }
        }
        (_, None) if item.options.contains(&MountOption::Nocopy) => {
            return field.fail("nocopy needs a named volume");
        }
        (_, None) => Mount::Anonymous,
        (Kind::Volume, Some(key)) => {
            let (volume, is_external) = declarations.volume(key, field)?;
            let options = if item.options.contains(&MountOption::Nocopy) {
                vec![MountOption::Nocopy]
            } else {
                Vec::new()
            };
            Mount::Named { volume, is_external, seed: None, access: access(options) }
        }
        (Kind::Bind, Some(path)) if item.relative_source().is_none() => {
            Mount::HostPath { path: path.clone(), access: access(host_options(field, &item, path, runtime)?) }
        }
        (Kind::Bind, Some(_)) => match declarations.local.resolve(field, &item, &declarations.stack)? {
            LocalSource::Copy(copy) => Mount::File { copy, options: FileOptions::default() },
            LocalSource::Volume { name, seed } => {
                let volume = DockerVolume { name, driver: None, driver_options: None };
                // A folder hides what the image has at its target.
                Mount::Named {
                    volume,
                    is_external: false,
                    seed: Some(seed),
                    access: access(vec![MountOption::Nocopy]),
                }
            }
        },
    };

    if runtime == Runtime::Command && matches!(mount, Mount::Anonymous | Mount::Named { .. }) {
        return field.fail(
            "a volume needs `image`; use an absolute path of the agent, or add :ro to a relative folder",
        );
    }

    let used: &[MountOption] = match &mount {
        Mount::Named { access, .. } | Mount::HostPath { access, .. } => &access.options,
        _ => &[],
    };
    for option in item.options.iter().filter(|option| !used.contains(option)) {
        let option = option.name();
        field.remark(&format!(
            "the option {option} is ignored, because nocopy needs a named volume, and the others an absolute path"
        ));
    }

    Some((item.target, mount))
}

/// Checks the mount of a path of the agent, and returns its options.
fn host_options(field: &Field, item: &Item, path: &str, runtime: Runtime) -> Option<Vec<MountOption>> {
    if item.must_exist {
        return field.fail("agents create a missing path only if it is written; remove `create_host_path`");
    }

    let options: Vec<_> =
        item.options.iter().copied().filter(|option| *option != MountOption::Nocopy).collect();
    if let Some(option) = options.first().filter(|_| runtime != Runtime::Docker) {
        return field.fail(format!("the option {} needs `image`", option.name()));
    }

    if path.ends_with("/docker.sock") {
        field.remark(
            "Docker's socket shows only the containers of one agent, and Mesarch undoes changes to them; a proxy finds all services at \
             /v1/discovery/traefik, and `stack deploy --pull` updates images",
        );
    }

    // Such a path usually comes from `$PWD`.
    let source = if field.is_mapping() { field.get("source") } else { field.clone() };
    let in_project = Path::new(path).strip_prefix(&field.reader.project).ok();
    if let Some(relative) = in_project.filter(|_| source.expanded().is_some_and(|source| source.has_variable))
    {
        field.warn(format!(
            "{path} is a path of the agent; to copy it from here, write ./{}",
            relative.display()
        ));
    }

    Some(options)
}
