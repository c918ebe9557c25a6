//! Lets a job that pulls its tag for each run start while the registry is down.

use std::io;

use mesarch_proto::instructions::Instructions;

/// Maximum length of [`ProvidedImage::pull_failure`], in bytes. Each status of the task repeats it.
const FAILURE_BYTES_MAX: usize = 500;

/// The image with which a task starts.
pub(crate) struct ProvidedImage<T> {
    pub(crate) image: T,
    pub(crate) name: String,
    /// The reason why `name` has the last digest.
    pub(crate) pull_failure: Option<String>,
}

/// Calls `provide` with `name` and `must_pull`. After a failure, tries the task's last digest, if it has one.
pub(crate) async fn provide_or_last<T, F: Future<Output = io::Result<T>>>(
    instructions: &Instructions,
    name: &str,
    must_pull: bool,
    provide: impl Fn(String, bool) -> F,
) -> io::Result<ProvidedImage<T>> {
    let error = match provide(name.to_owned(), must_pull).await {
        Ok(image) => return Ok(ProvidedImage { image, name: name.to_owned(), pull_failure: None }),
        Err(error) => error,
    };

    let Some(digest) = &instructions.last_digest else { return Err(error) };
    let name = format!("{name}@{digest}");
    let Ok(image) = provide(name.clone(), false).await else { return Err(error) };

    let mut failure = error.to_string();
    failure.truncate(failure.floor_char_boundary(FAILURE_BYTES_MAX));
    Ok(ProvidedImage { image, name, pull_failure: Some(failure) })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn without_registry(name: String, must_pull: bool) -> io::Result<()> {
        if name == "app:1@sha256:a" && !must_pull { Ok(()) } else { Err(io::Error::other(name)) }
    }

    #[tokio::test]
    async fn only_a_task_with_a_stored_last_digest_starts_without_the_registry() {
        for (digest, starts) in [(Some("sha256:a"), true), (Some("sha256:b"), false), (None, false)] {
            let instructions =
                Instructions { last_digest: digest.map(str::to_owned), ..Instructions::default() };

            let result = provide_or_last(&instructions, "app:1", true, without_registry).await;
            assert_eq!(result.is_ok(), starts);
            let failure = result.map_or_else(|error| error.to_string(), |image| image.pull_failure.unwrap());
            assert_eq!(failure, "app:1");
        }
    }
}
