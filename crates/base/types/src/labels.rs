//! The labels with the prefix `mesarch.` that clients may set. None of them grants anything.

const RESERVED_PREFIX: &str = "mesarch.";
/// Key of the label with which `mesarch run` marks its frameworks and jobs.
pub const RUN_LABEL: &str = "mesarch.run";
/// Key of the task label with the command of `mesarch run -i`. The task's own command only waits for that
/// one.
pub const COMMAND_LABEL: &str = "mesarch.command";
/// Key of the task label with the absolute path of the directory in which the program starts. Docker has the
/// parameter `workdir` instead.
pub const WORKDIR_LABEL: &str = "mesarch.workdir";
/// Key of the task label with the [pattern](expand_output) of the file to which a plain command appends its
/// output.
pub const OUTPUT_LABEL: &str = "mesarch.output";
const CLIENT_LABELS: [&str; 4] = [RUN_LABEL, COMMAND_LABEL, WORKDIR_LABEL, OUTPUT_LABEL];

/// Returns the name of a task's output file. As in Slurm, `%j` is the job, `%a` the index of the task, and
/// `%%` a percent sign.
///
/// # Errors
/// The pattern is empty, or has another placeholder.
pub fn expand_output(pattern: &str, job: &str, index: &str) -> Result<String, &'static str> {
    let mut name = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            name.push(character);
            continue;
        }

        name.push_str(match characters.next() {
            Some('j') => job,
            Some('a') => index,
            Some('%') => "%",
            _ => return Err("the only placeholders are %j for the job, %a for the index, and %%"),
        });
    }

    if pattern.is_empty() { Err("expected the name of a file") } else { Ok(name) }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_pattern_has_the_job_and_the_index() {
        assert_eq!(expand_output("logs/%j_%a.100%%", "run-a", "7").unwrap(), "logs/run-a_7.100%");
        for pattern in ["", "%", "%x"] {
            assert!(expand_output(pattern, "run-a", "7").is_err(), "{pattern}");
        }
    }
}
