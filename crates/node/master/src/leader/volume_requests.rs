//! Requests to agents about the data and the images of stacks.
//!
//! They do not pass through the log or the leader task, because only the caller needs the reply. A request is
//! sent once. An agent that misses the deadline counts as silent.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use mesarch_proto::link::{
    RunTask, VolumeInfo, VolumeReply, VolumeRequest, to_agent::Kind, volume_request::Action,
};
use mesarch_services_core::{Finding, Survey, find_conflicts};
use mesarch_state::{Command, State, command::Link, model::Attachment};
use mesarch_types::{AgentId, data::VolumeId};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{LeaderHandle, agent_link_codec::fenced, agent_links::Links, reported_copies::ReportedCopies};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
const LIST_TIMEOUT: Duration = Duration::from_secs(8);
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients wait 75 s for the whole call.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
/// Both are longer than the agent's own limits.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(18);
const PULL_TIMEOUT: Duration = Duration::from_secs(3660);
/// Interval between two looks at the link of an agent that pulls.
const LINK_POLL: Duration = Duration::from_secs(1);
/// Interval between two looks at an agent that has not yet connected to this leader.
const ATTACH_POLL: Duration = Duration::from_millis(50);
/// Maximum number of agents that one caller asks at the same time.
const CONCURRENT_REQUESTS_MAX: usize = 256;
/// Number of attempts to record the conflicts of a stack. A step of its scheduler may come first.
const RECORD_ATTEMPTS_MAX: usize = 3;
/// Maximum length of a volume's id, in bytes: the name of a stack, and a path.
pub(crate) const VOLUME_ID_BYTES_MAX: usize = 64 + 4096;
/// Maximum length of each other text in a reply, in bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum size of the volumes in a reply, in bytes of memory. A larger reply counts as an error.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// The volumes that an agent has described.
pub(crate) type VolumeInfos = BTreeMap<VolumeId, VolumeInfo>;

/// Reason why a request has failed. The text continues the name of the agent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VolumeRequestError {
    /// The request was not sent, or was lost with its link.
    #[error("is not connected, or does not answer")]
    Absent,
    /// The agent may still carry out the request.
    #[error("has not answered in time")]
    TimedOut,
    #[error("reports: {0}")]
    Failed(String),
}

/// The requests that wait for their replies, by link and number.
#[derive(Default)]
pub(crate) struct PendingVolumeRequests(Mutex<HashMap<(Link, u64), oneshot::Sender<VolumeReply>>>);

impl PendingVolumeRequests {
    /// Passes a reply to its caller. Drops a reply that is late, or whose request went to another agent.
    pub(crate) fn complete(&self, link: Link, reply: VolumeReply) {
        if let Some(caller) = self.0.lock().remove(&(link, reply.number)) {
            drop(caller.send(reply));
        }
    }
}

/// Removes a pending request when its caller stops waiting.
struct PendingGuard<'a> {
    pending: &'a PendingVolumeRequests,
    key: (Link, u64),
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.0.lock().remove(&self.key);
    }
}

/// Sends requests about volumes for one term.
#[derive(Clone, Copy)]
pub(crate) struct VolumeClient<'a> {
    pub(crate) leader: &'a LeaderHandle,
    pub(crate) links: &'a Links,
}

impl<'a> VolumeClient<'a> {
    /// Asks all agents for their copies of these volumes.
    pub(crate) async fn survey(self, volumes: &BTreeSet<VolumeId>) -> Survey {
        if volumes.is_empty() {
            return Survey::default();
        }

        let findings = volumes.iter().map(|volume| (volume.clone(), BTreeMap::new())).collect();
        let mut survey = Survey { silent: BTreeSet::new(), findings };
        let mut replies = self.ask_all(Action::Inspect, volumes);
        while let Some((agent, reply)) = replies.next().await {
            let Ok(infos) = reply else {
                survey.silent.insert(agent);
                continue;
            };
            for (volume, info) in infos {
                let finding = Finding {
                    exists: info.exists,
                    has_data: info.has_files || info.had_files,
                    is_shared: info.is_shared,
                    is_in_use: info.is_in_use,
                    is_forgotten: info.is_forgotten,
                    identity: info.identity,
                    has_failed: !info.error.is_empty(),
                };
                survey.findings.entry(volume).or_default().insert(agent.clone(), finding);
            }
        }
        survey
    }

    /// Asks the agents which of the recorded volumes instances have used there. Skips the agents whose report
    /// in `cache` rules out a conflict.
    pub(crate) async fn used_copies(self, cache: &Mutex<ReportedCopies>) -> Survey {
        let published = self.leader.handles.newest();
        let state = &published.state;
        cache.lock().expire(state);
        let mut agents = known_agents(state);
        agents.retain(|agent| !cache.lock().contains(agent));

        let mut used = Survey::default();
        let no_volumes = BTreeSet::new();
        let mut replies = self.ask_each(agents, Action::ListIds, &no_volumes);
        while let Some((agent, reply)) = replies.next().await {
            let Ok(infos) = reply else {
                used.silent.insert(agent);
                continue;
            };
            if let Some(present) = state.agent(&agent) {
                cache.lock().insert(agent.clone(), present.link, infos.keys().cloned().collect());
            }
            for id in infos.into_keys().filter(|id| state.volume(id).is_some()) {
                used.findings.entry(id).or_default().insert(agent.clone(), Finding::default());
            }
        }
        used
    }

    /// Commits the conflicts among the `used` copies of a stack's volumes. After a failure, the next call
    /// finds them again.
    pub(crate) async fn record_conflicts(self, name: &str, used: &Survey) {
        for _ in 0..RECORD_ATTEMPTS_MAX {
            let published = self.leader.handles.newest();
            let state = &published.state;
            let Some(step) = state.stack(name).and_then(|stack| find_conflicts(state, stack, used)) else {
                return;
            };
            let Ok(proposed) = self.leader.propose_own(&Command::StepStack(step)).await else { return };
            if proposed.resolved().await.is_err() {
                return;
            }
        }
    }

    /// Returns one result for each known agent, also for unreachable ones.
    pub(crate) fn ask_all(
        self,
        action: Action,
        volumes: &'a BTreeSet<VolumeId>,
    ) -> BoxStream<'a, (AgentId, Result<VolumeInfos, VolumeRequestError>)> {
        let agents = known_agents(&self.leader.handles.newest().state);
        self.ask_each(agents, action, volumes)
    }

    fn ask_each(
        self,
        agents: Vec<AgentId>,
        action: Action,
        volumes: &'a BTreeSet<VolumeId>,
    ) -> BoxStream<'a, (AgentId, Result<VolumeInfos, VolumeRequestError>)> {
        let ask = move |agent: AgentId| async move {
            let reply = self.ask(&agent, action, volumes).await;
            (agent, reply)
        };
        stream::iter(agents).map(ask).buffer_unordered(CONCURRENT_REQUESTS_MAX).boxed()
    }

    /// Sends a request to one agent, and waits for the reply until the deadline of the action.
    pub(crate) async fn ask(
        self,
        agent: &AgentId,
        action: Action,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<VolumeInfos, VolumeRequestError> {
        let link = self.connect(agent).await?;
        let ids = volumes.iter().map(VolumeId::to_string).collect();
        let request = VolumeRequest { action: action.into(), volumes: ids, ..VolumeRequest::default() };
        let reply = self.exchange(link, request).await?;

        let requested = if matches!(action, Action::List | Action::ListIds) { None } else { Some(volumes) };
        validate(reply, requested)
    }

    /// Lets an agent pull the image of a task. The agent drops the request with its link, so the wait ends
    /// then too.
    pub(crate) async fn pull(self, agent: &AgentId, task: RunTask) -> Result<(), VolumeRequestError> {
        let link = self.connect(agent).await?;
        let request =
            VolumeRequest { action: Action::Pull.into(), pull: Some(task), ..VolumeRequest::default() };

        let link_lost = async {
            while self.link_of(agent).await == Some(link) {
                sleep(LINK_POLL).await;
            }
        };
        tokio::select! {
            reply = self.exchange(link, request) => validate(reply?, None).map(drop),
            () = link_lost => Err(VolumeRequestError::Absent),
        }
    }

    /// Returns the digests of the image that the tag of a task names now.
    pub(crate) async fn resolve(
        self,
        agent: &AgentId,
        task: RunTask,
    ) -> Result<Vec<String>, VolumeRequestError> {
        let link = self.connect(agent).await?;
        let request =
            VolumeRequest { action: Action::Resolve.into(), pull: Some(task), ..VolumeRequest::default() };

        let mut reply = self.exchange(link, request).await?;
        let digests = std::mem::take(&mut reply.digests);
        validate(reply, None)?;
        Ok(digests)
    }

    async fn connect(self, agent: &AgentId) -> Result<Link, VolumeRequestError> {
        let link = timeout(INSPECT_TIMEOUT, self.link_of(agent)).await;
        link.ok().flatten().ok_or(VolumeRequestError::Absent)
    }

    async fn exchange(self, link: Link, request: VolumeRequest) -> Result<VolumeReply, VolumeRequestError> {
        // A counter could repeat the number of an earlier leader's request, which the agent may answer on
        // this link.
        let (number, _) = uuid::Uuid::new_v4().as_u64_pair();
        let (sender, receiver) = oneshot::channel();
        let guard = PendingGuard { pending: &self.leader.volume_requests, key: (link, number) };
        guard.pending.0.lock().insert(guard.key, sender);

        let action = request.action();
        let request = Kind::VolumeRequest(VolumeRequest { number, ..request });
        self.links.send(link, fenced(&self.leader.handles.newest().state, self.leader.term, request));

        let limit = match action {
            Action::Inspect | Action::ListIds => INSPECT_TIMEOUT,
            Action::List => LIST_TIMEOUT,
            Action::Accept | Action::Forget => ACCEPT_TIMEOUT,
            Action::Delete => DELETE_TIMEOUT,
            Action::Pull => PULL_TIMEOUT,
            Action::Resolve => RESOLVE_TIMEOUT,
        };
        let Ok(Ok(reply)) = timeout(limit, receiver).await else { return Err(VolumeRequestError::TimedOut) };
        Ok(reply)
    }

    /// Waits for an agent that is expected after a failover. Its data would otherwise be overlooked.
    async fn link_of(self, id: &AgentId) -> Option<Link> {
        loop {
            let (attachment, link) = {
                let published = self.leader.handles.newest();
                let agent = published.state.agent(id).filter(|agent| agent.silence.is_none())?;
                (published.state.attachment(agent), agent.link)
            };
            match attachment {
                Attachment::Expected => sleep(ATTACH_POLL).await,
                Attachment::Detached { .. } => return None,
                Attachment::Attached { .. } => return Some(link),
            }
        }
    }
}

fn known_agents(state: &State) -> Vec<AgentId> {
    let present = state.agents().map(|agent| agent.id.clone());
    let unreachable = state.unreachable_agents().map(|away| away.agent.id.clone());
    present.chain(unreachable).collect()
}

/// Applies the limits to a reply, and drops the volumes that are not among the `requested` ones.
fn validate(
    reply: VolumeReply,
    requested: Option<&BTreeSet<VolumeId>>,
) -> Result<VolumeInfos, VolumeRequestError> {
    let VolumeReply { error, volumes, .. } = reply;
    if !error.is_empty() {
        return Err(VolumeRequestError::Failed(
            error[..error.floor_char_boundary(TEXT_BYTES_MAX)].to_owned(),
        ));
    }

    let mut infos = VolumeInfos::new();
    let mut bytes = 0;
    for mut info in volumes {
        info.error = info.error[..info.error.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let texts = [&info.identity, &info.stack, &info.role, &info.error].map(String::len);
        bytes += size_of::<VolumeInfo>() + info.id.len() + texts.iter().sum::<usize>();
        let has_long_text = texts.iter().any(|length| *length > TEXT_BYTES_MAX);
        if bytes > REPLY_BYTES_MAX || info.id.len() > VOLUME_ID_BYTES_MAX || has_long_text {
            return Err(VolumeRequestError::Failed("more text than the masters accept".to_owned()));
        }

        let id = VolumeId::from(info.id.as_str());
        if requested.is_none_or(|requested| requested.contains(&id)) {
            infos.insert(id, info);
        }
    }
    Ok(infos)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(ids: &[&str]) -> VolumeReply {
        let volumes =
            ids.iter().map(|id| VolumeInfo { id: (*id).to_owned(), ..Default::default() }).collect();
        VolumeReply { number: 7, volumes, ..VolumeReply::default() }
    }

    #[test]
    fn a_reply_has_only_requested_volumes_and_is_bounded() {
        let requested = BTreeSet::from([VolumeId::from("a")]);
        let infos = validate(reply(&["a", "b"]), Some(&requested)).unwrap();
        assert!(infos.keys().eq(&requested));
        assert!(validate(reply(&[&"a".repeat(VOLUME_ID_BYTES_MAX + 1)]), None).is_err());
        assert!(validate(reply(&vec!["a"; 100_000]), None).is_err());
    }

    #[test]
    fn an_agent_cannot_answer_for_another_one() {
        let pending = PendingVolumeRequests::default();
        let [asked, other] = [1, 2].map(|serial| Link { term: 1, serial });
        let (sender, mut receiver) = oneshot::channel();
        pending.0.lock().insert((asked, 7), sender);
        pending.complete(other, reply(&[]));
        assert!(receiver.try_recv().is_err());
        pending.complete(asked, reply(&[]));
        assert!(receiver.try_recv().is_ok());
    }
}
