//! The standard `process_*` metrics of Prometheus' client libraries.
//!
//! The crate `metrics-process` does not fit: it rounds the CPU time and the start time to whole seconds, and
//! it cannot count the file descriptors when none is left.

use rustix::time::{ClockId, clock_gettime};

use crate::{host::Descriptors, names};

/// Updates the gauges of descriptors and memory.
pub(crate) fn record() {
    if let Some(descriptors) = Descriptors::read() {
        metrics::gauge!(names::OPEN_FDS).set(descriptors.open as f64);
        metrics::gauge!(names::MAX_FDS).set(descriptors.limit as f64);
    }
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    for (name, pages) in
        [names::VIRTUAL_MEMORY_BYTES, names::RESIDENT_MEMORY_BYTES].into_iter().zip(statm.split(' '))
    {
        if let Ok(pages) = pages.parse::<f64>() {
            metrics::gauge!(name).set(pages * rustix::param::page_size() as f64);
        }
    }
}

/// Renders the CPU time. The recorder cannot hold it, because its counters are integers.
pub(crate) fn render_cpu_time() -> String {
    let name = names::CPU_SECONDS;
    let help = names::METRICS.iter().find(|metric| metric.name == name).map_or("", |metric| metric.help);
    let time = clock_gettime(ClockId::ProcessCPUTime);
    format!("# HELP {name} {help}\n# TYPE {name} counter\n{name} {}.{:09}\n\n", time.tv_sec, time.tv_nsec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::render_separately;

    fn value(page: &str, name: &str) -> f64 {
        page.lines().find_map(|line| line.strip_prefix(name)).expect(name).trim().parse().unwrap()
    }

    #[test]
    fn memory_becomes_resident_when_it_is_written() {
        const BYTES: usize = 128 << 20;
        let resident = || value(&render_separately(record), names::RESIDENT_MEMORY_BYTES);
        let mut block = std::hint::black_box(vec![0_u8; BYTES]);
        let before = resident();
        block.fill(1);
        std::hint::black_box(&block);
        // Other tests of this process use memory as well.
        let blocks = (resident() - before) / BYTES as f64;
        assert!((0.5..1.5).contains(&blocks), "{blocks}");
    }

    #[test]
    fn cpu_time_has_fractions_of_a_second() {
        let seconds = || value(&render_cpu_time(), names::CPU_SECONDS);
        let before = seconds();
        let step = std::iter::repeat_with(|| seconds() - before).find(|step| *step > 0.0).unwrap();
        assert!(step.fract() > 0.0, "{step}");
    }
}
