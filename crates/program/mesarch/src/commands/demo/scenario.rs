//! The steps of the demo.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mesarch_client::MachineRole;
use mesarch_client::builders::{TaskBuilder, total};
use mesarch_client::config::Config;
use mesarch_client::v1::{Offer, TaskInfo, TaskState, offer};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::framework::Framework;
use crate::cluster::{Cluster, Plan, Ready};
use mesarch_cli::process::print;

/// Filter duration with which framework 1 declines the remaining resources.
const NEVER: Duration = Duration::from_secs(3600);
/// Filter duration of framework 2's first decline.
const LATER: Duration = Duration::from_millis(500);
/// Maximum time to wait for a task's file or for the state of the cluster.
const DEADLINE: Duration = Duration::from_secs(10);

/// Prints the next step.
fn step(what: &str) -> Result<()> {
    print(&format!("\n{what}\n"))
}

/// Prints a duration.
fn took(what: &str, took: Duration) -> Result<()> {
    print(&format!("   {:>9.1} ms  {what}\n", took.as_secs_f64() * 1e3))
}

/// Checks a statement and prints it. Returns an error if the statement is false.
fn check(statement: impl Display, holds: bool) -> Result<()> {
    ensure!(holds, "check failed: {statement}");
    print(&format!("   ✓ {statement}\n"))
}

/// Runs the scenario in a new cluster below `folder`.
pub(super) async fn play(folder: &Path) -> Result<()> {
    step(
        "1. Three masters start. The first creates a certificate authority, and the others join it with a token.",
    )?;
    let plan = Plan {
        masters: Some(3),
        agents: Some(0),
        dir: folder.join("cluster"),
        base_port: None,
        secure: true,
    };
    let mut cluster = Cluster::spawn(&plan).await?;
    let outcome = with_cluster(&mut cluster, folder).await;
    cluster.stop().await;
    outcome
}

async fn with_cluster(cluster: &mut Cluster, folder: &Path) -> Result<()> {
    let ready = cluster.ready().await?;
    print(&format!("   the masters are {}; {} leads\n", ready.masters.join(", "), ready.leader))?;
    check_security(&ready).await?;

    let one = start_framework_1(cluster, folder).await?;
    let (two, offer_2) = start_framework_2(cluster).await?;

    step(
        "8. Agent 2 joins with 2 CPUs and 2 GB. Framework 2 has suppressed its offers, so framework 1 gets the offer and keeps it.",
    )?;
    let since = Instant::now();
    cluster.add_agent(&["--resources=cpus:2;mem:2048".to_owned()])?;
    let (_, offer_1) = one.offer(since, |_| true).await?;
    check("the offer is <2 CPUs, 2 GB>", holds(&offer_1, 2.0, 2048.0))?;
    check(
        "each framework holds an offer that it has not answered",
        !one.is_rescinded() && !two.is_rescinded(),
    )?;

    let running = process_of("task-2", folder).await?;
    let next = kill_leader(cluster, folder, [(&one, &offer_1), (&two, &offer_2)]).await?;
    check_tasks(cluster, &one, folder, running).await?;
    use_old_offer(&one, offer_1).await?;

    step("13. The killed master is restarted and follows the new leader.")?;
    let since = Instant::now();
    for master in cluster.masters.iter_mut().filter(|master| master.pid().is_none()) {
        master.start()?;
    }
    let leader = cluster.ready().await?.leader;
    took("until it had recovered its log and knew the leader", since.elapsed())?;
    check(format_args!("it follows {leader}"), leader == next)?;

    step("14. Task-2 finishes, the frameworks tear down, and the cluster stops.")?;
    finish("task-2", folder)?;
    one.state("task-2", TaskState::TaskFinished).await?;
    check("task-2 reported STARTING, RUNNING, FINISHED", one.states("task-2") == COMPLETE)?;
    one.calls.teardown().await?;
    Ok(two.calls.teardown().await?)
}

/// The states of a successful task.
const COMPLETE: [TaskState; 3] = [TaskState::TaskStarting, TaskState::TaskRunning, TaskState::TaskFinished];

async fn check_security(ready: &Ready) -> Result<()> {
    let admin_config = Config::read(ready.config.as_ref().context("the cluster has no security")?)?;
    let anonymous = Config { token: None, ..admin_config }.access()?;
    let reply = anonymous.get(MachineRole::Master, &ready.leader, "/state").await?;
    check(
        "the leader uses TLS, and refuses a request without a credential",
        anonymous.uses_tls() && reply.status == 401,
    )
}

async fn start_framework_1(cluster: &mut Cluster, folder: &Path) -> Result<Framework> {
    step("2. Agent 1 joins, and reports 4 CPUs and 4 GB of memory to the leader.")?;
    cluster.add_agent(&["--resources=cpus:4;mem:4096".to_owned()])?;
    cluster.ready().await?;
    let state = cluster.operator().state().await?;
    let resources = &state["slaves"][0]["resources"];
    check(
        "the leader knows an agent with 4 CPUs and 4096 MB",
        resources["cpus"] == 4.0 && resources["mem"] == 4096.0,
    )?;

    step("3. Framework 1 subscribes. The allocation policy offers it all of agent 1.")?;
    let since = Instant::now();
    let one = Framework::subscribe("framework 1", cluster).await?;
    let (at, offer) = one.offer(since, |_| true).await?;
    took("from SUBSCRIBE to the offer", at - since)?;
    check("the offer is <4 CPUs, 4 GB>", holds(&offer, 4.0, 4096.0))?;

    step("4. Framework 1 accepts it with two tasks, <2 CPUs, 1 GB> and <1 CPU, 2 GB>.")?;
    let task_infos =
        vec![task("task-1", 2.0, 1024.0, &offer, folder), task("task-2", 1.0, 2048.0, &offer, folder)];
    let launch = offer::Operation {
        r#type: Some(offer::operation::Type::Launch as i32),
        launch: Some(offer::operation::Launch { task_infos }),
        ..offer::Operation::default()
    };
    let since = Instant::now();
    one.calls.accept([offer.id], [launch], Some(NEVER)).await?;
    took("until the ACCEPT was committed on a quorum", since.elapsed())?;
    for task in ["task-1", "task-2"] {
        one.state(task, TaskState::TaskRunning).await?;
    }
    took("until both tasks ran, including the start of their executors", since.elapsed())?;
    for task in ["task-1", "task-2"] {
        let pid = process_of(task, folder).await?;
        check(format_args!("{task} runs as process {pid}"), is_running(&pid))?;
    }
    Ok(one)
}

/// Starts framework 2. Returns it with an offer that it has not answered.
async fn start_framework_2(cluster: &Cluster) -> Result<(Framework, Offer)> {
    step(
        "5. Framework 2 subscribes. It is offered the remaining resources and declines them, because its data is not ready.",
    )?;
    let since = Instant::now();
    let two = Framework::subscribe("framework 2", cluster).await?;
    let (_, offer) = two.offer(since, |_| true).await?;
    check("the offer is <1 CPU, 1 GB>", holds(&offer, 1.0, 1024.0))?;
    let declined = Instant::now();
    two.calls.decline([offer.id], Some(LATER)).await?;

    step("6. Now its data is ready. Framework 2 accepts when the same resources are offered again.")?;
    let (at, offer) = two.offer(declined, |_| true).await?;
    took("from the decline to the next offer, with a filter of 500 ms", at - declined)?;
    check(
        "the filter was applied, and the offer is <1 CPU, 1 GB>",
        at - declined >= LATER && holds(&offer, 1.0, 1024.0),
    )?;
    let task = TaskBuilder::command("short", "sleep 0.3").resources(offer.resources).on(&offer.agent_id);
    let accepted = Instant::now();
    two.calls.launch([offer.id], [task]).await?;
    let running = two.state("short", TaskState::TaskRunning).await?;
    took("from ACCEPT to RUNNING of a real process", running - accepted)?;

    step("7. The task finishes, and its resources are offered again at once.")?;
    let finished = two.state("short", TaskState::TaskFinished).await?;
    let (at, offer) = two.offer(accepted, |_| true).await?;
    took("from the update with TASK_FINISHED to the offer", at.saturating_duration_since(finished))?;
    check("the offer is <1 CPU, 1 GB>; framework 2 keeps it for now", holds(&offer, 1.0, 1024.0))?;
    two.calls.suppress(&[]).await?;
    Ok((two, offer))
}

/// Kills the leader. Returns the address of the next one.
async fn kill_leader(
    cluster: &mut Cluster,
    folder: &Path,
    held: [(&Framework, &Offer); 2],
) -> Result<String> {
    step("9. The leader is killed with SIGKILL. Meanwhile task-1 finishes.")?;
    let ready = cluster.ready().await?;
    let leads = |address: &String| *address == ready.leader;
    let leader = ready.masters.iter().position(leads).context("the leader is not in this cluster")?;
    let killed = Instant::now();
    cluster.masters[leader].kill()?;
    finish("task-1", folder)?;
    let next = cluster.leader(&[]).await?;
    took("until the next leader answered", killed.elapsed())?;
    cluster.leader(&ready.agents).await?;
    took("until both agents were attached to it", killed.elapsed())?;
    print(&format!("   the new leader is {next}\n"))?;

    step("10. The frameworks connect to the new leader and resume their streams with their offers.")?;
    for ((framework, offer), number) in held.into_iter().zip(1..) {
        let (at, _) = framework.offer(killed, |again| again.id == offer.id).await?;
        took(&format!("until framework {number} held the same offer again"), at - killed)?;
        check("its stream was resumed", framework.is_resumed())?;
    }
    Ok(next)
}

/// Checks that the failover has lost no task and no update. `running` is the process of task-2.
async fn check_tasks(cluster: &Cluster, one: &Framework, folder: &Path, running: String) -> Result<()> {
    step("11. All tasks and updates are still there.")?;
    let now = process_of("task-2", folder).await?;
    check(format_args!("task-2 still runs as process {running}"), now == running && is_running(&running))?;
    one.state("task-1", TaskState::TaskFinished).await?;
    check("task-1 reported STARTING, RUNNING, FINISHED", one.states("task-1") == COMPLETE)?;

    let operator = cluster.operator();
    let stored = wait("the new leader to store an acknowledgement", async || {
        let state = operator.state().await.ok()?;
        let frameworks = state["frameworks"].as_array()?.iter();
        let mut completed =
            frameworks.filter_map(|framework| framework["completed_tasks"].as_array()).flatten();
        completed.any(|task: &Value| task["id"] == "task-1").then_some(())
    })
    .await;
    check("the new leader has stored the acknowledgement of the last update", stored.is_ok())
}

async fn use_old_offer(one: &Framework, offer: Offer) -> Result<()> {
    step("12. Framework 1 accepts its offer from before the failover at the new leader.")?;
    let task = TaskBuilder::command("after", "true").cpus(1.0).mem_mb(128.0).on(&offer.agent_id);
    let since = Instant::now();
    one.calls.launch([offer.id], [task]).await?;
    one.state("after", TaskState::TaskFinished).await?;
    took("until its task had run and finished", since.elapsed())?;
    check("it received STARTING, RUNNING, FINISHED", one.states("after") == COMPLETE)
}

fn holds(offer: &Offer, cpus: f64, mem_mb: f64) -> bool {
    total(&offer.resources, "cpus") == cpus && total(&offer.resources, "mem") == mem_mb
}

/// A task that writes its process id to the file `<id>.pid` and runs until the file `<id>.finish` exists. Its
/// agent can therefore end it while no master is available.
fn task(id: &str, cpus: f64, mem_mb: f64, offer: &Offer, folder: &Path) -> TaskInfo {
    let script = "cd \"$FOLDER\"; echo $$ > $ID.pid; until [ -e $ID.finish ]; do sleep 0.01; done";
    let task =
        TaskBuilder::command(id, script).variable("ID", id).variable("FOLDER", &folder.display().to_string());
    task.cpus(cpus).mem_mb(mem_mb).on(&offer.agent_id)
}

fn finish(task: &str, folder: &Path) -> Result<()> {
    Ok(std::fs::write(folder.join(format!("{task}.finish")), "")?)
}

/// Waits until a task has written its process id.
async fn process_of(task: &str, folder: &Path) -> Result<String> {
    let file = folder.join(format!("{task}.pid"));
    wait("the process id of a task", async || {
        let text = std::fs::read_to_string(&file).ok()?;
        text.strip_suffix('\n').map(ToOwned::to_owned)
    })
    .await
}

fn is_running(pid: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

async fn wait<T>(what: &str, probe: impl AsyncFn() -> Option<T>) -> Result<T> {
    let polling = async {
        loop {
            if let Some(found) = probe().await {
                return found;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, polling).await.with_context(|| format!("waited {DEADLINE:?} for {what}"))
}
