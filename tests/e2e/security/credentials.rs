//! Credentials that are wrong in one respect, sent to real servers. These tests show that each decision is
//! connected to its request; the unit tests of the decision have its other cases.
//!
//! | credential | test |
//! |---|---|
//! | join token, pinned CA, key of an agent, proof, password | this module |
//! | token of a user | `permissions`, for every call |
//! | certificate of a master | this module for the APIs, `machines` for the Raft port, `web_ui::permissions` for sandboxes |
//! | token of an executor | `permissions`, and `executor_api` in the tests of the agent |

use anyhow::{Context, Result, ensure};
use mesarch_client::{MachineRole, join};
use mesarch_proto::link::{
    FindObsoleteRequest, FromAgent, Register, ReportShutdownRequest, agent_link_client::AgentLinkClient,
    from_agent::Kind, images_client::ImagesClient,
};
use mesarch_proto::mesos::v1::AgentInfo;
use mesarch_proto::security::{
    AuthenticateRequest, JoinRequest, join_request::Machine, machines_client::MachinesClient,
};
use mesarch_security::{
    Connector, Credential, Fingerprint, Identity, JoinToken, SecurityMode, Trust, UserToken,
};
use mesarch_testkit::{Cluster, DEADLINE, FaultyHost, Node, RawHttp, wait_for};
use prost::Message;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{
    Code,
    codegen::tokio_stream::{self, StreamExt},
};

use super::{administer, administer_with, secure};

const NONCE: [u8; 16] = [1; 16];

pub(super) fn join_request(machine: Machine) -> JoinRequest {
    JoinRequest { names: vec!["127.0.0.1".to_owned()], machine: Some(machine), ..JoinRequest::default() }
}

async fn join_tokens() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    for (role, machine) in [
        (MachineRole::Agent, Machine::AgentNonce(NONCE.to_vec().into())),
        (MachineRole::Master, Machine::MasterNode(2)),
    ] {
        let token: JoinToken =
            administer(&cluster, &["join-token", "create", &role.to_string()]).await?.parse()?;
        let identity = Identity::in_memory(role)?;
        let request = join_request(machine);
        let join = async |token| timeout(DEADLINE, join::join(&identity, &token, &[], request.clone())).await;
        let mut wrong = vec![(JoinToken { secret: "wrong".into(), ..token.clone() }, "join token")];
        // This refusal takes five seconds, and both roles share its code.
        if role == MachineRole::Agent {
            wrong.push((JoinToken { ca: Fingerprint([1; 32]), ..token.clone() }, "another cluster"));
        }
        for (token, reason) in wrong {
            let refusal =
                join(token).await?.err().with_context(|| format!("{role}: no refusal with {reason:?}"))?;
            ensure!(refusal.0.contains(reason), "{refusal}");
        }
        let reply = join(token).await??;
        ensure!(
            reply.cluster_keys.is_none() == (role == MachineRole::Agent),
            "only masters get the cluster key"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_join_token_expires_while_the_cluster_is_off() -> Result<()> {
    const OUTAGE_SECONDS: i64 = 400 * 24 * 3600;
    const ATTEMPTS: usize = 5;
    let mut cluster = Cluster::start(1, 0, secure()).await?;
    let token: JoinToken =
        administer(&cluster, &["join-token", "create", "agent", "--ttl=1h"]).await?.parse()?;

    let host = FaultyHost::build(cluster.dir())?;
    host.set(0, OUTAGE_SECONDS)?;
    cluster.masters[0].terminate().await?;
    cluster.masters[0].add_environment(host.environment());
    cluster.masters[0].start()?;
    cluster.wait_for_leader().await?;

    let identity = Identity::in_memory(MachineRole::Agent)?;
    for _ in 0..ATTEMPTS {
        let request = join_request(Machine::AgentNonce(NONCE.to_vec().into()));
        let result = timeout(DEADLINE, join::join(&identity, &token, &[], request)).await?;
        let refusal = result.err().context("the machine has joined")?;
        ensure!(refusal.0.contains("has expired"), "{refusal}");
    }
    let listed = administer(&cluster, &["join-token", "list"]).await?;
    ensure!(!listed.contains(&token.id), "{listed}");

    let address = cluster.masters[0].address.to_string();
    let metrics = cluster.access().get(MachineRole::Master, &address, "/metrics").await?;
    let counter = format!("mesarch_master_joins_refused_total{{reason=\"expired_token\"}} {ATTEMPTS}\n");
    ensure!(String::from_utf8_lossy(&metrics.body).contains(&counter), "{metrics:?}");

    let lines = wait_for("the refusal in the log", async || {
        Some(cluster.masters[0].log().matches("refused a machine").count()).filter(|lines| *lines > 0)
    })
    .await?;
    ensure!(lines < ATTEMPTS, "each refusal has a line in the log");
    Ok(())
}

async fn channel(cluster: &Cluster, connector: &Connector) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.masters[0].address))?;
    Ok(endpoint.connect_with_connector(connector.clone()).await?)
}

/// Registers an agent. Returns the code of the refusal, or `Ok` if the leader sends a message.
async fn register(channel: Channel, nonce: [u8; 16]) -> Result<Code> {
    let info = AgentInfo { hostname: "host".to_owned(), ..AgentInfo::default() }.encode_to_vec().into();
    let process = Some(mesarch_proto::link::Process { id: nonce.to_vec().into(), ..Default::default() });
    let register = Register { nonce: nonce.to_vec().into(), info, process, ..Register::default() };
    let messages =
        tokio_stream::once(FromAgent { kind: Some(Kind::Register(register)) }).chain(tokio_stream::pending());
    let first = async { AgentLinkClient::new(channel).connect(messages).await?.into_inner().message().await };
    Ok(timeout(DEADLINE, first).await?.map_or_else(|status| status.code(), |_| Code::Ok))
}

/// Asks for `count` images that no stack has. Returns the number of obsolete ones.
async fn obsolete_images(channel: &Channel, count: usize) -> Result<usize, Code> {
    let request = FindObsoleteRequest { nonce: NONCE.to_vec().into(), names: vec!["a".repeat(100); count] };
    let reply = ImagesClient::new(channel.clone()).find_obsolete(request).await;
    reply.map(|reply| reply.into_inner().names.len()).map_err(|status| status.code())
}

async fn agent_keys() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let token: JoinToken = administer(&cluster, &["join-token", "create", "agent"]).await?.parse()?;
    let joined = Identity::in_memory(MachineRole::Agent)?;
    let stranger = Identity::in_memory(MachineRole::Agent)?;
    join::join(&joined, &token, &[], join_request(Machine::AgentNonce(NONCE.to_vec().into()))).await?;
    let connect =
        async |identity| channel(&cluster, &Connector::joining(identity, Trust::pinned(token.ca))).await;
    let joined = connect(&joined).await?;
    let stranger = connect(&stranger).await?;
    ensure!(obsolete_images(&joined, 1).await == Err(Code::Unavailable), "the agent has not registered");
    for (channel, nonce, expected) in [
        (&stranger, NONCE, Code::Unauthenticated),
        (&joined, [2; 16], Code::Unauthenticated),
        (&joined, NONCE, Code::Ok),
    ] {
        let code = register(channel.clone(), nonce).await?;
        ensure!(code == expected, "{code:?} instead of {expected:?} for the nonce {nonce:?}");
    }

    for (channel, count, expected) in [(&stranger, 1, Err(Code::Unauthenticated)), (&joined, 5000, Ok(5000))]
    {
        let found = obsolete_images(channel, count).await;
        ensure!(found == expected, "{found:?} instead of {expected:?}");
    }
    ensure!(obsolete_images(&joined, 25_000).await.is_err(), "the request is too large");

    // Only agents may have the masters check the credentials of users.
    let header = cluster.access().credential().context("the administrator has a token")?.header(None);
    let request =
        AuthenticateRequest { authorization: header.as_bytes().to_vec().into(), ..Default::default() };
    MachinesClient::new(joined).authenticate(request.clone()).await?;
    let refused = MachinesClient::new(stranger).authenticate(request).await.map_err(|status| status.code());
    ensure!(refused.as_ref().err() == Some(&Code::PermissionDenied), "{refused:?}");
    Ok(())
}

/// Reports the shutdown of an agent. Returns the code of the reply.
async fn report_shutdown(channel: &Channel, agent: &str, nonce: [u8; 16]) -> Code {
    let report =
        ReportShutdownRequest { agent: agent.to_owned(), nonce: nonce.to_vec().into(), newest: None };
    let reply = AgentLinkClient::new(channel.clone()).report_shutdown(report).await;
    reply.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn shutdown_reports() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let token: JoinToken = administer(&cluster, &["join-token", "create", "agent"]).await?.parse()?;
    let joined = Identity::in_memory(MachineRole::Agent)?;
    let stranger = Identity::in_memory(MachineRole::Agent)?;
    join::join(&joined, &token, &[], join_request(Machine::AgentNonce(NONCE.to_vec().into()))).await?;
    let connect =
        async |identity| channel(&cluster, &Connector::joining(identity, Trust::pinned(token.ca))).await;
    let joined = connect(&joined).await?;
    let stranger = connect(&stranger).await?;

    ensure!(register(joined.clone(), NONCE).await? == Code::Ok);
    let id = administer(&cluster, &["get", "agents", "-o", "name"]).await?;
    ensure!(report_shutdown(&joined, &id, NONCE).await == Code::Ok);
    ensure!(report_shutdown(&stranger, &id, NONCE).await == Code::Unauthenticated);
    ensure!(report_shutdown(&joined, &id, [2; 16]).await == Code::Unauthenticated);

    // The key of a gone agent is revoked, but still reports for that agent.
    administer(&cluster, &["gone", &id, "--yes"]).await?;
    ensure!(report_shutdown(&joined, &id, NONCE).await == Code::Ok);
    ensure!(report_shutdown(&joined, "other", NONCE).await == Code::Unauthenticated);
    Ok(())
}

async fn links_of_one_agent() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let token: JoinToken =
        administer(&cluster, &["join-token", "create", "agent", "--uses=2"]).await?.parse()?;
    let mut links = Vec::new();
    for (nonce, attempts, opened) in [([1; 16], 70, 64), ([2; 16], 1, 65)] {
        let identity = Identity::in_memory(MachineRole::Agent)?;
        join::join(&identity, &token, &[], join_request(Machine::AgentNonce(nonce.to_vec().into()))).await?;
        let channel = channel(&cluster, &Connector::joining(&identity, Trust::pinned(token.ca))).await?;
        for _ in 0..attempts {
            links.extend(
                AgentLinkClient::new(channel.clone())
                    .connect(tokio_stream::pending::<FromAgent>())
                    .await
                    .ok(),
            );
        }
        ensure!(links.len() == opened, "{} links", links.len());
    }
    Ok(())
}

/// Returns the status of a request that every user may send.
async fn status(connector: &Connector, node: &Node, authorization: Option<&str>) -> Result<u16> {
    let header = authorization.map(|value| format!("Authorization: {value}"));
    let mut http = RawHttp::connect_with(connector, &node.address.to_string()).await?;
    Ok(http.request("GET", "/state", header.as_deref().as_slice(), b"").await?.status)
}

async fn callers() -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    let master = (&cluster.masters[0], MachineRole::Master);
    let agent = (&cluster.agents[0], MachineRole::Agent);
    let master_keys = Identity::open(&cluster.data_dir(0).join("security"), MachineRole::Master)?;
    let agent_keys = Identity::open(&cluster.work_dir(0).join("security"), MachineRole::Agent)?;
    let token = UserToken::parse(&administer(&cluster, &["user", "add", "ann"]).await?).context("a token")?;
    administer_with(&cluster, &["user", "import"], "bob s1\n").await?;

    let ann = Credential::Token(token);
    let forger = Credential::Token(UserToken::generate("ann"));
    let password = |text: &str| Credential::Password { user: "bob".to_owned(), password: text.into() };
    let this_agent = Some(agent_keys.fingerprint());
    let other_agent = Some(Fingerprint([1; 32]));
    for (case, (node, role), header, expected) in [
        ("proof", agent, ann.header(this_agent), 200),
        ("proof of another token", agent, forger.header(this_agent), 401),
        ("proof for another agent", agent, ann.header(other_agent), 401),
        ("proof that an agent passes on", master, ann.header(this_agent), 401),
        ("password", master, password("s1").header(None), 200),
        ("wrong password", master, password("s2").header(None), 401),
        ("password", agent, password("s1").header(None), 200),
        ("wrong password", agent, password("s2").header(None), 401),
    ] {
        let status = status(&cluster.access().connector(role), node, Some(header.to_str()?)).await?;
        ensure!(status == expected, "{case} at the {role}: {status}");
    }
    for (node, role) in [master, agent] {
        for (keys, expected) in [(&master_keys, 200), (&agent_keys, 401)] {
            let status =
                status(&Connector::of_machine(keys, SecurityMode::Required).to(role), node, None).await?;
            ensure!(status == expected, "{keys:?} at the {role}: {status}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_join_token_needs_its_secret_and_its_ca() {
    join_tokens().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_agent_needs_the_key_with_which_it_has_joined() {
    agent_keys().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_the_key_of_an_agent_reports_its_shutdown() {
    shutdown_reports().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_proofs_passwords_and_certificates_are_refused() {
    callers().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_agent_cannot_take_the_links_of_others() {
    links_of_one_agent().await.unwrap();
}
