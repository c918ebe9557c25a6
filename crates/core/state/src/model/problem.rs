//! The history of the problems that `mesarch status` has reported. The leader finds them; the state only
//! remembers when each began and ended.

use mesarch_types::WallMillis;
use minicbor::{Decode, Encode};
use serde::Serialize;

/// Maximum number of present problems with a record. The most urgent ones get one.
pub const PRESENT_PROBLEMS_MAX: usize = 100;
/// Number of ended problems that the state remembers.
pub(crate) const ENDED_PROBLEMS_MAX: usize = 256;

/// A problem, as the leader reports it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct ProblemReport {
    /// The kind of problem, such as `service_down`.
    #[n(0)]
    pub code: String,
    /// The ids of the first affected objects; empty if the problem concerns the whole cluster.
    #[n(1)]
    pub ids: Vec<String>,
    /// A sentence for people.
    #[n(2)]
    pub cause: String,
    /// The start of the cause, if it is known. Some problems appear only after a delay.
    #[n(3)]
    pub since: Option<WallMillis>,
}

impl ProblemReport {
    /// Returns true if both reports are about one problem, which may have spread or shrunk.
    fn is_same_problem(&self, other: &Self) -> bool {
        let shares_object = self.ids.iter().any(|id| other.ids.contains(id));
        self.code == other.code && (shares_object || self.ids == other.ids)
    }
}

/// A problem that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ProblemRecord {
    /// Its first report.
    #[n(0)]
    pub report: ProblemReport,
    /// The time of that report.
    #[n(1)]
    pub began: WallMillis,
    /// The time at which the leader first did not report it.
    #[n(2)]
    pub ended: Option<WallMillis>,
}

impl ProblemRecord {
    fn is_present_as(&self, report: &ProblemReport) -> bool {
        self.ended.is_none() && self.report.is_same_problem(report)
    }
}

/// Returns the history after the leader has reported all `present` problems.
pub fn updated_problems(
    history: &[ProblemRecord],
    present: &[ProblemReport],
    now: WallMillis,
) -> Vec<ProblemRecord> {
    let mut records = history.to_vec();
    for record in records.iter_mut().filter(|record| record.ended.is_none()) {
        if !present.iter().any(|report| record.is_present_as(report)) {
            record.ended = Some(now);
        }
    }

    for report in present {
        if !records.iter().any(|record| record.is_present_as(report)) {
            records.push(ProblemRecord { report: report.clone(), began: now, ended: None });
        }
    }

    // A long problem must keep its record for a while after its end.
    records.sort_by_key(|record| (record.ended.is_none(), record.ended));
    let ended = records.iter().filter(|record| record.ended.is_some()).count();
    records.split_off(ended.saturating_sub(ENDED_PROBLEMS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(code: &str, ids: &[&str]) -> ProblemReport {
        let ids = ids.iter().map(ToString::to_string).collect();
        ProblemReport { code: code.to_owned(), ids, cause: String::new(), since: None }
    }

    fn times(records: &[ProblemRecord]) -> Vec<(u64, Option<u64>)> {
        records.iter().map(|record| (record.began.0, record.ended.map(|ended| ended.0))).collect()
    }

    #[test]
    fn a_problem_lasts_while_one_of_its_objects_has_it() {
        let first = [report("lost", &["a"]), report("elections", &[])];
        let begun = updated_problems(&[], &first, WallMillis(1));

        let spread = [report("lost", &["b", "a"]), report("elections", &[])];
        assert_eq!(updated_problems(&begun, &spread, WallMillis(2)), begun);

        let others = [report("lost", &["b"]), report("full", &["a"])];
        let changed = updated_problems(&begun, &others, WallMillis(3));
        assert_eq!(times(&changed), [(1, Some(3)), (1, Some(3)), (3, None), (3, None)]);
    }

    #[test]
    fn a_flapping_problem_displaces_only_problems_that_have_ended_earlier() {
        let both = [report("lost", &["a"]), report("full", &["a"])];
        let mut records = Vec::new();
        for time in 0..1000 {
            records = updated_problems(&records, &both[..=time % 2], WallMillis(time as u64));
        }

        let records = updated_problems(&records, &[], WallMillis(1000));
        assert_eq!(records.len(), ENDED_PROBLEMS_MAX);
        assert!(times(&records).contains(&(0, Some(1000))));
    }
}
