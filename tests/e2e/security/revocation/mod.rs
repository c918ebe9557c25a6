//! The end of rights: every kind of session, stream and cached answer against every way to lose the right to
//! it.
//!
//! The rows are in `uses`, and the columns are the variants of [`Loss`]. All cells are open at once in one
//! cluster, because agents and relays need ten seconds to end theirs. Some columns lose nothing, so that a
//! cell cannot pass by a timeout. `machines` has the rotation of the CA, which concerns all keys at once.

mod uses;

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use mesarch_client::{MachineRole, join};
use mesarch_proto::security::join_request::Machine;
use mesarch_security::{Connector, Credential, Identity, JoinToken, Trust, UserToken};
use mesarch_testkit::{Cluster, Node, RawHttp, Settings, wait_for};
use mesarch_types::acl::Action;
use serde_json::{Value, json};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep_until, timeout};

use super::credentials::join_request;
use super::machines::{connector_of, remove_master};
use super::{administer, administer_with, agent_id, run_as, secure};
use uses::{Holder, OUTPUT, Site, TASK, Use};

/// An event after which a holder may have lost rights.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    UserStays,
    UserRemoved,
    UserWithPasswordRemoved,
    UserReset,
    TokenRemoved,
    TokenExpired,
    TeamLeft,
    DeniedByAcl,
    SignedOut,
    MasterStays,
    MasterRemoved,
    AgentStays,
    AgentGone,
    AgentKeyRevoked,
}

impl Loss {
    /// Returns true if the use must end. Otherwise it must continue.
    fn ends(self, usage: Use) -> bool {
        match self {
            Self::UserStays | Self::MasterStays | Self::AgentStays => false,
            Self::SignedOut => usage == Use::Cookie,
            // A relay needs only a valid credential.
            Self::TeamLeft | Self::DeniedByAcl => usage != Use::Relay,
            _ => true,
        }
    }

    /// The name of the column's user.
    fn user(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// One use by one holder.
struct Cell {
    loss: Loss,
    usage: Use,
    end: JoinHandle<Result<()>>,
}

struct Table {
    cluster: Cluster,
    site: Site,
    leader: usize,
    /// The index of the agent with the task. The other agent is marked gone.
    agent: usize,
    cells: Vec<Cell>,
    _shared_session: RawHttp,
}

async fn administer_json(cluster: &Cluster, arguments: &[&str]) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&administer(cluster, &[arguments, &["-o", "json"]].concat()).await?)?)
}

/// Starts a task of the team `shop`. Returns the index of its agent, and its entry in `/containers`.
async fn start_task(cluster: &Cluster) -> Result<(usize, Value)> {
    administer(cluster, &["team", "add", "shop", "--agent-network"]).await?;
    let owner = administer(cluster, &["user", "add", "owner", "--team=shop"]).await?;
    let name = format!("--name={TASK}");
    let script = format!("echo {OUTPUT}; exec sleep 600");
    let ended = run_as(cluster, Some(&owner), &["run", "--detach", &name, "sh", "-c", &script]).await?;
    ensure!(ended.status == 0, "{ended:?}");
    wait_for("the task to run", async || {
        administer_json(cluster, &["get", "tasks", "--state=running"]).await.ok()?.pop()
    })
    .await?;
    wait_for("the container of the task", async || {
        for (index, agent) in cluster.agents.iter().enumerate() {
            let address = agent.address.to_string();
            let reply = cluster.access().get(MachineRole::Agent, &address, "/containers").await.ok()?;
            if let Some(container) = serde_json::from_slice::<Vec<Value>>(&reply.body).ok()?.pop() {
                return Some((index, container));
            }
        }
        None
    })
    .await
}

impl Table {
    async fn start() -> Result<Self> {
        let settings = Settings { master_flags: vec!["--native-schedulers".to_owned()], ..secure() };
        let cluster = Cluster::start(3, 2, settings).await?;
        std::fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
        let (agent, container) = start_task(&cluster).await?;
        let leader = cluster.wait_for_leader().await?;
        let site = Site::new(cluster.masters[leader].address, cluster.agents[agent].address, &container)?;
        let admin = cluster.access().credential().context("the administrator has a token")?;
        let shared_session = site.start_shared_session(&Self::holder(&cluster, admin)?).await?;
        Ok(Self { cluster, site, leader, agent, cells: Vec::new(), _shared_session: shared_session })
    }

    fn holder(cluster: &Cluster, credential: &Credential) -> Result<Holder> {
        let authorization = Some(credential.header(None).to_str()?.to_owned());
        Ok(Holder { authorization, ..Holder::new(cluster.access().connector(MachineRole::Master)) })
    }

    async fn open(&mut self, loss: Loss, holder: &Holder, uses: &[Use]) -> Result<()> {
        let site = &self.site;
        let open = |usage: Use| async move {
            usage.open(site, holder).await.with_context(|| format!("cannot open {usage:?} for {loss:?}"))
        };
        let ends = try_join_all(uses.iter().copied().map(open)).await?;
        let cells =
            uses.iter().zip(ends).map(|(usage, end)| Cell { loss, usage: *usage, end: spawn_local(end) });
        self.cells.extend(cells);
        Ok(())
    }

    async fn open_as_user(&mut self, loss: Loss, user: &str, secret: &str) -> Result<()> {
        let credential = Credential::new(Some(user), secret).context("a credential")?;
        let holder = Holder {
            user: user.to_owned(),
            secret: secret.to_owned(),
            ..Self::holder(&self.cluster, &credential)?
        };
        self.open(loss, &holder, &[Use::OF_OPERATORS, Use::ONLY_OF_USERS].concat()).await
    }

    /// Opens the column of a token that expires, and returns the time of the expiry. A busy machine needs a
    /// longer lifetime.
    async fn open_expiring(&mut self) -> Result<Instant> {
        let mut failures = Vec::new();
        for seconds in [5, 20, 60] {
            let user = format!("expires-{seconds}");
            let ttl = format!("--ttl={seconds}secs");
            let token = administer(&self.cluster, &["user", "add", &user, "--team=shop", &ttl]).await?;
            let lifetime = Duration::from_secs(seconds);
            let expiry = Instant::now() + lifetime;
            match timeout(lifetime, self.open_as_user(Loss::TokenExpired, &user, &token)).await {
                Ok(Ok(())) => return Ok(expiry),
                failure => failures.push(failure),
            }
        }
        bail!("no token has lasted until its column was open: {failures:?}")
    }

    async fn open_users(&mut self) -> Result<()> {
        use Loss::*;
        for loss in [UserStays, UserRemoved, UserReset, TokenRemoved, TeamLeft, DeniedByAcl, SignedOut] {
            let token = administer(&self.cluster, &["user", "add", &loss.user(), "--team=shop"]).await?;
            self.open_as_user(loss, &loss.user(), &token).await?;
        }
        let user = UserWithPasswordRemoved.user();
        administer_with(&self.cluster, &["user", "import"], &format!("{user} s1\n")).await?;
        administer(&self.cluster, &["team", "join", "shop", &user]).await?;
        self.open_as_user(UserWithPasswordRemoved, &user, "s1").await
    }

    fn removed_master(&self) -> usize {
        (self.leader + 1) % 3
    }

    async fn open_machines(&mut self) -> Result<()> {
        for (loss, index) in [(Loss::MasterStays, self.leader), (Loss::MasterRemoved, self.removed_master())]
        {
            let connector = connector_of(&self.cluster.data_dir(index), MachineRole::Master)?;
            let holder = Holder { user: loss.user(), ..Holder::new(connector) };
            self.open(loss, &holder, &[Use::OF_OPERATORS, Use::ONLY_OF_MASTERS].concat()).await?;
        }
        let token: JoinToken =
            administer(&self.cluster, &["join-token", "create", "agent"]).await?.parse()?;
        let unregistered = Identity::in_memory(MachineRole::Agent)?;
        join::join(&unregistered, &token, &[], join_request(Machine::AgentNonce(vec![1; 16].into()))).await?;
        for (loss, connector) in [
            (Loss::AgentStays, connector_of(&self.cluster.work_dir(self.agent), MachineRole::Agent)?),
            (Loss::AgentGone, connector_of(&self.cluster.work_dir(1 - self.agent), MachineRole::Agent)?),
            (Loss::AgentKeyRevoked, Connector::joining(&unregistered, Trust::pinned(token.ca))),
        ] {
            self.open(loss, &Holder::new(connector), Use::OF_AGENTS).await?;
        }
        Ok(())
    }

    async fn revoke_users(&self) -> Result<()> {
        let cluster = &self.cluster;
        let user = Loss::TokenRemoved.user();
        let tokens = administer_json(cluster, &["user", "token", "list", &user]).await?;
        let id = tokens.first().and_then(|token| token["id"].as_str()).context("a token")?;
        administer(cluster, &["user", "token", "add", &user]).await?;
        administer(cluster, &["user", "token", "remove", &user, id]).await?;
        administer(cluster, &["user", "remove", &Loss::UserRemoved.user()]).await?;
        administer(cluster, &["user", "remove", &Loss::UserWithPasswordRemoved.user()]).await?;
        administer(cluster, &["user", "reset", &Loss::UserReset.user()]).await?;
        administer(cluster, &["team", "leave", "shop", &Loss::TeamLeft.user()]).await?;

        let mut acls = json!({"permissive": false});
        for action in Action::ALL {
            acls[action.list()] = json!([{"principals": {"values": [Loss::DeniedByAcl.user()]}, action.objects(): {"type": "NONE"}}]);
        }
        administer_with(cluster, &["acl", "set", "--yes"], &acls.to_string()).await?;

        let token = administer(cluster, &["user", "token", "add", &Loss::SignedOut.user()]).await?;
        let credential = Credential::new(None, &token).context("a token")?;
        self.site.sign_out(&Self::holder(cluster, &credential)?).await
    }

    async fn revoke_machines(&mut self) -> Result<()> {
        let keys = administer_json(&self.cluster, &["join-token", "keys"]).await?;
        let unregistered = keys.iter().find(|key| key["agent_id"].as_str().is_none_or(str::is_empty));
        let key = unregistered.and_then(|key| key["id"].as_str()).with_context(|| format!("{keys:?}"))?;
        administer(&self.cluster, &["join-token", "revoke-key", key]).await?;
        let gone = agent_id(&self.cluster, 1 - self.agent).await?;
        administer(&self.cluster, &["gone", &gone, "--yes"]).await?;
        let removed = self.removed_master();
        remove_master(&mut self.cluster, self.leader, removed).await
    }

    /// Names the cells that `is_selected` accepts.
    fn names(&self, is_selected: impl Fn(&Cell) -> bool) -> Vec<String> {
        let selected = self.cells.iter().filter(|cell| is_selected(cell));
        selected.map(|cell| format!("{:?} / {:?}", cell.loss, cell.usage)).collect()
    }

    /// Waits until the cells have ended that must end, and checks that the others continue.
    async fn check_cells(&mut self) -> Result<()> {
        let outlasting = || self.names(|cell| cell.loss.ends(cell.usage) && !cell.end.is_finished());
        wait_for("the uses to end", async || outlasting().is_empty().then_some(()))
            .await
            .with_context(|| format!("these outlast their right: {:#?}", outlasting()))?;
        let mut wrongly_ended = Vec::new();
        for Cell { loss, usage, end } in self.cells.drain(..) {
            if !end.is_finished() {
                end.abort();
            } else if loss.ends(usage) {
                end.await?.with_context(|| format!("{loss:?} / {usage:?}"))?;
            } else {
                wrongly_ended.push(format!("{loss:?} / {usage:?}: {:?}", end.await?));
            }
        }
        ensure!(wrongly_ended.is_empty(), "these have ended despite their right: {wrongly_ended:#?}");
        Ok(())
    }

    /// Without a quorum, an unknown token may be newer than the state. A client that gets 401 would give up.
    async fn check_unknown_token_without_quorum(&mut self) -> Result<()> {
        let follower = 3 - self.leader - self.removed_master();
        self.cluster.masters[self.leader].kill()?;
        self.cluster.masters[follower].kill()?;
        self.cluster.masters[follower].start()?;
        let holder = Self::holder(&self.cluster, &Credential::Token(UserToken::generate("new")))?;
        let ask = async |role, node: &Node| {
            let (status, text) = holder.get(role, node.address, "/flags").await.ok()?;
            // An agent also answers with 503 while it reaches no master.
            (status != 503 || text.contains("no quorum")).then_some((status, text))
        };
        for (role, node) in [
            (MachineRole::Master, &self.cluster.masters[follower]),
            (MachineRole::Agent, &self.cluster.agents[self.agent]),
        ] {
            let (status, text) = wait_for("an answer", async || ask(role, node).await).await?;
            ensure!(status == 503, "the {role} answers with {status}: {text}");
        }
        Ok(())
    }
}

async fn check_table() -> Result<()> {
    let mut table = Table::start().await?;
    let expiry = table.open_expiring().await?;
    table.open_users().await?;
    table.open_machines().await?;
    let early = table.names(|cell| cell.loss != Loss::TokenExpired && cell.end.is_finished());
    ensure!(early.is_empty(), "these have ended before any loss: {early:#?}");

    table.revoke_users().await?;
    table.revoke_machines().await?;
    sleep_until(expiry).await;
    table.check_cells().await?;
    table.check_unknown_token_without_quorum().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_session_stream_and_cached_answer_ends_with_its_right() {
    LocalSet::new().run_until(check_table()).await.unwrap();
}
