//! Logging as text to standard error, with a filter in the format of `RUST_LOG`. The log level can be raised
//! for a limited time.

use std::{io::IsTerminal, sync::OnceLock, time::Duration};

use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;

use crate::stderr::LogWriter;

/// Environment variable with the log filter. Used if no flag sets a filter.
pub const FILTER_VARIABLE: &str = "RUST_LOG";

/// Default log filter: our own messages from level `info`, and fewer messages of some dependencies. For
/// example, openraft logs a warning for each attempt to reach a peer that is down.
pub const FILTER_DEFAULT: &str = "info,openraft=error,h2=warn,hyper=warn,tonic=warn,tower=warn,sled=warn";

/// Reasons why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log filter is invalid. Valid formats are `level` and `target=level,…`.
    #[error("invalid log filter {text:?} (examples: info, debug, mesarch_master=debug,info)")]
    Filter {
        /// The given filter.
        text: String,
        /// The parser's error.
        #[source]
        source: tracing_subscriber::filter::ParseError,
    },
    /// [`init`] was called before in this process, or another `tracing` subscriber is installed.
    #[error("logging is already set up in this process")]
    AlreadySet,
}

/// Starts logging to standard error. Uses `filter` if it is given, then [`FILTER_VARIABLE`], then
/// [`FILTER_DEFAULT`].
///
/// Colours are used only on a terminal. Messages that cannot be written are lost. Logging waits for the
/// reader of standard error unless [`stderr::start`](crate::stderr::start) was called.
pub fn init(filter: Option<&str>) -> Result<(), LogError> {
    let from_environment = std::env::var(FILTER_VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let text = filter.map(str::to_owned).or(from_environment).unwrap_or_else(|| FILTER_DEFAULT.to_owned());
    let filter = parse(&text)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| LogWriter)
        // Otherwise, errors are reported with `eprintln!`, which blocks, and panics on a full disk or a
        // closed pipe.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_filter_reloading();
    let handle = builder.reload_handle();
    builder.try_init().map_err(|_| LogError::AlreadySet)?;
    let reload = Box::new(move |filter| handle.reload(filter).is_ok());
    let verbosity = Verbosity { configured: text, reload, now: Mutex::new(Raised::default()) };
    // This is always the first call: `try_init` succeeds only once per process.
    let _ = VERBOSITY.set(verbosity);
    Ok(())
}

/// Log filter of this process, set by [`init`].
static VERBOSITY: OnceLock<Verbosity> = OnceLock::new();

/// Maximum time for which the log level can be raised: one day.
pub const RAISED_MAX: Duration = Duration::from_secs(24 * 60 * 60);

struct Verbosity {
    /// The filter for verbosity level 0.
    configured: String,
    /// Applies a new filter. Returns false if that fails.
    reload: Box<dyn Fn(EnvFilter) -> bool + Send + Sync>,
    now: Mutex<Raised>,
}

#[derive(Default)]
struct Raised {
    level: u32,
    /// Number of changes. When the time of a change ends, the level is reset only if no newer change was
    /// made.
    change: u64,
    /// The task that resets the level.
    end: Option<tokio::task::AbortHandle>,
}

/// Reasons why the log level cannot be raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerbosityError {
    /// Logging was not set up in this process.
    #[error("logging is not set up in this process")]
    NoLog,
    /// The duration exceeds [`RAISED_MAX`].
    #[error("the duration must be at most {} seconds", RAISED_MAX.as_secs())]
    TooLong,
}

/// Returns the current verbosity level. 0: as configured; 1: our own messages from `debug`; 2 and higher: our
/// own messages from `trace`.
pub fn verbosity() -> u32 {
    VERBOSITY.get().map_or(0, |log| log.now.lock().level)
}

/// Sets the verbosity level for `duration`, then resets it to 0. See [`verbosity`] for the levels. Must be
/// called in a tokio runtime.
pub fn set_verbosity(level: u32, duration: Duration) -> Result<(), VerbosityError> {
    let log = VERBOSITY.get().ok_or(VerbosityError::NoLog)?;
    if duration > RAISED_MAX {
        return Err(VerbosityError::TooLong);
    }
    let change = log.set(level);
    let end = tokio::spawn(async move {
        tokio::time::sleep(duration).await;
        log.fall_back(change);
    });
    log.ends_with(change, end.abort_handle());
    Ok(())
}

impl Verbosity {
    /// Sets the level and returns the number of this change.
    fn set(&self, level: u32) -> u64 {
        let mut now = self.now.lock();
        if let Some(end) = now.end.take() {
            end.abort();
        }
        *now = Raised { level, change: now.change + 1, end: None };
        self.apply(level);
        now.change
    }

    /// Registers the task that ends a change. If a newer change was made in the meantime, aborts the task.
    fn ends_with(&self, change: u64, end: tokio::task::AbortHandle) {
        let mut now = self.now.lock();
        if now.change == change {
            now.end = Some(end);
        } else {
            end.abort();
        }
    }

    fn fall_back(&self, change: u64) {
        let mut now = self.now.lock();
        if now.change == change {
            now.level = 0;
            self.apply(0);
        }
    }

    fn apply(&self, level: u32) {
        // Parsing cannot fail: the configured filter was parsed at start, and the additions are valid.
        if let Ok(filter) = parse(&at_level(&self.configured, level)) {
            (self.reload)(filter);
        }
    }
}

/// Returns the filter for a verbosity level.
fn at_level(configured: &str, level: u32) -> String {
    match level {
        0 => configured.to_owned(),
        1 => format!("{configured},mesarch=debug"),
        _ => format!("{configured},mesarch=trace"),
    }
}

fn parse(text: &str) -> Result<EnvFilter, LogError> {
    EnvFilter::builder().parse(text).map_err(|source| LogError::Filter { text: text.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_level_is_reset_when_the_newest_change_ends() {
        let filters = std::sync::Arc::new(Mutex::new(Vec::new()));
        let seen = filters.clone();
        let reload = move |filter: EnvFilter| {
            seen.lock().push(filter.to_string());
            true
        };
        let log = Verbosity {
            configured: "info".to_owned(),
            reload: Box::new(reload),
            now: Mutex::new(Raised::default()),
        };
        let first = log.set(1);
        let second = log.set(3);
        log.fall_back(first);
        assert_eq!(log.now.lock().level, 3, "the end of an older change must not reset the level");
        log.fall_back(second);
        assert_eq!(log.now.lock().level, 0);
        let filters = filters.lock();
        assert_eq!(*filters, ["mesarch=debug,info", "mesarch=trace,info", "info"]);
    }

    #[test]
    fn the_log_level_cannot_be_changed_without_logging() {
        assert_eq!(verbosity(), 0);
        assert_eq!(set_verbosity(1, Duration::ZERO), Err(VerbosityError::NoLog));
    }

    #[test]
    fn log_filters_are_parsed_or_rejected() {
        for good in ["info", "debug", "mesarch_master=debug,info", FILTER_DEFAULT] {
            assert!(parse(good).is_ok(), "{good}");
        }
        for bad in ["mesarch=loud", "=,="] {
            let error = parse(bad).unwrap_err();
            assert!(error.to_string().contains(bad), "{error}");
        }
    }

    #[test]
    fn logging_to_a_full_disk_does_not_panic() {
        const IS_CHILD: &str = "MESARCH_TEST_FULL_DISK";
        if std::env::var_os(IS_CHILD).is_some() {
            init(Some("info")).unwrap();
            return tracing::error!("lost");
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["logging_to_a_full_disk", "--nocapture"]).env(IS_CHILD, "1");
        let output = child.stderr(std::fs::File::create("/dev/full").unwrap()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
}
