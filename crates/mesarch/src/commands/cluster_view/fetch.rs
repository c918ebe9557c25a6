//! Reads a [`ClusterView`] from the masters, once or again and again.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use mesarch_client::v1::master::{Call, call::Type};
use mesarch_client::{Access, MachineRole};
use mesarch_proto::admin::MembersRequest;
use mesarch_proto::api::operator_client::OperatorClient;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, metadata::MetadataValue};

use super::{Agent, AgentCondition, ClusterView, Role};
use crate::commands::admin_request::{Target, ask_within, connect, failure, successor};
use crate::commands::format::now;

/// Maximum time to search for a leader. It covers an election.
const LEADER_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for reading the state from one master.
const READ_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for reading the state from a follower. Then the leader is asked.
const FOLLOWER_WITHIN: Duration = Duration::from_secs(10);
/// Maximum size of the state in bytes.
const STATE_BYTES_MAX: usize = 1 << 30;
/// Time for which a read is repeated after the masters have named a leader, and the pause between two attempts.
const RETRY_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A master has rejected the caller or the request, so a retry cannot help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejected(anyhow::Error);

impl ClusterView {
    /// Reads the current state from the leader.
    pub(crate) async fn fetch(target: &Target) -> Result<Self> {
        let operator = target.masters()?.operator().patient(LEADER_WITHIN);
        let (mut leader, deadline) = (operator.leader().await?, Instant::now() + RETRY_WITHIN);
        loop {
            let view = tokio::select! {
                view = timeout(READ_WITHIN, read(operator.access(), &leader, "lease")) => {
                    view.map_err(|_| anyhow!("the leader {leader} did not send its state in time"))?
                }
                next = successor(&operator, &leader) => {
                    leader = next?;
                    continue;
                }
            };
            match view {
                Err(error) if !error.is::<Rejected>() && Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await
                }
                view => return view,
            }
            leader = operator.leader().await.unwrap_or(leader);
        }
    }

    /// Reads the state from a follower that is up to date, so that the leader has no work. Without one, asks the leader.
    pub(crate) async fn fetch_from_follower(target: &Target) -> Result<Self> {
        let reply =
            ask_within(target, LEADER_WITHIN, async |mut client| client.members(MembersRequest {}).await);
        let reply = reply.await.unwrap_or_default();
        let healthy = reply.members.into_iter().filter(|it| it.healthy == Some(true));
        if let Some(follower) = healthy.filter_map(|it| it.member).find(|member| member.node != reply.leader)
            && let Ok(Ok(view)) =
                timeout(FOLLOWER_WITHIN, read(&target.masters()?.access, &follower.client, "stale")).await
        {
            return Ok(view);
        }
        Self::fetch(target).await
    }
}

async fn read(access: &Access, master: &str, consistency: &'static str) -> Result<ClusterView> {
    let mut client =
        OperatorClient::new(connect(access, master).await?).max_decoding_message_size(STATE_BYTES_MAX);
    let mut request = tonic::Request::new(Call { r#type: Some(Type::GetState as i32), ..Call::default() });
    request.metadata_mut().insert("mesarch-consistency", MetadataValue::from_static(consistency));
    let response = client.submit(request).await.map_err(|status| match status.code() {
        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented => {
            Rejected(failure(master, &status)).into()
        }
        _ => failure(master, &status),
    });
    let response = response?.into_inner();
    let state =
        response.get_state.context("the response has no state; check that it is from a Mesarch master")?;
    let path = format!("/registrar(1)/registry?consistency={consistency}");
    let registry = access.get(MachineRole::Master, master, &path).await?;
    let mut unreachable = match registry.status {
        200 => unreachable_agents(&serde_json::from_slice(&registry.body)?),
        // The caller may not see them.
        403 => Vec::new(),
        status => bail!("{master} answered {path} with status {status}"),
    };
    // An agent may have become unreachable between the two requests.
    let registered = state.get_agents.iter().flat_map(|all| &all.agents).flat_map(|it| &it.agent_info.id);
    let registered: HashSet<&str> = registered.map(|id| id.value.as_str()).collect();
    unreachable.retain(|agent| !registered.contains(agent.id.as_str()));
    Ok(ClusterView::new(state, unreachable, now()))
}

fn unreachable_agents(registry: &Value) -> Vec<Agent> {
    let agents = registry["unreachable"]["slaves"].as_array().into_iter().flatten();
    let agent = |agent: &Value| Agent {
        id: agent["id"]["value"].as_str().unwrap_or_default().to_owned(),
        hostname: agent["hostname"].as_str().unwrap_or_default().to_owned(),
        condition: AgentCondition::Unreachable,
        condition_time: agent["timestamp"]["nanoseconds"].as_f64().map(|ns| (ns / 1e6).round() / 1e3),
        ..Agent::default()
    };
    agents.map(agent).collect()
}

/// Reads all roles from the leader.
pub(crate) async fn roles(target: &Target) -> Result<Vec<Role>> {
    roles_in(target.masters()?.operator().patient(LEADER_WITHIN).get_json("/roles").await?)
}

/// Extracts the roles from a response in the format of `/roles`.
pub(crate) fn roles_in(mut response: Value) -> Result<Vec<Role>> {
    let roles = response.get_mut("roles").map(Value::take).unwrap_or_default();
    serde_json::from_value(roles).context("the response has no roles; check that it is from a Mesarch master")
}

/// Returns the time of the next poll, right after the previous one. The pause grows if a poll is slow, so that a large
/// cluster spends little of its time on one client.
pub(crate) fn next_poll(pause_min: Duration, poll_began: Instant) -> Instant {
    /// Time for connections and handshakes, which does not depend on the size of the cluster.
    const OVERHEAD: Duration = Duration::from_millis(300);
    /// Limits the pause after a poll that has waited for a failed master.
    const PAUSE_MAX: Duration = Duration::from_secs(10);
    Instant::now() + (poll_began.elapsed().saturating_sub(OVERHEAD) * 9).min(PAUSE_MAX).max(pause_min)
}

/// Returns the full id of a framework or agent, for commands that only pass it on. A full id needs no request.
async fn full_id(
    target: &Target,
    text: &str,
    find: impl Fn(&ClusterView, &str) -> Result<String>,
) -> Result<String> {
    if super::lookup::without_cluster(text) != text {
        return Ok(text.to_owned());
    }
    find(&ClusterView::fetch(target).await?, text)
}

/// [`full_id`] of an agent.
pub(crate) async fn agent_id(target: &Target, text: &str) -> Result<String> {
    full_id(target, text, |view, text| Ok(view.agent(text)?.id.clone())).await
}

/// [`full_id`] of a framework.
pub(crate) async fn framework_id(target: &Target, text: &str) -> Result<String> {
    full_id(target, text, |view, text| Ok(view.framework(text)?.id.clone())).await
}
