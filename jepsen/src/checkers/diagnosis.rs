//! Checker for `mesarch status`: while a fault harms the workload, it names the sick part, and afterwards it
//! names nothing.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    checkers::{Anomaly, Promise},
    cluster::admin::Admin,
    history::{Entry, Event, Kind, Recorder},
};

/// Maximum time from the start of a fault until `status` names it.
const NAMED_WITHIN: Duration = Duration::from_secs(15);
/// Maximum time from the start of a fault of a worker until `status` names it. The probes alone take up to
/// 15 s.
const CULPRIT_WITHIN: Duration = Duration::from_secs(40);
/// Maximum time from the end of a fault until `status` names nothing. Frequent elections are named for 15 s.
const CLEARED_WITHIN: Duration = Duration::from_secs(40);
/// Pause between two runs of the command.
const PAUSE: Duration = Duration::from_millis(500);
/// Problems that describe the failed tasks of the last minutes. They stay true after a fault.
const LINGERING_PROBLEMS: [&str; 2] = ["tasks_failing", "agent_failing"];

/// The answer that `status` must give.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Diagnosis {
    /// No problems.
    Healthy,
    /// A problem whose code contains `code`, about one of these objects. Without ids, any object will do.
    Problem { code: &'static str, ids: Vec<String> },
    /// A problem whose code contains `code`, and whose cause names this host or service.
    Culprit { code: &'static str, name: String },
}

impl Diagnosis {
    fn within(&self) -> Duration {
        match self {
            Self::Healthy => CLEARED_WITHIN,
            Self::Problem { .. } => NAMED_WITHIN,
            Self::Culprit { .. } => CULPRIT_WITHIN,
        }
    }

    /// Returns true if the output of `status -o json` has this diagnosis.
    fn is_in(&self, status: &Value) -> bool {
        let Some(problems) = status["problems"].as_array() else { return false };
        let code_of = |problem: &Value| problem["code"].as_str().unwrap_or_default().to_owned();
        match self {
            Self::Healthy => problems.iter().all(|problem| LINGERING_PROBLEMS.contains(&&*code_of(problem))),
            Self::Problem { code, ids } => problems.iter().any(|problem| {
                let mut named = problem["ids"].as_array().into_iter().flatten();
                code_of(problem).contains(code)
                    && (ids.is_empty() || named.any(|id| ids.iter().any(|sick| id == sick)))
            }),
            Self::Culprit { code, name } => problems.iter().any(|problem| {
                let cause = problem["cause"].as_str().unwrap_or_default();
                code_of(problem).contains(code) && cause.contains(name.as_str())
            }),
        }
    }

    /// Runs `status` until it has this diagnosis or the time is over, and records the result.
    pub(crate) async fn observe(self, phase: &str, admin: &Admin, recorder: &Recorder) {
        let began = Instant::now();
        let mut last = "nothing".to_owned();

        let observed = async {
            while let Ok(output) = admin.command(&["status", "--output=json"]).output().await {
                let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                if self.is_in(&status) {
                    return Some(began.elapsed());
                }
                last = format!("{} {}", status["problems"], String::from_utf8_lossy(&output.stderr).trim());
                sleep(PAUSE).await;
            }
            None
        };

        let took = timeout(self.within(), observed).await.ok().flatten();
        recorder.record(Kind::Info, Event::Diagnosis { phase: phase.to_owned(), expected: self, took, last });
    }
}

/// Returns an anomaly for each diagnosis that `status` has not given in time.
pub(crate) fn check(entries: &[Entry]) -> impl Iterator<Item = Anomaly> {
    entries.iter().filter_map(|entry| {
        let Event::Diagnosis { phase, expected, took: None, last } = &entry.event else { return None };
        let seconds = expected.within().as_secs();
        let seen = format!("`status` did not show {expected:?} within {seconds} s, but {last}");
        Some(Anomaly { promise: Promise::TrueStatus, about: phase.clone(), seen })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_diagnosis_needs_the_right_problem_about_the_right_object() {
        let sick = Diagnosis::Problem { code: "master", ids: vec!["2".to_owned()] };
        let shown = |problems: Value| {
            [&sick, &Diagnosis::Healthy].map(|expected| expected.is_in(&json!({ "problems": problems })))
        };
        assert_eq!(shown(json!([{ "code": "master_slow", "ids": ["2"] }])), [true, false]);
        assert_eq!(shown(json!([{ "code": "master_slow", "ids": ["1"] }])), [false, false]);
        assert_eq!(shown(json!([{ "code": "agent_failing", "ids": ["2"] }])), [false, true]);
        assert_eq!(shown(json!([])), [false, true]);
        assert_eq!(shown(Value::Null), [false, false]);
    }

    #[test]
    fn a_culprit_needs_the_right_problem_with_its_name() {
        let culprit = Diagnosis::Culprit { code: "engine_fault", name: "node1".to_owned() };
        let shown = |code: &str, cause: &str| {
            culprit.is_in(&json!({ "problems": [{ "code": code, "cause": cause }] }))
        };
        assert!(shown("engine_fault", "The Docker Engine of node1 is stopped"));
        assert!(!shown("engine_fault", "The Docker Engine of node2 is stopped"));
        assert!(!shown("agent_failing", "Tasks fail on node1"));
    }

    #[test]
    fn a_diagnosis_that_never_came_is_an_anomaly() {
        let anomalies = |took| {
            let event = Event::Diagnosis {
                phase: String::new(),
                expected: Diagnosis::Healthy,
                took,
                last: String::new(),
            };
            check(&[Entry { at: Duration::ZERO, process: 0, kind: Kind::Info, event }]).count()
        };
        assert_eq!([Some(PAUSE), None].map(anomalies), [0, 1]);
    }
}
