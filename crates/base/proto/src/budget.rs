//! Limits the memory of a decoded message. An empty item of a list has 2 bytes on the wire, and up to 11 KB
//! in memory.
//!
//! The limit is a variable of the thread, because the generated decoders of JSON have no context.

use std::cell::Cell;

thread_local! {
    /// The limit and the bytes that are left of it.
    static BUDGET: Cell<Option<(usize, usize)>> = const { Cell::new(None) };
}

/// The lists of a message need more memory than this number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lists in this message would need more than {0} bytes of memory; send fewer items per call")]
pub struct Exceeded(pub usize);

/// Runs `decode` with a limit for the lists that [`required::check`](crate::required::check) and
/// [`Json`](crate::json::Json) find. There is no limit outside of this function. Inside of another call, the
/// lists count against both limits.
pub fn within<T>(bytes_max: usize, decode: impl FnOnce() -> T) -> T {
    let outer = BUDGET.get();
    let (max, granted) = outer.filter(|(_, left)| *left < bytes_max).unwrap_or((bytes_max, bytes_max));
    BUDGET.set(Some((max, granted)));
    let decoded = decode();
    let spent = granted - BUDGET.get().map_or(0, |(_, left)| left);
    BUDGET.set(outer.map(|(max, left)| (max, left - spent)));
    decoded
}

/// Counts the memory of list items against the current limit, if there is one.
pub fn spend(bytes: usize) -> Result<(), Exceeded> {
    let Some((max, left)) = BUDGET.get() else { return Ok(()) };
    BUDGET.set(Some((max, left.checked_sub(bytes).ok_or(Exceeded(max))?)));
    Ok(())
}
