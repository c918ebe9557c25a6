//! Load, CPUs and memory of the machine, and the file descriptors of this process.

/// Load, CPUs and memory of the machine at one moment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Host {
    /// Load averages over one, five and fifteen minutes.
    pub loads: [f64; 3],
    /// Number of logical CPUs that this process may use.
    pub cpus: usize,
    /// Total memory, in bytes.
    pub mem_total_bytes: u64,
    /// Unused memory, in bytes.
    pub mem_free_bytes: u64,
}

impl Host {
    /// Reads the current values from the kernel. Does not block.
    pub fn read() -> Self {
        /// The kernel returns load averages as multiples of 1/65536.
        const LOAD_UNIT: f64 = 65_536.0;
        let info = rustix::system::sysinfo();
        let bytes = |units: u64| units.saturating_mul(u64::from(info.mem_unit));
        Self {
            loads: info.loads.map(|load| load as f64 / LOAD_UNIT),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            mem_total_bytes: bytes(info.totalram),
            mem_free_bytes: bytes(info.freeram),
        }
    }

    /// Returns the values with the names of Mesos' metrics.
    pub fn metrics(&self) -> [(&'static str, f64); 6] {
        let [one, five, fifteen] = self.loads;
        [
            ("system/cpus_total", self.cpus as f64),
            ("system/load_1min", one),
            ("system/load_5min", five),
            ("system/load_15min", fifteen),
            ("system/mem_total_bytes", self.mem_total_bytes as f64),
            ("system/mem_free_bytes", self.mem_free_bytes as f64),
        ]
    }
}

/// The file descriptors of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptors {
    /// Number of open descriptors.
    pub open: u64,
    /// Number at which no further one can be opened.
    pub limit: u64,
}

impl Descriptors {
    /// Reads the current values. Returns `None` without a limit or without `/proc`.
    ///
    /// Since Linux 6.2, the number of open descriptors is the size of the directory `/proc/self/fd`. On older
    /// kernels the size is 0, and the entries are counted, which takes a millisecond for a few thousand.
    pub fn read() -> Option<Self> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current?;
        let folder = "/proc/self/fd";
        let open = match std::fs::metadata(folder).ok()?.len() {
            0 => std::fs::read_dir(folder).ok()?.count() as u64,
            size => size,
        };
        Some(Self { open, limit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_metrics_are_plausible() {
        let host = Host::read();
        assert!(host.cpus >= 1 && host.mem_total_bytes > host.mem_free_bytes, "{host:?}");
        assert!(host.loads.iter().all(|load| *load >= 0.0));
    }

    #[test]
    fn open_file_descriptors_are_counted() {
        let open = || Descriptors::read().expect("a proc file system").open;
        let few = open();
        let more: Vec<_> = (0..100).map(|_| std::fs::File::open("/dev/null").expect("readable")).collect();
        // Other tests of this process open and close some as well.
        assert!(open() > few + 50, "{few} before, {} with {} more", open(), more.len());
    }
}
