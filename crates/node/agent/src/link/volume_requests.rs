//! Answers the leader's requests about the data and the images of stacks. Each runs in its own task, because
//! a disk or Docker may not answer.

use std::{collections::BTreeSet, io, time::Duration};

use mesarch_containers::{
    data::{AgentVolumes, volumes_of},
    pull_image, resolve_image,
};
use mesarch_proto::{
    instructions::Instructions,
    link::{FromAgent, VolumeReply, VolumeRequest, from_agent, volume_request::Action},
    mesos::v1::TaskInfo,
};
use mesarch_types::{FencingToken, data::VolumeId};
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};

use crate::model::{requests::Request, snapshot::AgentSnapshot};

/// Maximum number of unanswered requests. Further ones fail at once.
const RUNNING_MAX: usize = 64;
/// Maximum number of unanswered pulls. Further ones succeed at once, and leave the pull to the start of the
/// task.
const PULLS_MAX: usize = 64;
/// Maximum number of unanswered requests for digests. Further ones fail at once.
const RESOLVES_MAX: usize = 64;
/// Maximum times for the actions. Then the reply is an error.
const INSPECT_WITHIN: Duration = Duration::from_millis(1500);
const LIST_WITHIN: Duration = Duration::from_secs(5);
const ACCEPT_WITHIN: Duration = Duration::from_secs(5);
const DELETE_WITHIN: Duration = Duration::from_secs(600);
const RESOLVE_WITHIN: Duration = Duration::from_secs(16);
const PULL_WITHIN: Duration = Duration::from_secs(3600);

/// The unanswered requests of one link. They end with it.
pub(super) struct VolumeRequests {
    running: JoinSet<()>,
    /// Pulls take long, so they must not use up the limit of the other requests.
    pulls: JoinSet<()>,
    /// So do requests to a registry that hangs.
    resolves: JoinSet<()>,
    main_loop: mpsc::Sender<Request>,
    /// The fence with which the leader has attached this link.
    pub(super) attached: Option<FencingToken>,
}

impl VolumeRequests {
    pub(super) fn new(main_loop: mpsc::Sender<Request>) -> Self {
        Self {
            running: JoinSet::new(),
            pulls: JoinSet::new(),
            resolves: JoinSet::new(),
            main_loop,
            attached: None,
        }
    }

    /// Starts to answer a request that has arrived with `fence`.
    pub(super) fn start(
        &mut self,
        request: VolumeRequest,
        fence: FencingToken,
        link: mpsc::WeakSender<FromAgent>,
    ) {
        let is_pull = request.action() == Action::Pull;
        let (running, limit) = match request.action() {
            Action::Pull => (&mut self.pulls, PULLS_MAX),
            Action::Resolve => (&mut self.resolves, RESOLVES_MAX),
            _ => (&mut self.running, RUNNING_MAX),
        };
        while running.try_join_next().is_some() {}

        let number = request.number;
        if is_pull && running.len() >= limit {
            tracing::warn!(
                "{PULLS_MAX} pulls are in progress, so an instance stops before its new image is pulled"
            );
            return reply(&link, number, Ok(VolumeReply::default()));
        }
        if running.len() >= limit {
            let error = format!("the agent has {limit} unanswered requests of this kind; retry later");
            return reply(&link, number, Err(io::Error::other(error)));
        }

        let permits_changes = self.attached.is_some_and(|attached| fence.admits_after(&attached));
        let fence = if permits_changes { Some(fence) } else { None };

        let main_loop = self.main_loop.clone();
        running.spawn(async move {
            let longest = match request.action() {
                Action::Inspect | Action::ListIds => INSPECT_WITHIN,
                Action::List => LIST_WITHIN,
                Action::Accept | Action::Forget => ACCEPT_WITHIN,
                Action::Delete => DELETE_WITHIN,
                Action::Pull => PULL_WITHIN,
                Action::Resolve => RESOLVE_WITHIN,
            };
            let awaited = if request.pull.is_some() { "the registry" } else { "a disk" };
            let result = timeout(longest, answer(request, fence, main_loop)).await.unwrap_or_else(|_| {
                Err(io::Error::other(format!(
                    "{awaited} or the Docker Engine has not answered within {longest:?}"
                )))
            });
            reply(&link, number, result);
        });
    }
}

/// Performs a request. `fence` is `None` if the link does not permit changes.
async fn answer(
    request: VolumeRequest,
    fence: Option<FencingToken>,
    main_loop: mpsc::Sender<Request>,
) -> io::Result<VolumeReply> {
    let action = Action::try_from(request.action).map_err(|_| io::Error::other("the action is unknown"))?;
    let (reply, snapshot) = oneshot::channel();
    // Both fail only if the main loop has ended.
    let _ = main_loop.send(Request::State { reply }).await;
    let snapshot = snapshot.await.map_err(|_| io::Error::other("the agent is stopping"))?;

    if let Some(pull) = request.pull {
        let settings = snapshot.settings.clone();
        drop(snapshot);
        let task = TaskInfo::decode(pull.info).map_err(io::Error::other)?;
        if action == Action::Resolve {
            let digests = resolve_image(settings, task, pull.registry_login).await?;
            return Ok(VolumeReply { digests, ..VolumeReply::default() });
        }
        return pull_image(settings, task, pull.registry_login).await.map(|()| VolumeReply::default());
    }

    check_fence(action, fence, snapshot.core.durable().fence)?;
    let in_use = volumes_in_use(&snapshot);
    let volumes = AgentVolumes::new(snapshot.settings.clone());
    drop(snapshot);

    let ids: Vec<_> = request.volumes.iter().map(|text| VolumeId::from(text.as_str())).collect();
    let mut infos = match action {
        Action::Inspect => volumes.survey(&ids).await?,
        Action::List => volumes.list().await?,
        Action::ListIds => volumes.list_ids().await?,
        Action::Accept | Action::Delete | Action::Forget | Action::Pull | Action::Resolve => Vec::new(),
    };
    for id in ids {
        let failed = |verb: &str, error: io::Error| io::Error::other(format!("cannot {verb} {id}: {error}"));
        match action {
            Action::Inspect | Action::List | Action::ListIds | Action::Pull | Action::Resolve => {}
            Action::Accept => {
                volumes.accept(&id).await.map_err(|error| failed("accept", error))?;
                tracing::info!(volume = %id, "accepted the present content of a volume as its data");
            }
            Action::Delete => {
                volumes.delete(&id, &in_use).await.map_err(|error| failed("delete", error))?;
                tracing::info!(volume = %id, "deleted a volume");
            }
            Action::Forget => {
                volumes.forget(&id, &in_use).await.map_err(|error| failed("forget", error))?;
                tracing::info!(volume = %id, "forgot a host path; its files stay");
            }
        }
    }

    for info in &mut infos {
        info.is_in_use = in_use.contains(&VolumeId::from(info.id.as_str()));
    }
    infos.retain(|info| {
        let has_trace = info.exists || info.had_files || info.is_shared || info.is_in_use;
        action != Action::Inspect || has_trace || !info.error.is_empty()
    });
    Ok(VolumeReply { volumes: infos, ..VolumeReply::default() })
}

/// Refuses the changes of a former leader. The core may know a newer leader than the one that has attached
/// this link.
fn check_fence(action: Action, fence: Option<FencingToken>, highest: Option<FencingToken>) -> io::Result<()> {
    let is_newest = fence.zip(highest).is_some_and(|(own, highest)| own.admits_after(&highest));
    if matches!(action, Action::Accept | Action::Delete | Action::Forget) && !is_newest {
        return Err(io::Error::other("the agent is not attached to this leader"));
    }
    Ok(())
}

/// The volumes of the tasks that have not ended.
fn volumes_in_use(snapshot: &AgentSnapshot) -> BTreeSet<VolumeId> {
    let mut in_use = BTreeSet::new();
    for (_, task) in snapshot.history.live().filter(|(_, task)| !task.state.is_terminal()) {
        in_use.extend(volumes_of(&Instructions::of_task(&task.info)));
    }
    in_use
}

fn reply(link: &mpsc::WeakSender<FromAgent>, number: u64, result: io::Result<VolumeReply>) {
    let reply = match result {
        Ok(reply) => VolumeReply { number, ..reply },
        Err(error) => VolumeReply { number, error: error.to_string(), ..VolumeReply::default() },
    };
    if let Some(link) = link.upgrade() {
        // The leader treats a missing reply as a failure.
        let _ = link.try_send(FromAgent { kind: Some(from_agent::Kind::VolumeReply(reply)) });
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::ClusterId;

    use super::*;

    #[test]
    fn only_the_newest_leader_deletes_or_accepts_a_volume() {
        let of_term = |term| Some(FencingToken { cluster: ClusterId([1; 16]), incarnation: 1, term });

        for action in [Action::Accept, Action::Delete, Action::Forget] {
            assert!(check_fence(action, of_term(2), of_term(2)).is_ok());
            assert!(check_fence(action, of_term(1), of_term(2)).is_err());
            assert!(check_fence(action, None, of_term(2)).is_err());
        }
        assert!(check_fence(Action::Inspect, of_term(1), of_term(2)).is_ok());
    }
}
