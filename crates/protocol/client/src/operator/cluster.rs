//! The model of the cluster, see `proto/mesarch/cluster.proto`.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use mesarch_proto::cluster::{
    DrainAgentRequest, ErrorCode, Events, EventsRequest, Freshness, KillTasksRequest, ListRequest,
    MarkAgentGoneRequest, NameRequest, Names, Objects, Queue, QueueRequest, RemoveFrameworkRequest,
    RevisionRequest, RevisionText, RunQuery, RunReport, Source, StackPlan, Summary, SummaryRequest,
    VolumeCopies, cluster_client::ClusterClient,
};
use mesarch_proto::stack::{
    ChangeReply, ChangeRequest, ListVolumesRequest, PlanRequest, RemoveVolumeReply, RemoveVolumeRequest,
    change_request::Change, stacks_client::StacksClient,
};
use mesarch_types::data::VolumeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Response, Status};

use super::{Delivery, OTHERS_WITHIN, Operator};
use crate::{GrpcChannel, OperatorError, resolve_ahead};

/// Maximum size of an answer, in bytes.
const ANSWER_BYTES_MAX: usize = 1 << 30;
/// Time without an answer of the leader after which the other masters are asked too. It covers an election.
const LEADER_FIRST_FOR: Duration = Duration::from_secs(3);
/// Timeout for the answer of another master.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

type Client = ClusterClient<GrpcChannel>;

impl Operator {
    /// Lets reads return the last known state of another master if no leader answers. The `source` of an
    /// answer has its age.
    pub fn accepting_stale(self) -> Self {
        Self { accepts_stale: true, ..self }
    }

    /// Returns the masters, the numbers of objects, the load and the problems.
    pub async fn summary(&self, request: SummaryRequest) -> Result<Summary, OperatorError> {
        self.read(
            request.freshness,
            |summary: &Summary| &summary.source,
            async |mut client| client.summarize(request).await,
        )
        .await
    }

    /// Returns one page of objects.
    pub async fn list(&self, request: &ListRequest) -> Result<Objects, OperatorError> {
        self.read(
            request.freshness,
            |page: &Objects| &page.source,
            async |mut client| client.list(request.clone()).await,
        )
        .await
    }

    /// Returns the objects of all pages. Later pages may come from a newer state.
    pub async fn list_all(&self, request: &ListRequest) -> Result<Objects, OperatorError> {
        /// The largest page that masters send.
        const PAGE_MAX: u32 = 10_000;
        let mut request = ListRequest { limit: PAGE_MAX, ..request.clone() };
        let mut all = self.list(&request).await?;
        request.freshness =
            Some(Freshness { min_index: all.source.as_ref().map(|source| source.index), wait_ms: 0 });
        while !all.next_page.is_empty() {
            request.page = all.next_page;
            let page = self.list(&request).await?;
            all.next_page = page.next_page;
            all.agents.extend(page.agents);
            all.frameworks.extend(page.frameworks);
            all.tasks.extend(page.tasks);
            all.offers.extend(page.offers);
            all.roles.extend(page.roles);
            all.stacks.extend(page.stacks);
        }
        Ok(all)
    }

    /// Returns the one object that a name means.
    pub async fn find(&self, request: &NameRequest) -> Result<Objects, OperatorError> {
        self.read(
            request.freshness,
            |found: &Objects| &found.source,
            async |mut client| client.get(request.clone()).await,
        )
        .await
    }

    /// Returns the objects that a name can mean.
    pub async fn resolve(&self, request: &NameRequest) -> Result<Objects, OperatorError> {
        self.read(
            request.freshness,
            |found: &Objects| &found.source,
            async |mut client| client.resolve(request.clone()).await,
        )
        .await
    }

    /// Returns names that begin with a text.
    pub async fn complete(&self, request: &NameRequest) -> Result<Names, OperatorError> {
        self.read(
            request.freshness,
            |names: &Names| &names.source,
            async |mut client| client.complete(request.clone()).await,
        )
        .await
    }

    /// Returns events, oldest first.
    pub async fn events(&self, request: &EventsRequest) -> Result<Events, OperatorError> {
        self.read(
            request.freshness,
            |events: &Events| &events.source,
            async |mut client| client.list_events(request.clone()).await,
        )
        .await
    }

    /// Returns a revision of a stack as a Compose file, or the differences between two.
    pub async fn revision(&self, request: &RevisionRequest) -> Result<RevisionText, OperatorError> {
        self.read(
            request.freshness,
            |text: &RevisionText| &text.source,
            async |mut client| client.get_revision(request.clone()).await,
        )
        .await
    }

    /// Returns the jobs, services and frameworks that wait for resources.
    pub async fn queue(&self, request: &QueueRequest) -> Result<Queue, OperatorError> {
        self.read(
            request.freshness,
            |queue: &Queue| &queue.source,
            async |mut client| client.get_queue(request.clone()).await,
        )
        .await
    }

    /// Returns a run of a job with the numbers of its tasks, and one page of these tasks.
    pub async fn run_report(&self, query: &RunQuery) -> Result<RunReport, OperatorError> {
        self.read(
            query.freshness,
            |report: &RunReport| &report.source,
            async |mut client| client.get_run(query.clone()).await,
        )
        .await
    }

    /// Kills tasks. Returns when the kills are committed.
    pub async fn kill_tasks(&self, request: &KillTasksRequest) -> Result<(), OperatorError> {
        let is_exact = request.tasks.iter().all(|task| !task.launch.is_empty());
        let delivery = if is_exact { Delivery::Repeatable } else { Delivery::AtMostOnce };
        self.ask_leader(delivery, async |channel| Client::new(channel).kill_tasks(request.clone()).await)
            .await
            .map(drop)
    }

    /// Removes the framework with this full id, and kills its tasks.
    pub async fn remove_framework(&self, id: &str) -> Result<(), OperatorError> {
        let remove = async |channel| {
            Client::new(channel).remove_framework(RemoveFrameworkRequest { framework: id.to_owned() }).await
        };
        self.ask_leader(Delivery::Repeatable, remove).await.map(drop)
    }

    /// Drains an agent. Returns when the drain is committed.
    pub async fn drain_agent(&self, request: &DrainAgentRequest) -> Result<(), OperatorError> {
        let drain = async |channel| Client::new(channel).drain_agent(request.clone()).await;
        // A repetition would fail if the first request has already removed the agent.
        let delivery = if request.mark_gone { Delivery::AtMostOnce } else { Delivery::Repeatable };
        self.ask_leader(delivery, drain).await.map(drop)
    }

    /// Removes an agent for good. Returns when the removal is committed.
    pub async fn mark_agent_gone(&self, request: &MarkAgentGoneRequest) -> Result<(), OperatorError> {
        let remove = async |channel| Client::new(channel).mark_agent_gone(request.clone()).await;
        self.ask_leader(Delivery::Repeatable, remove).await.map(drop)
    }

    /// Changes a stack at most once, also if the leader changes. Returns when the change is committed.
    ///
    /// # Errors
    /// Only after [`OperatorError::StackChangeUnknown`] may the change have been made.
    pub async fn change_stack(&self, stack: &str, change: Change) -> Result<ChangeReply, OperatorError> {
        self.change_stack_allowing(stack, change, Vec::new()).await
    }

    /// Like [`Self::change_stack`], with consents such as `data:shop_data`.
    pub async fn change_stack_allowing(
        &self,
        stack: &str,
        change: Change,
        allow: Vec<String>,
    ) -> Result<ChangeReply, OperatorError> {
        let idempotency_key = uuid::Uuid::new_v4().to_string();
        let request = ChangeRequest { stack: stack.to_owned(), idempotency_key, change: Some(change), allow };
        let call = async |channel| StacksClient::new(channel).change(request.clone()).await;
        self.ask_leader_with_key(stack, call).await
    }

    /// Returns the expected effect of a change, and of the loss of the agents with these full ids.
    pub async fn plan_stack(
        &self,
        stack: &str,
        change: Option<Change>,
        allow: Vec<String>,
        without_agents: Vec<String>,
    ) -> Result<StackPlan, OperatorError> {
        let change = ChangeRequest { stack: stack.to_owned(), idempotency_key: String::new(), change, allow };
        let request = PlanRequest { request: Some(change), without_agents };
        let call = async |channel| StacksClient::new(channel).plan(request.clone()).await;
        self.ask_leader(Delivery::Repeatable, call).await
    }

    /// Returns the copies of a stack's volumes; with an empty name, those of all stacks. The leader asks all
    /// agents.
    pub async fn list_volumes(&self, stack: &str) -> Result<VolumeCopies, OperatorError> {
        let request = ListVolumesRequest { stack: stack.to_owned() };
        let call = async |channel| {
            StacksClient::new(channel)
                .max_decoding_message_size(ANSWER_BYTES_MAX)
                .list_volumes(request.clone())
                .await
        };
        self.ask_leader(Delivery::Repeatable, call).await
    }

    /// Deletes the copy of a volume on the agent with this full id. A host path is only forgotten.
    pub async fn remove_volume(&self, volume: &str, agent: &str) -> Result<RemoveVolumeReply, OperatorError> {
        let keeps_files = VolumeId::from(volume).host_path().is_some();
        let request = RemoveVolumeRequest { volume: volume.to_owned(), agent: agent.to_owned(), keeps_files };
        let call = async |channel| StacksClient::new(channel).remove_volume(request.clone()).await;
        // A repetition could delete the data of an instance that has started meanwhile.
        self.ask_leader(Delivery::AtMostOnce, call).await
    }

    /// Asks the leader, on the connection of the previous read if that still leads there.
    async fn read<T>(
        &self,
        freshness: Option<Freshness>,
        source: fn(&T) -> &Option<Source>,
        call: impl AsyncFn(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, OperatorError> {
        let call =
            async |channel| call(Client::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)).await;
        let is_of_leader =
            |reply: &Response<T>| source(reply.get_ref()).as_ref().is_some_and(|source| source.is_leader);
        let wait = Duration::from_millis(freshness.unwrap_or_default().wait_ms.into());
        let known = self.connection.lock().take();
        if let Some(channel) = known
            && let Ok(Ok(reply)) = timeout(wait + LEADER_FIRST_FOR, call(channel.clone())).await
            && is_of_leader(&reply)
        {
            *self.connection.lock() = Some(channel);
            return Ok(reply.into_inner());
        }
        let of_leader = self.ask_leader(Delivery::Repeatable, async |channel: GrpcChannel| {
            let reply = match call(channel.clone()).await {
                Ok(reply) if is_of_leader(&reply) => reply,
                Err(status) if !status.metadata().contains_key("mesarch-unconfirmed") => return Err(status),
                Ok(_) | Err(_) => return Err(no_leader()),
            };
            *self.connection.lock() = Some(channel);
            Ok(reply)
        });
        if !self.accepts_stale {
            return of_leader.await;
        }
        let of_others = async {
            sleep(wait + LEADER_FIRST_FOR).await;
            self.ask_all(wait, source, &call).await
        };
        let mut of_leader = std::pin::pin!(of_leader);
        let error = tokio::select! {
            answer = &mut of_leader => match answer {
                Err(error) if !is_about_request(&error) => error,
                answer => return answer,
            },
            Some(answer) = of_others => return answer,
        };
        self.ask_all(wait, source, &call).await.unwrap_or(Err(error))
    }

    /// Returns the newest of the first answers, or `None` if no master answers.
    async fn ask_all<T>(
        &self,
        wait: Duration,
        source: fn(&T) -> &Option<Source>,
        call: &impl AsyncFn(GrpcChannel) -> Result<Response<T>, Status>,
    ) -> Option<Result<T, OperatorError>> {
        let ask = async |master: &String| {
            resolve_ahead(&[master]).await;
            let reply = call(self.access.connect(master).await?).await;
            reply.map(Response::into_inner).map_err(|status| OperatorError::of_status(master, &status))
        };
        let index = |answer: &T| source(answer).as_ref().map_or(0, |source| source.index);
        let mut answers: FuturesUnordered<_> = self.masters.iter().map(ask).collect();
        let mut deadline = Instant::now() + wait + ANSWER_WITHIN;
        let mut best = None;
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            match (answer, &best) {
                (Ok(new), Some(Ok(old))) if index(&new) <= index(old) => {}
                // A master without a state belongs to no cluster yet.
                (Ok(new), _) if index(&new) > 0 => best = Some(Ok(new)),
                (Err(error), None) if is_about_request(&error) => best = Some(Err(error)),
                _ => continue,
            }
            deadline = deadline.min(Instant::now() + OTHERS_WITHIN);
        }
        best
    }
}

/// Returns true if another master would give the same error.
fn is_about_request(error: &OperatorError) -> bool {
    matches!(
        error.code(),
        Some(ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::Ambiguous | ErrorCode::Forbidden)
    )
}

/// The status for the answer of a master that turns out not to lead.
fn no_leader() -> Status {
    let mut status = Status::unavailable("it cannot confirm that it still leads");
    status.metadata_mut().insert(
        "mesarch-error-code",
        tonic::metadata::MetadataValue::from_static(ErrorCode::NoLeader.into()),
    );
    status
}
