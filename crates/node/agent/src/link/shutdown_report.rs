//! Tells the leader that all programs of a removed agent have ended. The successors of its databases wait for
//! this report, or else for a person.

use std::time::Duration;

use mesarch_proto::link::{ReportShutdownRequest, agent_link_client::AgentLinkClient};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Code, transport::Channel};

/// Time for which the agent delays its exit for the report.
const REPORT_WITHIN: Duration = Duration::from_secs(15);
/// Time for one attempt. A leader that has lost power never answers.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Sends the report to the present leader, or to a later one.
pub(crate) async fn send(leader: &watch::Receiver<Option<Channel>>, report: ReportShutdownRequest) {
    let attempts = async {
        while !attempt(leader, report.clone()).await {
            sleep(RETRY_PAUSE).await;
        }
    };

    if timeout(REPORT_WITHIN, attempts).await.is_err() {
        tracing::warn!(
            "no leader has confirmed that the tasks of this agent have ended; if `mesarch status` shows data that \
             waits for them, it also shows the command that frees it"
        );
    }
}

/// Returns true if no further attempt is needed.
async fn attempt(leader: &watch::Receiver<Option<Channel>>, report: ReportShutdownRequest) -> bool {
    let Some(channel) = leader.borrow().clone() else { return false };
    match timeout(ATTEMPT_WITHIN, AgentLinkClient::new(channel).report_shutdown(report)).await {
        Ok(Ok(_)) => true,
        // Masters of version 0.1 wait for no report.
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}
