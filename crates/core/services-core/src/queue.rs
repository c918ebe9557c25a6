//! Tells the jobs in the queue from those with deadlines.

use crate::context::ServiceView;

/// Returns true if the job waits for room as long as it takes. Other jobs have deadlines, because a schedule,
/// a caller or the rest of a deploy waits for them, or because they need particular agents.
pub(crate) fn waits_in_queue(view: &ServiceView<'_>) -> bool {
    let spec = view.spec;
    if spec.job.is_none() || spec.schedule().is_some() || spec.is_global || view.service.one_off.is_some() {
        return false;
    }

    !view.service.active_runs().any(|run| run.delays_deploy)
}
