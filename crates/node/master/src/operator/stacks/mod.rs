//! Changes stacks, and predicts the effect of a change.

mod inputs;
mod level_1;
mod network_plan;
mod request;
mod run;
mod tags;
mod volume_list;
mod volumes;

use std::{sync::Arc, time::Duration};

use mesarch_proto::{
    cluster::{Consent, StackPlan},
    stack::{ChangeReply, ChangeRequest, PlanRequest, change_request::Change},
};
use mesarch_services_core::{Simulation, Survey, plan_for, unlocated_volumes};
use mesarch_state::{
    Command, Outcome, Viewer,
    command::{AuditSubject, MarkUnreachable, StackChange},
    model::stack::{Location, Receipt},
    outcome::{OperatorError, StackError},
};
use mesarch_types::{AgentId, cbor};

use super::{ApiError, Operator, validation::invalid};
use crate::{replica::clock::wall_now, security::authorization::check_not_revoked};
use request::{Prepared, Translator, check_consents};
use tags::ResolvedTags;

/// Number of attempts of a change while other requests change the same stack.
const ATTEMPTS_MAX: usize = 5;
/// Delay of a change for each KiB that it writes to the log. A rollback of a few bytes can write a whole
/// revision.
const DELAY_PER_KIB: Duration = Duration::from_millis(4);
/// Maximum number of agents that a plan leaves out.
const WITHOUT_AGENTS_MAX: usize = 100;

impl Operator<'_> {
    /// Commits a change. Does not wait for its rollout.
    pub(crate) async fn change_stack(&self, request: ChangeRequest) -> Result<ChangeReply, ApiError> {
        let accepts_empty =
            matches!(&request.change, Some(Change::AssignVolume(assign)) if assign.accepts_empty);

        for _ in 0..ATTEMPTS_MAX {
            let (Translator { published, tags, .. }, prepared) = self.prepare(request.clone()).await?;
            let (mut change, warnings) = match prepared {
                Prepared::Command { command, missing, warnings } => {
                    check_consents(&missing)?;
                    (*command, [warnings, tags.warnings].concat())
                }
                Prepared::Repeated(receipt) => return Ok(reply(receipt, published.index)),
                Prepared::Nothing => return Err(invalid("change: is missing").into()),
            };

            if let StackChange::AssignVolume(id, Location::Local(agent)) = &change.change
                && let Some(stack) = published.state.stack(&change.stack)
            {
                let accepted = self.accept_volume(&published.state, stack, id, agent, accepts_empty).await?;
                let Some(location) = accepted else {
                    return Ok(ChangeReply {
                        revision: change.base,
                        index: published.index,
                        ..Default::default()
                    });
                };
                change.change = StackChange::AssignVolume(id.clone(), location);
            }

            if let Some(shortage) = self.server.consensus.shortage()
                && change.change.revision().is_some()
            {
                return Err(ApiError::Conflict(format!(
                    "the masters accept no new revision, because {shortage}"
                )));
            }
            if !self.context.caller.is_admin {
                tokio::time::sleep(DELAY_PER_KIB * (cbor::encoded_len(&change) >> 10) as u32).await;
            }

            let assignment = match &change.change {
                StackChange::AssignVolume(id, Location::Local(agent)) => Some((id.clone(), agent.clone())),
                _ => None,
            };
            let command = Command::ChangeStack(change);
            check_not_revoked(&self.context.caller)?;
            let result = self.decide(&self.audited(AuditSubject::Command(Box::new(command)))).await?;

            match result.outcome {
                Outcome::StackChanged(receipt) => {
                    if let Some((id, agent)) = &assignment {
                        self.stop_other_writers(&request.stack, id, agent).await?;
                    }
                    return Ok(ChangeReply { warnings, ..reply(receipt, result.index) });
                }
                // The stack or the users of its data have changed since `prepare`, so try again.
                Outcome::Denied(OperatorError::Stack(StackError::Outdated | StackError::NeedsConsent(_))) => {
                }
                Outcome::Denied(denial) => return Err(ApiError::FailedPrecondition(denial)),
                other => return Err(ApiError::Internal(format!("unexpected outcome {other}"))),
            }
        }

        Err(ApiError::Conflict(StackError::Outdated.to_string()))
    }

    /// Applies a change to a copy of the state, and runs the scheduler there.
    pub(crate) async fn plan_stack(&self, request: PlanRequest) -> Result<StackPlan, ApiError> {
        let change = request.request.unwrap_or_default();
        let without = request.without_agents;
        if without.len() > WITHOUT_AGENTS_MAX {
            return Err(invalid(format!("without_agents: at most {WITHOUT_AGENTS_MAX} are allowed")).into());
        }

        let name = change.stack.clone();
        let (Translator { published, now, wall, tags, permissions, .. }, prepared) =
            self.prepare(change).await?;

        let (revision, missing, warnings) = match &prepared {
            Prepared::Command { command, missing, warnings } => {
                (command.change.revision().cloned(), missing.clone(), warnings.clone())
            }
            Prepared::Repeated(_) | Prepared::Nothing => (None, Vec::new(), Vec::new()),
        };
        let conditions = self.leader.allocation.load().agents.conditions.clone();
        let mut simulation = Simulation {
            state: published.state.clone(),
            index: published.index,
            conditions,
            now,
            wall,
            survey: Survey::default(),
        };

        let stack_name = name.clone();
        let apply = move || -> Result<_, ApiError> {
            apply_change(&mut simulation, without, prepared)?;
            let state = &simulation.state;
            let unlocated = state.stack(&stack_name).map(|stack| unlocated_volumes(state, stack));
            Ok((simulation, unlocated.unwrap_or_default()))
        };
        let user = self.context.caller.name();
        let (mut simulation, unlocated) = self.server.stack_pool.run(user, apply).await??;
        simulation.survey = self.volume_client().survey(&unlocated).await;

        let leader = self.leader.clone();
        let simulate = move || {
            let state = &published.state;
            let changed = simulation.state.stack(&name).cloned();
            let described = changed.as_ref().zip(revision.as_ref());
            let inputs =
                described.map(|(stack, revision)| inputs::describe(&simulation.state, stack, revision));
            let before = state.stack(&name).map(|stack| &**stack);
            let mut plan = plan_for(Viewer(&permissions), before, simulation, &name);
            plan.warnings.extend(warnings);
            plan.warnings.extend(tags.warnings);
            plan.inputs = inputs.unwrap_or_default();
            plan.consents = missing
                .into_iter()
                .map(|consent| Consent { name: consent.name, reason: consent.reason })
                .collect();
            if let Some(stack) = &changed {
                network_plan::add_limits(&mut plan, state, stack, &leader.router);
            }
            plan
        };
        Ok(self.server.stack_pool.run(user, simulate).await?)
    }

    /// Turns a request into its command. Only a deploy that has passed all checks reaches a registry.
    async fn prepare(&self, request: ChangeRequest) -> Result<(Translator, Prepared), ApiError> {
        let (mut translator, prepared) = self.translate(request.clone(), ResolvedTags::default()).await?;

        if let (Some(Change::Deploy(definition)), Prepared::Command { command, .. }) =
            (&request.change, &prepared)
        {
            let tags = self.resolve_tags(&translator, command, definition.pull).await?;
            if !tags.pulled.is_empty() {
                return self.translate(request, tags).await;
            }
            translator.tags = tags;
        }
        Ok((translator, prepared))
    }

    /// Checks a request against the newest state, and records a refusal.
    async fn translate(
        &self,
        request: ChangeRequest,
        tags: ResolvedTags,
    ) -> Result<(Translator, Prepared), ApiError> {
        let caller = &self.context.caller;
        let published = self.server.newest();
        let members = self.server.consensus.membership();
        let addresses = members.all().flat_map(|(_, member)| [&member.client, &member.raft]);
        let ports = addresses
            .filter_map(|address| address.rsplit_once(':'))
            .filter_map(|(_, port)| port.parse().ok());
        let listeners = [self.server.options.dns_listen, self.server.options.zookeeper_listen];

        // Every member can change a deployed stack, so only the job of `mesarch run` has its user's account.
        let is_run = match &request.change {
            Some(Change::Deploy(definition)) => definition.is_run,
            _ => published.state.stack(&request.stack).is_some_and(|stack| stack.is_detached_run),
        };
        let permissions = if is_run {
            caller.permissions.clone()
        } else {
            Arc::new(caller.permissions.without_unix_user())
        };

        let translator = Translator {
            master_ports: ports.chain(listeners.iter().flatten().map(|address| address.port())).collect(),
            permissions,
            author: caller.name().to_owned(),
            ring: self.server.keys.ring(published.state.security()),
            wall: wall_now(),
            now: self.server.clock.now(),
            tags,
            published,
        };

        // These are cheap, and must work while the pool is busy.
        let only_stops = matches!(
            request.change,
            Some(Change::Remove(_) | Change::SetPaused(true) | Change::Stop(_) | Change::StopRuns(_))
        );
        let translate = move || translator.translate(request).map(|prepared| (translator, prepared));
        let result = if only_stops {
            translate()
        } else {
            self.server.stack_pool.run(caller.name(), translate).await?
        };

        if let Err(ApiError::Forbidden(forbidden)) = &result {
            self.report_refusal(Err(forbidden.clone())).await?;
        }
        result
    }
}

fn reply(receipt: Receipt, index: u64) -> ChangeReply {
    let Receipt { revision, run, first_event, .. } = receipt;
    ChangeReply { revision, run, first_event, index, warnings: Vec::new() }
}

/// Makes the agents `without` unreachable, and applies the change of a plan as if it had all consents.
fn apply_change(
    simulation: &mut Simulation,
    without: Vec<String>,
    prepared: Prepared,
) -> Result<(), ApiError> {
    let mut agents = Vec::new();
    for id in without {
        let Some(agent) = simulation.state.agent(&AgentId::from(id.as_str())) else {
            return Err(ApiError::NotFound(format!("without_agents: {id:.255} is unknown or unreachable")));
        };
        agents.push((agent.id.clone(), agent.link));
    }
    simulation.apply(Command::MarkUnreachable(MarkUnreachable { agents }));

    let Prepared::Command { mut command, missing, .. } = prepared else { return Ok(()) };
    command.allow.extend(missing.into_iter().map(|consent| consent.name));
    if let Outcome::Denied(denial) = simulation.apply(Command::ChangeStack(*command)) {
        return Err(ApiError::FailedPrecondition(denial));
    }
    Ok(())
}
