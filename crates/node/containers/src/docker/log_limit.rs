//! Limits the daemon's own log of a container. The sandbox has the output, so that log only bridges a restart
//! of the daemon.

use bollard::models::HostConfigLogConfig;

/// Docker's default driver, and the only one that writes local files without a limit.
const JSON_FILE: &str = "json-file";
/// Size of a file of the log, and the number of these files.
const FILE_SIZE_MAX: &str = "10m";
const FILES_MAX: &str = "3";

/// Adds a limit to the settings that a container has from its task and from the daemon. Returns `None` if
/// they need no change.
pub(super) fn add(mut log: HostConfigLogConfig) -> Option<HostConfigLogConfig> {
    let options = log.config.get_or_insert_default();
    if log.typ.as_deref() != Some(JSON_FILE) || options.contains_key("max-size") {
        return None;
    }

    options.insert("max-size".to_owned(), FILE_SIZE_MAX.to_owned());
    options.entry("max-file".to_owned()).or_insert_with(|| FILES_MAX.to_owned());
    Some(log)
}
