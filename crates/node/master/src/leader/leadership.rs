//! The current leader, as seen by the request handlers of this master.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::leader::LeaderHandle;

/// The master that serves requests. Follows [`mesarch_consensus::RaftLeadership`], but this master leads only
/// after its term has begun in the state.
#[derive(Clone, Debug)]
pub(crate) enum Leadership {
    /// There is no leader, or this node was elected but its BeginTerm is not applied yet.
    Electing {
        /// The latest known term.
        term: u64,
    },
    /// Another master leads.
    Following {
        /// The term of the leader.
        term: u64,
        /// The leader's client address as `host:port`.
        leader: Arc<str>,
    },
    /// This node leads, and its BeginTerm is applied.
    Leading(Arc<LeaderHandle>),
}

impl Leadership {
    /// Returns the latest known term.
    pub(crate) fn term(&self) -> u64 {
        match self {
            Self::Electing { term } | Self::Following { term, .. } => *term,
            Self::Leading(leader) => leader.term,
        }
    }
}

/// Waits for a leader for at most `leader_wait`, then returns the current status.
pub(crate) async fn settled(leadership: &watch::Receiver<Leadership>, leader_wait: Duration) -> Leadership {
    let mut leadership = leadership.clone();
    let known = |leadership: &Leadership| !matches!(leadership, Leadership::Electing { .. });
    // `wait_for` fails if the sender is dropped. The master is then shutting down, so there is no leader
    // either.
    if let Ok(Ok(found)) = tokio::time::timeout(leader_wait, leadership.wait_for(known)).await {
        return found.clone();
    }
    leadership.borrow().clone()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn a_request_waits_until_there_is_a_leader() {
        let (send, leadership) = watch::channel(Leadership::Electing { term: 1 });
        let long = Duration::from_secs(60);
        let held = tokio::spawn(async move { settled(&leadership, long).await });
        send.send_replace(Leadership::Electing { term: 2 });
        send.send_replace(Leadership::Following { term: 2, leader: "h:1".into() });
        let found = tokio::time::timeout(long / 2, held).await.expect("released").expect("no panic");
        assert!(matches!(found, Leadership::Following { term: 2, .. }));
    }

    #[tokio::test]
    async fn the_wait_for_a_leader_ends_at_its_timeout_or_at_shutdown() {
        let (send, leadership) = watch::channel(Leadership::Electing { term: 1 });
        let began = Instant::now();
        let leader_wait = Duration::from_millis(20);
        assert!(matches!(settled(&leadership, leader_wait).await, Leadership::Electing { .. }));
        assert!(began.elapsed() >= leader_wait);
        drop(send);
        assert!(matches!(settled(&leadership, Duration::from_secs(60)).await, Leadership::Electing { .. }));
    }
}
