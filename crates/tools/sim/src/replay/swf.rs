//! Parser of the Standard Workload Format (SWF) of the Parallel Workloads Archive.
//!
//! Each line has the 18 numbers of one job, and -1 stands for an unknown value. Comments begin with `;`.

use std::collections::BTreeMap;

use mesarch_types::Millis;

use super::Job;

/// Number of fields in a line.
const FIELDS: usize = 18;
/// Maximum value of a field. Larger ones could overflow the CPU counts and the times in milliseconds.
const VALUE_MAX: u32 = u32::MAX;

/// The position of a field, from 1, and its name in the format's definition.
#[derive(Clone, Copy)]
struct Field(usize, &'static str);

const JOB_NUMBER: Field = Field(1, "job number");
const SUBMIT_TIME: Field = Field(2, "submit time");
const RUN_TIME: Field = Field(4, "run time");
const ALLOCATED_PROCESSORS: Field = Field(5, "allocated processors");
const REQUESTED_PROCESSORS: Field = Field(8, "requested processors");
const REQUESTED_TIME: Field = Field(9, "requested time");
const STATUS: Field = Field(11, "status");
const USER: Field = Field(12, "user");

/// The statuses of lines that describe a part of a job. Another line has the whole job.
const PARTIAL_STATUSES: [u32; 3] = [2, 3, 4];
const CANCELLED_STATUS: u32 = 5;

/// A line that is not in the Standard Workload Format.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum ParseError {
    #[error("line {line} has {count} fields, but the Standard Workload Format has {FIELDS}")]
    FieldCount { line: usize, count: usize },
    #[error("line {line}, field {position} ({name}): `{text}` is not -1 or a number from 0 to {VALUE_MAX}")]
    Field { line: usize, position: usize, name: &'static str, text: String },
    #[error("line {line}, header MaxProcs: `{text}` is not a whole number")]
    MaxProcs { line: usize, text: String },
}

/// Reason for which a job of the log is not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[expect(missing_docs, reason = "the text says it")]
pub enum SkipReason {
    #[strum(to_string = "cancelled before the start")]
    Cancelled,
    #[strum(to_string = "only a part of a job")]
    Partial,
    #[strum(to_string = "no submit time")]
    NoSubmitTime,
    #[strum(to_string = "no run time")]
    NoRunTime,
    #[strum(to_string = "no number of processors")]
    NoProcessors,
    #[strum(to_string = "wider than the cluster")]
    WiderThanCluster,
    #[strum(to_string = "more tasks than a gang may have")]
    GangTooLarge,
}

/// The content of a log file.
#[derive(Debug, Default)]
pub struct Log {
    /// The header `MaxProcs`.
    max_procs: Option<u32>,
    /// The jobs that have run, in the order of their submission.
    pub(super) jobs: Vec<Job>,
    pub(super) skipped: BTreeMap<SkipReason, usize>,
}

impl Log {
    /// Reads a log. Jobs that have failed or were cancelled count if they have used the machine.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut log = Self::default();
        for (line, content) in (1..).zip(text.lines()) {
            let (data, comment) = content.split_once(';').unwrap_or((content, ""));
            if let Some(value) = comment.trim_start().strip_prefix("MaxProcs:") {
                log.max_procs = parse_max_procs(line, value)?;
            }

            let fields: Vec<_> = data.split_whitespace().collect();
            if fields.is_empty() {
                continue;
            }
            match Record::parse(line, &fields)?.job() {
                Ok(job) => log.jobs.push(job),
                Err(reason) => *log.skipped.entry(reason).or_default() += 1,
            }
        }

        log.jobs.sort_by_key(|job| job.submitted);
        Ok(log)
    }

    /// The size of the logged cluster: the header `MaxProcs`, or else the size of the widest job.
    pub fn processors(&self) -> u32 {
        self.max_procs.or_else(|| self.jobs.iter().map(|job| job.cpus).max()).unwrap_or(1)
    }
}

/// The sizes of partitions may follow the total.
fn parse_max_procs(line: usize, value: &str) -> Result<Option<u32>, ParseError> {
    match value.split_whitespace().next() {
        None | Some("-1" | "0") => Ok(None),
        Some(text) => text.parse().map(Some).map_err(|_| ParseError::MaxProcs { line, text: text.into() }),
    }
}

/// The fields of a line that the replay needs.
struct Record {
    number: Option<u32>,
    submit_time: Option<u32>,
    run_time: Option<u32>,
    allocated_processors: Option<u32>,
    requested_processors: Option<u32>,
    requested_time: Option<u32>,
    status: Option<u32>,
    user: Option<u32>,
}

impl Record {
    fn parse(line: usize, fields: &[&str]) -> Result<Self, ParseError> {
        if fields.len() != FIELDS {
            return Err(ParseError::FieldCount { line, count: fields.len() });
        }

        Ok(Self {
            number: JOB_NUMBER.read(line, fields)?,
            submit_time: SUBMIT_TIME.read(line, fields)?,
            run_time: RUN_TIME.read(line, fields)?,
            allocated_processors: ALLOCATED_PROCESSORS.read(line, fields)?,
            requested_processors: REQUESTED_PROCESSORS.read(line, fields)?,
            requested_time: REQUESTED_TIME.read(line, fields)?,
            status: STATUS.read(line, fields)?,
            user: USER.read(line, fields)?,
        })
    }

    fn job(&self) -> Result<Job, SkipReason> {
        if self.status.is_some_and(|status| PARTIAL_STATUSES.contains(&status)) {
            return Err(SkipReason::Partial);
        }
        let Some(run_time) = positive(self.run_time) else {
            let is_cancelled = self.status == Some(CANCELLED_STATUS);
            return Err(if is_cancelled { SkipReason::Cancelled } else { SkipReason::NoRunTime });
        };
        let cpus = positive(self.allocated_processors).or(positive(self.requested_processors));

        // Logs have jobs that overran their request, but all three schedulers would stop them there.
        let requested = positive(self.requested_time);
        let run_time = run_time.min(requested.unwrap_or(run_time));

        Ok(Job {
            number: self.number.unwrap_or_default(),
            submitted: seconds(self.submit_time.ok_or(SkipReason::NoSubmitTime)?),
            run_time: seconds(run_time),
            requested_time: requested.map(seconds),
            cpus: cpus.ok_or(SkipReason::NoProcessors)?,
            user: self.user.unwrap_or_default(),
        })
    }
}

impl Field {
    /// Returns `None` for an unknown value. Some logs have fractions, which are rounded up.
    fn read(self, line: usize, fields: &[&str]) -> Result<Option<u32>, ParseError> {
        let Self(position, name) = self;
        let text = fields[position - 1];
        match text.parse::<f64>() {
            Ok(-1.0) => Ok(None),
            Ok(value) if (0.0..=f64::from(VALUE_MAX)).contains(&value) => Ok(Some(value.ceil() as u32)),
            _ => Err(ParseError::Field { line, position, name, text: text.to_owned() }),
        }
    }
}

fn positive(value: Option<u32>) -> Option<u32> {
    value.filter(|value| *value > 0)
}

fn seconds(value: u32) -> Millis {
    Millis::from_secs(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_sorted_and_unknown_fields_have_fallbacks() {
        let log = Log::parse(
            "; MaxProcs: 128 (64 64)\r\n\n\
             1 50 0 90 4 1.5 -1 8 60 -1 1 7 1 -1 -1 -1 -1 -1 ; overruns its request\n\
             2 10 0 9.5 -1 -1 -1 8 -1 -1 5 -1 1 -1 -1 -1 -1 -1\n",
        )
        .unwrap();

        let cancelled_while_running = Job {
            number: 2,
            submitted: seconds(10),
            run_time: seconds(10),
            requested_time: None,
            cpus: 8,
            user: 0,
        };
        let overrunning = Job {
            number: 1,
            submitted: seconds(50),
            run_time: seconds(60),
            requested_time: Some(seconds(60)),
            cpus: 4,
            user: 7,
        };
        assert_eq!(log.jobs, [cancelled_while_running, overrunning]);
        assert_eq!(log.processors(), 128);
    }

    #[test]
    fn skipped_jobs_are_counted_by_reason() {
        for (line, reason) in [
            ("1 0 5 -1 -1 -1 -1 8 60 -1 5 7 1 -1 -1 -1 -1 -1", SkipReason::Cancelled),
            ("1 0 5 10 8 -1 -1 8 60 -1 2 7 1 -1 -1 -1 -1 -1", SkipReason::Partial),
            ("1 -1 5 10 8 -1 -1 8 60 -1 1 7 1 -1 -1 -1 -1 -1", SkipReason::NoSubmitTime),
            ("1 0 5 0 8 -1 -1 8 60 -1 0 7 1 -1 -1 -1 -1 -1", SkipReason::NoRunTime),
            ("1 0 5 10 0 -1 -1 -1 60 -1 1 7 1 -1 -1 -1 -1 -1", SkipReason::NoProcessors),
        ] {
            let log = Log::parse(line).unwrap();
            assert_eq!(log.jobs, []);
            assert_eq!(log.skipped, [(reason, 1)].into());
        }
    }

    #[test]
    fn errors_name_the_line_and_the_field() {
        let error = |text| Log::parse(text).unwrap_err().to_string();
        assert_eq!(error(";\n1 2 3"), "line 2 has 3 fields, but the Standard Workload Format has 18");
        assert_eq!(error("; MaxProcs: many"), "line 1, header MaxProcs: `many` is not a whole number");
        assert_eq!(
            error("1 0 5 NaN 8 -1 -1 8 60 -1 1 7 1 -1 -1 -1 -1 -1"),
            "line 1, field 4 (run time): `NaN` is not -1 or a number from 0 to 4294967295"
        );
    }
}
