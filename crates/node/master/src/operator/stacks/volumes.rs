//! Lists, assigns and deletes volumes. These operations need the agents, because only they know the content.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use mesarch_cluster_view::sees_volumes;
use mesarch_proto::{
    cluster::VolumeCopies,
    link::{VolumeInfo, volume_request::Action},
    stack::{ListVolumesRequest, RemoveVolumeReply, RemoveVolumeRequest},
};
use mesarch_services_core::{end_conflict, future_users, remaining_copy, running_users};
use mesarch_state::{
    Command, Outcome, State,
    command::{AuditSubject, ForgetVolume},
    model::stack::{Location, Stack},
};
use mesarch_types::{AgentId, data::VolumeId, text::first_few};

use super::{
    ATTEMPTS_MAX,
    request::{check_name, check_volume_id},
    volume_list::{VolumeUser, merge, owner_of, uses_without_definition, volume_users},
};
use crate::{
    leader::volume_requests::{VolumeClient, VolumeRequestError},
    operator::{ApiError, Operator, validation::invalid},
    security::{authorization::check_not_revoked, stacks::check_may_delete},
};

/// Maximum number of reported copies in a list. Agents whose reports exceed it count as silent.
const COPIES_MAX: usize = 100_000;
/// The error with which an agent of 0.1 answers [`Action::Forget`].
const UNKNOWN_ACTION: &str = "the action is unknown";

impl Operator<'_> {
    pub(super) fn volume_client(&self) -> VolumeClient<'_> {
        VolumeClient { leader: &self.leader, links: &self.server.links }
    }

    /// Returns the copies of volumes that the caller may see.
    pub(crate) async fn list_volumes(&self, request: ListVolumesRequest) -> Result<VolumeCopies, ApiError> {
        let mut reports = BTreeMap::new();
        let mut silent = BTreeSet::new();
        let mut count = 0;
        let no_volumes = BTreeSet::new();
        let mut replies = self.volume_client().ask_all(Action::List, &no_volumes);
        while let Some((agent, reply)) = replies.next().await {
            if let Some(infos) = reply.ok().filter(|infos| count + infos.len() <= COPIES_MAX) {
                count += infos.len();
                reports.insert(agent, infos);
            } else {
                silent.insert(agent);
            }
        }

        let published = self.server.newest();
        let permissions = self.context.caller.permissions.clone();
        let list = move || VolumeCopies {
            copies: merge(&published.state, &permissions, &request.stack, &reports),
            silent_hosts: silent.iter().map(|agent| published.state.host_of(agent).to_owned()).collect(),
        };
        Ok(self.server.stack_pool.run(self.context.caller.name(), list).await?)
    }

    /// Lets an agent take its present copy for the data of a volume. The caller must have been authorized.
    /// Returns the location to record, or `None` if the users of the volume need none.
    pub(super) async fn accept_volume(
        &self,
        state: &State,
        stack: &Stack,
        id: &VolumeId,
        agent: &AgentId,
        accepts_empty: bool,
    ) -> Result<Option<Location>, ApiError> {
        let name = &stack.name;
        let Some(users) = volume_users([stack]).remove(id) else {
            return Err(ApiError::NotFound(format!("no service of {name} uses the volume {id}")));
        };

        let host = state.host_of(agent);
        let failed =
            |error: VolumeRequestError| ApiError::Conflict(format!("cannot assign {id}: {host} {error}"));
        let volumes = BTreeSet::from([id.clone()]);
        let info =
            self.volume_client().ask(agent, Action::Inspect, &volumes).await.map_err(failed)?.remove(id);
        check_has_files(id, host, info.as_ref(), accepts_empty)?;

        // The assignment settles only recorded conflicts, and the caller may have seen newer ones in a list.
        let used = self.volume_client().used_copies(&Default::default()).await;
        self.volume_client().record_conflicts(name, &used).await;

        check_not_revoked(&self.context.caller)?;
        self.volume_client().ask(agent, Action::Accept, &volumes).await.map_err(failed)?;
        if !users.iter().any(VolumeUser::needs_location) {
            self.note("accept_volume", format!("{id} on {host}"), Default::default()).await;
            return Ok(None);
        }

        let mut sharing = match state.volume(id).map(|volume| &volume.location) {
            Some(Location::Shared(agents)) => agents.clone(),
            _ => BTreeSet::new(),
        };
        let is_shared = users.iter().any(VolumeUser::declares_shared)
            || info.map_or(sharing.contains(agent), |info| info.is_shared);
        if !is_shared {
            return Ok(Some(Location::Local(agent.clone())));
        }
        sharing.insert(agent.clone());
        Ok(Some(Location::Shared(sharing)))
    }

    /// Stops the tasks that a restored backup lacks, and that use another copy than the assigned one. The
    /// scheduler cannot do that, because the state does not tell an assignment from the result of a survey.
    pub(super) async fn stop_other_writers(
        &self,
        name: &str,
        id: &VolumeId,
        chosen: &AgentId,
    ) -> Result<(), ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let published = self.server.newest();
            let state = &published.state;
            let Some(step) = state.stack(name).and_then(|stack| end_conflict(state, stack, id, chosen))
            else {
                return Ok(());
            };
            if matches!(self.decide(&Command::StepStack(step)).await?.outcome, Outcome::Done) {
                return Ok(());
            }
        }
        Err(ApiError::Conflict(format!(
            "{id} is assigned, but an instance still uses another copy; repeat this command"
        )))
    }

    /// Deletes the copy of a volume on one agent, and drops the record that names it. A host path is only
    /// forgotten.
    pub(crate) async fn remove_volume(
        &self,
        request: RemoveVolumeRequest,
    ) -> Result<RemoveVolumeReply, ApiError> {
        let id = check_volume_id(&request.volume)?;
        let agent = AgentId::from(check_name("agent", &request.agent)?);
        let is_host_path = id.host_path().is_some();
        if request.keeps_files && !is_host_path {
            return Err(invalid(format!("`keeps_files` is set, but {id} is no host path")).into());
        }

        let is_gone = self.server.newest().state.remembered_agent(&agent).is_none();
        let listed = if is_gone {
            Ok(BTreeMap::new())
        } else {
            self.volume_client().ask(&agent, Action::List, &BTreeSet::new()).await
        };

        let published = self.server.newest();
        let state = &published.state;
        let host = state.host_of(&agent);
        let mut listed = listed.map_err(|error| {
            ApiError::Conflict(format!(
                "cannot remove {id}: {host} {error}; wait for the agent, or give it up with `mesarch gone`"
            ))
        })?;
        let info = listed.remove(&id);

        let permissions = &self.context.caller.permissions;
        let is_recorded = state.volume(&id).is_some_and(|volume| volume.location.agent() == Some(&agent));
        let owner = if is_recorded || info.is_some() { owner_of(state, &id, info.as_ref()) } else { None };
        let Some((owner, role)) = owner.filter(|(_, role)| sees_volumes(permissions, role)) else {
            return Err(ApiError::NotFound(format!("there is no volume {id} on {host}")));
        };

        self.report_refusal(check_may_delete(permissions, &id, &role)).await?;
        check_unused(state, &id, &agent, &owner)?;
        if is_recorded {
            self.check_is_last_copy(state, &id).await?;
        }
        check_not_revoked(&self.context.caller)?;

        let is_deleted = info.is_some() && !is_host_path;
        if is_deleted {
            self.delete_copy(&id, &agent, host).await?;
        } else if info.is_some() {
            self.forget_copy(&id, &agent, host).await?;
        }

        let forget = Command::ForgetVolume(ForgetVolume { volume: id, agent: agent.clone() });
        self.record(AuditSubject::Command(Box::new(forget))).await?;
        Ok(RemoveVolumeReply { is_deleted })
    }

    /// Fails if the next survey would take another copy for the data, once the recorded one is deleted.
    async fn check_is_last_copy(&self, state: &State, id: &VolumeId) -> Result<(), ApiError> {
        let volumes = BTreeSet::from([id.clone()]);
        let survey = self.volume_client().survey(&volumes).await;
        let Some(other) = remaining_copy(state, id, &survey) else { return Ok(()) };

        Err(ApiError::Conflict(format!(
            "the copy of {id} on {} would become the data; remove that copy first, or choose it with \
             `mesarch stack volume assign`",
            state.host_of(other)
        )))
    }

    async fn delete_copy(&self, id: &VolumeId, agent: &AgentId, host: &str) -> Result<(), ApiError> {
        // The agent continues if the caller or this master stops waiting, so the audit trail gets a record
        // first.
        self.note("start_volume_deletion", format!("{id} on {host}"), Default::default()).await;
        let volumes = BTreeSet::from([id.clone()]);
        match self.volume_client().ask(agent, Action::Delete, &volumes).await {
            Ok(_) => Ok(()),
            Err(VolumeRequestError::TimedOut) => {
                Err(ApiError::Unknown(format!("{host} may still be deleting {id}; repeat the command later")))
            }
            Err(error) => Err(ApiError::Conflict(format!("cannot delete {id}: {host} {error}"))),
        }
    }

    async fn forget_copy(&self, id: &VolumeId, agent: &AgentId, host: &str) -> Result<(), ApiError> {
        let volumes = BTreeSet::from([id.clone()]);
        match self.volume_client().ask(agent, Action::Forget, &volumes).await {
            Ok(_) => Ok(()),
            Err(VolumeRequestError::TimedOut) => {
                Err(ApiError::Unknown(format!("{host} may have forgotten {id}; repeat the command later")))
            }
            Err(VolumeRequestError::Failed(reason)) if reason == UNKNOWN_ACTION => {
                Err(ApiError::Conflict(format!(
                    "cannot forget {id}: the agent on {host} could only delete the files; upgrade it first"
                )))
            }
            Err(error) => Err(ApiError::Conflict(format!("cannot forget {id}: {host} {error}"))),
        }
    }
}

/// Fails if the users of a volume would start without data, unless the caller accepts that.
pub(super) fn check_has_files(
    id: &VolumeId,
    host: &str,
    info: Option<&VolumeInfo>,
    accepts_empty: bool,
) -> Result<(), ApiError> {
    if let Some(VolumeInfo { error, .. }) = info
        && !error.is_empty()
    {
        return Err(ApiError::Conflict(format!("cannot assign {id}: {host} reports: {error}")));
    }
    if !accepts_empty && !info.is_some_and(|info| info.has_files) {
        return Err(ApiError::Conflict(format!(
            "{id} has no files on {host}; copy the data there first, or add --empty to start without it"
        )));
    }
    Ok(())
}

/// Fails if an instance mounts a copy, if only a restore has taken it from its stack, or if a stack other
/// than its owner would start without it.
pub(super) fn check_unused(
    state: &State,
    id: &VolumeId,
    agent: &AgentId,
    owner: &str,
) -> Result<(), ApiError> {
    let host = state.host_of(agent);
    let running = running_users(state, id, agent);
    if !running.is_empty() {
        return Err(ApiError::Conflict(format!(
            "{id} is in use on {host}; remove its services from the stack {} first, or scale them to 0",
            first_few(running)
        )));
    }

    let newer_uses = uses_without_definition(state.stacks().map(|stack| &**stack));
    if let Some(used) = newer_uses.get(id).and_then(|uses| uses.first()) {
        let stack = &used.stack;
        return Err(ApiError::Conflict(format!(
            "the stack {stack} has used {id} since the backup; deploy its newest file, or first give up that \
             data with `mesarch stack resume {stack} --allow data:{id}`"
        )));
    }

    let mut others = future_users(state, id, agent);
    others.remove(owner);
    if !others.is_empty() {
        return Err(ApiError::Conflict(format!(
            "{id} on {host} is also a mount of the stack {}; remove it there first",
            first_few(others)
        )));
    }
    Ok(())
}
