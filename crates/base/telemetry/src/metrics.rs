//! Process-wide metrics recorder with output in the Prometheus text format.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::task::JoinHandle;

use crate::{names, process, stderr};

/// Upper bounds of histograms whose name ends in `_seconds`: 50 µs to 30 s.
pub const SECONDS_BUCKETS: [f64; 18] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];
/// Upper bounds for the time without a leader, which can be far longer.
const LEADERLESS_BUCKETS: [f64; 12] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0, 3600.0];
/// Upper bounds of histograms whose name ends in `_bytes`: 256 B to 16 MiB.
pub const BYTES_BUCKETS: [f64; 9] =
    [256.0, 1024.0, 4096.0, 16_384.0, 65_536.0, 262_144.0, 1_048_576.0, 4_194_304.0, 16_777_216.0];
/// Upper bounds of all other histograms, which record counts.
pub const COUNT_BUCKETS: [f64; 12] =
    [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0];

/// Interval at which old histogram samples are merged into the buckets. Rendering does this too, so the
/// interval limits the memory use of nodes that are not scraped.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Error of the metrics setup.
#[derive(Debug, thiserror::Error)]
#[error("metrics could not be set up: {0}")]
pub struct InstallError(#[from] BuildError);

/// Renders all metrics of this process. Cheap to clone.
#[derive(Clone)]
pub struct Exporter {
    handle: PrometheusHandle,
}

impl std::fmt::Debug for Exporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Exporter")
    }
}

impl Exporter {
    /// Renders all metrics in the Prometheus text format. The time is proportional to the number of metrics.
    /// Does not wait for a disk.
    pub fn render(&self) -> String {
        record_process();
        self.handle.render() + &process::render_cpu_time()
    }

    /// Starts a task that merges old histogram samples every [`UPKEEP_INTERVAL`], until the task is aborted.
    /// Must be called in a tokio runtime.
    pub fn run_upkeep(&self) -> JoinHandle<()> {
        let handle = self.handle.clone();
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
            loop {
                ticks.tick().await;
                handle.run_upkeep();
            }
        })
    }
}

/// Updates the metrics that describe this process.
fn record_process() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    metrics::gauge!(names::TIME_SECONDS).set(now.as_secs_f64());
    metrics::counter!(names::LOG_LINES_DROPPED).absolute(stderr::dropped_lines());
    process::record();
}

/// Updates the gauges of the file system that has the data directory or the work directory. Waits for the
/// disk.
pub fn record_disk(directory: &Path) {
    // Some file systems do not know their size.
    if let Some(disk) = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0) {
        metrics::gauge!(names::DISK_FREE_BYTES).set(disk.f_bavail as f64 * disk.f_frsize as f64);
        metrics::gauge!(names::DISK_SIZE_BYTES).set(disk.f_blocks as f64 * disk.f_frsize as f64);
    }
}

/// Renders only the gauges and counters that `record` sets on this thread.
///
/// The recorder of the process never forgets a series. Series of objects that come and go, such as roles, are
/// therefore rendered with this function.
pub fn render_separately(record: impl FnOnce()) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        names::describe();
        record();
    });
    recorder.handle().render()
}

/// Installs the metrics recorder of this process and registers the help texts of all metrics in [`names`].
/// Fails if a recorder is already installed.
pub fn install() -> Result<Exporter, InstallError> {
    let handle = builder()?.install_recorder()?;
    names::describe();
    Ok(Exporter { handle })
}

/// Creates an exporter without a global recorder, for tests and tools that serve `/metrics`.
pub fn detached() -> Result<Exporter, InstallError> {
    let handle = builder()?.build_recorder().handle();
    Ok(Exporter { handle })
}

fn builder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .set_buckets_for_metric(
            Matcher::Full(names::MASTER_LEADERLESS_SECONDS.to_owned()),
            &LEADERLESS_BUCKETS,
        )?
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_bytes".to_owned()), &BYTES_BUCKETS)?
        .set_buckets(&COUNT_BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_depend_on_the_unit_in_the_name() {
        let recorder = builder().unwrap().build_recorder();
        let handle = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            metrics::histogram!("probe_seconds").record(0.003);
            metrics::histogram!("probe_bytes").record(300.0);
            metrics::histogram!("probe_entries").record(3.0);
        });
        let text = handle.render();
        assert!(text.contains(r#"probe_seconds_bucket{le="0.005"} 1"#), "{text}");
        assert!(text.contains(r#"probe_bytes_bucket{le="1024"} 1"#), "{text}");
        assert!(text.contains(r#"probe_entries_bucket{le="4"} 1"#), "{text}");
    }

    #[test]
    fn histogram_buckets_are_in_ascending_order() {
        for buckets in [&SECONDS_BUCKETS[..], &BYTES_BUCKETS, &COUNT_BUCKETS] {
            assert!(buckets.windows(2).all(|pair| pair[0] < pair[1]));
        }
    }
}
