//! The rules before a start, as pure functions. [The parent module](super) has their table.

use std::{collections::HashMap, io};

use mesarch_proto::instructions::data_volume::Scope;
use mesarch_types::data::{MountRefusal, VolumeId};

use super::facts::{Facts, SourceFacts, UnmountedPath};
use crate::data::{
    MountError, anonymous, directory,
    mark::{Loss, Mark},
    needs_docker,
    source::{Source, Store},
};

/// Maximum length of an id or a path in a refusal, in bytes. The masters shorten longer messages, whose end
/// names the way out.
const SHOWN_BYTES_MAX: usize = 80;

/// A rule for one source. Returns the message of its refusal.
type SourceRule = fn(&Facts, &SourceFacts) -> Option<String>;

const LOCAL_RULES: &[SourceRule] =
    &[other_options, missing_external_volume, lost_folder, forgotten_files, other_runtime];
const SHARED_RULES: &[SourceRule] = &[other_options, undeclared_shared_path, missing_shared_data];

/// The decision that a task may start.
pub(super) struct Permit {
    /// An unbound slot whose anonymous volumes no longer fit its mark. Their content becomes the data.
    pub(super) accepted_slot: Option<VolumeId>,
}

/// Applies all rules, and returns the first refusal.
pub(super) fn decide(facts: &Facts) -> Result<Permit, MountError> {
    unmounted_shared_path(facts)?;
    missing_read_only_path(facts)?;

    let mut accepted_slot = None;
    for source in &facts.sources {
        let Err(error) = check_source(facts, source) else { continue };
        if !source.mount.is_unbound {
            return Err(error);
        }
        accepted_slot = Some(source.mount.id.clone());
    }

    new_image_volume(facts)?;
    other_writer(facts)?;
    Ok(Permit { accepted_slot })
}

fn check_source(facts: &Facts, source: &SourceFacts) -> Result<(), MountError> {
    let is_shared = source.mount.scope == Scope::Shared;
    let rules = if is_shared { SHARED_RULES } else { LOCAL_RULES };
    let Some(message) = rules.iter().find_map(|rule| rule(facts, source)) else { return Ok(()) };

    // Every agent makes the same checks of shared data, so the next one may try.
    let refusal = if is_shared {
        MountRefusal::NotOnAgent
    } else if source.loss().is_some() {
        MountRefusal::LostFolder
    } else {
        MountRefusal::Mismatch
    };
    Err(MountError { refusal, message })
}

/// This holds for all tasks, because a directory that Docker creates below the mount point would make the
/// file system look mounted.
fn unmounted_shared_path(facts: &Facts) -> Result<(), MountError> {
    let Some(UnmountedPath { path, shared_root }) = &facts.unmounted_path else { return Ok(()) };
    let message = format!(
        "the shared path {} of {} is not mounted: it is missing or empty; mount it on this agent",
        shown(&shared_root.to_string_lossy()),
        shown(path)
    );
    Err(MountError { refusal: MountRefusal::NotOnAgent, message })
}

fn missing_read_only_path(facts: &Facts) -> Result<(), MountError> {
    match &facts.missing_path {
        Some(path) => Err(missing_path_error(path)),
        None => Ok(()),
    }
}

/// The error for a [`required_path`](super::required_path) that does not exist.
pub(crate) fn missing_path(path: &str) -> io::Error {
    missing_path_error(path).into()
}

fn missing_path_error(path: &str) -> MountError {
    let message = format!(
        "the read-only host path {} does not exist on this agent; create it, correct the mount, or add a \
         constraint for the agents that have it",
        shown(path)
    );
    MountError { refusal: MountRefusal::NotOnAgent, message }
}

/// Docker would ignore the declared driver and options of a volume that exists.
fn other_options(_: &Facts, SourceFacts { mount, content, .. }: &SourceFacts) -> Option<String> {
    let actual = content.options.as_ref()?;
    // An external or shared volume with only a name is used as it is.
    if mount.scope != Scope::Local && !needs_docker(&mount.declared) {
        return None;
    }

    let options = mount.declared.driver_options.iter().flat_map(|options| &options.parameter);
    let declared: HashMap<_, _> = options.map(|option| (option.key.clone(), option.value.clone())).collect();
    if declared == *actual && matches!(mount.declared.driver(), "" | "local") {
        return None;
    }

    Some(format!(
        "the volume {} exists with another `driver` or other `driver_opts`, which Docker cannot change; give \
         the volume a new name, or declare it `external`",
        shown(mount.id.as_str())
    ))
}

fn missing_external_volume(
    facts: &Facts,
    SourceFacts { mount, content, .. }: &SourceFacts,
) -> Option<String> {
    if mount.scope != Scope::External || content.exists {
        return None;
    }

    Some(format!(
        "the external volume {} does not exist on this agent; create it, or name another agent with `{}`",
        shown(mount.id.as_str()),
        assign_command(facts, &mount.id)
    ))
}

fn lost_folder(facts: &Facts, source: &SourceFacts) -> Option<String> {
    let loss = source.loss()?;

    let id = shown(source.mount.id.as_str());
    let assign = assign_command(facts, &source.mount.id);
    Some(match loss {
        Loss::Missing => format!(
            "the data of {id} is missing or empty; mount its disk, or accept an empty one with \
             `{assign} --empty`, or name another agent there"
        ),
        Loss::Replaced => format!(
            "{id} is not the folder that its last instance used; mount its disk, or if you have restored \
             these files, accept them with `{assign}` and this host"
        ),
        Loss::Emptied => format!(
            "{id} had files at its last use, and is empty now; put them back, or start without them by \
             `{assign} --empty`"
        ),
    })
}

/// A survey finds the files of a forgotten host path again, and cannot tell an old copy from the last one.
fn forgotten_files(facts: &Facts, SourceFacts { mount, mark, content }: &SourceFacts) -> Option<String> {
    if !mark.is_forgotten || !content.has_files {
        return None;
    }

    Some(format!(
        "{} has the files that `mesarch stack volume rm` has left, which may be an old copy; use them with \
         `{}` and this host, or name another agent there, or mount another path",
        shown(mount.id.as_str()),
        assign_command(facts, &mount.id)
    ))
}

/// Each runtime has its own storage for named volumes.
fn other_runtime(facts: &Facts, SourceFacts { mount, mark, content }: &SourceFacts) -> Option<String> {
    let Source::Named(store, name) = &mount.source else { return None };
    let other_store = match store {
        Store::Docker => Store::WorkDir,
        Store::WorkDir => Store::Docker,
    };
    let other = mark.find(&Source::Named(other_store, name.clone()))?;
    if content.has_files || !other.may_have_files() {
        return None;
    }

    let location = match other_store {
        Store::Docker => "Docker".to_owned(),
        Store::WorkDir => shown(&directory::of_volume(&facts.settings, name).to_string_lossy()),
    };
    Some(format!(
        "the data of {} is in {location}, which this runtime does not use; return to the earlier runtime, or \
         delete the data with `mesarch stack volume rm`",
        shown(mount.id.as_str())
    ))
}

fn undeclared_shared_path(_: &Facts, SourceFacts { mount, content, .. }: &SourceFacts) -> Option<String> {
    if !matches!(mount.source, Source::HostPath(_)) || content.is_shared {
        return None;
    }

    Some(format!(
        "{} is shared data, but this agent has no --shared-path for it; start the agent with one",
        shown(mount.id.as_str())
    ))
}

/// An agent creates a shared host path only at its first use, and a named volume only from a driver or
/// options.
fn missing_shared_data(facts: &Facts, SourceFacts { mount, content, .. }: &SourceFacts) -> Option<String> {
    if content.exists {
        return None;
    }

    let id = shown(mount.id.as_str());
    match mount.source {
        Source::HostPath(_) if mount.was_used => Some(format!(
            "the shared data {id} is missing; mount or restore it, or accept an empty one with `{} --empty`",
            assign_command(facts, &mount.id)
        )),
        Source::Named(..) if !needs_docker(&mount.declared) => {
            Some(format!("the shared volume {id} does not exist on this agent; create it there"))
        }
        Source::HostPath(_) | Source::Named(..) => None,
    }
}

/// The program of a new image may keep its data in a new VOLUME, and would then start empty. The position of
/// that VOLUME proves nothing, so the file must decide.
fn new_image_volume(facts: &Facts) -> Result<(), MountError> {
    let Some(slot) = &facts.slot else { return Ok(()) };
    let Some(data) = facts.sources.iter().find(|source| is_existing_data(source, slot)) else {
        return Ok(());
    };

    let mut new_paths = facts.unlisted_paths.clone();
    new_paths.retain(|path| !facts.sources.iter().any(|source| has_had_path(&source.mark, slot, path)));
    let Some(first) = new_paths.first() else { return Ok(()) };

    let message = format!(
        "the image has a new VOLUME at {}, which would start empty; if the program expects the data {} there, \
         mount that data there; otherwise add the line `- {}` to the service's `volumes`",
        shown(&new_paths.join(", ")),
        shown(data.mount.id.as_str()),
        shown(first)
    );
    Err(MountError { refusal: MountRefusal::Mismatch, message })
}

/// Returns true if a source has files, and the slot has started with its volume before.
fn is_existing_data(source: &SourceFacts, slot: &VolumeId) -> bool {
    source.content.has_files && !source.mount.is_unbound && source.mark.paths_of(slot).is_some()
}

/// Returns true if a mark shows that the slot has had a VOLUME or an anonymous volume at a path.
fn has_had_path(mark: &Mark, slot: &VolumeId, path: &str) -> bool {
    mark.paths_of(slot).is_some_and(|paths| paths.contains(path)) || anonymous::has_volume(mark, path)
}

/// An agent that has lost its work directory leaves its containers running.
fn other_writer(facts: &Facts) -> Result<(), MountError> {
    let mounts = facts.sources.iter().map(|source| &source.mount);
    for mount in mounts.filter(|mount| mount.scope != Scope::Shared) {
        let name = match &mount.source {
            Source::Named(_, name) => name.into(),
            Source::HostPath(path) => path.to_string_lossy(),
        };
        let Some(writer) = facts.other_writers.get(&*name) else { continue };

        let message = format!(
            "a container of another agent on this machine still writes to {}; end it with `docker stop {writer}`",
            shown(mount.id.as_str())
        );
        return Err(MountError { refusal: MountRefusal::Mismatch, message });
    }
    Ok(())
}

fn assign_command(facts: &Facts, id: &VolumeId) -> String {
    let argument = if id.as_str().len() <= SHOWN_BYTES_MAX { id.as_str() } else { "VOLUME" };
    format!("mesarch stack volume assign {} {argument} HOST", facts.stack)
}

/// Shortens a text to [`SHOWN_BYTES_MAX`].
fn shown(text: &str) -> String {
    if text.len() <= SHOWN_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(SHOWN_BYTES_MAX)])
}
