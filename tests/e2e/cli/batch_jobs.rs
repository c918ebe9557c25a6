//! The commands of the batch queue, against real clusters.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{sleep, timeout};

use super::daily_work::cluster;
use crate::support::command::{Running, WITHIN, finish};

/// Longer than a command searches for a leader.
const OUTAGE: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failed_indexes_are_named_read_and_repeated() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let fixed = cluster.dir().join("fixed");
    let script = format!(
        "echo frame $MESARCH_TASK_INDEX; case $MESARCH_TASK_INDEX in 2|7|8) test -e {} || exit 3; esac",
        fixed.display()
    );
    let ended = shell.exits(3, "run --name sweep --tasks 10 --max-concurrent 4", &script).await?;
    let mut lines: Vec<&str> = ended.out.lines().collect();
    lines.sort_unstable();
    let expected: Vec<String> = (0..10).map(|index| format!("[task.{index}] frame {index}")).collect();
    ensure!(lines == expected && ended.err.contains("failed indexes: 2, 7-8"), "{ended:?}");

    shell.exits(3, "job wait sweep", "").await?;
    shell.shows("job list --all", &["run-sweep-", "7 succeeded, 3 failed"]).await?;
    shell.shows("job status sweep", &["failed with exit status 3: 2, 7-8"]).await?;
    ensure!(shell.json("job status sweep").await?["tasks"][7]["exit_status"] == 3);
    ensure!(shell.out("logs sweep.7").await? == "frame 7\n");
    let failed = shell.out("job logs sweep --failed").await?;
    ensure!(failed == "[task.2] frame 2\n[task.7] frame 7\n[task.8] frame 8\n", "{failed}");

    std::fs::write(&fixed, "")?;
    let repeated = shell.out("job run sweep --failed").await?;
    ensure!(repeated.lines().count() == 3, "{repeated}");
    shell.shows("job status sweep", &["run 2 succeeded", "succeeded: 0-9"]).await?;

    let other = shell.exits(0, "job run sweep -- echo other", "").await?;
    ensure!(other.err.contains("the command succeeded") && !other.err.contains("run 1"), "{other:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_large_array_is_submitted_at_once_and_awaited_through_a_failover() -> Result<()> {
    let (mut cluster, shell) = cluster(3, 1, &["--resources=cpus:1"]).await?;
    let submitted = shell.exits(0, "run --detach --tasks 10000 --cpus 1 sleep 600", "").await?;
    let job = submitted.out.trim();
    ensure!(submitted.err.contains(&format!("mesarch job wait {job}")), "{submitted:?}");
    shell.shows("job list", &[job, "1 running, 9999 queued"]).await?;

    let mut command = shell.command(&format!("job wait {job}"), "")?;
    command.stderr(Stdio::piped());
    let mut waiting = Running::start(command)?;
    let mut messages = BufReader::new(waiting.errors().context("standard error is piped")?).lines();
    let mut next_message = async || -> Result<String> {
        timeout(WITHIN, messages.next_line()).await??.context("the command has ended")
    };
    while !next_message().await?.contains("0/10000") {}

    cluster.kill_leader().await?;
    cluster.wait_for_leader().await?;

    let stopped = shell.out(&format!("job cancel {job}")).await?;
    ensure!(stopped.contains(&format!("{job}: stopped run 1")) && !stopped.contains("revision"), "{stopped}");
    while !next_message().await?.contains("10000 stopped") {}
    ensure!(waiting.wait().await? == 125);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_has_retries_and_a_time_limit_and_outlives_its_client() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    let following =
        Running::start(shell.command("run --name slow --retries 1 --time-limit 1s sleep 600", "")?)?;
    shell.shows("job list --all", &["run-slow-"]).await?;
    following.signal(Signal::INT)?;

    shell.shows("job status slow", &["run 1 failed"]).await?;
    ensure!(shell.json("job status slow").await?["tasks"][0]["attempts"] == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn job_logs_fails_if_the_output_is_gone() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &[]).await?;
    shell.exits(0, "run --name tidy --retries 0", "rm stdout").await?;
    let logs = shell.exits(1, "job logs tidy --stdout", "").await?;
    ensure!(logs.err.contains("the output is incomplete"), "{logs:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_that_fits_no_agent_says_so_when_it_is_submitted() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    let submitted = shell.exits(0, "run --detach --quiet --cpus 2 true", "").await?;
    ensure!(submitted.err.contains("no matching agent is large enough"), "{submitted:?}");
    let submitted = shell.exits(0, "run --detach --quiet --constraint rack=9 true", "").await?;
    ensure!(submitted.err.contains("no agent matches its constraints"), "{submitted:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_starts_in_its_folder_and_writes_its_own_files() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let folder = cluster.dir().join("project");
    std::fs::create_dir(&folder)?;
    let script = "echo $PASSED $MESARCH_CPUS $MESARCH_MEM_MB; echo \"$PWD\" >&2; exit 3";

    let line = "run -d --workdir . --output %j_%a.log -e PASSED --tasks 2 --cpus 0.5 --mem 1G";
    let mut command = shell.command(line, script)?;
    command.current_dir(&folder).env("PASSED", "of-the-caller");
    let submitted = finish(command).await?;
    ensure!(submitted.status == 0, "the failure of a job is not that of its submission: {submitted:?}");

    let job = submitted.out.trim();
    shell.exits(3, &format!("job wait {job}"), "").await?;
    let output = std::fs::read_to_string(folder.join(format!("{job}_1.log")))?;
    ensure!(output == format!("of-the-caller 0.5 1024\n{}\n", folder.display()), "{output}");
    ensure!(!shell.out(&format!("stack config {job}")).await?.contains("of-the-caller"));

    let lost = shell.exits(125, "run --workdir /no/such/folder true", "").await?;
    ensure!(lost.err.contains("cannot enter /no/such/folder"), "{lost:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stopped_task_has_time_for_a_checkpoint() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let checkpoint = cluster.dir().join("checkpoint");
    let script = format!("trap 'sleep 5; touch {}' TERM; echo ready; sleep 600 & wait", checkpoint.display());
    shell.exits(0, "run -d --name train", &script).await?;
    shell.shows("logs train", &["ready"]).await?;

    shell.out("job stop train").await?;
    ensure!(checkpoint.exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_submission_without_an_answer_is_repeated_and_stored_once() -> Result<()> {
    let (cluster, shell) = cluster(3, 0, &[]).await?;
    let leader = cluster.wait_for_leader().await?;
    let followers = || [1, 2].map(|offset| &cluster.masters[(leader + offset) % 3]);

    for follower in followers() {
        follower.pause()?;
    }
    let mut command = shell.command("run --detach --name once true", "")?;
    command.env("MESARCH_MASTER", cluster.masters[leader].address.to_string());
    let outage = async {
        sleep(OUTAGE).await;
        followers().iter().try_for_each(|follower| follower.resume())
    };
    let (submitted, ()) = tokio::try_join!(finish(command), outage)?;

    // On a slow machine, the leader steps down before it gets the request.
    cluster.wait_for_leader().await?;
    let stored = shell.out("job list").await?.matches("run-once-").count();
    ensure!(stored == usize::from(submitted.status == 0), "{stored} jobs after {submitted:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_job_waits_until_a_rerun_of_an_earlier_one_succeeds() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &[]).await?;
    shell.exits(0, "run -d --name first --mem 64M", "test $MESARCH_MEM_MB = 256").await?;
    shell.out("run -d --name second --after first true").await?;
    shell.exits(1, "job wait first", "").await?;
    shell.shows("job status second", &["queued", "waits for run-first-", "needs a rerun"]).await?;

    shell.out("job run first --failed --mem 256M").await?;
    shell.out("job wait second").await?;
    shell.shows("job status first", &["time: ", "CPU time: ", "peak memory: "]).await?;

    shell.out("run --after first,second true").await?;
    shell.exits(125, "run -d --after third true", "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stack_of_jobs_waits_in_a_full_cluster_and_continues_after_a_rerun() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    shell.out("run -d --launch-timeout 1m --name filler --cpus 1 sleep 600").await?;

    let fixed = cluster.dir().join("fixed");
    let mut first = json!({ "command": format!("test -e {}", fixed.display()), "restart": "no" });
    first["deploy"] = json!({ "mode": "replicated-job" });
    first["x-mesarch"] = json!({ "deadline": "1s" });
    let after_first = json!({ "first": { "condition": "service_completed_successfully" } });
    let second =
        json!({ "command": "true", "deploy": { "mode": "replicated-job" }, "depends_on": after_first });
    let file = cluster.dir().join("steps.yml");
    std::fs::write(
        &file,
        json!({ "name": "steps", "services": { "first": first, "second": second } }).to_string(),
    )?;
    shell.out(&format!("stack deploy --detach {}", file.display())).await?;

    sleep(Duration::from_secs(3)).await;
    shell.shows("job status steps/first", &["run 1 queued"]).await?;
    shell.out("job stop filler").await?;
    shell.exits(1, "job wait steps/first", "").await?;

    std::fs::write(&fixed, "")?;
    shell.out("job run steps/first").await?;
    shell.out("job wait steps/second").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_agent_without_the_script_does_not_use_up_the_attempts() -> Result<()> {
    let (cluster, shell) = cluster(1, 3, &["--resources=cpus:2"]).await?;
    let broken = cluster.work_dir(0);
    let script = format!("case $MESOS_SANDBOX in {}/*) exit 127; esac; sleep 1", broken.display());
    shell.exits(0, "run --quiet --name sweep --tasks 24 --cpus 1 --retries 2", &script).await?;

    let report = shell.json("job status sweep").await?;
    let tasks = report["tasks"].as_array().context("tasks")?;
    let repeated = tasks.iter().filter(|task| task["attempts"] != 1).count();
    ensure!((1..24).contains(&repeated), "{repeated} tasks were repeated");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_command_stops_several_jobs_or_all_of_its_user() -> Result<()> {
    let (_cluster, shell) = cluster(1, 0, &[]).await?;
    for flags in ["--name a", "--name b", "--name c", "--name foreign --user somebody-else"] {
        shell.out(&format!("run -d {flags} true")).await?;
    }

    shell.out(&format!("stack pause {}", shell.out("run -d --name paused true").await?.trim())).await?;
    shell.shows("job status paused", &["index 0 waits: the stack is paused"]).await?;

    shell.exits(1, "job stop a typo", "").await?;
    ensure!(shell.out("job stop a b").await?.matches("stopped run 1").count() == 2);
    shell.out("job stop --mine").await?;
    let jobs = shell.out("job list").await?;
    ensure!(jobs.lines().count() == 2 && jobs.contains("run-foreign-"), "{jobs}");
    Ok(())
}
