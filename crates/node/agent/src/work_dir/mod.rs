//! Files in the work directory: checkpoint, sandboxes and persistent volumes.

pub(crate) mod checkpoint;
pub(crate) mod disk_space;
pub(crate) mod disk_thread;
pub(crate) mod origin;
pub(crate) mod run_record;
pub(crate) mod sandbox;
pub(crate) mod stored_routes;
pub(crate) mod volume_access;
pub(crate) mod volumes;
