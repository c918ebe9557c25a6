//! Asks the leader which images of this agent no stack needs.
//!
//! The agent cannot know that: a scheduled job or a stopped service has no task. It asks before each round
//! of deletions, and uses the last answer while no leader gives a new one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use mesarch_containers::{ObsoleteRecord, Settings, image_names};
use mesarch_proto::link::{FindObsoleteRequest, images_client::ImagesClient};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::transport::Channel;

/// Maximum time for an answer. After its start, the agent first has to find the leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of names in a request. The others wait for a later round.
const NAMES_MAX: usize = 5000;

/// A client for the leader's knowledge about images.
#[derive(Clone)]
pub(crate) struct ObsoleteImages {
    /// The connection to the last known leader.
    pub(crate) leader: watch::Receiver<Option<Channel>>,
    pub(crate) nonce: [u8; 16],
    pub(crate) settings: Arc<Settings>,
}

impl ObsoleteImages {
    /// Returns the names that the leader calls obsolete.
    pub(super) async fn find(&self) -> BTreeSet<String> {
        let settings = self.settings.clone();
        let mut names = spawn_blocking(move || image_names(&settings)).await.unwrap_or_default();
        if names.is_empty() {
            return BTreeSet::new();
        }

        names.truncate(NAMES_MAX);
        let request = FindObsoleteRequest { nonce: Bytes::copy_from_slice(&self.nonce), names };
        let answer = timeout(ANSWER_WITHIN, self.ask(request)).await.ok();

        let record = ObsoleteRecord::of(&self.settings.work_dir);
        spawn_blocking(move || record.update(answer)).await.unwrap_or_default()
    }

    async fn ask(&self, request: FindObsoleteRequest) -> BTreeSet<String> {
        loop {
            let leader = self.leader.borrow().clone();
            if let Some(leader) = leader {
                match ImagesClient::new(leader).find_obsolete(request.clone()).await {
                    Ok(reply) => return reply.into_inner().names.into_iter().collect(),
                    Err(status) => {
                        tracing::debug!(error = status.message(), "cannot ask for obsolete images");
                    }
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
