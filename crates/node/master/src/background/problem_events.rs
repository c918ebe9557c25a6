//! Records the problems of `mesarch status` in the state, so that each leaves an event when it begins and
//! ends.

use std::time::Duration;

use mesarch_proto::cluster::Problem;
use mesarch_state::{
    Command, LEVEL_2,
    model::{PRESENT_PROBLEMS_MAX, ProblemReport, updated_problems},
};
use mesarch_types::WallMillis;
use tokio::time::timeout;

use crate::{context::ServerContext, leader::LeaderHandle};

/// Time in which a new leader learns the health of masters and agents. Until then, it would report problems
/// that do not exist, and end some that do.
const LEARNING_TIME: Duration = Duration::from_secs(10);
/// Maximum time for which the metrics wait for the queue of proposals.
const PROPOSED_WITHIN: Duration = Duration::from_millis(500);
/// Maximum number of ids in a report.
const IDS_MAX: usize = 10;
/// Maximum length of the cause in a report, in bytes.
const CAUSE_BYTES_MAX: usize = 512;

/// Proposes the present problems if one has begun or ended. The next pass repeats a proposal that is lost.
pub(super) async fn record(server: &ServerContext, leader: &LeaderHandle, problems: &[Problem]) {
    let published = server.newest();
    let state = &published.state;
    if state.level() < LEVEL_2 || leader.began.elapsed() < LEARNING_TIME {
        return;
    }

    let present: Vec<_> = problems.iter().take(PRESENT_PROBLEMS_MAX).map(report).collect();
    if updated_problems(state.problem_records(), &present, state.wall()) != state.problem_records() {
        let _ = timeout(PROPOSED_WITHIN, leader.propose_own(&Command::RecordProblems(present))).await;
    }
}

fn report(problem: &Problem) -> ProblemReport {
    ProblemReport {
        code: problem.code().to_string(),
        ids: problem.ids.iter().take(IDS_MAX).cloned().collect(),
        cause: problem.cause[..problem.cause.floor_char_boundary(CAUSE_BYTES_MAX)].to_owned(),
        since: problem.since.map(|seconds| WallMillis((seconds * 1000.0) as u64)),
    }
}
