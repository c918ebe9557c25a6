//! Converts panics of sled into errors.
//!
//! sled panics at some kinds of damage, for example at a reference to a page that was never written.
//! Operators must see this as a normal corruption error.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Once;

use crate::DiskError;

thread_local! {
    /// True while a panic of this thread is caught by [`as_damage`].
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, which reads possibly damaged data below `path`, and reports a panic as corruption. After a
/// panic, the objects that `work` used must not be used again.
///
/// # Errors
/// Returns the errors of `work`, and [`DiskError::Corrupt`] with the panic message.
pub(super) fn as_damage<T>(path: &Path, work: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
    silence();

    let before = IS_CAUGHT.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CAUGHT.set(before);

    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        Err(DiskError::corrupt(path, format!("sled panicked on damaged data: {text}")))
    })
}

/// Installs a panic hook that suppresses the output for panics caught here. All other panics go to the
/// previous hook.
fn silence() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_CAUGHT.get() {
                previous_hook(info);
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(work: fn() -> Result<u8, DiskError>, expect: &str) {
        let result = as_damage(Path::new("log"), work);
        assert_eq!(result.map_or_else(|error| error.to_string(), |value| value.to_string()), expect);
        assert!(!IS_CAUGHT.get(), "the next panic is told again");
    }

    #[test]
    fn panics_of_sled_are_reported_as_corruption() {
        check(|| Ok(7), "7");
        check(|| Err(DiskError::corrupt(Path::new("log"), "torn")), "log: corrupt: torn");
        check(|| panic!("page {}", 1), "log: corrupt: sled panicked on damaged data: page 1");
        check(|| panic!("page"), "log: corrupt: sled panicked on damaged data: page");
    }
}
