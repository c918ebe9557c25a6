//! The labels with the prefix `mesarch.` that clients may set. They only change how work is shown to people.

const RESERVED_PREFIX: &str = "mesarch.";
/// Key of the label with which `mesarch run` marks its frameworks and jobs.
pub const RUN_LABEL: &str = "mesarch.run";
/// Key of the task label with the command of `mesarch run -i`. The task's own command only waits for that
/// one.
pub const COMMAND_LABEL: &str = "mesarch.command";
const CLIENT_LABELS: [&str; 2] = [RUN_LABEL, COMMAND_LABEL];

/// Checks the keys of the labels that a client has sent.
///
/// # Errors
/// Names the first key that is reserved.
pub fn check_label_keys<'a>(mut keys: impl Iterator<Item = &'a str>) -> Result<(), String> {
    match keys.find(|key| key.starts_with(RESERVED_PREFIX) && !CLIENT_LABELS.contains(key)) {
        Some(key) => Err(format!(
            "the label '{:.64}' has the reserved prefix '{RESERVED_PREFIX}'; rename or remove it",
            key.escape_default().to_string()
        )),
        None => Ok(()),
    }
}
