//! The figures of a replay, and their table.

use std::{collections::BTreeMap, fmt};

use mesarch_types::Millis;

use super::Job;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// The result of one scheduler in one window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Metrics {
    /// Mean time from the submission of a job to its start.
    pub mean_wait_hours: f64,
    /// The used part of all CPUs from the first submission to the last end, from 0 to 1.
    pub utilisation: f64,
}

impl Metrics {
    pub(super) fn new(jobs: &[Job], starts: &[Millis], cpus: u32) -> Self {
        let mut wait_ms = 0.0;
        let mut cpu_ms = 0.0;
        let mut first_submission = Millis::FOREVER;
        let mut last_end = Millis::ZERO;
        for (job, start) in jobs.iter().zip(starts) {
            wait_ms += start.saturating_sub(job.submitted).0 as f64;
            cpu_ms += f64::from(job.cpus) * job.run_time.0 as f64;
            first_submission = first_submission.min(job.submitted);
            last_end = last_end.max(start.saturating_add(job.run_time));
        }

        let span_ms = last_end.saturating_sub(first_submission).0 as f64;
        Self {
            mean_wait_hours: wait_ms / jobs.len() as f64 / MS_PER_HOUR,
            utilisation: cpu_ms / (f64::from(cpus) * span_ms),
        }
    }

    fn median(all: &[Self]) -> Self {
        Self {
            mean_wait_hours: median(all.iter().map(|metrics| metrics.mean_wait_hours).collect()),
            utilisation: median(all.iter().map(|metrics| metrics.utilisation).collect()),
        }
    }
}

/// There must be at least one value.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// The results of all schedulers in one window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Comparison {
    /// The number of the window's first job in the log.
    pub first_job: u32,
    /// The result of the real cores.
    pub mesarch: Metrics,
    /// The result of ideal first come, first served.
    pub fcfs: Metrics,
    /// The result of ideal EASY backfilling.
    pub easy: Metrics,
}

/// Shows the results by the number of their window, and their medians.
#[derive(Debug, Default)]
pub struct Table(pub BTreeMap<usize, Comparison>);

impl Table {
    fn median(&self, scheduler: fn(&Comparison) -> Metrics) -> Metrics {
        Metrics::median(&self.0.values().map(scheduler).collect::<Vec<_>>())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }

        writeln!(f, "                          mean wait in hours   Mesarch           utilisation in %")?;
        writeln!(f, "window  first job  Mesarch     FCFS     EASY    / EASY  Mesarch     FCFS     EASY")?;
        for (number, window) in &self.0 {
            write!(f, "{number:>6}{:>11}", window.first_job)?;
            write_figures(f, window.mesarch, window.fcfs, window.easy)?;
        }

        write!(f, "{:<17}", "median")?;
        let mesarch = self.median(|window| window.mesarch);
        let fcfs = self.median(|window| window.fcfs);
        let easy = self.median(|window| window.easy);
        write_figures(f, mesarch, fcfs, easy)
    }
}

fn write_figures(f: &mut fmt::Formatter<'_>, mesarch: Metrics, fcfs: Metrics, easy: Metrics) -> fmt::Result {
    for metrics in [mesarch, fcfs, easy] {
        write!(f, "{:>9.2}", metrics.mean_wait_hours)?;
    }

    if easy.mean_wait_hours > 0.0 {
        write!(f, "{:>10.2}", mesarch.mean_wait_hours / easy.mean_wait_hours)?;
    } else {
        write!(f, "{:>10}", "-")?;
    }

    for metrics in [mesarch, fcfs, easy] {
        write!(f, "{:>9.1}", metrics.utilisation * 100.0)?;
    }
    writeln!(f)
}
