//! A secret reaches its task, and nothing else.

use anyhow::{Context, Result, ensure};
use memchr::memmem;
use mesarch_client::MachineRole;
use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{Secret, TaskInfo, TaskState, secret};
use mesarch_testkit::{Cluster, DEADLINE};
use serde_json::json;
use tokio::time::timeout;

use super::{administer, administer_with, run_as, secure};
use crate::support::command::files_below;

/// The values, each with the Base64 that JSON would show. Their lengths are multiples of three.
const STORED: [&str; 2] = ["stored-swordfish-1", "c3RvcmVkLXN3b3JkZmlzaC0x"];
const INLINE: [&str; 2] = ["inline-swordfish-2", "aW5saW5lLXN3b3JkZmlzaC0y"];

/// Returns a task that succeeds if it has both values. Its command does not contain them.
fn task(builder: impl FnOnce(TaskBuilder) -> TaskInfo) -> Option<TaskInfo> {
    let command = r#"f=fish; test "$STORED $INLINE" = "stored-sword$f-1 inline-sword$f-2""#;
    let mut task =
        builder(TaskBuilder::command("reader", command).secret("STORED", "db").secret("INLINE", "db"));
    let value = Some(secret::Value { data: INLINE[0].into() });
    task.command.as_mut()?.environment.as_mut()?.variables.last_mut()?.secret =
        Some(Secret { r#type: Some(secret::Type::Value as i32), value, reference: None });
    Some(task)
}

async fn run_task(cluster: &Cluster) -> Result<()> {
    let options =
        Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), framework("f")) };
    let mut scheduler = Scheduler::connect(options).await?;
    let mut is_launched = false;
    loop {
        match scheduler.next().await? {
            Event::Offers(mut offers) if !is_launched => {
                let offer = offers.remove(0);
                let resources = carve(&offer.resources, 0.1, 64.0).context("the agent is large enough")?;
                let task = task(|task| task.resources(resources).on(&offer.agent_id));
                scheduler.calls().launch([offer.id], task).await?;
                is_launched = true;
            }
            Event::Update(status) if is_terminal(status.state()) => {
                ensure!(status.state() == TaskState::TaskFinished, "{status:?}");
                return Ok(scheduler.calls().teardown().await?);
            }
            _ => {}
        }
    }
}

/// Only the leader can seal a secret, so an agent refuses those in its own calls.
async fn check_calls_of_agent(cluster: &Cluster) -> Result<()> {
    let secret = json!({"type": "VALUE", "value": {"data": INLINE[1]}});
    let variable = json!({"name": "A", "type": "SECRET", "secret": secret});
    let file = json!({"mode": "RO", "container_path": "a", "source": {"type": "SECRET", "secret": secret}});
    for name in ["launch_nested_container", "launch_nested_container_session"] {
        for (field, value, reason) in [
            ("command", json!({"value": "true", "environment": {"variables": [variable]}}), "of type SECRET"),
            ("container", json!({"type": "MESOS", "volumes": [file]}), "only tty_info"),
        ] {
            let id = json!({"value": "a", "parent": {"value": "b"}});
            let mut call = json!({"type": name.to_uppercase()});
            call[name] = json!({"container_id": id, "command": {"value": "true"}});
            call[name][field] = value;
            let reply = cluster
                .access()
                .call(MachineRole::Agent, &cluster.agents[0].address.to_string(), &call)
                .await?;
            ensure!(
                reply.status == 400 && memmem::find(&reply.body, reason.as_bytes()).is_some(),
                "{reply:?}"
            );
        }
    }
    Ok(())
}

async fn secrets() -> Result<()> {
    let mut settings = secure();
    for flags in [&mut settings.master_flags, &mut settings.agent_flags] {
        flags.push("--log=info,mesarch=trace".to_owned());
    }
    let cluster = Cluster::start(1, 1, settings).await?;
    administer_with(&cluster, &["secret", "set", "db"], STORED[0]).await?;
    timeout(DEADLINE, run_task(&cluster)).await??;
    check_calls_of_agent(&cluster).await?;
    administer(&cluster, &["snapshot", "save", &cluster.dir().join("backup").display().to_string()]).await?;

    let mut places = vec![("audit".to_owned(), administer(&cluster, &["audit"]).await?.into_bytes())];
    for (role, node) in [(MachineRole::Master, &cluster.masters[0]), (MachineRole::Agent, &cluster.agents[0])]
    {
        let access = cluster.access();
        let address = node.address.to_string();
        let call = access.call(role, &address, &json!({"type": "GET_STATE"})).await?;
        for reply in [access.get(role, &address, "/state").await?, call] {
            ensure!(memmem::find(&reply.body, b"reader").is_some(), "{reply:?}");
            places.push((node.name.clone(), reply.body.to_vec()));
        }
    }
    let files = files_below(cluster.dir()).into_iter().filter(|path| path.is_file());
    places.extend(files.filter_map(|path| Some((path.display().to_string(), std::fs::read(path).ok()?))));
    for (place, bytes) in places {
        let found =
            STORED.iter().chain(&INLINE).find(|value| memmem::find(&bytes, value.as_bytes()).is_some());
        ensure!(found.is_none(), "{place} contains {found:?}");
    }

    let token = administer(&cluster, &["user", "add", "ann"]).await?;
    let acls = json!({"use_secrets": [{"principals": {"type": "ANY"}, "secrets": {"type": "NONE"}}]});
    administer_with(&cluster, &["acl", "set", "--yes"], &acls.to_string()).await?;
    for (token, secret, reason) in
        [(Some(&*token), "A=db", "use_secrets"), (None, "A=other", "no secret 'other'")]
    {
        let ended = run_as(&cluster, token, &["run", "--secret", secret, "true"]).await?;
        ensure!(ended.status == 125 && ended.err.contains(reason), "{ended:?}");
    }
    Ok(())
}

/// The values of one ACCEPT exceed all memory that the leader keeps for the messages of one agent.
async fn many_secrets() -> Result<()> {
    const TASKS: usize = 600;
    let mut settings = secure();
    settings.agent_flags.push("--resources=cpus:100;mem:100000".to_owned());
    let cluster = Cluster::start(1, 1, settings).await?;
    administer_with(&cluster, &["secret", "set", "large"], &"x".repeat(64 << 10)).await?;
    let options =
        Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), framework("f")) };
    let mut scheduler = Scheduler::connect(options).await?;
    let mut is_launched = false;
    let mut refused = 0;
    while refused < TASKS {
        match scheduler.next().await? {
            Event::Offers(mut offers) if !is_launched => {
                let offer = offers.remove(0);
                let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is large enough")?;
                let task = |number: usize| {
                    let task = TaskBuilder::command(&number.to_string(), "true")
                        .secret("A", "large")
                        .secret("B", "large");
                    let mut task = task.resources(resources.clone()).on(&offer.agent_id);
                    // The agent refuses such a file, so no process starts.
                    let uri = mesarch_client::v1::command_info::Uri {
                        value: "unknown://file".to_owned(),
                        ..Default::default()
                    };
                    if let Some(command) = &mut task.command {
                        command.uris.push(uri.clone());
                    }
                    task
                };
                scheduler.calls().launch([offer.id.clone()], (0..TASKS).map(task)).await?;
                is_launched = true;
            }
            Event::Update(status) => {
                ensure!(status.message().contains("unknown://file"), "{status:?}");
                refused += 1;
            }
            _ => {}
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_secrets_of_many_tasks_do_not_close_the_link_of_their_agent() {
    timeout(DEADLINE * 2, many_secrets()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_reach_their_task_but_no_response_log_or_file() {
    secrets().await.unwrap();
}
