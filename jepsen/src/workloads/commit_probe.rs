//! A client that writes to all masters during every run, and records the commits and terms for the liveness
//! checker.
//!
//! Each master gets its own requests, so a master that hangs does not delay the requests to the others.

use std::{sync::Arc, time::Duration};

use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{Cluster, RawHttp, wait_for};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    cluster::client,
    history::{Event, Kind, Recorder},
};

/// Pause between an answer and the next request to the same master. This is the resolution of the measured
/// times.
const PAUSE: Duration = Duration::from_millis(50);
/// Time without an answer after which another request is sent beside the open ones.
const SEND_AGAIN_AFTER: Duration = Duration::from_millis(250);
/// Each open request adds [`SEND_AGAIN_AFTER`] to the next wait, up to this number. A further request needs a
/// TLS handshake, and on a busy machine too many of them delay all answers.
const BACKOFF_STEPS_MAX: usize = 4;
/// Timeout of a request. With [`SEND_AGAIN_AFTER`], it limits the number of open requests.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Interval at which the masters are asked for their terms, and the timeout for that.
const TERM_EVERY: Duration = Duration::from_secs(1);
/// Start of the line with the term on a master's page of metrics.
const TERM_METRIC: &str = "mesarch_raft_term ";

/// The running probe. Dropping it ends all its requests.
pub(crate) struct CommitProbe {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    access: Access,
    masters: Vec<String>,
    recorder: Recorder,
}

impl CommitProbe {
    /// Records the first term, and starts to write.
    pub(crate) async fn start(cluster: &Cluster, recorder: &Recorder) -> Self {
        let access = cluster.access().clone();
        let masters = cluster.addresses();
        let shared = Arc::new(Shared { access, masters, recorder: recorder.clone() });
        record_terms(&shared).await;

        let mut tasks = JoinSet::new();
        for master in &shared.masters {
            tasks.spawn(write_to(shared.clone(), master.clone()));
        }

        let watched = shared.clone();
        tasks.spawn(async move {
            loop {
                sleep(TERM_EVERY).await;
                record_terms(&watched).await;
            }
        });

        Self { shared, tasks }
    }

    /// Records the terms now, so that they count for the phase that is about to end.
    pub(crate) async fn record_terms(&self) {
        record_terms(&self.shared).await;
    }

    /// Commits one more change, through any master.
    pub(crate) async fn commit(&self) -> anyhow::Result<()> {
        let call = change();
        wait_for("a commit", async || {
            for master in &self.shared.masters {
                if let client::Answer::Done(_) = client::post(&self.shared.access, master, "", &call).await {
                    return Some(());
                }
            }
            None
        })
        .await
    }

    /// Ends the probe, and with it the last phase.
    pub(crate) async fn end(mut self) {
        self.record_terms().await;
        self.shared.recorder.record(Kind::Info, Event::ProbeEnds);
        self.tasks.shutdown().await;
    }
}

/// Records the term of each master that answers in time.
async fn record_terms(shared: &Arc<Shared>) {
    let mut requests = JoinSet::new();
    for master in shared.masters.clone() {
        let shared = shared.clone();
        requests.spawn(timeout(TERM_EVERY, async move {
            // A master that has just started does not know its term yet.
            if let Some(term) = read_term(&shared.access, &master).await
                && term > 0
            {
                shared.recorder.record(Kind::Info, Event::Term(term));
            }
        }));
    }
    requests.join_all().await;
}

async fn read_term(access: &Access, master: &str) -> Option<u64> {
    let page = access.get(MachineRole::Master, master, "/metrics").await.ok()?;
    let page = String::from_utf8_lossy(&page.body);
    page.lines().find_map(|line| line.strip_prefix(TERM_METRIC)?.parse().ok())
}

/// Sends changes to one master until the task is cancelled.
async fn write_to(shared: Arc<Shared>, master: String) {
    let idle = Arc::new(Mutex::new(None));
    let mut requests = JoinSet::new();
    loop {
        while requests.try_join_next().is_some() {}
        requests.spawn(timeout(ANSWER_WITHIN, write(shared.clone(), master.clone(), idle.clone())));

        let resend_after = SEND_AGAIN_AFTER * requests.len().min(BACKOFF_STEPS_MAX) as u32;
        if timeout(resend_after, requests.join_next()).await.is_ok() {
            sleep(PAUSE).await;
        }
    }
}

/// The empty schedule is committed and audited, but affects no workload. A weight would invalidate planned
/// offers.
fn change() -> Value {
    json!({ "type": "UPDATE_MAINTENANCE_SCHEDULE", "update_maintenance_schedule": { "schedule": {} } })
}

/// Sends one change, and records its commit. `idle` keeps the connection for the next request, because a TLS
/// handshake for each one would load the machine.
async fn write(shared: Arc<Shared>, master: String, idle: Arc<Mutex<Option<RawHttp>>>) -> anyhow::Result<()> {
    let call = change();
    let access = &shared.access;
    let sent = shared.recorder.now();

    let cached = idle.lock().take();
    let mut connection = match cached {
        Some(connection) => connection,
        None => client::connect(access, &master).await?,
    };

    let head = client::request(access, &mut connection, "/api/v1", call.to_string().as_bytes()).await?;
    if head.header("content-length").is_some() {
        connection.read_body(&head).await?;
        *idle.lock() = Some(connection);
    }

    // A master that has joined later may lead, and gets no requests of its own.
    let leader = head.header("location").and_then(client::authority);
    let is_committed = match leader.filter(|leader| !shared.masters.iter().any(|master| master == leader)) {
        Some(leader) => matches!(client::post(access, leader, "", &call).await, client::Answer::Done(_)),
        None => matches!(head.status, 200 | 202),
    };
    if is_committed {
        shared.recorder.record(Kind::Info, Event::Committed { sent });
    }
    Ok(())
}
