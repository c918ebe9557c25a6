//! Formats errors for people.

use std::error::Error;

/// Formats an error with its causes, because the outermost error alone says little.
///
/// Many errors repeat the text of their cause. Such a cause is left out.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Link(&'static str, #[source] Option<Box<Link>>);

    #[test]
    fn each_cause_appears_once() {
        let chain =
            ["cannot join", "no connection: refused (111)", "tcp error", "tcp error", "refused (111)"];
        let error = chain.into_iter().rfold(None, |cause, text| Some(Box::new(Link(text, cause))));
        assert_eq!(with_causes(&error.unwrap()), "cannot join: no connection: refused (111): tcp error");
    }
}
