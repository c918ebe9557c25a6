//! Two teams on one cluster: the daily work of a member, and what stays closed to the other team.

use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use mesarch_client::MachineRole;
use mesarch_client::builders::{TaskBuilder, carve, framework, scalar};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{ExecutorId, ExecutorInfo, FrameworkId, FrameworkInfo, TaskState, executor_info};
use mesarch_testkit::{Cluster, DEADLINE, wait_for};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{access_with, administer, administer_with, run_as, secure};

/// A cluster with the team `shop` of Alice, and the team `blog` of Bob.
struct Teams {
    cluster: Cluster,
    alice: String,
    bob: String,
}

impl Teams {
    async fn start() -> Result<Self> {
        let cluster = Cluster::start(1, 1, secure()).await?;
        std::fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
        administer(&cluster, &["team", "add", "shop", "--agent-network", "--limit", "cpus:1;mem:1G"]).await?;
        administer(&cluster, &["team", "add", "blog", "--agent-network"]).await?;
        let alice = administer(&cluster, &["user", "add", "alice", "--team", "shop"]).await?;
        let bob = administer(&cluster, &["user", "add", "bob", "--team", "blog"]).await?;
        Ok(Self { cluster, alice, bob })
    }

    /// Runs a command that must succeed, and returns all that it prints.
    async fn allowed(&self, token: &str, arguments: &[&str]) -> Result<String> {
        let ended = run_as(&self.cluster, Some(token), arguments).await?;
        ensure!(ended.status == 0, "{arguments:?}: {ended:?}");
        Ok(ended.out + &ended.err)
    }

    async fn refused(&self, token: &str, arguments: &[&str], reason: &str) -> Result<()> {
        let ended = run_as(&self.cluster, Some(token), arguments).await?;
        ensure!(ended.status != 0 && ended.err.contains(reason), "{arguments:?}: {ended:?}");
        Ok(())
    }

    /// Starts Alice's task `till`, which prints her team's secret and has the variable `PLAIN`.
    async fn start_till(&self) -> Result<()> {
        let file = self.cluster.dir().join("value");
        std::fs::write(&file, "swordfish")?;
        self.allowed(&self.alice, &["secret", "set", "shop/db", &file.display().to_string()]).await?;
        let run = [
            "run",
            "--detach",
            "--launch-timeout=1m",
            "--name=till",
            "--secret=DB=shop/db",
            "--env=PLAIN=tuna",
            "sh",
            "-c",
            "echo $DB; exec sleep 600",
        ];
        self.allowed(&self.alice, &run).await.map(drop)
    }

    async fn get(&self, token: &str, role: MachineRole, path: &str) -> Result<(u16, String)> {
        let node =
            if role == MachineRole::Master { &self.cluster.masters[0] } else { &self.cluster.agents[0] };
        let reply =
            access_with(&self.cluster, Some(token))?.get(role, &node.address.to_string(), path).await?;
        Ok((reply.status, String::from_utf8_lossy(&reply.body).into_owned()))
    }
}

/// The Unix user of the team `shop`.
pub(super) fn shop_user() -> String {
    mesarch_types::team::unix_users_for("shop").take(1).collect()
}

async fn daily_work() -> Result<()> {
    let teams = Teams::start().await?;
    let alice = &teams.alice;
    let bob = &teams.bob;
    teams.start_till().await?;
    let carol = administer(&teams.cluster, &["user", "add", "carol", "--team", "shop"]).await?;
    teams.refused(&carol, &["job", "stop", "till"], "only other users").await?;
    teams.refused(bob, &["job", "status", "till"], "no stack has").await?;
    teams.allowed(alice, &["job", "status", "till"]).await?;
    ensure!(teams.allowed(alice, &["whoami"]).await?.contains("Team:   shop"));
    ensure!(teams.allowed(alice, &["get", "tasks"]).await?.contains("till"));
    wait_for("the output", async || {
        teams.allowed(alice, &["logs", "till"]).await.ok().filter(|out| out.contains("swordfish"))
    })
    .await?;
    teams.allowed(alice, &["exec", "till", "sh", "-c", "id -u"]).await?;
    teams.allowed(alice, &["exec", "till", "sh", "-c", r#"test -w "$HOME" && test -n "$USER""#]).await?;
    wait_for("the record of the command", async || {
        let audit = administer(&teams.cluster, &["audit", "exec"]).await.ok()?;
        (audit.contains("alice") && audit.contains("sh -c id -u")).then_some(())
    })
    .await?;
    let framework = teams.allowed(alice, &["get", "frameworks", "till", "-o", "name"]).await?;
    let page = teams.get(alice, MachineRole::Master, &format!("/ui/frameworks/{}", framework.trim())).await?;
    ensure!(page.0 == 200 && !page.1.contains("only for members"), "{page:?}");
    let waiting = ["run", "--cpus=0.95", "--launch-timeout=8secs", "true"];
    teams.refused(alice, &waiting, "quota limit").await?;
    teams.refused(alice, &["run", "--mem=1", "true"], "at least 32 MB").await?;
    teams.refused(alice, &["run", "--user=root", "true"], "run_tasks").await?;
    teams.refused(alice, &["run", "--volume=/etc:etc", "true"], "run_privileged_containers").await?;

    let task: Value =
        serde_json::from_str(&administer(&teams.cluster, &["get", "tasks", "-o", "json"]).await?)?;
    let id = task
        .as_array()
        .into_iter()
        .flatten()
        .find(|task| task["name"] == "till")
        .and_then(|task| task["id"].as_str());
    let id = id.context("the task")?;
    let seen: Value = serde_json::from_str(&teams.allowed(alice, &["get", "tasks", "-o", "json"]).await?)?;
    ensure!(seen[0]["agent_key"].as_str().is_some_and(|key| key.len() == 64), "{seen}");
    for arguments in [
        &["get", "tasks"][..],
        &["get", "frameworks"],
        &["get", "roles"],
        &["events"],
        &["secret", "list"],
        &["quota", "get"],
        &["status"],
    ] {
        let text = teams.allowed(bob, arguments).await?;
        ensure!(!["till", "shop", "alice"].iter().any(|name| text.contains(name)), "{arguments:?}: {text}");
    }
    for (role, path) in [
        (MachineRole::Master, "/state"),
        (MachineRole::Agent, "/state"),
        (MachineRole::Master, "/v1/agents"),
        (MachineRole::Master, "/ui/agents"),
    ] {
        let (status, text) = teams.get(bob, role, path).await?;
        ensure!(status == 200 && !text.contains("shop") && !text.contains("till"), "{path}: {text}");
    }
    let agents: Value = serde_json::from_str(
        &run_as(&teams.cluster, Some(bob), &["get", "agents", "-o", "json"]).await?.out,
    )?;
    ensure!(agents[0]["used_resources"]["mem"] == 128.0, "{agents}");
    ensure!(teams.get(bob, MachineRole::Master, "/metrics").await?.0 == 403);
    for arguments in [&["logs", id][..], &["exec", id, "true"], &["stop", id]] {
        teams.refused(bob, arguments, "no task").await?;
    }
    teams.refused(bob, &["run", "--secret=A=shop/db", "true"], "use_secrets").await?;
    teams.refused(bob, &["run", "--user", &shop_user(), "true"], "run_tasks").await?;
    teams.refused(bob, &["run", "--role=shop", "true"], "register_frameworks").await?;
    teams.refused(bob, &["secret", "remove", "shop/db"], "one of your teams").await?;
    ensure!(administer(&teams.cluster, &["audit", "refused"]).await?.contains("bob"));

    administer(&teams.cluster, &["team", "join", "shop", "bob"]).await?;
    teams.refused(bob, &["run", "true"], "choose one with --team").await?;
    teams.allowed(bob, &["stop", "till", "--yes"]).await.map(drop)
}

async fn read_only() -> Result<()> {
    let teams = Teams::start().await?;
    teams.start_till().await?;
    let oncall = &administer(&teams.cluster, &["user", "add", "oncall", "--read-only"]).await?;
    ensure!(teams.allowed(oncall, &["get", "tasks"]).await?.contains("till"));
    ensure!(teams.get(&teams.alice, MachineRole::Agent, "/state").await?.1.contains("till"));
    ensure!(!teams.get(oncall, MachineRole::Agent, "/state").await?.1.contains("till"));
    ensure!(teams.get(oncall, MachineRole::Agent, "/metrics").await?.0 == 200);
    teams.refused(oncall, &["logs", "till"], "access_sandboxes").await?;
    teams.refused(oncall, &["stop", "till", "--yes"], "teardown_frameworks").await?;

    // Without the right to send input, `cat` would wait forever.
    let acls = json!({"permissive": false, "attach_containers_input": [{"principals": {"type": "ANY"}, "users": {"type": "NONE"}}]});
    administer_with(&teams.cluster, &["acl", "set"], &acls.to_string()).await?;
    let carl = administer(&teams.cluster, &["user", "add", "carl", "--team=shop"]).await?;
    teams.refused(&carl, &["exec", "till", "cat"], "attach_containers_input").await?;
    let doctor = run_as(&teams.cluster, None, &["doctor"]).await?.out;
    ensure!(doctor.contains("team shop: rule 1 of attach_containers_input takes a right"), "{doctor}");

    let opened = administer_with(&teams.cluster, &["acl", "set"], "{}")
        .await
        .err()
        .context("the cluster was opened")?
        .to_string();
    ensure!(opened.contains("+ permissive: true") && opened.contains("confirm with --yes"), "{opened}");
    Ok(())
}

async fn administration() -> Result<()> {
    let teams = Teams::start().await?;
    let cluster = &teams.cluster;
    let subscribe = async || {
        let info = FrameworkInfo { roles: vec!["shop".to_owned()], user: String::new(), ..framework("f") };
        let access = access_with(cluster, Some(&teams.alice))?;
        anyhow::Ok(Scheduler::connect(Options { access, ..Options::new(cluster.addresses(), info) }).await?)
    };
    administer(cluster, &["user", "token", "add", "alice", "--ttl=1hrs"]).await?;
    let scheduler = subscribe().await?;
    let tokens: Value =
        serde_json::from_str(&administer(cluster, &["user", "token", "list", "alice", "-o", "json"]).await?)?;
    ensure!(tokens[0]["last_use"].is_string() && tokens[1]["expires"].is_string(), "{tokens}");
    ensure!(
        teams
            .get(&teams.alice, MachineRole::Master, "/frameworks")
            .await?
            .1
            .contains(&format!(r#""user":"{}""#, shop_user()))
    );

    drop(scheduler);
    administer(cluster, &["team", "leave", "shop", "alice"]).await?;
    ensure!(subscribe().await.is_err());

    administer_with(cluster, &["secret", "set", "db/root"], "x").await?;
    ensure!(
        run_as(cluster, None, &["team", "add", "db"])
            .await?
            .err
            .contains("secrets db/root; confirm with --yes")
    );
    administer(cluster, &["reserve", "--agent", &super::agent_id(cluster, 0).await?, "cpus(blog,admin):0.1"])
        .await?;
    ensure!(
        run_as(cluster, None, &["team", "remove", "blog", "--yes"]).await?.err.contains("has reservations")
    );

    let keys: Value =
        serde_json::from_str(&administer(cluster, &["join-token", "keys", "-o", "json"]).await?)?;
    let refused =
        run_as(cluster, None, &["join-token", "revoke-key", keys[0]["id"].as_str().context("a key")?])
            .await?;
    ensure!(refused.err.contains("mesarch gone"), "{refused:?}");
    Ok(())
}

async fn borrowing() -> Result<()> {
    let teams = Teams::start().await?;
    let alice = &teams.alice;
    administer(&teams.cluster, &["team", "add", "shop", "--limit", "cpus:0.01"]).await?;
    let attached = ["run", "--preemptible", "true"];
    let detached = ["run", "--preemptible", "--detach", "--launch-timeout=1m", "--name=till", "sleep", "600"];
    teams.refused(alice, &attached, "team add TEAM --preemptible").await?;
    teams.refused(alice, &detached, "team add TEAM --preemptible").await?;

    administer(&teams.cluster, &["team", "add", "shop", "--preemptible"]).await?;
    teams.allowed(alice, &attached).await?;
    teams.allowed(alice, &detached).await?;

    administer(&teams.cluster, &["team", "add", "shop", "--preemptible=false"]).await?;
    wait_for("the end of the task", async || {
        teams.allowed(alice, &["get", "tasks"]).await.ok().filter(|out| !out.contains("till"))
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_team_borrows_beyond_its_limit_only_while_it_has_the_permission() {
    borrowing().await.unwrap();
}

async fn trust_messages() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    for (flag, expected) in [
        ("--agent-network", "reach the ports of other teams"),
        ("--agent-network=false", "running tasks stay"),
    ] {
        let ended = run_as(&cluster, None, &["team", "add", "shop", flag]).await?;
        ensure!(ended.status == 0 && ended.err.contains(expected), "{flag}: {ended:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn team_add_explains_the_permission_for_the_agents_network() {
    trust_messages().await.unwrap();
}

async fn removed_names() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    let file = cluster.dir().join("credentials");
    std::fs::write(&file, "ann secret")?;
    let import = format!("user import {}", file.display());
    for (command, is_allowed) in [
        ("team add shop --unix-user=www --agent-network", true),
        ("user add ann --team=shop", true),
        ("team remove shop --yes", true),
        ("user remove ann", true),
        ("team add shop", false),
        ("team add blog --unix-user=www", false),
        ("user add ann", false),
        (import.as_str(), false),
        ("team add shop --inherit", true),
        ("user add ann --inherit", true),
        ("user remove ann", true),
        (format!("{import} --inherit").as_str(), true),
    ] {
        let ended = run_as(&cluster, None, &command.split(' ').collect::<Vec<_>>()).await?;
        ensure!((ended.status == 0) == is_allowed, "{command}: {ended:?}");
        ensure!(is_allowed || ended.err.contains("add --inherit"), "{command}: {ended:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nobody_inherits_from_a_removed_team_or_user_by_accident() {
    removed_names().await.unwrap();
}

async fn hostile_file() -> Result<()> {
    let cluster = Cluster::start(1, 0, secure()).await?;
    administer(&cluster, &["team", "add", "shop", "--agent-network"]).await?;
    administer(&cluster, &["team", "add", "blog", "--agent-network"]).await?;
    administer_with(&cluster, &["secret", "set", "shop/db"], "swordfish").await?;
    let token = administer(&cluster, &["user", "add", "ann", "--admin"]).await?;
    let project = cluster.dir().canonicalize()?.join("project");
    std::fs::create_dir(&project)?;
    std::os::unix::fs::symlink(cluster.admin_config(), project.join("site.conf"))?;
    std::fs::write(project.join("ann.toml"), format!("token = {token:?}"))?;
    let path = project.join("compose.yml").display().to_string();
    let config = cluster.admin_config().canonicalize()?.display().to_string();
    let copy = project.join("ann.toml").display().to_string();
    for (fields, input, listed) in [
        ("volumes: ['./site.conf:site.conf:ro']", format!("file:{config}"), format!("file {config}")),
        ("volumes: ['./ann.toml:site.conf:ro']", format!("file:{copy}"), "file ann.toml".to_owned()),
        (
            "environment: [MESARCH_TOKEN]",
            "variable:MESARCH_TOKEN".to_owned(),
            "variable MESARCH_TOKEN".to_owned(),
        ),
        (
            "x-mesarch: { secret_env: { A: shop/db } }",
            "secret:shop/db".to_owned(),
            "secret shop/db".to_owned(),
        ),
    ] {
        std::fs::write(&path, format!("services: {{ web: {{ command: sleep 600, {fields} }} }}"))?;
        let ended =
            run_as(&cluster, Some(&token), &["stack", "deploy", &path, "--team=blog", "--detach"]).await?;
        ensure!(ended.status == 2 && ended.err.contains(&format!("--allow {input}")), "{fields}: {ended:?}");
        let ended =
            run_as(&cluster, Some(&token), &["stack", "plan", &path, "--team=blog", "--allow", &input])
                .await?;
        ensure!(ended.out.contains(&format!("(role blog) takes\n  {listed}\n")), "{fields}: {ended:?}");
    }

    std::fs::write(
        &path,
        "{ x-mesarch: { user: root }, services: { web: { image: i, volumes: ['/etc:/host:ro'] } } }",
    )?;
    let plan = administer(&cluster, &["stack", "plan", &path, "--team=blog"]).await?;
    let privileges: Vec<_> = plan.lines().filter(|line| line.starts_with("  privilege ")).collect();
    ensure!(["root", "/etc"].iter().all(|name| privileges.iter().any(|line| line.contains(name))), "{plan}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_compose_file_takes_no_credentials_of_its_deployer_without_a_flag() {
    hostile_file().await.unwrap();
}

async fn change_of_team() -> Result<()> {
    let teams = Teams::start().await?;
    let cluster = &teams.cluster;
    let alice = &teams.alice;
    // No scheduler can take over a stack, so this needs the framework of an attached run.
    let running = wait_for("her task", async || {
        let text = administer(cluster, &["get", "tasks", "--state=running", "-o", "json"]).await.ok()?;
        serde_json::from_str::<Vec<Value>>(&text).ok().filter(|tasks| !tasks.is_empty())
    });
    let tasks = tokio::select! {
        ended = teams.allowed(alice, &["run", "sleep", "600"]) => anyhow::bail!("the run has ended: {ended:?}"),
        tasks = running => tasks?,
    };
    let id = tasks[0]["framework_id"].as_str().context("the framework")?;
    let subscribe = async || {
        let info = FrameworkInfo {
            id: Some(FrameworkId { value: id.to_owned() }),
            roles: vec!["blog".to_owned()],
            user: shop_user(),
            checkpoint: Some(true),
            failover_timeout: Some(600.0),
            ..framework("f")
        };
        let access = access_with(cluster, Some(alice))?;
        anyhow::Ok(Scheduler::connect(Options { access, ..Options::new(cluster.addresses(), info) }).await?)
    };
    administer(cluster, &["team", "join", "blog", "alice"]).await?;
    let mut scheduler = subscribe().await?;
    let (_, stream) = scheduler.subscription().context("the stream")?;
    administer(cluster, &["team", "leave", "shop", "alice"]).await?;
    let ended = async { while !matches!(scheduler.next().await, Ok(Event::Disconnected { .. }) | Err(_)) {} };
    timeout(DEADLINE, ended).await.context("the stream goes on")?;
    drop(scheduler);
    let refusal = format!("{:#}", subscribe().await.err().context("she has taken the task along")?);
    ensure!(refusal.contains("'shop'"), "{refusal}");
    let info = json!({"name": "f", "user": shop_user(), "role": "blog"});
    let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["--silent", "--insecure", "--noproxy", "*", "--max-time", "20", "--data", &call.to_string()]);
    curl.args(["--header", "Content-Type: application/json", "--oauth2-bearer", alice.trim()]);
    curl.arg("--header").arg(format!("Mesarch-Stream-Id: {stream}"));
    let output =
        curl.arg(format!("https://{}/api/v1/scheduler", cluster.masters[0].address)).output().await?;
    let events = String::from_utf8_lossy(&output.stdout);
    ensure!(events.contains("'shop'"), "her old stream id finds the framework: {events}");
    teams.refused(alice, &["teardown", id, "--yes"], "teardown_frameworks").await
}

async fn user_of_exec() -> Result<()> {
    let teams = Teams::start().await?;
    teams.start_till().await?;
    let exec = ["exec", "till", "sh", "-c", "id -u; grep NoNewPrivs /proc/self/status"];
    let inside = wait_for("the task", async || teams.allowed(&teams.alice, &exec).await.ok()).await?;
    ensure!(inside.contains(&format!("{}\nNoNewPrivs:\t1", shop_user())), "{inside}");
    Ok(())
}

async fn forgotten_sandbox() -> Result<()> {
    let teams = Teams::start().await?;
    let id = shop_user().parse()?;
    for (executor, user) in [("command", id), ("group", 0)] {
        let sandbox = format!("slaves/earlier/frameworks/f/executors/{executor}/runs/c");
        let sandbox = teams.cluster.dir().join("agent-1").join(sandbox);
        std::fs::create_dir_all(&sandbox)?;
        std::fs::write(sandbox.join("stdout"), "hello")?;
        std::os::unix::fs::chown(&sandbox, Some(user), None)?;
        std::os::unix::fs::chown(sandbox.join("stdout"), Some(id), None)?;
        let path = format!("/files/download?path={}/stdout", sandbox.display());
        for (token, expected) in [(&teams.alice, 200), (&teams.bob, 403)] {
            let (status, text) = teams.get(token, MachineRole::Agent, &path).await?;
            ensure!(status == expected, "{executor}: {status} {text}");
        }
    }
    Ok(())
}

async fn task_group() -> Result<()> {
    let teams = Teams::start().await?;
    let cluster = &teams.cluster;
    let access = access_with(&teams.cluster, Some(&teams.alice))?;
    let info = FrameworkInfo { roles: vec!["shop".to_owned()], user: shop_user(), ..framework("f") };
    let options = Options { access: access.clone(), ..Options::new(cluster.addresses(), info) };
    let mut scheduler = Scheduler::connect(options).await?;
    let mut executor = Some(ExecutorInfo {
        r#type: Some(executor_info::Type::Default as i32),
        executor_id: ExecutorId { value: "pod".to_owned() },
        framework_id: scheduler.subscription().map(|(id, _)| id),
        ..ExecutorInfo::default()
    });
    let running = loop {
        match timeout(DEADLINE, scheduler.next()).await?? {
            Event::Offers(offers) => {
                let Some(mut executor) = executor.take() else { continue };
                let offer = &offers[0];
                let resources = carve(&offer.resources, 0.1, 64.0).context("a small offer")?;
                executor.resources = [resources.clone(), vec![scalar("disk", 8.0)]].concat();
                let task = TaskBuilder::command("t", "sleep 600").resources(resources).on(&offer.agent_id);
                scheduler.calls().launch_group([offer.id.clone()], executor, [task]).await?;
            }
            Event::Update(status) if status.state() != TaskState::TaskStarting => break status,
            _ => {}
        }
    };
    ensure!(running.state() == TaskState::TaskRunning, "{running:?}");
    let parent =
        running.container_status.and_then(|status| status.container_id?.parent).context("no parent")?;
    let command = json!({"value": "env >tasks/t/variables"});
    let session =
        json!({"container_id": {"value": "s", "parent": {"value": parent.value}}, "command": command});
    let call = json!({"type": "LAUNCH_NESTED_CONTAINER_SESSION", "launch_nested_container_session": session});
    let reply = access.call(MachineRole::Agent, &cluster.agents[0].address.to_string(), &call).await?;
    ensure!(reply.status == 200, "{reply:?}");
    let sandbox = "slaves/*/frameworks/*/executors/pod/runs/latest";
    let sandbox = cluster.dir().join("agent-1").join(sandbox).display().to_string();
    let variables = teams
        .allowed(&teams.alice, &["run", "sh", "-c", &format!("cat {sandbox}/tasks/t/variables")])
        .await?;
    ensure!(variables.contains("MESOS_EXECUTOR_ID") && !variables.contains("_TOKEN"), "{variables}");
    teams.refused(&teams.bob, &["run", "sh", "-c", &format!("ls {sandbox}/")], "Permission denied").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn a_task_group_hides_its_sandbox_from_other_teams_and_the_token_of_its_executor_from_all() {
    task_group().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_user_who_leaves_a_team_takes_none_of_its_tasks_along() {
    change_of_team().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn a_team_reads_its_sandboxes_after_the_agent_has_forgotten_their_runs() {
    forgotten_sandbox().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_does_her_daily_work_and_another_team_sees_nothing_of_it() {
    daily_work().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_follows_a_job_that_waits_for_a_victim() -> Result<()> {
    let teams = Teams::start().await?;
    administer(&teams.cluster, &["team", "add", "blog", "--agent-network", "--preemptible"]).await?;
    let shows = async |arguments: &[&str], text: &str| {
        wait_for(text, async || {
            teams.allowed(&teams.bob, arguments).await.ok().filter(|out| out.contains(text))
        })
        .await
    };
    let state: Value = serde_json::from_str(&teams.get(&teams.bob, MachineRole::Agent, "/state").await?.1)?;
    let all_cpus = format!("--cpus={}", state["resources"]["cpus"].as_f64().context("the agent's CPUs")?);

    let release = teams.cluster.dir().join("release");
    let script =
        format!("trap '' TERM; echo trapped; until test -e {}; do sleep 0.1; done", release.display());
    let borrow = ["run", "--detach", "--preemptible", "--name=victim", &all_cpus, "sh", "-c", &script];
    teams.allowed(&teams.bob, &borrow).await?;
    shows(&["logs", "victim"], "trapped").await?;

    let run = ["run", "--retries=0", "--name=urgent", "sh", "-c", "echo answer $((6 * 7))"];
    let read_while_blocked = async {
        let jobs = shows(&["job", "list"], "run-urgent-").await?;
        let job = jobs.split_whitespace().find(|word| word.starts_with("run-urgent-")).context("the job")?;
        shows(&["stack", "status", job, "-o", "json"], "wait for preempted tasks").await?;
        teams.allowed(&teams.bob, &["job", "logs", "urgent"]).await?;
        std::fs::write(&release, "").context("cannot end the victim")
    };
    let (output, ()) = tokio::try_join!(teams.allowed(&teams.bob, &run), read_while_blocked)?;
    ensure!(output.contains("answer 42"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_read_only_user_changes_nothing_and_acls_that_defeat_teams_are_reported() {
    read_only().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tokens_are_listed_and_harmful_changes_of_teams_and_keys_are_refused() {
    administration().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn a_command_in_a_task_runs_as_the_user_of_the_team() {
    user_of_exec().await.unwrap();
}
