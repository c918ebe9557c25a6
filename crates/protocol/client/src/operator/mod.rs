//! The client for operators. It finds the leader, and repeats what is safe to repeat.

mod cluster;
mod leader;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, select_ok};
use futures::stream::FuturesUnordered;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::access::RESOLVE_WITHIN;
use crate::backoff::Backoff;
use crate::error::OperatorError;
use crate::http::{
    Connection, REASON_BYTES_MAX, TransportError, not_a_master, read_body, redirect_target, request,
};
use crate::learned_masters::LearnedMasters;
use crate::{Access, GrpcChannel, MachineRole};

pub use leader::Delivery;

/// Maximum size of a response in bytes, sufficient for `/state` of a very large cluster.
const ANSWER_BYTES_MAX: usize = 1 << 30;
/// Timeout for the head of a response, and again for each part of its body.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Timeout for the name of the leader, without the time for DNS. It covers four round trips, and half a
/// second for which a master without a leader holds the request.
const LEADER_NAMED_WITHIN: Duration = Duration::from_secs(3);
/// Time after the first name of a leader for which the other masters can outvote it.
const OTHERS_WITHIN: Duration = Duration::from_millis(500);
/// Time without an answer of the leader after which the masters are asked whether another one leads.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A response with any status.
#[derive(Clone, Debug)]
pub struct Reply {
    /// HTTP status.
    pub status: u16,
    /// Target of a redirect (307), `host:port`.
    pub redirect: Option<String>,
    /// The members that a master lists in its response to `/redirect`, as `host:port`.
    pub masters: Vec<String>,
    /// The cluster and its incarnation, according to a master's response to `/redirect`. A restore changes
    /// this text.
    pub cluster: Option<String>,
    /// The response body.
    pub body: Bytes,
}

/// Client for the operator endpoints of a cluster. Clones share the connection for reads.
#[derive(Clone, Debug)]
pub struct Operator {
    masters: Vec<String>,
    access: Access,
    leader_timeout: Duration,
    accepts_stale: bool,
    learned: Option<LearnedMasters>,
    /// Number of `masters` that the user has named. The others were learned.
    configured: usize,
    /// The connection on which the leader has answered the last read.
    connection: Arc<Mutex<Option<GrpcChannel>>>,
}

impl Operator {
    /// Creates a client for these masters (`host:port`). By default, it asks each master once; see
    /// [`Operator::with_leader_timeout`].
    pub fn new(masters: Vec<String>) -> Self {
        Self {
            configured: masters.len(),
            masters,
            access: Access::default(),
            leader_timeout: Duration::ZERO,
            accepts_stale: false,
            learned: None,
            connection: Arc::default(),
        }
    }

    /// Sets TLS and the credential. By default, the client has neither.
    pub fn with_access(self, access: Access) -> Self {
        Self { access, connection: Arc::default(), ..self }
    }

    pub(crate) fn learning(self, learned: Option<LearnedMasters>, configured: usize) -> Self {
        Self { learned, configured, ..self }
    }

    /// TLS and the credential of this client.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Sets how long the client retries while no master leads.
    pub fn with_leader_timeout(mut self, leader_timeout: Duration) -> Self {
        self.leader_timeout = leader_timeout;
        self
    }

    /// The leader's address according to most masters. A sick master may still name a former leader. Asks all
    /// masters at once, and does not wait for the rest after a majority agrees.
    pub async fn leader(&self) -> Result<String, OperatorError> {
        let give_up = Instant::now() + self.leader_timeout;
        let mut backoff = Backoff::new();
        loop {
            let reasons = match self.ask_for_leader().await {
                Ok(NamedLeader { leader, members }) => {
                    if let Some(learned) = &self.learned {
                        learned.store(&members);
                    }
                    return Ok(leader);
                }
                Err(reasons) => reasons,
            };
            if Instant::now() >= give_up {
                let last =
                    if reasons.is_empty() { "no master addresses".to_owned() } else { reasons.join("; ") };
                return Err(OperatorError::NoLeader { masters: self.masters.join(", "), last });
            }
            sleep(backoff.next()).await;
        }
    }

    /// Asks the learned masters only if the configured ones name no leader. The configured address may lead
    /// to a restored cluster by now, while the old masters still run.
    async fn ask_for_leader(&self) -> Result<NamedLeader, Vec<String>> {
        let (configured, learned) = self.masters.split_at(self.configured.min(self.masters.len()));
        match self.ask_among(configured).await {
            Err(reasons) => self.ask_among(learned).await.map_err(|further| [reasons, further].concat()),
            named => named,
        }
    }

    /// Returns the members according to the configured masters, if they name a leader.
    pub(crate) async fn members_of_configured(&self) -> Option<Vec<String>> {
        let configured = &self.masters[..self.configured.min(self.masters.len())];
        Some(self.ask_among(configured).await.ok()?.members)
    }

    /// Asks each master once. Returns their reasons if none names a leader.
    async fn ask_among(&self, masters: &[String]) -> Result<NamedLeader, Vec<String>> {
        let mut answers: FuturesUnordered<_> =
            masters.iter().map(|master| named_by(&self.access, master)).collect();
        let mut reasons = Vec::new();
        let mut names = loop {
            match answers.next().await {
                Some(Ok(leader)) => break vec![leader],
                Some(Err(reason)) => reasons.push(reason),
                None => return Err(reasons),
            }
        };
        let deadline = Instant::now() + OTHERS_WITHIN;
        loop {
            let votes = |name: &NamedLeader| names.iter().filter(|other| other.leader == name.leader).count();
            let best = names.iter().rev().max_by_key(|name| votes(name)).expect("never empty").clone();
            if votes(&best) * 2 > masters.len() - reasons.len() {
                return Ok(best);
            }
            match timeout_at(deadline, answers.next()).await {
                Ok(Some(Ok(leader))) => names.push(leader),
                Ok(Some(Err(reason))) => reasons.push(reason),
                Ok(None) | Err(_) => return Ok(best),
            }
        }
    }

    /// Sends GET `path` to the leader. Every status except 200 is an error. If another master becomes the
    /// leader before the answer, the request goes there.
    pub async fn get(&self, path: &str) -> Result<Bytes, OperatorError> {
        let mut leader = self.leader().await?;
        let reply = loop {
            tokio::select! {
                reply = self.access.get(MachineRole::Master, &leader, path) => break reply?,
                next = self.next_leader(&leader) => leader = next,
            }
        };
        if reply.status == 200 {
            return Ok(reply.body);
        }
        let reason =
            String::from_utf8_lossy(&reply.body[..reply.body.len().min(REASON_BYTES_MAX)]).trim().to_owned();
        Err(OperatorError::Status { address: leader, path: path.to_owned(), status: reply.status, reason })
    }

    /// Waits until the masters name another leader than `leader`.
    pub async fn next_leader(&self, leader: &str) -> String {
        loop {
            sleep(ASK_AGAIN_AFTER).await;
            match self.leader().await {
                Ok(next) if next != leader => return next,
                _ => {}
            }
        }
    }

    /// Like [`Operator::get`], but parses the response as JSON.
    pub async fn get_json(&self, path: &str) -> Result<Value, OperatorError> {
        let body = self.get(path).await?;
        serde_json::from_slice(&body).map_err(|source| OperatorError::Malformed {
            address: "the leader".to_owned(),
            path: path.to_owned(),
            source,
        })
    }

    /// The leader's `/state` with agents, frameworks and tasks, in the format of Mesos' v0 API.
    pub async fn state(&self) -> Result<Value, OperatorError> {
        self.get_json("/state").await
    }

    /// Address of each master, and whether its `/health` returns 200.
    pub async fn health(&self) -> Vec<(String, bool)> {
        let checks = self.masters.iter().map(async |master| {
            let good = self
                .access
                .get(MachineRole::Master, master, "/health")
                .await
                .is_ok_and(|reply| reply.status == 200);
            (master.clone(), good)
        });
        futures::future::join_all(checks).await
    }
}

/// The answer of one master to `/redirect`.
#[derive(Clone)]
struct NamedLeader {
    leader: String,
    members: Vec<String>,
}

/// Asks one master for the leader's address. Returns the reason if it names none.
async fn named_by(access: &Access, master: &str) -> Result<NamedLeader, String> {
    match timeout(RESOLVE_WITHIN, mesarch_security::resolve(master)).await {
        Err(_) => Err(format!("{master}: no answer from DNS within {} s", RESOLVE_WITHIN.as_secs())),
        Ok(Ok(addresses)) if addresses.len() > 1 => {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            named_by_any(access, &addresses).await
        }
        Ok(_) => named_at(access, master).await,
    }
}

/// One name can stand for several masters, and the one at its first address may be sick.
async fn named_by_any(access: &Access, addresses: &[String]) -> Result<NamedLeader, String> {
    let asked = addresses.iter().map(|address| Box::pin(named_at(access, address)));
    select_ok(asked).await.map(|(leader, _others)| leader)
}

async fn named_at(access: &Access, master: &str) -> Result<NamedLeader, String> {
    let reply = match timeout(LEADER_NAMED_WITHIN, access.get(MachineRole::Master, master, "/redirect")).await
    {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => return Err(describe(&error)),
        Err(_) => return Err(format!("{master}: no answer within {} s", LEADER_NAMED_WITHIN.as_secs())),
    };
    access.listed(master, &reply.masters, reply.cluster.as_deref());
    let named = reply.redirect.map(|leader| NamedLeader { leader, members: reply.masters });
    named.ok_or_else(|| match reply.status {
        404 => not_a_master(master),
        status => format!("{master} knows no leader (status {status})"),
    })
}

fn describe(error: &OperatorError) -> String {
    match error {
        OperatorError::Transport { address, source } => format!("{address}: {source}"),
        other => other.to_string(),
    }
}

impl Access {
    /// Sends one GET request to one node. Redirects are not followed.
    pub async fn get(&self, role: MachineRole, address: &str, path: &str) -> Result<Reply, OperatorError> {
        boxed((self, role), Method::GET, address, path, Bytes::new())
            .await
            .map_err(|source| OperatorError::Transport { address: address.to_owned(), source })
    }

    /// Sends one call of the operator API to one node, as JSON. Redirects are not followed.
    pub async fn call(&self, role: MachineRole, address: &str, call: &Value) -> Result<Reply, OperatorError> {
        boxed((self, role), Method::POST, address, "/api/v1", call.to_string().into())
            .await
            .map_err(|source| OperatorError::Transport { address: address.to_owned(), source })
    }
}

/// [`Access::get`] for a master or agent without security.
pub async fn get(address: &str, path: &str) -> Result<Reply, OperatorError> {
    Access::default().get(MachineRole::Master, address, path).await
}

/// [`Access::call`] for a master or agent without security.
pub async fn call(address: &str, call: &Value) -> Result<Reply, OperatorError> {
    Access::default().call(MachineRole::Master, address, call).await
}

/// Separate function so that the HTTP client is compiled in this crate, and not again in every program that
/// uses it.
#[inline(never)]
fn boxed<'a>(
    server: (&'a Access, MachineRole),
    method: Method,
    address: &'a str,
    path: &'a str,
    body: Bytes,
) -> BoxFuture<'a, Result<Reply, TransportError>> {
    exchange(server, method, address, path, body).boxed()
}

async fn exchange(
    (access, role): (&Access, MachineRole),
    method: Method,
    address: &str,
    path: &str,
    body: Bytes,
) -> Result<Reply, TransportError> {
    let mut connection = Connection::open(access, role, address).await?;
    let headers =
        [("accept", "application/json"), ("content-type", "application/json"), ("connection", "close")];
    let response = connection.send(request(method, address, path, &headers, body)?, ANSWER_WITHIN).await?;
    let status = response.status();
    let redirect = redirect_target(&response);
    let masters = response.headers().get("mesarch-masters").and_then(|list| list.to_str().ok());
    let masters =
        masters.and_then(|list| crate::master_discovery::parse(list, "header").ok()).unwrap_or_default();
    let cluster =
        response.headers().get("mesarch-cluster").and_then(|text| Some(text.to_str().ok()?.to_owned()));
    let body = match status {
        StatusCode::NO_CONTENT => Bytes::new(),
        _ => read_body(response, ANSWER_BYTES_MAX, ANSWER_WITHIN).await?,
    };
    Ok(Reply { status: status.as_u16(), redirect, masters, cluster, body })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a node that gives every request the same answer. With an empty answer, it accepts connections
    /// and hangs.
    async fn node(answer: &'static str) -> String {
        slow_node(answer, Duration::ZERO).await
    }

    async fn slow_node(answer: &'static str, delay: Duration) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                if !answer.is_empty() {
                    let read = stream.read(&mut [0; 4096]).await.unwrap();
                    assert!(read > 0, "a request");
                    sleep(delay).await;
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
                open.push(stream);
            }
        });
        address
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_master_that_hangs_does_not_delay_the_others() {
        let hung = node("").await;
        let follower =
            node("HTTP/1.1 307 Moved\r\nLocation: //10.0.0.1:5050\r\nContent-Length: 0\r\n\r\n").await;
        let operator = Operator::new(vec![hung.clone(), follower]);
        let began = Instant::now();
        assert_eq!(operator.leader().await.unwrap(), "10.0.0.1:5050");
        assert!(began.elapsed() < LEADER_NAMED_WITHIN);
        let error = Operator::new(vec![hung]).leader().await.unwrap_err().to_string();
        assert!(error.ends_with("no answer within 3 s"), "{error}");
    }

    #[tokio::test]
    async fn a_sick_master_that_answers_first_is_outvoted() {
        let names_new = "HTTP/1.1 307 Moved\r\nLocation: //new:5050\r\nContent-Length: 0\r\n\r\n";
        let sick = node("HTTP/1.1 307 Moved\r\nLocation: //old:5050\r\nContent-Length: 0\r\n\r\n").await;
        let delay = Duration::from_millis(20);
        let masters = vec![sick, slow_node(names_new, delay).await, slow_node(names_new, delay).await];
        assert_eq!(Operator::new(masters).leader().await.unwrap(), "new:5050");
    }

    #[tokio::test]
    async fn sick_masters_at_the_first_addresses_of_a_name_are_passed_over() {
        let isolated = node("HTTP/1.1 503 No leader\r\nContent-Length: 0\r\n\r\n").await;
        let follower = node("HTTP/1.1 307 Moved\r\nLocation: //new:5050\r\nContent-Length: 0\r\n\r\n").await;
        let addresses = [node("").await, isolated, follower];
        assert_eq!(named_by_any(&Access::default(), &addresses).await.unwrap().leader, "new:5050");
    }

    #[tokio::test]
    async fn an_address_that_is_no_master_is_named() {
        let agent = node("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await;
        let error = Operator::new(vec![agent.clone()]).leader().await.unwrap_err().to_string();
        assert!(error.contains(&format!("{agent} is not a master")), "{error}");
    }

    #[tokio::test]
    async fn learned_masters_do_not_outvote_a_configured_one() {
        let names_old = "HTTP/1.1 307 Moved\r\nLocation: //old:5050\r\nContent-Length: 0\r\n\r\n";
        for (answer, leader) in [
            ("HTTP/1.1 307 Moved\r\nLocation: //new:5050\r\nContent-Length: 0\r\n\r\n", "new:5050"),
            ("HTTP/1.1 503 No leader\r\nContent-Length: 0\r\n\r\n", "old:5050"),
        ] {
            let masters = vec![node(answer).await, node(names_old).await, node(names_old).await];
            assert_eq!(Operator::new(masters).learning(None, 1).leader().await.unwrap(), leader);
        }
    }
}
