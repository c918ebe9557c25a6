//! The main loop's handlers for resource providers, and for launches that wait for them.

use std::time::Duration;

use mesarch_agent_core::{Input, Run, ToProvider};
use mesarch_mesos_api::ContentType;
use mesarch_proto::mesos::v1::{
    TaskInfo,
    executor::{Event, event},
    resource_provider::{
        Call,
        call::{Type, update_publish_resources_status::Status},
    },
};
use mesarch_types::{ProviderId, UpdateUuid};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::{
    AgentLoop,
    executors::launched,
    publish::{self, BlockedLaunch},
};
use crate::{
    providers::CallEffect,
    requests::{EventStream, GoneRefusal, ProviderRefusal, Request},
    wire::uuid_from_v1,
};

/// Maximum time for a provider to make resources usable. After that, the launch fails.
const PUBLISH_WITHIN: Duration = Duration::from_secs(30);
/// Interval for repeating messages to masters and providers that may have been lost.
const TELL_AGAIN: Duration = Duration::from_secs(15);

/// Triggers the periodic work for resource providers.
pub(crate) async fn clock(requests: mpsc::Sender<Request>) {
    loop {
        tokio::time::sleep(TELL_AGAIN).await;
        if requests.send(Request::ProvidersTick).await.is_err() {
            return;
        }
    }
}

impl AgentLoop {
    /// Handles SUBSCRIBE. The provider's identity is stored before the provider receives its id.
    pub(crate) fn subscribe_provider(
        &mut self,
        call: Call,
        content_type: ContentType,
    ) -> Result<(String, EventStream), ProviderRefusal> {
        let asked = call.subscribe.unwrap_or_default().resource_provider_info;
        let admitted = self.providers.admit(asked)?;
        let (id, info) = (admitted.id.clone(), admitted.info.encode_to_vec().into());
        if self.core.durable().providers.get(&id) != Some(&info) {
            self.step(Input::ProviderAdmitted { id, info });
        }
        Ok(self.providers.open(admitted, content_type))
    }

    /// Handles all other calls.
    pub(crate) fn provider_call(&mut self, call: Call, stream: &str) -> Result<(), ProviderRefusal> {
        let id = ProviderId::from(call.resource_provider_id.clone().unwrap_or_default().value);
        self.providers.caller(&id, stream)?;
        match self.take_provider_call(&id, call)? {
            CallEffect::Nothing => {}
            CallEffect::Ready => {
                for uuid in self.publishing.asked_of(&id) {
                    self.ask(uuid);
                }
            }
            CallEffect::Published { uuid, done: true } => self.published(uuid),
            CallEffect::Published { uuid, done: false } => {
                self.give_up(uuid, "the resource provider reported a failure")
            }
        }
        Ok(())
    }

    fn take_provider_call(&mut self, id: &ProviderId, call: Call) -> Result<CallEffect, ProviderRefusal> {
        match call.r#type() {
            Type::UpdateState => self.providers.state(id, call.update_state.unwrap_or_default()),
            Type::UpdateOperationStatus => {
                self.providers.status(id, call.update_operation_status.unwrap_or_default());
                Ok(CallEffect::Nothing)
            }
            Type::UpdatePublishResourcesStatus => {
                let update = call.update_publish_resources_status.unwrap_or_default();
                let done = update.status() == Status::Ok;
                let uuid = uuid_from_v1(&update.uuid);
                Ok(uuid.map_or(CallEffect::Nothing, |uuid| CallEffect::Published { uuid, done }))
            }
            Type::Unknown | Type::Subscribe => Ok(CallEffect::Nothing),
        }
    }

    /// Handles a message from the leader to a resource provider.
    pub(crate) fn order(&mut self, order: ToProvider) {
        match order {
            ToProvider::Apply(order) => self.providers.apply(*order),
            ToProvider::Acknowledged { provider, operation, status } => {
                self.providers.acknowledged(&provider, operation, status);
            }
        }
    }

    /// Marks a provider as gone. The caller gets the answer when the change is stored.
    pub(crate) fn mark_provider_gone(
        &mut self,
        id: &ProviderId,
        reply: oneshot::Sender<Result<(), GoneRefusal>>,
    ) {
        let refusal = match (self.providers.is_known(id), self.uses_provider(id)) {
            (false, _) => Some(GoneRefusal::Unknown),
            (true, true) => Some(GoneRefusal::InUse),
            (true, false) => None,
        };
        if let Some(refusal) = refusal {
            // Fails only if the caller has gone away.
            let _ = reply.send(Err(refusal));
            return;
        }
        self.step(Input::ProviderGone(id.clone()));
        self.gone.push((id.clone(), reply));
    }

    /// Performs the changes whose records are now stored.
    pub(crate) fn serve_providers(&mut self) {
        for (id, reply) in std::mem::take(&mut self.gone) {
            self.providers.remove(&id);
            let _ = reply.send(Ok(()));
        }
        self.providers.write();
    }

    /// Asks resource providers for their resources again after the cluster was restored. The restored masters do not
    /// know what the providers have done since the backup.
    pub(super) fn renew_providers(&mut self) {
        let now = self.core.durable().fence.map(|fence| fence.incarnation);
        if now != self.incarnation && self.incarnation.is_some() {
            self.providers.renew();
        }
        self.incarnation = now;
    }

    /// Sends reports about resource providers to the leader. The leader ignores them until the agent is attached.
    pub(super) fn report_providers(&mut self) {
        let link = self.link_number().filter(|_| self.core.attached());
        let messages = self.providers.take_for_master(link);
        self.send(messages);
    }

    fn uses_provider(&self, id: &ProviderId) -> bool {
        let tasks = self.core.durable().tasks.values().filter(|task| !task.state.is_terminal());
        let uses = |task: TaskInfo| publish::wanted(&[task]).contains_key(id);
        tasks.filter_map(|task| TaskInfo::decode(task.info.clone()).ok()).any(uses)
    }

    /// Sends an event to an executor. A launch is sent as soon as the resources that it needs are usable.
    pub(crate) fn deliver(&mut self, run: &Run, event: Event) {
        let Some(stream) = self.streams.number(run) else { return };
        if let Some(kill) = &event.kill
            && let Some(launch) = self.publishing.killed(run, stream, &kill.task_id)
        {
            // The executor does not know the task yet, and what the task waits for may never come.
            return self.abandon(&launch, "killed before its resources were usable");
        }
        if event.r#type() == event::Type::Shutdown {
            self.publishing.forget(run, stream);
        }
        let wanted = publish::wanted(launched(&event));
        if wanted.is_empty() {
            return self.prepare(run, stream, event);
        }
        for uuid in self.publishing.hold(run, stream, event, wanted) {
            self.ask(uuid);
            let requests = self.requests_again.clone();
            self.tasks.spawn("deadline of a publication", async move {
                tokio::time::sleep(PUBLISH_WITHIN).await;
                // Fails only if the main loop has ended, and then the launch ends too.
                let _ = requests.send(Request::PublishDue { uuid }).await;
            });
        }
    }

    fn ask(&mut self, uuid: UpdateUuid) {
        if let Some((provider, resources)) = self.publishing.pending(uuid) {
            self.providers.publish(provider, uuid, resources);
        }
    }

    fn published(&mut self, uuid: UpdateUuid) {
        if let Some(launch) = self.publishing.done(uuid) {
            self.prepare(&launch.run, launch.stream, launch.event);
        }
    }

    /// Ends the tasks of a launch whose resources are not usable. Other tasks of the same executor continue.
    pub(crate) fn give_up(&mut self, uuid: UpdateUuid, why: &str) {
        if let Some(launch) = self.publishing.failed(uuid) {
            tracing::error!(executor = %launch.run.executor, why, "cannot provide a task's resources");
            self.abandon(&launch, &format!("cannot provide the resources of a task: {why}"));
        }
    }

    fn abandon(&mut self, launch: &BlockedLaunch, message: &str) {
        if self.streams.number(&launch.run) != Some(launch.stream) {
            // The launch is repeated on the executor's next stream.
            return;
        }
        let tasks = launched(&launch.event).iter().map(|task| task.task_id.value.as_str().into()).collect();
        let (run, message) = (launch.run.clone(), message.into());
        self.step(Input::LaunchAbandoned { run, tasks, message });
    }
}
