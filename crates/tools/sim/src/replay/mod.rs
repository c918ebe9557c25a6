//! Replays the job log of a real cluster through the unchanged cores, and through two ideal schedulers.
//!
//! [`Log::parse`] reads the log, [`Workload::new`] fits it to a cluster, and [`compare`] replays one of its
//! [windows](Workload::windows). [`Table`] shows the results.
//!
//! A window spans weeks, which is too long for the simulator's `World` with its faults and checks. The replay
//! therefore has its own driver around the state, the leader and the scheduler of stacks. The driver makes no
//! scheduling decision. It only delivers messages and wake-ups.

mod agents;
mod driver;
mod pacing;
mod reference;
mod results;
mod swf;
mod workload;

pub use driver::ReplayError;
pub use results::{Comparison, Metrics, Table};
pub use swf::{Log, ParseError, SkipReason};
pub use workload::{Job, Settings, Workload};

use reference::Discipline;

/// Runs the jobs on an empty cluster with each scheduler. They must be a window of a [`Workload`] with the
/// same settings.
pub fn compare(jobs: &[Job], settings: &Settings) -> Result<Comparison, ReplayError> {
    let cpus = settings.total_cpus();
    let mesarch = driver::start_times(jobs, settings)?;
    let fcfs = reference::start_times(jobs, settings, Discipline::Fcfs);
    let easy = reference::start_times(jobs, settings, Discipline::Easy);

    Ok(Comparison {
        first_job: jobs.first().map_or(0, |job| job.number),
        mesarch: Metrics::new(jobs, &mesarch, cpus),
        fcfs: Metrics::new(jobs, &fcfs, cpus),
        easy: Metrics::new(jobs, &easy, cpus),
    })
}

#[cfg(test)]
mod tests {
    use mesarch_types::Millis;

    use super::*;

    const SETTINGS: Settings = Settings {
        machines: 2,
        machine_cpus: 4,
        has_team_per_user: false,
        no_limit_percent: 0,
        stretch: 300,
    };

    /// A gang of 2 x 3.5 CPUs that overruns its request, a job that must wait for it, one that would fit
    /// beside it only in one pool of CPUs, one that is too wide, and one after two idle months.
    const LOG: &str = "\
        1       0 0 700 7 -1 -1 7  600 -1 1 1 1 -1 -1 -1 -1 -1
        2     100 0 100 4 -1 -1 4  200 -1 1 2 1 -1 -1 -1 -1 -1
        3     200 0 100 1 -1 -1 1  200 -1 1 3 1 -1 -1 -1 -1 -1
        4     300 0 100 9 -1 -1 9  200 -1 1 1 1 -1 -1 -1 -1 -1
        5 5000000 0 100 8 -1 -1 8   -1 -1 1 1 1 -1 -1 -1 -1 -1";

    fn workload() -> Workload {
        Workload::new(Log::parse(LOG).unwrap(), &SETTINGS)
    }

    #[test]
    fn the_cores_start_each_job_soon_after_it_has_room() {
        let jobs = workload().jobs;
        for settings in [
            SETTINGS,
            Settings { has_team_per_user: true, no_limit_percent: 100, ..SETTINGS },
            Settings { stretch: 1, ..SETTINGS },
        ] {
            let starts = driver::start_times(&jobs, &settings).unwrap();
            for (start, room_at) in starts.iter().zip([0, 600, 600, 5_000_000]) {
                let expected = Millis::from_secs(room_at)..Millis::from_secs(room_at + 5);
                assert!(expected.contains(start), "{starts:?} with {settings:?}");
            }
        }
    }

    #[test]
    fn the_table_shows_all_schedulers() {
        let comparison = compare(&workload().jobs[..3], &SETTINGS).unwrap();
        let table = Table([(1, comparison)].into()).to_string();

        // The waits add up to 900 s. The jobs use 4700 of 8 x 700 CPU seconds.
        assert_eq!(comparison.fcfs.utilisation, 4700.0 / 5600.0);
        let medians: Vec<_> = table.lines().last().unwrap().split_whitespace().take(4).collect();
        assert_eq!(medians, ["median", "0.08", "0.08", "0.08"]);
    }

    #[test]
    fn windows_do_not_overlap_and_lack_the_jobs_that_are_too_wide() {
        let workload = workload();
        assert_eq!(workload.skipped, [(SkipReason::WiderThanCluster, 1)].into());

        let jobs = &workload.jobs;
        assert_eq!(workload.windows(2, 1), [&jobs[..1], &jobs[2..3]]);
        assert_eq!(workload.windows(9, 2), [&jobs[..2], &jobs[2..]]);
        assert_eq!(workload.windows(9, 1500), [&jobs[..]]);
    }
}
