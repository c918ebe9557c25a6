//! The web UI of a secure cluster gives a user exactly what the API gives.

use anyhow::{Context, Result, ensure};
use mesarch_client::MachineRole;
use mesarch_security::{Connector, Identity, SandboxUser, SecurityMode};
use mesarch_testkit::{Cluster, RawHttp, wait_for};
use serde_json::json;

use super::in_chromium;
use super::workload::{Job, Workload, wait_for_tasks};
use crate::e2e::security::{administer, administer_with, secure};

/// The status and the body of a response.
type Reply = (u16, String);

/// Sends a GET request, or a POST request if there is a form.
async fn request(
    connector: &Connector,
    address: &str,
    headers: &[&str],
    path: &str,
    form: Option<&str>,
) -> Result<Reply> {
    let mut http = RawHttp::connect_with(connector, address).await?;
    let head = http
        .request(form.map_or("GET", |_| "POST"), path, headers, form.unwrap_or_default().as_bytes())
        .await?;
    Ok((head.status, String::from_utf8(http.read_body(&head).await?)?))
}

fn expect((status, body): Reply, expected_status: u16, part: &str) -> Result<()> {
    ensure!(
        status == expected_status && body.contains(part),
        "expected {expected_status} with {part:?}, got {status}: {body}"
    );
    Ok(())
}

async fn check() -> Result<()> {
    let mut settings = secure();
    settings.agent_flags.push("--no-switch-user".into());
    let cluster = Cluster::start(3, 1, settings).await?;
    let token = administer(&cluster, &["user", "add", "ann"]).await?;
    let rule = |objects: &str, entity| json!([{"principals": {"values": ["ann"]}, objects: entity}]);
    let acls = json!({
        "permissive": false,
        "view_frameworks": rule("users", json!({"type": "ANY"})),
        "view_tasks": rule("users", json!({"values": ["ann", "bob"]})),
        "access_sandboxes": rule("users", json!({"values": ["ann"]})),
        "view_containers": rule("users", json!({"values": ["bob"]})),
        "update_weights": rule("roles", json!({"values": ["web"]})),
    });
    administer_with(&cluster, &["acl", "set", "--yes"], &acls.to_string()).await?;
    let job = |user| Job {
        user: Some(user),
        ..Job::new(&format!("of-{user}"), &format!("echo output of {user}; sleep 3600"))
    };
    let _workload = Workload::start(&cluster, "shop", "web", ["ann", "bob", "eve"].map(job).into()).await?;
    wait_for_tasks(&cluster, 3, 0).await?;

    let follower = cluster.masters[(cluster.wait_for_leader().await? + 1) % 3].address.to_string();
    let connector = cluster.access().connector(MachineRole::Master);
    let credential = format!("Authorization: Bearer {token}");
    let as_ann = async |path: &str, form| request(&connector, &follower, &[&credential], path, form).await;
    wait_for("the output on a follower", async || {
        let tasks = as_ann("/ui/tasks", None).await.ok()?;
        let task = as_ann("/ui/tasks/1-0000/of-ann", None).await.ok()?;
        let is_measured = as_ann("/ui/tasks/1-0000/of-bob/usage", None).await.ok()?.1.contains("memoryBytes");
        (tasks.1.contains("of-bob") && is_measured && task.1.contains("output of ann")).then_some(())
    })
    .await?;
    for path in ["/", "/ui/tasks", "/ui/leader/report"] {
        expect(request(&connector, &follower, &[], path, None).await?, 401, "Sign in")?;
    }
    ensure!(!as_ann("/ui/tasks", None).await?.1.contains("of-eve"), "a hidden task is listed");
    for (path, status, part) in [
        ("/ui/tasks/1-0000/of-ann/log?file=stdout&download=1", 200, "output of ann"),
        ("/ui/tasks/1-0000/of-ann/log?file=../../../of-bob/runs/latest/stdout", 400, "inside the sandbox"),
        ("/ui/tasks/1-0000/of-bob", 200, "access_sandboxes"),
        ("/ui/tasks/1-0000/of-bob/log?file=stdout", 403, "access_sandboxes"),
        ("/ui/tasks/1-0000/of-bob/log?file=stdout&download=1", 403, "access_sandboxes"),
        ("/ui/tasks/1-0000/of-eve/log?file=stdout", 404, "Task not found"),
        ("/ui/tasks/1-0000/of-ann/usage", 403, "view_containers"),
        ("/ui/tasks/1-0000/of-eve/usage", 404, "ACLs may hide it"),
        ("/ui/frameworks/1-0000", 200, "for users who may see the whole cluster"),
        ("/ui/leader/explanation/x", 403, "administrators"),
        ("/ui/leader/report", 403, "administrators"),
        ("/ui/audit", 403, "administrators"),
    ] {
        expect(as_ann(path, None).await?, status, part).context(path)?;
    }
    for (path, form, status, part) in [
        ("/ui/agents/1-S0/drain", "", 403, "drain_agents"),
        ("/ui/frameworks/1-0000/teardown", "confirm=shop", 403, "teardown_frameworks"),
        ("/ui/tasks/1-0000/of-ann/stop", "", 403, "teardown_frameworks"),
        ("/ui/masters/1/lead", "", 403, "administrators"),
        ("/ui/maintenance/x/cancel", "machines=x", 403, "update_maintenance_schedules"),
        ("/ui/roles/weight", "role=batch&weight=2", 403, "update_weights"),
        ("/ui/roles/weight", "role=web&weight=2", 303, ""),
    ] {
        expect(as_ann(path, Some(form)).await?, status, part).context(path)?;
    }
    let weight = async |address: &str, header| {
        request(&connector, address, &[&credential, header], "/ui/roles/weight", Some("role=web&weight=3"))
            .await
    };
    expect(weight(&follower, "Sec-Fetch-Site: cross-site").await?, 403, "other sites")?;
    expect(weight(&cluster.operator().leader().await?, "Mesarch-Forwarded-For: 10.9.9.9").await?, 200, "")?;
    let records = cluster.operator().get_json("/v1/audit?search=update_weights").await?;
    let origins =
        records["records"].as_array().into_iter().flatten().map(|it| json!([it["principal"], it["address"]]));
    // One refusal and two changes.
    ensure!(origins.eq(vec![json!(["ann", "127.0.0.1"]); 3]), "{records}");

    check_agent(&cluster).await?;
    check_sessions(&cluster, &follower).await?;
    let settings = json!({"follower": follower, "token": token});
    in_chromium("sign_in.mjs", &cluster, settings).await?.finish(&[]).await?;
    Ok(())
}

/// A session is valid on every master and only for pages, until the user signs out or loses the token.
async fn check_sessions(cluster: &Cluster, follower: &str) -> Result<()> {
    let connector = cluster.access().connector(MachineRole::Master);
    let leader = cluster.operator().leader().await?;
    let token = administer(cluster, &["user", "add", "oncall", "--read-only"]).await?;
    let form = format!("secret={token}&next=/ui/tasks");
    let sign_in = async || {
        let head = RawHttp::connect_with(&connector, &leader)
            .await?
            .request("POST", "/ui/sign-in", &[], form.as_bytes())
            .await?;
        let cookie = head.header("set-cookie").context("a cookie")?;
        ensure!(head.header("location") == Some("../ui/tasks") && !cookie.contains(&token), "{head:?}");
        ensure!(cookie.ends_with("; Max-Age=43200; Path=/; HttpOnly; SameSite=Lax; Secure"), "{cookie}");
        Ok(format!("Cookie: other=1; {}", cookie.split(';').next().unwrap_or_default()))
    };
    let get =
        async |address: &str, cookie: &str, path| request(&connector, address, &[cookie], path, None).await;
    expect(
        request(&connector, follower, &[], "/ui/sign-in", Some(&format!("secret={token}A"))).await?,
        401,
        "is wrong",
    )?;
    expect(request(&Connector::default(), follower, &[], "/ui/sign-in", Some(&form)).await?, 403, "TLS")?;

    let cookie = sign_in().await?;
    wait_for("the follower to know the user", async || {
        expect(get(follower, &cookie, "/").await.ok()?, 200, "Signed in as oncall").ok()
    })
    .await?;
    expect(get(&leader, &cookie, "/state").await?, 401, "")?;
    expect(
        request(&connector, follower, &[&cookie], "/ui/roles/weight", Some("role=web&weight=2")).await?,
        403,
        "update_weights",
    )?;
    expect(request(&connector, follower, &[&cookie], "/ui/sign-out", Some("")).await?, 303, "")?;
    for master in [follower, &leader] {
        expect(get(master, &cookie, "/").await?, 401, "Sign in")?;
    }
    let cookie = sign_in().await?;
    expect(get(&leader, &cookie, "/").await?, 200, "")?;
    administer(cluster, &["user", "reset", "oncall"]).await?;
    expect(get(&leader, &cookie, "/").await?, 401, "Sign in")
}

/// The agent enforces the user that a master names, and accepts such a request only from a master.
async fn check_agent(cluster: &Cluster) -> Result<()> {
    let identity = Identity::open(&cluster.data_dir(0).join("security"), MachineRole::Master)?;
    let master = Connector::of_machine(&identity, SecurityMode::Required).to(MachineRole::Agent);
    let stranger = cluster.access().connector(MachineRole::Agent);
    let state = cluster.operator().state().await?;
    let agent = cluster.agents[0].address.to_string();
    let framework = state["frameworks"][0]["id"].as_str().context("the framework has an id")?;
    let header = format!("Authorization: {}", SandboxUser("ann".into()).header().to_str()?);
    for (connector, task, status) in
        [(&master, "of-ann", 200), (&master, "of-bob", 403), (&stranger, "of-ann", 401)]
    {
        let path =
            format!("/files/read?offset=0&path=/frameworks/{framework}/executors/{task}/runs/latest/stdout");
        expect(request(connector, &agent, &[&header], &path, None).await?, status, "").context(task)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs Chromium and npm"]
async fn pages_files_and_actions_follow_the_acls_also_on_a_follower() {
    check().await.unwrap();
}
