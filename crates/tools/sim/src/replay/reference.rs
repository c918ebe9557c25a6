//! Ideal schedulers for comparison. They have the same machines and tasks as Mesarch, and a decision takes no
//! time. Each task goes to the fullest machine on which it fits.

use std::collections::BTreeSet;

use mesarch_types::Millis;

use super::{Job, Settings};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Discipline {
    /// First come, first served: no job passes another one.
    Fcfs,
    /// EASY backfilling: a job may pass if, by the requested times, it does not delay the first one in the
    /// queue.
    Easy,
}

/// The free CPUs of each machine, in thousandths.
#[derive(Clone)]
struct Room(Vec<u64>);

/// The machine and the CPUs of each task of a job.
struct Placement {
    machines: Vec<usize>,
    task_millicpus: u64,
}

struct RunningJob {
    placement: Placement,
    end: Millis,
    expected_end: Millis,
}

/// The room for the first job that does not fit.
struct Reservation {
    start: Millis,
    /// The room that stays free when that job starts.
    spare: Room,
}

struct Cluster<'a> {
    settings: &'a Settings,
    room: Room,
    running: Vec<RunningJob>,
}

/// Returns the start time of each job. The jobs must be in the order of their submission, and fit the empty
/// cluster.
pub(super) fn start_times(jobs: &[Job], settings: &Settings, discipline: Discipline) -> Vec<Millis> {
    let room = Room(vec![u64::from(settings.machine_cpus) * 1000; settings.machines as usize]);
    let mut cluster = Cluster { settings, room, running: Vec::new() };
    let mut starts = vec![Millis::FOREVER; jobs.len()];
    let mut arrivals = jobs.iter().enumerate().peekable();
    let mut queue = Vec::new();

    loop {
        let next_arrival = arrivals.peek().map(|(_, job)| job.submitted);
        let Some(now) = cluster.running.iter().map(|job| job.end).chain(next_arrival).min() else {
            return starts;
        };

        cluster.end_jobs(now);
        while let Some((index, _)) = arrivals.next_if(|(_, job)| job.submitted <= now) {
            queue.push(index);
        }

        for index in cluster.start_jobs(jobs, &queue, now, discipline) {
            starts[index] = now;
        }
        queue.retain(|index| starts[*index] == Millis::FOREVER);
    }
}

/// A job without a requested time counts as if its user knew the run time.
fn expected_end(job: &Job, start: Millis) -> Millis {
    start.saturating_add(job.requested_time.unwrap_or(job.run_time))
}

impl Room {
    /// Chooses a machine for each task of a job. Returns `None` if one has no room.
    fn place(&self, job: &Job, settings: &Settings) -> Option<Placement> {
        let task_millicpus = job.task_millicpus(settings);
        let mut free = self.0.clone();
        let mut machines = Vec::new();
        for _ in 0..job.tasks(settings) {
            let fitting = (0..free.len()).filter(|machine| free[*machine] >= task_millicpus);
            let fullest = fitting.min_by_key(|machine| free[*machine])?;
            free[fullest] -= task_millicpus;
            machines.push(fullest);
        }
        Some(Placement { machines, task_millicpus })
    }

    fn intersection(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(own, other)| *own.min(other)).collect())
    }

    fn take(&mut self, placement: &Placement) {
        for machine in &placement.machines {
            self.0[*machine] -= placement.task_millicpus;
        }
    }

    fn release(&mut self, placement: &Placement) {
        for machine in &placement.machines {
            self.0[*machine] += placement.task_millicpus;
        }
    }
}

impl Cluster<'_> {
    fn end_jobs(&mut self, now: Millis) {
        for job in self.running.extract_if(.., |job| job.end <= now) {
            self.room.release(&job.placement);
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
            let Some(mut placement) = self.room.place(job, self.settings) else {
                if discipline == Discipline::Fcfs {
                    break;
                }
                reservation.get_or_insert_with(|| self.reserve(job));
                continue;
            };

            // A job that outlasts the start of the reservation must stay out of its room.
            let expected_end = expected_end(job, now);
            if let Some(reservation) = &mut reservation
                && expected_end > reservation.start
            {
                let lasting = self.room.intersection(&reservation.spare);
                let Some(beside) = lasting.place(job, self.settings) else { continue };
                reservation.spare.take(&beside);
                placement = beside;
            }

            self.room.take(&placement);
            self.running.push(RunningJob { placement, end: now.saturating_add(job.run_time), expected_end });
            started.push(index);
        }
        started
    }

    fn reserve(&self, job: &Job) -> Reservation {
        let ends: BTreeSet<Millis> = self.running.iter().map(|running| running.expected_end).collect();
        for start in ends {
            let mut spare = self.room_at(start);
            if let Some(placement) = spare.place(job, self.settings) {
                spare.take(&placement);
                return Reservation { start, spare };
            }
        }
        unreachable!("each job fits the empty cluster")
    }

    fn room_at(&self, time: Millis) -> Room {
        let mut room = self.room.clone();
        for job in self.running.iter().filter(|job| job.expected_end <= time) {
            room.release(&job.placement);
        }
        room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_MACHINE: Settings =
        Settings { machines: 1, machine_cpus: 10, has_team_per_user: false, no_limit_percent: 0, stretch: 1 };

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
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Fcfs), [0, 100, 150, 150].map(Millis));
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Easy), [0, 100, 150, 3].map(Millis));
    }

    #[test]
    fn easy_gives_the_spare_cpus_to_long_jobs_only_once() {
        let jobs = [job(0, 6, 100, 100), job(1, 8, 50, 50), job(2, 2, 500, 500), job(2, 2, 500, 500)];
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Fcfs), [0, 100, 100, 150].map(Millis));
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Easy), [0, 100, 2, 150].map(Millis));
    }

    #[test]
    fn a_task_needs_its_room_on_one_machine() {
        // Only one of the two long jobs fits beside the reservation.
        let long = job(2, 3, 500, 500);
        let jobs = [job(0, 6, 100, 100), job(0, 5, 200, 200), job(1, 8, 50, 50), long, long];
        let settings = Settings { machines: 2, ..ONE_MACHINE };
        assert_eq!(start_times(&jobs, &settings, Discipline::Easy), [0, 0, 100, 2, 150].map(Millis));
    }

    #[test]
    fn a_backfilled_job_can_delay_the_first_one_after_an_early_end() {
        let jobs = [job(0, 6, 20, 100), job(1, 10, 50, 50), job(2, 4, 60, 60)];
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Fcfs), [0, 20, 70].map(Millis));
        assert_eq!(start_times(&jobs, &ONE_MACHINE, Discipline::Easy), [0, 62, 2].map(Millis));
    }
}
