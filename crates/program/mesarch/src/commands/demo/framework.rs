//! A framework of the demo. It records all events, and otherwise follows the scenario.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mesarch_client::builders;
use mesarch_client::scheduler::{Calls, Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkInfo, Offer, TaskState};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::Cluster;

/// Maximum time to wait for an event.
const DEADLINE: Duration = Duration::from_secs(10);

/// The received events with their time of arrival.
type Events = Vec<(Instant, Event)>;

/// A subscribed framework. The SDK acknowledges its updates.
pub(super) struct Framework {
    pub(super) calls: Calls,
    events: watch::Receiver<Events>,
    _listener: JoinSet<()>,
}

impl Framework {
    /// Subscribes to the leader of the cluster, as its administrator.
    pub(super) async fn subscribe(name: &str, cluster: &Cluster) -> Result<Self> {
        let info = FrameworkInfo { failover_timeout: Some(60.0), ..builders::framework(name) };
        let options =
            Options { access: cluster.access().clone(), ..Options::new(cluster.master_addresses(), info) };
        let mut scheduler = Scheduler::connect(options).await?;
        let calls = scheduler.calls();

        let (sender, events) = watch::channel(Events::new());
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            while let Ok(event) = scheduler.next().await {
                sender.send_modify(|events| events.push((Instant::now(), event)));
            }
        });
        Ok(Self { calls, events, _listener: listener })
    }

    /// Waits until `find` finds a value in the received events.
    async fn wait<T>(&self, what: &str, find: impl Fn(&Events) -> Option<T>) -> Result<T> {
        let mut events = self.events.clone();
        let found = timeout(DEADLINE, events.wait_for(|events| find(events).is_some())).await;
        let events = found.with_context(|| format!("{what} did not arrive within {DEADLINE:?}"))??;
        find(&events).context("the value was found before")
    }

    /// Waits for an offer that arrives after `since` and fulfils `is_expected`. Returns it with its time of
    /// arrival.
    pub(super) async fn offer(
        &self,
        since: Instant,
        is_expected: impl Fn(&Offer) -> bool,
    ) -> Result<(Instant, Offer)> {
        let expected_offer = |(at, event): &(Instant, Event)| match event {
            Event::Offers(offers) if *at > since => {
                Some((*at, offers.iter().find(|offer| is_expected(offer))?.clone()))
            }
            _ => None,
        };
        self.wait("an offer", |events| events.iter().find_map(expected_offer)).await
    }

    /// Waits until a task has reported `state`. Returns the time at which the update arrived.
    pub(super) async fn state(&self, task: &str, state: TaskState) -> Result<Instant> {
        let reports = |(at, event): &(Instant, Event)| match event {
            Event::Update(status) if status.task_id.value == task && status.state() == state => Some(*at),
            _ => None,
        };
        let what = format!("{} of {task}", state.as_str_name());
        self.wait(&what, |events| events.iter().find_map(reports)).await
    }

    /// The states that a task has reported, in order. A repeated update counts once.
    pub(super) fn states(&self, task: &str) -> Vec<TaskState> {
        let events = self.events.borrow();
        let mut seen = BTreeSet::new();
        let mut states = Vec::new();
        for (_, event) in events.iter() {
            if let Event::Update(status) = event
                && status.task_id.value == task
                && let Some(uuid) = &status.uuid
            {
                let is_new = seen.insert(uuid.clone());
                if is_new {
                    states.push(status.state());
                }
            }
        }
        states
    }

    /// Returns true if the last subscription has resumed the previous stream.
    pub(super) fn is_resumed(&self) -> bool {
        let events = self.events.borrow();
        let last = events.iter().rev().find(|(_, event)| matches!(event, Event::Subscribed { .. }));
        matches!(last, Some((_, Event::Subscribed { resumed: true, .. })))
    }

    /// Returns true if the master has taken back an offer.
    pub(super) fn is_rescinded(&self) -> bool {
        self.events.borrow().iter().any(|(_, event)| matches!(event, Event::Rescind(_)))
    }
}
