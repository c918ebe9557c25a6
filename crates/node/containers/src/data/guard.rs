//! Decides whether a task may start with its volumes, and creates those that are new.
//!
//! A runtime creates whatever is missing, so a database would start empty and report no error. [`prepare`]
//! therefore runs before each start, in four stages:
//!
//! | stage | file | result |
//! |---|---|---|
//! | list | `guard/mounts.rs` | a [`DataMount`] for each source with data of a stack. No I/O |
//! | look | `guard/facts.rs` | the [`Facts`](facts::Facts): the mark and the present content of each source. Only reads |
//! | decide | `guard/rules.rs` | a refusal or a [`Permit`](rules::Permit). No I/O |
//! | act | `guard/actions.rs` | the new volumes, and the updated marks |
//!
//! # Rules
//!
//! Each rule is a function in `guard/rules.rs`, and the first one that refuses decides. Its message names the
//! way out. *Local* includes external volumes.
//!
//! | rule | for | refuses the start if | way out |
//! |---|---|---|---|
//! | `unmounted_shared_path` | all tasks | a `--shared-path` above a mount is missing or empty | mount it |
//! | `missing_read_only_path` | instances | a host path that the stack only reads is missing | create it |
//! | `other_options` | all data | Docker has the volume with another driver or other options | rename it |
//! | `missing_external_volume` | local data | an external volume does not exist | create it, or `assign` |
//! | `lost_folder` | local data | the folder is missing, replaced or emptied since its last use | restore it, or `assign` |
//! | `forgotten_files` | local data | a host path has the files that `volume rm` has left | `assign` |
//! | `other_runtime` | local data | the volume is empty, and the other runtime has its files | return to that runtime |
//! | `undeclared_shared_path` | shared data | the agent has no `--shared-path` for the host path | add the flag |
//! | `missing_shared_data` | shared data | a used host path or a plain named volume is missing | restore it, or `assign` |
//! | `new_image_volume` | slots with data | the image has a VOLUME that the slot has not had | list its path in the file |
//! | `other_writer` | local data | a container of another agent on this machine writes the data | stop that container |
//!
//! The anonymous volumes of an *unbound* slot are an exception, because the slot may leave them behind at any
//! time. Their present content is accepted instead of refused, and they are no data for `new_image_volume`.

mod actions;
mod facts;
mod mounts;
mod rules;

use std::{fs::File, io, sync::Arc};

use mesarch_proto::instructions::data_volume::Scope;

use self::mounts::DataMount;
pub(crate) use self::{mounts::required_path, rules::missing_path};
use super::{
    source::{AgentVolumes, Store},
    watch::DataWatch,
};
use crate::Container;

/// A task that is about to start, with the choices of its runtime.
struct TaskStart<'a> {
    container: &'a Arc<Container>,
    /// The storage of the runtime's named volumes.
    store: Store,
    /// The container paths of the anonymous volumes.
    anonymous: &'a [String],
    /// All VOLUMEs of the image, also those that a mount covers.
    of_image: &'a [String],
}

/// Checks the volumes of a task, creates the missing ones, and marks them. `store` has the named volumes of
/// the task's runtime. `anonymous` are the container paths of its anonymous volumes, and `of_image` all
/// VOLUMEs of its image. Cancel-safe.
///
/// # Errors
/// Returns an error with the way out if a rule refuses the start.
pub(crate) async fn prepare(
    container: &Arc<Container>,
    store: Store,
    anonymous: &[String],
    of_image: &[String],
) -> io::Result<DataWatch> {
    let start = TaskStart { container, store, anonymous, of_image };
    let volumes = AgentVolumes::new(container.run.settings.clone());

    let mounts = mounts::list(&start)?;
    // No deletion may come between the look and the end of the task.
    let mut watch = lock(&volumes, &mounts).await?;
    let facts = facts::look(&volumes, &start, mounts).await?;
    let permit = rules::decide(&facts)?;
    actions::apply(&volumes, &start, &facts, permit, &mut watch).await?;
    Ok(watch)
}

/// Takes the locks that prevent the deletion of local data.
async fn lock(volumes: &AgentVolumes, mounts: &[DataMount]) -> io::Result<DataWatch> {
    let mut watch = DataWatch::new(volumes.marks.clone());
    for mount in mounts.iter().filter(|mount| mount.scope != Scope::Shared) {
        let Some(lock) = volumes.marks.try_lock(&mount.id, File::try_lock_shared).await? else {
            return Err(io::Error::other(format!("{} is being deleted", mount.id)));
        };
        watch.hold(lock);
    }
    Ok(watch)
}

#[cfg(test)]
mod tests;
