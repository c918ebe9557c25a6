//! The rows of the table: all that a server checks once and then keeps.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::{FutureExt, future::LocalBoxFuture};
use mesarch_client::MachineRole::{self, Agent, Master};
use mesarch_client::builders::framework;
use mesarch_client::v1::{FrameworkInfo, master, scheduler};
use mesarch_proto::api::{operator_client::OperatorClient, scheduler_client::SchedulerClient};
use mesarch_proto::link::{WatchLeaderRequest, agent_link_client::AgentLinkClient};
use mesarch_proto::security::{AuthenticateRequest, machines_client::MachinesClient};
use mesarch_security::{Connector, SandboxUser};
use mesarch_testkit::{RawHttp, wait_for};
use serde_json::{Value, json};
use tokio::time::{error::Elapsed, sleep};
use tonic::{Code, Request, Streaming, transport::Channel};

use crate::conformance::native_schedulers::security::subscribe_member;
use crate::e2e::security::teams::shop_user;

/// The name of the task that all holders may see at first.
pub(super) const TASK: &str = "cashbox";
/// The output of this task.
pub(super) const OUTPUT: &str = "swordfish";
/// The session that all holders attach to and wait for.
const SHARED_SESSION: &str = "shared";
/// Interval between two requests for an answer that a server may have cached.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Completes when the server has ended a use. Fails if the server does anything else than serve or refuse it.
type End = LocalBoxFuture<'static, Result<()>>;

/// A session, a stream or a cached answer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Use {
    HttpScheduler,
    GrpcScheduler,
    NativeScheduler,
    Cookie,
    HttpEvents,
    GrpcEvents,
    LongPoll,
    MasterState,
    CachedView,
    Relay,
    AgentState,
    Sandbox,
    Session,
    AttachedOutput,
    WaitForSession,
    SandboxForWebUi,
    WatchLeader,
    CheckCredentials,
}

/// The owner of a credential or a key.
pub(super) struct Holder {
    pub(super) connector: Connector,
    /// The value of the header `Authorization`.
    pub(super) authorization: Option<String>,
    pub(super) user: String,
    pub(super) secret: String,
}

/// The servers and the task to which all uses refer.
pub(super) struct Site {
    leader: SocketAddr,
    agent: SocketAddr,
    container: String,
    /// The path under which the agent serves the output of the task.
    output: String,
}

impl Use {
    /// The uses of both users and masters.
    pub(super) const OF_OPERATORS: &[Self] = &[
        Self::HttpEvents,
        Self::GrpcEvents,
        Self::LongPoll,
        Self::MasterState,
        Self::CachedView,
        Self::Relay,
        Self::AgentState,
        Self::Sandbox,
        Self::Session,
        Self::AttachedOutput,
        Self::WaitForSession,
    ];
    pub(super) const ONLY_OF_USERS: &[Self] =
        &[Self::HttpScheduler, Self::GrpcScheduler, Self::NativeScheduler, Self::Cookie];
    pub(super) const ONLY_OF_MASTERS: &[Self] = &[Self::SandboxForWebUi];
    pub(super) const OF_AGENTS: &[Self] = &[Self::WatchLeader, Self::CheckCredentials];

    /// Starts the use. Fails if the server refuses it.
    pub(super) async fn open(self, site: &Site, holder: &Holder) -> Result<End> {
        let to_master = async || holder.connect(Master, site.leader).await;
        let to_agent = async || holder.connect(Agent, site.agent).await;
        let shared = json!({"container_id": site.session_id(SHARED_SESSION)});
        match self {
            Self::HttpScheduler => http_scheduler(to_master().await?).await,
            Self::GrpcScheduler => grpc_scheduler(site, holder).await,
            Self::NativeScheduler => {
                subscribe_member(&holder.connector, site.leader, &holder.user, &holder.secret).await
            }
            Self::Cookie => {
                let cookie = site.sign_in(holder).await?;
                to_master().await?.with_header(cookie).poll("/ui/tasks", TASK).await
            }
            Self::HttpEvents => {
                to_master().await?.stream("/api/v1", &json!({"type": "SUBSCRIBE"})).await.map(end_of_body)
            }
            Self::GrpcEvents => grpc_events(site, holder).await,
            Self::LongPoll => {
                to_master().await?.wait("GET", "/v1/tasks?min_index=1000000000&wait_ms=60000", "").await
            }
            Self::MasterState => to_master().await?.poll("/state", TASK).await,
            Self::CachedView => to_master().await?.poll("/v1/tasks?min_index=1", TASK).await,
            Self::Relay => to_master().await?.relay(site.agent).await,
            Self::AgentState => to_agent().await?.poll("/state", TASK).await,
            Self::Sandbox => to_agent().await?.poll(&site.output, OUTPUT).await,
            Self::Session => site.start_session(holder, &holder.user).await.map(end_of_body),
            Self::AttachedOutput => {
                let call = json!({"type": "ATTACH_CONTAINER_OUTPUT", "attach_container_output": shared});
                to_agent().await?.stream("/api/v1", &call).await.map(end_of_body)
            }
            Self::WaitForSession => {
                let call = json!({"type": "WAIT_NESTED_CONTAINER", "wait_nested_container": shared});
                to_agent().await?.wait("POST", "/api/v1", &call.to_string()).await
            }
            Self::SandboxForWebUi => {
                let header = format!("Authorization: {}", SandboxUser(shop_user()).header().to_str()?);
                to_agent().await?.with_header(header).poll(&site.output, OUTPUT).await
            }
            Self::WatchLeader => {
                let mut client = AgentLinkClient::new(holder.dial(site).await?);
                Ok(end_of_stream(client.watch_leader(WatchLeaderRequest {}).await?.into_inner()))
            }
            Self::CheckCredentials => check_credentials(site, holder).await,
        }
    }
}

impl Holder {
    /// Creates a holder that has only the key of the connector.
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector, authorization: None, user: String::new(), secret: String::new() }
    }

    async fn connect(&self, role: MachineRole, address: SocketAddr) -> Result<Connection> {
        let http = RawHttp::connect_with(&self.connector.clone().to(role), &address.to_string()).await?;
        let header = self.authorization.as_ref().map(|value| format!("Authorization: {value}"));
        Ok(Connection { http, header })
    }

    pub(super) async fn get(
        &self,
        role: MachineRole,
        address: SocketAddr,
        path: &str,
    ) -> Result<(u16, String)> {
        self.connect(role, address).await?.get(path).await
    }

    async fn dial(&self, site: &Site) -> Result<Channel> {
        Ok(mesarch_client::dial(&self.connector, &site.leader.to_string()).await?)
    }

    fn request<T>(&self, message: T) -> Result<Request<T>> {
        let mut request = Request::new(message);
        if let Some(value) = &self.authorization {
            request.metadata_mut().insert("authorization", value.parse()?);
        }
        Ok(request)
    }
}

impl Site {
    /// `container` is the entry of the task in the agent's `/containers`.
    pub(super) fn new(leader: SocketAddr, agent: SocketAddr, container: &Value) -> Result<Self> {
        let field =
            |name: &str| container[name].as_str().with_context(|| format!("no {name} in {container}"));
        let sandbox = format!("/frameworks/{}/executors/{}", field("framework_id")?, field("executor_id")?);
        let output = format!("/files/read?offset=0&path={sandbox}/runs/latest/stdout");
        Ok(Self { leader, agent, container: field("container_id")?.to_owned(), output })
    }

    fn session_id(&self, name: &str) -> Value {
        json!({"value": name, "parent": {"value": self.container}})
    }

    async fn start_session(&self, holder: &Holder, name: &str) -> Result<RawHttp> {
        let session = json!({"container_id": self.session_id(name), "command": {"value": "sleep 600"}});
        let call =
            json!({"type": "LAUNCH_NESTED_CONTAINER_SESSION", "launch_nested_container_session": session});
        holder.connect(Agent, self.agent).await?.stream("/api/v1", &call).await
    }

    /// The session lasts as long as the returned connection.
    pub(super) async fn start_shared_session(&self, holder: &Holder) -> Result<RawHttp> {
        self.start_session(holder, SHARED_SESSION).await
    }

    /// Returns the header with the cookie.
    async fn sign_in(&self, holder: &Holder) -> Result<String> {
        let form = format!("user={}&secret={}", holder.user, holder.secret);
        let mut http = holder.connect(Master, self.leader).await?.http;
        let head = http.request("POST", "/ui/sign-in", &[], form.as_bytes()).await?;
        let cookie = head.header("set-cookie").and_then(|cookie| cookie.split(';').next());
        Ok(format!("Cookie: {}", cookie.with_context(|| format!("no cookie in {head:?}"))?))
    }

    pub(super) async fn sign_out(&self, holder: &Holder) -> Result<()> {
        let mut connection = holder.connect(Master, self.leader).await?;
        connection.send("POST", "/ui/sign-out", "").await?;
        let head = connection.http.read_head().await?;
        ensure!(head.status == 303, "{head:?}");
        Ok(())
    }
}

/// An HTTP connection whose requests all have the same credential.
struct Connection {
    http: RawHttp,
    header: Option<String>,
}

impl Connection {
    fn with_header(self, header: String) -> Self {
        Self { header: Some(header), ..self }
    }

    /// Sends the head of a request. `headers` are further lines, with their ends.
    async fn send_head(&mut self, method: &str, path: &str, headers: &str) -> Result<()> {
        let credential = self.header.as_ref().map(|header| format!("{header}\r\n")).unwrap_or_default();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: test\r\n{credential}{headers}\r\n");
        self.http.write(head.as_bytes()).await
    }

    async fn send(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        let kind = if body.is_empty() { "" } else { "Content-Type: application/json\r\n" };
        self.send_head(method, path, &format!("{kind}Content-Length: {}\r\n", body.len())).await?;
        self.http.write(body.as_bytes()).await
    }

    async fn get(&mut self, path: &str) -> Result<(u16, String)> {
        self.send("GET", path, "").await?;
        let head = self.http.read_head().await?;
        let mut body = Vec::new();
        if head.header("content-length").is_some() {
            body = self.http.read_body(&head).await?;
        } else {
            while let Some(chunk) = self.http.read_chunk().await? {
                body.extend(chunk);
            }
        }
        Ok((head.status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Repeats a request for as long as the response contains `part`.
    async fn poll(mut self, path: &str, part: &'static str) -> Result<End> {
        wait_for(&format!("{part} in {path}"), async || {
            self.get(path).await.ok().filter(|(status, text)| *status == 200 && text.contains(part))
        })
        .await?;
        let path = path.to_owned();
        let end = async move {
            loop {
                sleep(POLL_INTERVAL).await;
                match self.get(&path).await? {
                    (200, text) if text.contains(part) => {}
                    (503, _) => {}
                    // A client with wrong credentials soon gets 429.
                    (200 | 401 | 403 | 429, _) => return Ok(()),
                    (status, text) => bail!("status {status}: {text}"),
                }
            }
        };
        Ok(end.boxed_local())
    }

    /// Sends a call whose response is a stream.
    async fn stream(mut self, path: &str, call: &Value) -> Result<RawHttp> {
        self.send("POST", path, &call.to_string()).await?;
        let head = self.http.read_head().await?;
        if head.status != 200 {
            bail!("status {}: {}", head.status, String::from_utf8_lossy(&self.http.read_body(&head).await?));
        }
        Ok(self.http)
    }

    /// Sends a request for an event that never happens.
    async fn wait(mut self, method: &str, path: &str, body: &str) -> Result<End> {
        self.send(method, path, body).await?;
        let end = async move {
            loop {
                match self.http.read_head().await {
                    Err(error) if error.is::<Elapsed>() => {}
                    Err(error) => return Err(error),
                    // The server's own timeout has come first.
                    Ok(head) if head.status == 200 => return std::future::pending().await,
                    Ok(head) if matches!(head.status, 401 | 403 | 429 | 503) => return Ok(()),
                    Ok(head) => bail!("{head:?}"),
                }
            }
        };
        Ok(end.boxed_local())
    }

    /// Opens a relay, and keeps it busy with requests that need no credential.
    async fn relay(mut self, target: SocketAddr) -> Result<End> {
        const INNER: &str = "GET /health HTTP/1.1\r\nHost: test\r\n\r\n";
        let headers = format!("Mesarch-Relay-To: {target}\r\nTransfer-Encoding: chunked\r\n");
        self.send_head("POST", "/v1/relay", &headers).await?;
        let head = self.http.read_head().await?;
        ensure!(head.status == 200, "{head:?}");
        let chunk = format!("{:x}\r\n{INNER}\r\n", INNER.len());
        let mut http = self.http;
        let end = async move {
            while http.write(chunk.as_bytes()).await.is_ok() && matches!(http.read_chunk().await, Ok(Some(_)))
            {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        Ok(end.boxed_local())
    }
}

fn end_of_body(mut http: RawHttp) -> End {
    let end = async move {
        loop {
            match http.read_chunk().await {
                Ok(Some(_)) => {}
                Err(error) if error.is::<Elapsed>() => {}
                Ok(None) | Err(_) => return Ok(()),
            }
        }
    };
    end.boxed_local()
}

fn end_of_stream<T: 'static>(mut stream: Streaming<T>) -> End {
    let end = async move {
        while let Ok(Some(_)) = stream.message().await {}
        Ok(())
    };
    end.boxed_local()
}

async fn http_scheduler(connection: Connection) -> Result<End> {
    let info = json!({"name": "http", "user": "", "role": "shop"});
    let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
    let mut http = connection.stream("/api/v1/scheduler", &call).await?;
    let first = String::from_utf8(http.read_chunk().await?.unwrap_or_default())?;
    ensure!(first.contains("SUBSCRIBED"), "{first}");
    Ok(end_of_body(http))
}

async fn grpc_scheduler(site: &Site, holder: &Holder) -> Result<End> {
    let framework_info =
        FrameworkInfo { roles: vec!["shop".to_owned()], user: String::new(), ..framework("grpc") };
    let call = scheduler::Call {
        r#type: Some(scheduler::call::Type::Subscribe as i32),
        subscribe: Some(scheduler::call::Subscribe { framework_info, ..Default::default() }),
        ..Default::default()
    };
    let mut client = SchedulerClient::new(holder.dial(site).await?);
    let mut events = client.subscribe(holder.request(call)?).await?.into_inner();
    let first = events.message().await?;
    ensure!(first.as_ref().is_some_and(|event| event.subscribed.is_some()), "{first:?}");
    Ok(end_of_stream(events))
}

async fn grpc_events(site: &Site, holder: &Holder) -> Result<End> {
    let call = master::Call { r#type: Some(master::call::Type::Subscribe as i32), ..Default::default() };
    let mut client = OperatorClient::new(holder.dial(site).await?);
    let mut events = client.subscribe(holder.request(call)?).await?.into_inner();
    events.message().await?.context("no first event")?;
    Ok(end_of_stream(events))
}

/// Lets the leader check a key, as an agent does for its callers. Only a valid agent learns that the key is
/// unknown.
async fn check_credentials(site: &Site, holder: &Holder) -> Result<End> {
    let mut client = MachinesClient::new(holder.dial(site).await?);
    let mut check = async move || {
        let request = AuthenticateRequest { master_key: vec![1; 32].into(), ..Default::default() };
        client.authenticate(request).await.err().map(|status| status.code())
    };
    let first = check().await;
    ensure!(first == Some(Code::Unauthenticated), "{first:?}");
    let end = async move {
        while check().await != Some(Code::PermissionDenied) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    Ok(end.boxed_local())
}
