//! A framework that always requests the idle agent's resources, and records the time of its offers.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use mesarch_client::{
    builders,
    scheduler::{Calls, Event, Scheduler},
    v1::{FrameworkInfo, Offer},
};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

/// Host name of the idle agent.
pub(super) const IDLE: &str = "idle";
/// Role for which the idle agent's resources are reserved. Otherwise other frameworks could hold them for a
/// while.
pub(super) const ROLE: &str = "watcher";
/// Filter duration for the offers of other agents, longer than the benchmark.
const NOT_AGAIN: Duration = Duration::from_secs(24 * 3600);

/// The framework. Dropping the value ends it.
pub(super) struct Watcher {
    seen: watch::Receiver<Seen>,
    task: JoinHandle<anyhow::Result<()>>,
}

/// Events received so far.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// Number of ended streams.
    ended: u64,
    /// Time of the idle agent's first offer on the current stream.
    offer: Option<Instant>,
}

impl Watcher {
    /// Subscribes the framework and waits for the first offer.
    pub(super) async fn start(masters: &[String]) -> anyhow::Result<Self> {
        let info = FrameworkInfo { roles: vec![ROLE.to_owned()], ..builders::framework("bench watcher") };
        let scheduler =
            Scheduler::connect(crate::security::scheduler_options(masters.to_vec(), info)).await?;
        let (sender, seen) = watch::channel(Seen::default());
        let watcher = Self { seen, task: tokio::spawn(watch_offers(scheduler, sender)) };
        watcher.offer_on(0, super::DEADLINE).await?;
        Ok(watcher)
    }

    pub(super) fn streams_ended(&self) -> u64 {
        self.seen.borrow().ended
    }

    /// Returns the time of the first offer on a stream that started after `ended` streams had ended.
    ///
    /// # Errors
    /// If there is no offer within `within`, or if the framework has ended.
    pub(super) async fn offer_after(&self, ended: u64, within: Duration) -> anyhow::Result<Instant> {
        self.offer_on(ended + 1, within).await
    }

    async fn offer_on(&self, stream: u64, within: Duration) -> anyhow::Result<Instant> {
        let mut seen = self.seen.clone();
        let offered = seen.wait_for(|seen| seen.ended >= stream && seen.offer.is_some());
        match timeout(within, offered).await {
            Ok(seen) => {
                seen.context("the watching framework lost its subscription")?.offer.context("no offer")
            }
            Err(_) => bail!("no offer within {} s", within.as_secs()),
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch_offers(mut scheduler: Scheduler, seen: watch::Sender<Seen>) -> anyhow::Result<()> {
    let calls = scheduler.calls();
    loop {
        match scheduler.next().await? {
            Event::Disconnected { .. } => seen.send_modify(|seen| {
                *seen = Seen { ended: seen.ended + 1, offer: None };
            }),
            Event::Offers(offers) => {
                let now = Instant::now();
                if offers.iter().any(is_idle) {
                    seen.send_modify(|seen| _ = seen.offer.get_or_insert(now));
                }
                // The call may have to wait for the next leader. Meanwhile the framework must continue to
                // read events.
                tokio::spawn(give_back(calls.clone(), offers));
            }
            _ => {}
        }
    }
}

fn is_idle(offer: &Offer) -> bool {
    offer.hostname == IDLE
}

/// Declines the offers: without a filter for the idle agent, and with a long filter for all others.
async fn give_back(calls: Calls, offers: Vec<Offer>) {
    let (idle, others): (Vec<Offer>, Vec<Offer>) = offers.into_iter().partition(is_idle);
    for (offers, refuse) in [(idle, Duration::ZERO), (others, NOT_AGAIN)] {
        if !offers.is_empty() {
            // If the call fails because of a leader loss, the next leader offers the resources again.
            let _ = calls.decline_all(&offers, Some(refuse)).await;
        }
    }
}
