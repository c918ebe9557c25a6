//! The volumes, configs and secrets at the top level.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mesarch_proto::mesos::v1::volume::source::DockerVolume;
use mesarch_proto::mesos::v1::{Parameter, Parameters, Secret};
use mesarch_types::TEXT_ID_BYTES_MAX;
use mesarch_types::data::is_volume_name;
use prost::Message;

use super::local::{FileCopy, LocalPaths};
use super::{NO_LABELS, inline_secret, stored_secret};
use crate::field::{Field, Mapping};
use crate::table::{HARMLESS, Row};

/// The context of all mounts of a stack.
pub(crate) struct Declarations {
    pub(super) stack: String,
    pub(super) local: LocalPaths,
    /// Each volume by its key, with true if it is external.
    volumes: BTreeMap<String, (DockerVolume, bool)>,
    /// The configs and secrets by section and key; `None` for an invalid one.
    files: BTreeMap<(&'static str, String), Option<Content>>,
}

/// The source of a config or a secret. As in Compose, a missing one matters only if a service uses it.
enum Content {
    Path(PathBuf),
    Variable(String, Option<String>),
    Secret(Secret),
}

/// The fields of a declaration.
#[derive(Default)]
struct Draft {
    name: Option<String>,
    is_external: bool,
    driver: Option<String>,
    options: BTreeMap<String, String>,
    contents: Vec<Content>,
}

const VOLUME: &[Row<Draft>] = &[
    Row::text("name", |field, draft| draft.name = field.text()),
    Row::read("external", external),
    Row::text("driver", |field, draft| draft.driver = field.text().filter(|driver| driver != "local")),
    Row::read("driver_opts", |field, draft| {
        if draft.is_external {
            field.error("an external volume keeps the options with which it was created; remove this field");
        }
        draft.options = field.labels();
    }),
    Row::ignored("labels", NO_LABELS),
];

const NO_DRIVERS: &str =
    "there are no drivers; store the value with `mesarch secret set`, and write `external: true`";

const FILE: &[Row<Draft>] = &[
    Row::text("name", |field, draft| draft.name = field.text()),
    Row::read("external", external),
    Row::read("content", |field, draft| {
        draft.contents.push(Content::Secret(inline_secret(field.expanded().unwrap_or_default().text.into())));
    }),
    Row::read("environment", |field, draft| {
        let name = field.text().unwrap_or_default();
        let value = field.variable(&name).map_err(|error| field.error(error)).ok().flatten();
        let value = value.filter(|value| field.reader.charge(value.len()).is_ok()).cloned();
        draft.contents.push(Content::Variable(name, value));
    }),
    Row::read("file", |field, draft| {
        draft.contents.push(Content::Path(field.resolve(&field.text().unwrap_or_default())));
    }),
    Row::ignored("labels", HARMLESS),
    Row::refused("driver", NO_DRIVERS),
    Row::refused("driver_opts", NO_DRIVERS),
    Row::refused("template_driver", "files are not rendered; use `content` with variables"),
];

/// Reads `true`, or the older form `{ name: NAME }`.
fn external(field: &Field, draft: &mut Draft) {
    draft.is_external = field.is_mapping() || field.is_true();
    if field.is_mapping() {
        draft.name = field.mapping().take("name").text().or(draft.name.take());
    }
}

impl Declarations {
    pub(crate) fn read(top: &mut Mapping, stack: &str) -> Self {
        let mut volumes = BTreeMap::new();
        for (key, entry) in top.take("volumes").entries() {
            volumes.insert(key.to_owned(), declare_volume(&entry, stack, key));
        }

        let mut files = BTreeMap::new();
        for section in ["configs", "secrets"] {
            for (key, entry) in top.take(section).entries() {
                files.insert((section, key.to_owned()), declare_file(&entry, key));
            }
        }

        Self { stack: stack.to_owned(), local: LocalPaths::of(&top.take("services")), volumes, files }
    }

    /// Returns a volume, and true if it is external.
    pub(super) fn volume(&self, key: &str, user: &Field) -> Option<(DockerVolume, bool)> {
        let Some((volume, is_external)) = self.volumes.get(key) else {
            return user.fail(format!("{key:?} is not declared in `volumes` at the top level"));
        };

        user.reader.charge(volume.encoded_len()).ok()?;
        Some((volume.clone(), *is_external))
    }

    /// Returns a config or a secret.
    pub(super) fn file(&self, section: &'static str, key: &str, user: &Field) -> Option<FileCopy> {
        let Some(content) = self.files.get(&(section, key.to_owned())) else {
            return user.fail(format!("{key:?} is not declared in `{section}` at the top level"));
        };

        let secret = match content.as_ref()? {
            Content::Path(path) => {
                return self.local.copy(user.reader, path).map_err(|error| user.error(error)).ok();
            }
            Content::Variable(name, None) => {
                return user.fail(format!("{key:?} needs the variable {name}; set it"));
            }
            Content::Variable(_, Some(value)) => inline_secret(value.clone().into()),
            Content::Secret(secret) => secret.clone(),
        };

        user.reader.charge(secret.encoded_len()).ok()?;
        Some(FileCopy { secret, ..FileCopy::default() })
    }
}

fn declare_volume(entry: &Field, stack: &str, key: &str) -> (DockerVolume, bool) {
    let draft = entry.read(VOLUME);
    let default = if draft.is_external { key.to_owned() } else { format!("{stack}_{key}") };
    let name = draft.name.unwrap_or(default);
    if !is_volume_name(&name) {
        entry.error(format!(
            "the name of a volume has at most {TEXT_ID_BYTES_MAX} letters, digits, `-`, `_` and `.`"
        ));
    }

    let parameter: Vec<_> = draft.options.into_iter().map(|(key, value)| Parameter { key, value }).collect();
    let driver_options = (!parameter.is_empty()).then_some(Parameters { parameter });
    (DockerVolume { name, driver: draft.driver, driver_options }, draft.is_external)
}

fn declare_file(entry: &Field, key: &str) -> Option<Content> {
    let mut draft = entry.read(FILE);
    if draft.is_external {
        draft.contents.push(Content::Secret(stored_secret(draft.name.unwrap_or_else(|| key.to_owned()))));
    } else {
        entry.get("name").ignore("only a stored secret has a name in the cluster");
    }

    if draft.contents.len() != 1 {
        return entry
            .fail("needs exactly one source: `file` or `content`, `environment`, or `external: true`");
    }
    draft.contents.pop()
}
