//! The background task of a pool. It passes events to the queue, and sends the calls that the queue asks for.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::queue::{Demand, REFUSE};
use super::{PoolError, Shared};
use crate::CallError;
use crate::scheduler::{Calls, Event, Scheduler};
use crate::v1::framework_info::{Capability, capability};
use crate::v1::{
    FrameworkInfo, Offer, OfferFilters, OfferId, TaskState, TaskStatus, offer, offer_filters, value,
};

/// Interval at which due reconciliations and kills are sent.
const TICK: Duration = Duration::from_millis(200);

pub(super) struct Driver {
    shared: Arc<Shared>,
    calls: Calls,
    framework: FrameworkInfo,
    /// The demand that the masters know. `None` while offers are suppressed.
    declared: Option<Demand>,
    /// True if a failed call may have changed the declared demand.
    is_declaration_uncertain: bool,
    to_decline: Vec<OfferId>,
}

impl Driver {
    pub(super) fn new(shared: Arc<Shared>, calls: Calls, framework: FrameworkInfo) -> Self {
        Self {
            shared,
            calls,
            framework,
            declared: None,
            is_declaration_uncertain: false,
            to_decline: Vec::new(),
        }
    }

    pub(super) async fn run(mut self, mut scheduler: Scheduler) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let error = loop {
            let mut is_tick = false;
            tokio::select! {
                event = scheduler.next() => match event {
                    Ok(event) => self.handle(event).await,
                    Err(ended) => break CallError::Ended(ended),
                },
                () = self.shared.submitted.notified() => {}
                _ = ticks.tick() => is_tick = true,
            }

            match self.send_calls(is_tick).await {
                Ok(()) => {}
                Err(error @ CallError::Refused { .. }) => break error,
                // Tasks outlive an outage of the masters, and a later round repeats the call.
                Err(error) => tracing::debug!(%error, "a call of the pool failed"),
            }
        };
        self.shared.state.lock().fail(PoolError::Call(error));
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::Subscribed { .. } => self.shared.state.lock().queue.subscribed(),
            Event::Update(status) => self.update(&status),
            Event::Offers(offers) => {
                for offer in offers {
                    self.answer(offer).await;
                }
            }
            _ => {}
        }
    }

    fn update(&self, status: &TaskStatus) {
        let mut state = self.shared.state.lock();
        if let Some(event) = state.queue.update(status, self.shared.now()) {
            state.publish(event);
        }
    }

    async fn answer(&mut self, offer: Offer) {
        let task_infos = self.shared.state.lock().queue.place(&offer, self.shared.now());
        if task_infos.is_empty() {
            self.to_decline.push(offer.id);
            return;
        }

        let ids: Vec<_> = task_infos.iter().map(|info| info.task_id.clone()).collect();
        let launch = offer::Operation {
            r#type: Some(offer::operation::Type::Launch as i32),
            launch: Some(offer::operation::Launch { task_infos }),
            ..offer::Operation::default()
        };
        let accepted = self.calls.accept([offer.id.clone()], [launch], Some(Duration::ZERO)).await;
        let Err(error) = accepted else { return };

        // A refusal would recur. After any other error, reconciliation finds out what has happened.
        tracing::debug!(%error, "a launch of the pool failed");
        self.to_decline.push(offer.id);
        if let CallError::Refused { reason, .. } = error {
            for task_id in ids {
                let state = TaskState::TaskError as i32;
                self.update(&TaskStatus {
                    task_id,
                    state,
                    message: Some(reason.clone()),
                    ..Default::default()
                });
            }
        }
    }

    async fn send_calls(&mut self, is_tick: bool) -> Result<(), CallError> {
        // This comes first: without its offer, a delayed ACCEPT cannot launch a task reported as unknown.
        if !self.to_decline.is_empty() {
            self.calls.decline(self.to_decline.clone(), Some(REFUSE)).await?;
            self.to_decline.clear();
        }
        if is_tick {
            self.reconcile_and_kill().await?;
        }
        self.declare_demand().await
    }

    async fn reconcile_and_kill(&self) -> Result<(), CallError> {
        // With the agent's id, the answer tells a lost launch from a lost agent.
        let due = self.shared.state.lock().queue.due_reconciliations(self.shared.now());
        let mut tasks = Vec::new();
        for id in due {
            let agent_id = self.shared.state.lock().queue.agent_of(&id);
            tasks.push((id, agent_id));
        }
        if !tasks.is_empty() {
            self.calls.reconcile(tasks).await?;
        }

        let due = self.shared.state.lock().queue.due_kills(self.shared.now());
        for id in due {
            self.calls.kill(&id, None, None).await?;
        }
        Ok(())
    }

    /// Tells the masters which offers the pool needs. The scheduler restores this after a failover.
    async fn declare_demand(&mut self) -> Result<(), CallError> {
        let demand = self.shared.state.lock().queue.demand(self.shared.now());
        if demand == self.declared && !self.is_declaration_uncertain {
            return Ok(());
        }

        self.is_declaration_uncertain = true;
        if let Some(demand) = demand {
            self.calls.update_framework(with_minimum(self.framework.clone(), demand), &[], None).await?;
            self.calls.revive(&[]).await?;
        } else {
            self.calls.suppress(&[]).await?;
        }
        self.declared = demand;
        self.is_declaration_uncertain = false;
        Ok(())
    }
}

fn with_minimum(mut framework: FrameworkInfo, demand: Demand) -> FrameworkInfo {
    let quantities =
        demand.size.amounts().map(|(name, value)| (name.to_owned(), value::Scalar { value })).collect();
    let minimum = offer_filters::MinAllocatableResources {
        quantities: vec![offer_filters::ResourceQuantities { quantities }],
    };
    let filters = OfferFilters { min_allocatable_resources: Some(minimum) };
    framework.offer_filters = framework.roles.iter().map(|role| (role.clone(), filters.clone())).collect();

    if demand.accepts_gpu_agents {
        framework.capabilities.push(Capability { r#type: Some(capability::Type::GpuResources as i32) });
    }
    framework
}
