//! Ideal schedulers for comparison. All CPUs form one pool, and a decision takes no time.

use mesarch_types::Millis;

use super::Job;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Discipline {
    /// First come, first served: no job passes another one.
    Fcfs,
    /// EASY backfilling: a job may pass if, by the requested times, it does not delay the first one in the
    /// queue.
    Easy,
}

struct RunningJob {
    cpus: u32,
    end: Millis,
    expected_end: Millis,
}

/// The room for the first job that does not fit.
struct Reservation {
    start: Millis,
    /// The CPUs that stay free when that job starts.
    spare_cpus: u32,
}

struct Pool {
    free_cpus: u32,
    running: Vec<RunningJob>,
}

/// Returns the start time of each job. The jobs must be in the order of their submission, and fit the pool.
pub(super) fn start_times(jobs: &[Job], cpus: u32, discipline: Discipline) -> Vec<Millis> {
    let mut pool = Pool { free_cpus: cpus, running: Vec::new() };
    let mut starts = vec![Millis::FOREVER; jobs.len()];
    let mut arrivals = jobs.iter().enumerate().peekable();
    let mut queue = Vec::new();

    loop {
        let next_arrival = arrivals.peek().map(|(_, job)| job.submitted);
        let Some(now) = pool.running.iter().map(|job| job.end).chain(next_arrival).min() else {
            return starts;
        };

        pool.end_jobs(now);
        while let Some((index, _)) = arrivals.next_if(|(_, job)| job.submitted <= now) {
            queue.push(index);
        }

        for index in pool.start_jobs(jobs, &queue, now, discipline) {
            starts[index] = now;
        }
        queue.retain(|index| starts[*index] == Millis::FOREVER);
    }
}

/// A job without a requested time counts as if its user knew the run time.
fn expected_end(job: &Job, start: Millis) -> Millis {
    start.saturating_add(job.requested_time.unwrap_or(job.run_time))
}

impl Pool {
    fn end_jobs(&mut self, now: Millis) {
        for job in self.running.extract_if(.., |job| job.end <= now) {
            self.free_cpus += job.cpus;
        }
    }

    /// Returns the members of the queue that have started.
    fn start_jobs(
        &mut self,
        jobs: &[Job],
        queue: &[usize],
        now: Millis,
        discipline: Discipline,
    ) -> Vec<usize> {
        let mut started = Vec::new();
        let mut reservation = None;
        for &index in queue {
            let job = &jobs[index];
            if job.cpus > self.free_cpus {
                if discipline == Discipline::Fcfs {
                    break;
                }
                reservation.get_or_insert_with(|| self.reserve(job.cpus));
                continue;
            }

            let expected_end = expected_end(job, now);
            if let Some(reservation) = &mut reservation
                && expected_end > reservation.start
            {
                if job.cpus > reservation.spare_cpus {
                    continue;
                }
                reservation.spare_cpus -= job.cpus;
            }

            self.free_cpus -= job.cpus;
            self.running.push(RunningJob {
                cpus: job.cpus,
                end: now.saturating_add(job.run_time),
                expected_end,
            });
            started.push(index);
        }
        started
    }

    fn reserve(&self, cpus: u32) -> Reservation {
        let ends = self.running.iter().map(|job| job.expected_end);
        let start = ends.filter(|end| self.free_cpus_at(*end) >= cpus).min().expect("each job fits the pool");
        Reservation { start, spare_cpus: self.free_cpus_at(start) - cpus }
    }

    fn free_cpus_at(&self, time: Millis) -> u32 {
        let ended = self.running.iter().filter(|job| job.expected_end <= time);
        self.free_cpus + ended.map(|job| job.cpus).sum::<u32>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(submitted: u64, cpus: u32, run_time: u64, requested_time: u64) -> Job {
        Job {
            number: 0,
            submitted: Millis(submitted),
            run_time: Millis(run_time),
            requested_time: Some(Millis(requested_time)),
            cpus,
            user: 0,
        }
    }

    #[test]
    fn easy_backfills_jobs_whose_request_ends_before_the_reservation() {
        // The third job would end in time, but has requested too much.
        let jobs = [job(0, 6, 100, 100), job(1, 10, 50, 50), job(2, 4, 10, 200), job(3, 4, 10, 97)];
        assert_eq!(start_times(&jobs, 10, Discipline::Fcfs), [0, 100, 150, 150].map(Millis));
        assert_eq!(start_times(&jobs, 10, Discipline::Easy), [0, 100, 150, 3].map(Millis));
    }

    #[test]
    fn easy_gives_the_spare_cpus_to_long_jobs_only_once() {
        let jobs = [job(0, 6, 100, 100), job(1, 8, 50, 50), job(2, 2, 500, 500), job(2, 2, 500, 500)];
        assert_eq!(start_times(&jobs, 10, Discipline::Fcfs), [0, 100, 100, 150].map(Millis));
        assert_eq!(start_times(&jobs, 10, Discipline::Easy), [0, 100, 2, 150].map(Millis));
    }

    #[test]
    fn a_backfilled_job_can_delay_the_first_one_after_an_early_end() {
        let jobs = [job(0, 6, 20, 100), job(1, 10, 50, 50), job(2, 4, 60, 60)];
        assert_eq!(start_times(&jobs, 10, Discipline::Fcfs), [0, 20, 70].map(Millis));
        assert_eq!(start_times(&jobs, 10, Discipline::Easy), [0, 62, 2].map(Millis));
    }
}
