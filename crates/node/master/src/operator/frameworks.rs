//! Removes frameworks and kills their tasks, and explains why they get no offers.

use std::time::Duration;

use futures::future::try_join_all;
use mesarch_cluster_view::explanation;
use mesarch_leader_core::Why;
use mesarch_proto::{
    cluster::KillTasksRequest,
    mesos::v1::{DurationInfo, KillPolicy},
};
use mesarch_state::{
    Command, State, Viewer,
    command::{AuditSubject, KillTasks, Teardown},
    model::Framework,
};
use mesarch_types::{AgentId, FrameworkId, LaunchId, valid_text_id};
use prost::Message;
use tokio::sync::oneshot;

use super::{ApiError, Invalid, Operator, validation::invalid};
use crate::{
    leader::LeaderInput,
    security::authorization::{check_may_explain, check_may_stop},
};

/// Maximum time that a request waits for the leader's explanation.
const EXPLANATION_WAIT: Duration = Duration::from_secs(10);

/// Maximum number of tasks in one request.
const KILLS_MAX: usize = 1000;

fn parse_launch(text: &str) -> Result<Option<LaunchId>, Invalid> {
    if text.is_empty() {
        return Ok(None);
    }

    if let Some((index, position)) = text.split_once('.')
        && let Ok(index) = index.parse()
        && let Ok(position) = position.parse()
    {
        return Ok(Some(LaunchId { index, position }));
    }
    Err(invalid("launch: must be empty, or the launch of a task, such as 17.0"))
}

/// Returns the commands for those kills that change something, so that no caller fills the audit trail with
/// the others. Each command fits into one audit record.
///
/// An unknown task is an error, because its id is probably mistyped. If the caller also names its launch, the
/// task has existed and may have been forgotten since, so it is skipped.
fn effective_kills(state: &State, framework: &Framework, kill: KillTasks) -> Result<Vec<Command>, ApiError> {
    /// Maximum length of the ids in one command, in bytes. A record keeps 1 KiB, with the id of the
    /// framework.
    const ID_BYTES_MAX: usize = 700;

    let mut groups = Vec::<Vec<_>>::new();
    let mut bytes = 0;
    for (id, launch) in kill.tasks {
        let key = (framework.id.clone(), id.clone());
        let Some(task) = state.task(&framework.id, &id).or_else(|| state.unreachable_task(&key)) else {
            if launch.is_none() && !framework.completed.iter().any(|task| task.spec.id == id) {
                return Err(ApiError::NotFound(format!("id: the framework has no task {id}")));
            }
            continue;
        };

        let is_repeated =
            task.kill.as_ref().is_some_and(|known| kill.policy.is_none() || known.policy == kill.policy);
        if task.state.is_terminal() || launch.is_some_and(|launch| launch != task.launch) || is_repeated {
            continue;
        }

        let length = id.as_str().len() + ", ".len();
        match groups.last_mut() {
            Some(group) if bytes + length <= ID_BYTES_MAX => group.push((id, Some(task.launch))),
            _ => {
                groups.push(vec![(id, Some(task.launch))]);
                bytes = 0;
            }
        }
        bytes += length;
    }

    let command = |tasks| {
        Command::KillTasks(KillTasks { framework: framework.id.clone(), tasks, policy: kill.policy.clone() })
    };
    Ok(groups.into_iter().map(command).collect())
}

/// Returns true if the framework was removed, and the viewer may know that.
fn is_visibly_removed(state: &State, viewer: Viewer<'_>, id: &FrameworkId) -> bool {
    let Some(removed) = state.removed_framework(id) else { return false };
    match removed.record.as_deref() {
        Some(framework) => viewer.sees_framework(framework),
        None => viewer.sees_all(),
    }
}

impl Operator<'_> {
    /// Kills tasks of a framework. Tasks that have ended are skipped.
    pub(crate) async fn kill_tasks(&self, request: KillTasksRequest) -> Result<(), ApiError> {
        if !(1..=KILLS_MAX).contains(&request.tasks.len()) {
            return Err(invalid(format!(
                "tasks: {} are named, and from 1 to {KILLS_MAX} are allowed",
                request.tasks.len()
            ))
            .into());
        }
        if !request.tasks.iter().all(|task| valid_text_id(&task.id)) {
            return Err(invalid("id: must be the id of a task").into());
        }

        let tasks =
            request.tasks.iter().map(|task| Ok((task.id.as_str().into(), parse_launch(&task.launch)?)));
        let policy = request.grace_period_ms.map(|ms| {
            let nanoseconds = i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
            KillPolicy { grace_period: Some(DurationInfo { nanoseconds }) }.encode_to_vec().into()
        });
        let framework = FrameworkId::from(request.framework);
        let kill =
            KillTasks { framework: framework.clone(), tasks: tasks.collect::<Result<_, Invalid>>()?, policy };

        self.stop(&framework, |state, known| effective_kills(state, known, kill)).await
    }

    /// Like [`Self::teardown`], but also for the framework's own principal, and safe to repeat.
    pub(crate) async fn remove_framework(&self, framework: FrameworkId) -> Result<(), ApiError> {
        self.stop(&framework, |_, known| {
            Ok(vec![Command::Teardown(Teardown { framework: known.id.clone() })])
        })
        .await
    }

    /// Commits commands that end work of a framework, unless the framework is already removed.
    async fn stop(
        &self,
        id: &FrameworkId,
        commands: impl FnOnce(&State, &Framework) -> Result<Vec<Command>, ApiError>,
    ) -> Result<(), ApiError> {
        let caller = &self.context.caller;
        let published = self.server.newest();
        let viewer = Viewer(&caller.permissions);

        let visible = published.state.framework(id).filter(|framework| viewer.sees_framework(framework));
        let stopped = match visible {
            Some(framework) => {
                self.report_refusal(check_may_stop(caller, &published.state, framework)).await?;
                let record = |command| self.record(AuditSubject::Command(Box::new(command)));
                try_join_all(commands(&published.state, framework)?.into_iter().map(record)).await.map(drop)
            }
            None => Err(ApiError::NotFound("framework: there is none with this full id".to_owned())),
        };

        if stopped.is_err() && is_visibly_removed(&self.server.newest().state, viewer, id) {
            return Ok(());
        }
        stopped
    }

    /// Removes a framework and kills all its tasks.
    pub(crate) async fn teardown(&self, framework: FrameworkId) -> Result<(), ApiError> {
        self.commit(Command::Teardown(Teardown { framework })).await.map(drop)
    }

    /// Explains why a framework has no offer of an agent, or of any agent.
    pub(crate) async fn explain(
        &self,
        framework: FrameworkId,
        agent: Option<AgentId>,
    ) -> Result<Vec<Why>, ApiError> {
        check_may_explain(&self.context.caller, self.server.newest().state.framework(&framework))?;
        let _permit = self.server.reads.try_acquire().map_err(|_| ApiError::TooManyReads)?;
        if self.server.newest().state.framework(&framework).is_none() {
            return Err(ApiError::NotFound(format!("framework: there is no {framework}")));
        }

        let (answer, why) = oneshot::channel();
        self.leader.send(LeaderInput::Explain { framework, agent, answer }).await;
        match tokio::time::timeout(EXPLANATION_WAIT, why).await {
            Ok(Ok(why)) => {
                let state = &self.server.newest().state;
                let viewer = Viewer(&self.context.caller.permissions);
                Ok(explanation::ranked(state, explanation::without_hidden_names(state, viewer, why)))
            }
            Ok(Err(_)) => Err(ApiError::Unavailable("this master does not lead any more".to_owned())),
            Err(_) => Err(ApiError::Late("the leader did not answer in time; try again".to_owned())),
        }
    }
}
