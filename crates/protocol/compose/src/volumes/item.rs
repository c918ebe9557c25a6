//! The syntax of an item of a service's `volumes`.

use std::path::PathBuf;

use mesarch_proto::instructions::MountOption;

use super::NO_LABELS;
use crate::field::Field;
use crate::table::{HARMLESS, Row};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Volume,
    Bind,
    Tmpfs,
}

/// An item in the short or the long syntax.
#[derive(Default)]
pub(super) struct Item {
    kind: Option<Kind>,
    pub(super) source: Option<String>,
    /// The start of a relative source.
    pub(super) folder: PathBuf,
    pub(super) target: String,
    pub(super) is_read_only: bool,
    pub(super) options: Vec<MountOption>,
    pub(super) tmpfs_options: Vec<String>,
    /// True with `create_host_path: false`.
    pub(super) must_exist: bool,
}

const KINDS: &[(&str, Kind)] = &[("volume", Kind::Volume), ("bind", Kind::Bind), ("tmpfs", Kind::Tmpfs)];

const SELINUX: &[(&str, MountOption)] =
    &[("z", MountOption::SelinuxShared), ("Z", MountOption::SelinuxPrivate)];

const ITEM: &[Row<Item>] = &[
    Row::read("type", |field, item| item.kind = field.choice(KINDS)),
    Row::text("source", |field, item| {
        item.source = field.text();
        item.folder = field.resolve("");
    }),
    Row::read("target", |field, item| item.target = field.text().unwrap_or_default()),
    Row::read("read_only", |field, item| item.is_read_only = field.is_true()),
    Row::section("bind", BIND),
    Row::section("tmpfs", TMPFS),
    Row::section("volume", VOLUME),
    Row::ignored("consistency", HARMLESS),
    Row::refused("image", "images cannot be mounted; copy the files into the image of the service"),
];

const BIND: &[Row<Item>] = &[
    Row::read("create_host_path", |field, item| item.must_exist = !field.is_true()),
    Row::read("propagation", |field, item| {
        item.options.extend(field.parse("a mode such as rslave", MountOption::from_name))
    }),
    Row::read("selinux", |field, item| item.options.extend(field.choice(SELINUX))),
    Row::refused("recursive", "a mount always includes the mounts below it; remove this field"),
];

const TMPFS: &[Row<Item>] = &[
    Row::read("mode", |field, item| {
        item.tmpfs_options.extend(octal_mode(field, 0o7777).map(|mode| format!("mode={mode:o}")));
    }),
    Row::read("size", |field, item| {
        item.tmpfs_options.extend(field.bytes().map(|size| format!("size={size}")))
    }),
];

const VOLUME: &[Row<Item>] = &[
    Row::read("nocopy", |field, item| item.options.extend(field.is_true().then_some(MountOption::Nocopy))),
    Row::ignored("labels", NO_LABELS),
    Row::refused("subpath", "only a whole volume can be mounted; declare a volume for this part"),
];

pub(super) fn octal_mode(field: &Field, max: u32) -> Option<u32> {
    field.parse("an octal mode such as 0440", |text| {
        let mode = u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok()?;
        (mode <= max).then_some(mode)
    })
}

impl Item {
    pub(super) fn read(field: &Field) -> Option<Self> {
        let mut item = if field.is_mapping() { Self::long(field)? } else { Self::short(field)? };
        item.target.truncate(item.target.trim_end_matches('/').len());
        Some(item)
    }

    fn long(field: &Field) -> Option<Self> {
        let item = field.read(ITEM);

        let needs_source = item.kind() == Kind::Bind || (item.kind() == Kind::Volume && item.is_read_only);
        if item.target.is_empty() {
            return field.get("target").fail("this field is required");
        }
        if needs_source && item.source.is_none() {
            return field.get("source").fail("this field is required");
        }

        if item.kind() == Kind::Tmpfs {
            field.get("source").refuse("a tmpfs has no source");
        } else {
            field.get("tmpfs").refuse("needs `type: tmpfs`");
        }

        Some(item)
    }

    fn short(field: &Field) -> Option<Self> {
        let parts = field.parse("TARGET, SOURCE:TARGET or SOURCE:TARGET:OPTIONS", |text| {
            let parts: Vec<_> = text.split(':').map(str::to_owned).collect();
            (parts.len() <= 3 && !parts.iter().take(2).any(String::is_empty)).then_some(parts)
        })?;

        let mut item = Self {
            source: parts.first().filter(|_| parts.len() > 1).cloned(),
            folder: field.resolve(""),
            target: parts.get(1).or(parts.first())?.clone(),
            ..Self::default()
        };

        for option in parts.iter().skip(2).flat_map(|options| options.split(',')) {
            match (option, MountOption::from_name(option)) {
                (_, Some(known)) => item.options.push(known),
                ("ro" | "rw", _) => item.is_read_only = option == "ro",
                ("", _) => {}
                ("cached" | "consistent" | "delegated", _) => {
                    field
                        .remark(&format!("the option {option} is ignored, because it matters only on macOS"));
                }
                _ => field.remark(&format!("the unknown option {option:.32} is ignored, as in Compose")),
            }
        }

        Some(item)
    }

    pub(super) fn kind(&self) -> Kind {
        let is_path = self.source.as_ref().is_some_and(|source| source.starts_with(['/', '.', '~']));
        self.kind.unwrap_or(if is_path { Kind::Bind } else { Kind::Volume })
    }

    /// The source, if it is a path of the deployer and not of an agent.
    pub(super) fn relative_source(&self) -> Option<&str> {
        self.source.as_deref().filter(|source| self.kind() == Kind::Bind && !source.starts_with('/'))
    }
}
