//! Settings that a process inherits from whoever has started the agent: the limit of open files, and the
//! permissions that new files do not get.

use std::{fs, sync::OnceLock};

use rustix::{
    fs::Mode,
    process::{Resource, Rlimit, getrlimit, setrlimit, umask},
};

/// Permissions that new files do not get.
const UMASK: Mode = Mode::from_raw_mode(0o022);

/// Directory with the open files of this process.
const FILES: &str = "/proc/self/fd";

/// The soft limit of open files at the first call, which must precede any change of the limit. `None` means
/// that there is none.
pub fn open_files() -> Option<u64> {
    static OPEN_FILES: OnceLock<Option<u64>> = OnceLock::new();
    *OPEN_FILES.get_or_init(|| getrlimit(Resource::Nofile).current)
}

/// Sets the usual permissions of new files.
pub fn set_umask() {
    umask(UMASK);
}

/// The soft and the hard limit of open files for a program that does not inherit them.
pub(crate) fn open_files_range(soft: u64) -> (u64, u64) {
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    (soft.min(hard), hard)
}

/// Number of files that this process may still open. `None` if that is unknown or unlimited.
///
/// Since Linux 6.2, the size of the directory is the number of open files. On older kernels, the entries are
/// counted, which fails if no file can be opened.
pub fn free_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    let open = match fs::metadata(FILES).ok()?.len() {
        0 => fs::read_dir(FILES).map_or(limit, |files| files.count() as u64),
        size => size,
    };
    Some(limit.saturating_sub(open))
}

/// Sets the soft limit of open files of this process. Does nothing if the process may not have so many.
pub(crate) fn limit_open_files(limit: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_reduce_the_number_of_free_ones() {
        const OPENED: u64 = 200;
        let before = free_files().unwrap();
        let _opened: Vec<_> = (0..OPENED).map(|_| fs::File::open("/").unwrap()).collect();
        // Other tests open and close files at the same time.
        assert!(free_files().unwrap() + OPENED / 2 < before);
    }
}
