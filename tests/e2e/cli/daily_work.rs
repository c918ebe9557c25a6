//! The commands for daily work, against real clusters: run, logs, stop, drain, describe, status, doctor and
//! their helpers.

use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::e2e::security::administer_with;
use crate::support::command::{Ended, Running, WITHIN, finish, mesarch, run};
use crate::support::long_running_task::LongRunningTask;

/// The command line of one user of a cluster.
pub(super) struct Shell {
    masters: String,
    variables: Vec<(&'static str, String)>,
}

impl Shell {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let config = Some(cluster.admin_config()).filter(|config| config.exists());
        let variables = config.map(|config| ("MESARCH_CONFIG", config.display().to_string()));
        Self { masters: cluster.addresses().join(","), variables: variables.into_iter().collect() }
    }

    /// Prepares `mesarch` with the words of `line`, and then `sh -c SCRIPT` unless the script is empty.
    pub(super) fn command(&self, line: &str, script: &str) -> Result<Command> {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.extend(["sh", "-c", script].into_iter().filter(|_| !script.is_empty()));
        let mut command = mesarch(&self.masters, &words)?;
        command.envs(self.variables.clone());
        Ok(command)
    }

    pub(super) async fn exits(&self, status: i32, line: &str, script: &str) -> Result<Ended> {
        let ended = finish(self.command(line, script)?).await?;
        ensure!(ended.status == status, "{line} {script}: {ended:?}");
        Ok(ended)
    }

    /// The output of a command that must succeed.
    pub(super) async fn out(&self, line: &str) -> Result<String> {
        Ok(self.exits(0, line, "").await?.out)
    }

    pub(super) async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.out(&format!("{line} -o json")).await?)?)
    }

    /// Starts a detached run, and returns the ids of its tasks when all run, one in each line.
    async fn start_tasks(&self, flags: &str) -> Result<String> {
        let job = self.out(&format!("run --detach --launch-timeout 1m {flags}")).await?;
        let report = self.json(&format!("job status {}", job.trim())).await?;
        let tasks = report["tasks"].as_array().context("tasks")?;
        let ids: Vec<&str> = tasks.iter().filter_map(|task| task["instance"]["id"].as_str()).collect();
        Ok(ids.join("\n"))
    }

    /// Repeats a command until its output has all `texts`.
    pub(super) async fn shows(&self, line: &str, texts: &[&str]) -> Result<()> {
        wait_for(&format!("{texts:?} in the output of {line}"), async || {
            let out = finish(self.command(line, "").ok()?).await.ok()?.out;
            texts.iter().all(|text| out.contains(text)).then_some(())
        })
        .await
    }
}

pub(super) async fn cluster(masters: usize, agents: usize, agent_flags: &[&str]) -> Result<(Cluster, Shell)> {
    let agent_flags = agent_flags.iter().map(|flag| (*flag).to_owned()).collect();
    let cluster = Cluster::start(masters, agents, Settings { agent_flags, ..Settings::default() }).await?;
    let shell = Shell::of(&cluster);
    Ok((cluster, shell))
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

async fn run_and_describe() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--attributes=rack:b2"]).await?;
    let ended = shell.exits(3, "run --quiet --name broken", "echo out; echo err >&2; exit 3").await?;
    ensure!((&*ended.out, &*ended.err) == ("out\n", "err\n"), "{ended:?}");
    let ended = shell.exits(0, "logs broken", "").await?;
    ensure!(ended.out == "out\n" && ended.err.ends_with("\nerr\n"), "{ended:?}");
    let reason = "Command exited with status 3";
    let command = "sh -c 'echo out; echo err >&2; exit 3'";
    shell.shows("describe task broken", &["failed since", reason, command, "End of stderr\n  err\n"]).await?;
    ensure!(shell.exits(1, "logs borken", "").await?.err.contains(r#"did you mean "broken"?"#));
    shell.shows("get tasks --state failed", &["broken", reason]).await?;
    shell.shows("status", &["1 failed", reason]).await?;
    shell.shows("events broken", &["running", reason]).await?;
    ensure!(shell.out("get tasks -o name").await?.is_empty());

    ensure!(shell.exits(127, "run --quiet no-such-program", "").await?.err.contains("no-such-program"));
    shell.exits(126, "run /etc/passwd", "").await?;

    let script = "echo $PORT0; exit $((MESARCH_TASK_INDEX * 7))";
    let out = shell.exits(7, "run --tasks 3 --port any --constraint rack=b2", script).await?.out;
    let mut lines: Vec<&str> = out.lines().collect();
    lines.sort_unstable();
    ensure!(lines == ["[0] 31000", "[1] 31001", "[2] 31002"], "{out}");
    shell.out("run --tasks 2 --name pair printf unfinished").await?;
    let ids = shell.out("get tasks pair --all -o name").await?;
    let expected: Vec<_> = ids.lines().map(|id| format!("[{id}] unfinished")).collect();
    let out = shell.out("logs pair").await?;
    ensure!(expected.len() == 2 && expected.iter().all(|line| out.lines().any(|own| own == line)), "{out}");
    shell.exits(125, "run --constraint rack!=b2 --launch-timeout 1s true", "").await?;

    // A reader that has seen enough ends the task.
    let mut endless =
        shell.command("run", "while echo more; do sleep 0.05; done")?.stdout(Stdio::piped()).spawn()?;
    drop(endless.stdout.take());
    ensure!(timeout(WITHIN, endless.wait()).await??.code() == Some(128 + 13));

    let mut full = shell.command("run echo lost", "")?.stdout(std::fs::File::create("/dev/full")?).spawn()?;
    ensure!(timeout(WITHIN, full.wait()).await??.code() == Some(125));

    let cleaning = shell.exits(3, "run", "sleep 0.3; rm stdout; exit 3").await?;
    ensure!(cleaning.err.contains("the end of stdout may be missing"), "{cleaning:?}");

    // Nobody reads standard error, and the task fills the pipe.
    let mut blocked = shell.command("run --name blocked", "seq 200000 >&2; echo full; exec sleep 600")?;
    blocked.stderr(Stdio::piped());
    let mut blocked = Running::start(blocked)?;
    blocked.skip_to("full").await?;
    sleep(Duration::from_millis(500)).await;
    blocked.signal(Signal::TERM)?;
    shell.shows("get tasks blocked --all", &["killed"]).await?;
    ensure!(blocked.end(Signal::TERM).await? == 128 + 15);

    shell.out("quota set eng --limit cpus:0").await?;
    let waiting = Running::start(shell.command("run --role eng true", "")?)?;
    shell.shows("describe framework run/true", &["Why it gets no more offers", "limit"]).await?;
    shell.shows("describe role eng", &["At its limit  cpus", "run/true", "update_quota"]).await?;
    ensure!(shell.out("stop true").await?.ends_with(" removed\n"));
    ensure!(waiting.wait().await? == 128 + 15);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn run_prints_output_and_describe_explains_failures() {
    run_and_describe().await.unwrap();
}

async fn parts_of_the_output() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &["--output-bytes-max=1M"]).await?;
    let numbers =
        |range: std::ops::RangeInclusive<u32>| range.map(|it| format!("{it}\n")).collect::<String>();
    // 1.3 MB fill one file and a part of the next.
    ensure!(shell.exits(0, "run -q --name two seq 200000", "").await?.out == numbers(1..=200_000));
    ensure!(shell.out("logs two").await? == numbers(1..=200_000));
    ensure!(shell.out("logs two --tail 150000").await? == numbers(50_001..=200_000));
    ensure!(shell.out("logs two --tail 0").await?.is_empty());

    shell.out("run --detach --name many seq 600000").await?;
    shell.shows("get tasks many --all", &["finished"]).await?;
    let ended = shell.exits(0, "logs many", "").await?;
    let all = numbers(1..=600_000);
    let missing = format!("{} bytes of output are missing", all.len() - ended.out.len());
    ensure!(all.ends_with(&ended.out) && ended.err.contains(&missing), "{}", ended.err);
    for part in ["--tail 600000", "--since 1h"] {
        let ended = shell.exits(0, &format!("logs many {part}"), "").await?;
        ensure!(ended.err.contains(&missing), "{part}: {}", ended.err);
    }
    ensure!(!shell.exits(0, "logs many --tail 9", "").await?.err.contains("missing"));

    let go = cluster.dir().join("go");
    let script = format!("echo early; until [ -e {} ]; do sleep 0.05; done; echo late", go.display());
    shell.exits(0, "run --detach --launch-timeout 1m --name timed", &script).await?;
    let mut followed = Running::start(shell.command("logs -f timed", "")?)?;
    ensure!(followed.line().await? == "early");
    sleep(Duration::from_secs(1)).await;
    let between =
        Command::new("date").args(["-u", "+%FT%TZ", &format!("-d@{}", now().as_secs())]).output().await?;
    std::fs::write(go, "")?;
    ensure!(followed.line().await? == "late");
    ensure!(
        followed.line().await.is_err_and(|error| error.to_string().contains("ended")),
        "-f ends with the task"
    );
    let between = String::from_utf8(between.stdout)?.trim().to_owned();
    ensure!(shell.out(&format!("logs timed --since {between}")).await? == "late\n");
    let out = shell.out("logs timed --timestamps").await?;
    let lines: Vec<_> = out.lines().filter_map(|line| line.split_once(' ')).collect();
    ensure!(
        matches!(lines[..], [(early, "early"), (late, "late")] if early < &*between && &*between <= late),
        "{out}"
    );
    ensure!(shell.out("logs timed --since 1h").await? == "early\nlate\n");
    ensure!(shell.out("logs timed --since 2200-01-01T00:00:00Z").await?.is_empty());
    ensure!(shell.out("get frameworks -o name").await?.is_empty(), "the ended runs are hidden");
    shell.shows("get stacks --all", &["run-timed-", "ended"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn logs_finds_lines_and_times_across_rotations() {
    parts_of_the_output().await.unwrap();
}

async fn stopping() -> Result<()> {
    let (mut cluster, shell) = cluster(3, 1, &[]).await?;
    let ids = shell.start_tasks("--name web --tasks 2 sleep 600").await?;
    let ids: Vec<&str> = ids.lines().collect();
    let mut attached = Running::start(shell.command("run --name attached", "echo up; exec sleep 600")?)?;
    ensure!(attached.line().await? == "up");
    let mut events = Running::start(shell.command("events -f web", "")?)?;
    let mut printed = vec![events.line().await?];
    cluster.kill_leader().await?;
    cluster.wait_for_leader().await?;

    ensure!(shell.exits(125, "exec web true", "").await?.err.contains("matches 2 tasks"));
    shell.shows("get frameworks", &["run-web-", "run/attached"]).await?;
    shell.shows("get agents", &["active"]).await?;
    shell.exits(0, &format!("exec {} true", ids[1]), "").await?;
    ensure!(shell.out(&format!("stop {}", ids[0])).await? == format!("{} killed\n", ids[0]));
    ensure!(shell.out("get tasks web -o name").await?.trim() == ids[1]);
    while !printed.iter().any(|line| line.contains(&format!("({})  killed", ids[0]))) {
        let line = events.line().await?;
        ensure!(!printed.contains(&line), "printed twice: {line}");
        printed.push(line);
    }
    shell.out("stop web attached").await?;
    ensure!(attached.wait().await? == 128 + 15);
    ensure!(shell.out("get frameworks -o name").await?.is_empty());

    let _foreign = LongRunningTask::start(cluster.addresses(), "steady", 0.0, cluster.dir()).await?;
    let tasks = shell.json("get tasks").await?;
    let text = |key: &str| tasks[0][key].as_str().context("a task of another framework");
    let asked = shell.exits(2, &format!("stop {}", text("id")?), "").await?;
    ensure!(asked.err.contains(text("framework_name")?) && asked.err.contains("--yes"), "{asked:?}");
    let teardown = format!("teardown {}", text("framework_name")?);
    ensure!(shell.exits(2, &teardown, "").await?.err.contains("(you see 1); confirm with --yes"));
    shell.out(&format!("{teardown} --yes")).await?;
    ensure!(shell.out("get tasks -o name").await?.is_empty());

    for log in cluster.masters.iter().chain(&cluster.agents).map(|node| node.log()) {
        ensure!(
            !["=Some(", "=None", "=Ok("].iter().any(|text| log.contains(text)),
            "Rust's debug output in {log}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stop_ends_attached_and_detached_runs_after_a_failover() {
    stopping().await.unwrap();
}

async fn resources_and_input() -> Result<()> {
    let agent_flags = vec!["--resources=cpus:1;mem:2G;disk:1.5G;gpus:1".to_owned()];
    let cluster = Cluster::start(1, 1, Settings { secure: true, agent_flags, ..Settings::default() }).await?;
    let shell = Shell::of(&cluster);
    for mode in ["--name=attached", "--name=detached --detach --launch-timeout=1m"] {
        shell.out(&format!("run {mode} --mem 1.5G --disk 512M --gpus 1 true")).await?;
    }
    let tasks = shell.json("get tasks --all").await?;
    let expected = json!({ "cpus": 0.1, "mem": 1536.0, "disk": 512.0, "gpus": 1.0 });
    ensure!(tasks[0]["resources"] == expected && tasks[1]["resources"] == expected, "{tasks}");
    // The only agent has GPUs.
    shell.out("run true").await?;

    let input = cluster.dir().join("input");
    std::fs::write(&input, "b\na\n")?;
    let mut sort = shell.command("run -i --quiet --gpus 1 --env STATUS=3", "sort; exit $STATUS")?;
    sort.stdin(std::fs::File::open(&input)?);
    let ended = finish(sort).await?;
    ensure!((ended.status, &*ended.out, &*ended.err) == (3, "a\nb\n", ""), "{ended:?}");
    shell.exits(127, "run -i --gpus 1 no-such-program", "").await?;
    shell.exits(125, "run -it true", "").await?;

    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let controller = openpt(flags)?;
    unlockpt(&controller)?;
    let terminal = ioctl_tiocgptpeer(&controller, flags)?;
    let mut interactive = shell.command("run -it --gpus 1", "")?;
    let mut interactive = interactive.stdin(terminal.try_clone()?).stdout(terminal).spawn()?;
    rustix::io::write(&controller, b"test -t 0 && exit 7\n")?;
    ensure!(timeout(WITHIN, interactive.wait()).await??.code() == Some(7));
    ensure!(shell.out("get tasks -o name").await?.is_empty(), "the waiting tasks have ended");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn run_gets_sizes_with_units_gpus_input_and_a_terminal() {
    resources_and_input().await.unwrap();
}

async fn killed_client() -> Result<()> {
    let (_cluster, shell) = cluster(1, 1, &["--resources=cpus:1"]).await?;
    // Only one of the tasks fits, so the command keeps waiting.
    let mut client = shell
        .command("run -d --launch-timeout 1m --tasks 2 --cpus 1 --name lonely sleep 600", "")?
        .spawn()?;
    shell.shows("get tasks", &["running"]).await?;
    client.kill().await?;
    shell.shows("get stacks", &["run-lonely-", "1/2"]).await?;
    ensure!(shell.out("stop lonely").await?.ends_with(" killed\n"));

    let mut waiting =
        Running::start(shell.command("run --tasks 2 --cpus 1 --name queue", "echo up; exec sleep 600")?)?;
    waiting.skip_to("up").await?;
    // The prefix also matches the ended run.
    shell.exits(2, "stop run-", "").await?;
    shell.out("stop queue").await?;
    ensure!(waiting.wait().await? == 128 + 15, "the second task must not start");

    let waiting = Running::start(
        shell.command("run -d --launch-timeout 1m --tasks 2 --cpus 1 --name pair sleep 600", "")?,
    )?;
    shell.shows("get tasks pair", &["running"]).await?;
    shell.out("stop pair").await?;
    ensure!(waiting.wait().await? == 128 + 15);
    ensure!(
        shell.out("get tasks pair --all -o name").await?.lines().count() == 1,
        "the second task must not start"
    );

    let waiting =
        Running::start(shell.command("run -d --launch-timeout 1m --cpus 2 --name large true", "")?)?;
    shell.shows("get stacks", &["run-large-"]).await?;
    ensure!(shell.out("stop large").await?.ends_with(" stopped\n") && waiting.wait().await? == 128 + 15);
    shell.exits(125, "run --detach --cpus 2 --launch-timeout 300ms true", "").await?;

    let ids = shell.start_tasks("--tasks 3 sleep 600").await?;
    let stops: Vec<_> = ids
        .lines()
        .map(|id| Running::start(shell.command(&format!("stop {id}"), "")?))
        .collect::<Result<_>>()?;
    for stop in stops {
        ensure!(stop.wait().await? == 0, "commands that share a run must not make each other fail");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stop_copes_with_killed_waiting_and_concurrent_clients() {
    killed_client().await.unwrap();
}

async fn maintenance() -> Result<()> {
    let cluster = Cluster::start(1, 1, Settings { secure: true, ..Settings::default() }).await?;
    let admin = Shell::of(&cluster);
    let mut ann = Shell::of(&cluster);
    ann.variables.push(("MESARCH_TOKEN", admin.out("user add ann").await?.trim().to_owned()));
    let anybody = json!({ "type": "ANY" });
    let acls = json!({ "permissive": true, "drain_agents": [{ "principals": anybody, "agents": { "type": "NONE" } }] });
    administer_with(&cluster, &["acl", "set", "--yes"], &acls.to_string()).await?;
    ann.start_tasks("--name job --tasks 2 --user nobody sleep 600").await?;
    let agents = admin.json("get agents").await?;
    let id = agents[0]["short_id"].as_str().context("an id")?;
    let host = agents[0]["hostname"].as_str().context("a host")?;
    ann.exits(1, &format!("drain {id} --yes"), "").await?;
    admin.exits(2, &format!("drain {id}"), "").await?;
    admin.shows("get tasks", &["running"]).await?;

    // A detached run is a job, which may run until the deadline.
    admin.out(&format!("drain {host} --deadline 1s --yes")).await?;
    admin.shows(&format!("describe agent {id}"), &["drained since", "drain_agent  by admin"]).await?;
    ensure!(admin.out(&format!("drain {host} --wait --yes")).await?.ends_with("is drained\n"));
    admin.shows("get tasks --all", &["job", "killed"]).await?;
    admin.out(&format!("reactivate {id}")).await?;
    admin.out(&format!("deactivate {id}")).await?;
    admin.shows("get agents --state deactivated", &[id]).await?;

    admin
        .out(&format!("maintenance schedule {host} other --start 2100-01-01T00:00:00Z --duration 2h"))
        .await?;
    admin.out("maintenance down other --yes").await?;
    let list = admin.json("maintenance list").await?;
    ensure!(list[0]["state"] == "scheduled" && list[0]["agents"] == 1, "{list}");
    ensure!(list[1]["state"] == "down" && list[1]["end"] == "2100-01-01T02:00:00Z", "{list}");
    admin.out("maintenance up other").await?;
    admin.out(&format!("maintenance cancel {host}")).await?;
    ensure!(admin.exits(0, "maintenance cancel other", "").await?.err.contains("not in the schedule"));

    admin.out(&format!("gone {id} --yes")).await?;
    ensure!(!admin.out("get agents").await?.contains(id));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_administrator_moves_the_work_of_users_off_a_machine() {
    maintenance().await.unwrap();
}

async fn stopping_for_others() -> Result<()> {
    let cluster = Cluster::start(1, 1, Settings { secure: true, ..Settings::default() }).await?;
    let [admin, mut ann, mut bob] = [(); 3].map(|()| Shell::of(&cluster));
    for (user, name) in [(&mut ann, "ann"), (&mut bob, "bob")] {
        user.variables
            .push(("MESARCH_TOKEN", admin.out(&format!("user add {name}")).await?.trim().to_owned()));
    }
    let nobody = json!([{ "principals": { "type": "ANY" }, "framework_principals": { "type": "NONE" } }]);
    administer_with(
        &cluster,
        &["acl", "set", "--yes"],
        &json!({ "permissive": true, "teardown_frameworks": nobody }).to_string(),
    )
    .await?;
    let ids = ann.start_tasks("--tasks 2 --user nobody sleep 600").await?;
    let (first, second) = ids.trim().split_once('\n').context("two ids")?;
    ensure!(bob.exits(1, &format!("stop {first} --yes"), "").await?.err.contains("teardown_frameworks"));
    ensure!(ann.exits(2, "stop r", "").await?.err.contains("matches 2 tasks"));
    ann.out(&format!("stop {first}")).await?;
    ensure!(admin.out(&format!("stop {second} --yes")).await?.ends_with(" killed\n"));
    admin.shows(&format!("describe task {second}"), &["kill_task  by admin"]).await?;
    ensure!(!bob.out("events").await?.contains("kill_task"));
    let set_acls =
        async |acls: Value| administer_with(&cluster, &["acl", "set", "--yes"], &acls.to_string()).await;
    for (permissive, is_partial) in [(false, true), (true, false)] {
        set_acls(json!({ "permissive": permissive })).await?;
        let notes = bob.exits(0, "get agents", "").await?.err;
        ensure!(notes.contains("that the ACLs let you see") == is_partial, "{notes}");
        ensure!(bob.out("status").await?.contains("No work is visible to you") == is_partial);
    }

    let task = admin.json(&format!("describe task {first}")).await?;
    let kill = |id: &str| mesarch_proto::cluster::KillTasksRequest {
        framework: task["framework_id"].as_str().unwrap_or_default().to_owned(),
        tasks: vec![mesarch_proto::cluster::TaskLaunch { id: id.to_owned(), launch: String::new() }],
        grace_period_ms: None,
    };
    cluster.operator().kill_tasks(&kill(first)).await?;
    ensure!(cluster.operator().kill_tasks(&kill("typo")).await.is_err_and(|error| error.is_rejection()));
    ensure!(
        admin.out("audit").await?.matches("kill_task").count() == 2,
        "a kill without an effect has no record"
    );

    let access = cluster.access();
    let master = cluster.addresses().remove(0);
    for (path, status, pointer, expect) in [
        ("/v1/tasks?state=killed&limit=1", 200, "/total", json!(2)),
        ("/v1/summary?min_index=99999&wait_ms=10", 200, "/masters/0/state", json!("leader")),
        ("/v1/tasks?name=run-", 400, "/error/code", json!("ambiguous")),
        ("/v1/tasks?stat=failed", 400, "/error/code", json!("invalid")),
        ("/v1/agents?name=x", 404, "/error/code", json!("not_found")),
        ("/v1/queue?role=none", 200, "/entries", json!([])),
        ("/v1/events?wait_ms=60001", 400, "/error/code", json!("invalid")),
    ] {
        let reply = access.get(mesarch_client::MachineRole::Master, &master, path).await?;
        let body: Value = serde_json::from_slice(&reply.body)?;
        ensure!(reply.status == status && body.pointer(pointer) == Some(&expect), "{path}: {body}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn owners_and_administrators_stop_tasks_and_the_history_names_them() {
    stopping_for_others().await.unwrap();
}

async fn queue() -> Result<()> {
    let (mut cluster, shell) = cluster(3, 1, &["--resources=cpus:1;mem:1G"]).await?;
    shell.out("run --detach --name first --cpus 1 sleep 600").await?;
    shell.shows("status", &["1 running"]).await?;
    shell.shows("queue", &["Nothing waits"]).await?;

    shell.out("run --detach --name second --cpus 1 true").await?;
    shell.out("run --detach --name huge --cpus 64 true").await?;
    let _borrower = Running::start(shell.command("run --name borrower --preemptible --cpus 1 true", "")?)?;
    let texts = ["second", "borrower", "tasks of", "no matching agent is large enough"];
    shell.shows("queue", &texts).await?;
    shell.shows("status", &["1 framework, 2 jobs"]).await?;
    let before = shell.json("queue").await?["entries"][0].clone();
    ensure!(before["position"] == 1 && before["type"] == "job", "{before}");

    cluster.kill_leader().await?;
    wait_for("the same wait at the new leader", async || {
        let queue = shell.json("queue").await.ok()?;
        let is_same = ["name", "position", "since"].iter().all(|key| queue["entries"][0][key] == before[key]);
        (is_same && queue["source"]["is_leader"] == true).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_queue_says_who_waits_also_after_a_failover() {
    queue().await.unwrap();
}

async fn spare_room() -> Result<()> {
    let (cluster, shell) = cluster(1, 2, &["--resources=cpus:1;mem:1G"]).await?;
    let deploy =
        json!({ "resources": { "reservations": { "cpus": "0.75" } }, "update_config": { "monitor": "1s" } });
    let stack =
        json!({ "name": "shop", "services": { "web": { "command": "sleep 600", "deploy": deploy } } });
    let file = cluster.dir().join("shop.yml");
    std::fs::write(&file, stack.to_string())?;
    shell.out(&format!("stack deploy {} --yes", file.display())).await?;

    shell.out("run --detach --name borrower --preemptible --cpus 0.5 sleep 600").await?;
    shell.shows("status", &["2 running"]).await?;
    ensure!(!shell.out("status").await?.contains("no room"), "preemptible work counts as room");

    shell.out("run --detach --name regular --cpus 0.5 sleep 600").await?;
    shell.shows("status", &["would leave no room for shop/web", "No problems"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn status_warns_if_the_loss_of_an_agent_would_leave_no_room() {
    spare_room().await.unwrap();
}

async fn diagnosis() -> Result<()> {
    let master_flags = vec!["--agent-reregister-timeout=1s".to_owned()];
    let mut cluster = Cluster::start(3, 1, Settings { master_flags, ..Settings::default() }).await?;
    let shell = Shell::of(&cluster);
    let checks = shell.json("doctor").await?;
    for name in ["masters", "reachability", "versions", "clocks", "descriptors"] {
        let check = checks.as_array().into_iter().flatten().find(|check| check["check"] == name);
        ensure!(check.is_some_and(|check| check["result"] == "ok"), "{name}: {checks}");
    }
    shell.shows("status", &["1 may fail", "1 active", "No problems"]).await?;
    let frozen = cluster.wait_for_leader().await?;
    cluster.masters[frozen].pause()?;
    // A read must not wait for the frozen leader until its timeout, which is longer than that of this test.
    shell.out("maintenance list").await?;
    cluster.masters[frozen].resume()?;
    shell.shows("status", &["1 may fail", "1 active"]).await?;
    let mut watched = Running::start(shell.command("get agents --watch", "")?)?;
    watched.skip_to("active").await?;

    cluster.agents[0].kill()?;
    shell.shows("status", &["(1-S0) is unreachable"]).await?;
    watched.skip_to("unreachable").await?;
    let follower = (cluster.wait_for_leader().await? + 1) % 3;
    cluster.masters[follower].kill()?;
    let silent = format!(", {}) is unreachable", cluster.masters[follower].address);
    shell.shows("doctor", &[&silent]).await?;
    shell.exits(1, "doctor", "").await?;
    cluster.kill_leader().await?;
    shell
        .shows(
            "status",
            &["This master sees no leader", "may be cut off", &silent, "1 unreachable", "last known state"],
        )
        .await?;
    ensure!(
        shell
            .json("get masters")
            .await?
            .as_array()
            .into_iter()
            .flatten()
            .all(|master| master["state"] != "leader")
    );
    let described = shell.exits(0, "describe agent 1-S0", "").await?;
    ensure!(
        described.out.contains("unreachable since") && described.err.contains("last known state"),
        "{described:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn status_and_doctor_name_lost_machines() {
    diagnosis().await.unwrap();
}

/// The state of each agent in the table of `get agents`, on its page, and in the metrics.
async fn states_agree(cluster: &Cluster, shell: &Shell, expected: [&str; 4]) -> Result<()> {
    let master = &cluster.addresses()[0];
    let page = async |path: &str| {
        let reply = cluster.access().get(mesarch_client::MachineRole::Master, master, path).await.ok()?;
        Some(String::from_utf8_lossy(&reply.body).to_lowercase())
    };
    for (number, state) in expected.into_iter().enumerate() {
        let count = expected.iter().filter(|other| **other == state).count();
        wait_for(&format!("agent {number} to be {state} everywhere"), async || {
            let table = shell.out(&format!("get agents 1-S{number}")).await.ok()?;
            let is_everywhere = table.split_whitespace().any(|word| word == state)
                && page(&format!("/ui/agents/1-S{number}")).await?.contains(&format!(">{state}<"))
                && page("/metrics")
                    .await?
                    .contains(&format!("mesarch_cluster_agents{{state=\"{state}\"}} {count}\n"));
            is_everywhere.then_some(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn commands_pages_and_metrics_agree_for_every_link_drain_and_deactivation() -> Result<()> {
    let (mut cluster, shell) = cluster(1, 4, &[]).await?;
    for number in [0, 1, 3] {
        shell.out(&format!("deactivate 1-S{number}")).await?;
    }
    // Nobody acknowledges the end of this task, so the drain of its agent does not end.
    drop(LongRunningTask::start_in(&cluster, "absent", 300.0).await?);
    for line in ["reactivate 1-S0", "drain 1-S2 --yes", "drain 1-S3 --yes"] {
        shell.out(line).await?;
    }
    let without_answer = |state| [state, state, state, "drained"];
    states_agree(&cluster, &shell, ["active", "deactivated", "draining", "drained"]).await?;
    cluster.agents.iter().try_for_each(|agent| agent.pause())?;
    states_agree(&cluster, &shell, without_answer("unresponsive")).await?;
    let waited = shell.exits(1, "drain 1-S2 --yes --wait --timeout 2s", "").await?;
    ensure!(!waited.err.contains("gives it up"), "a drain waits for an unresponsive agent: {waited:?}");
    cluster.agents.iter_mut().try_for_each(|agent| agent.kill())?;
    states_agree(&cluster, &shell, without_answer("disconnected")).await?;
    cluster.masters[0].kill()?;
    cluster.masters[0].add_flag("--agent-reregister-timeout=1s");
    cluster.masters[0].add_flag("--agent-removal-limit-percent=100");
    cluster.masters[0].start()?;
    states_agree(&cluster, &shell, without_answer("unreachable")).await?;
    // A new leader waits for the framework for ten minutes, although its own timeout is shorter.
    shell.shows("status", &["absent is disconnected", "in about 9 min"]).await
}

async fn partition() -> Result<()> {
    let master_flags = vec!["--agent-reregister-timeout=1s".to_owned()];
    let mut cluster = Cluster::start(1, 1, Settings { master_flags, ..Settings::default() }).await?;
    let shell = Shell::of(&cluster);
    let go = cluster.dir().join("go");
    let script = format!("echo up; until [ -e {} ]; do sleep 0.05; done; exit 7", go.display());
    let mut failing = Running::start(shell.command("run", &script)?)?;
    let mut interrupted =
        Running::start(shell.command("run --name interrupted", "echo up; exec sleep 600")?)?;
    failing.skip_to("up").await?;
    interrupted.skip_to("up").await?;
    cluster.agents[0].kill()?;
    shell.shows("get tasks interrupted", &["unreachable"]).await?;
    std::fs::write(go, "")?;
    ensure!(interrupted.end(Signal::TERM).await? == 128 + 15);
    cluster.agents[0].start()?;
    ensure!(failing.wait().await? == 7);
    wait_for("the interrupted task to end", async || (cluster.executor_processes() == 0).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn run_keeps_its_exit_status_and_its_kill_while_the_agent_is_unreachable() {
    partition().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn run_ends_when_its_machine_is_installed_again() -> Result<()> {
    let master_flags = vec!["--agent-reregister-timeout=1s".to_owned()];
    let mut cluster = Cluster::start(1, 1, Settings { master_flags, ..Settings::default() }).await?;
    let shell = Shell::of(&cluster);
    let alive = cluster.dir().join("alive");
    std::fs::write(&alive, "")?;
    let script = format!("echo up; while [ -e {} ]; do sleep 0.05; done", alive.display());
    let mut running = Running::start(shell.command("run", &script)?)?;
    running.skip_to("up").await?;

    cluster.agents[0].kill()?;
    std::fs::rename(cluster.work_dir(0), cluster.dir().join("former-disk"))?;
    std::fs::remove_file(alive)?;
    cluster.agents[0].start()?;

    ensure!(running.wait().await? == 125);
    Ok(())
}

async fn comfort() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let home = cluster.dir().join("config");
    let file = cluster.dir().join("one.toml");
    std::fs::write(&file, format!("master = \"{}\"", shell.masters))?;
    let variables = vec![("XDG_CONFIG_HOME", home.display().to_string())];
    let user = Shell { masters: String::new(), variables: variables.clone() };
    user.exits(2, "context add one /no/such/file", "").await?;
    user.out(&format!("context add one {}", file.display())).await?;
    let misled = Shell { masters: "127.0.0.1:9".to_owned(), variables };
    misled.out("run --context one --detach --name findable sleep 600").await?;
    user.out("context use one").await?;
    user.shows("get tasks", &["findable"]).await?;
    let mut watched = Running::start(user.command("get tasks --watch", "")?)?;
    watched.skip_to("findable").await?;
    std::fs::write(&file, "master = \"127.0.0.1:9\"")?;
    shell.out("run --detach --name second sleep 600").await?;
    watched.skip_to("second").await.context("a running command stays with its cluster")?;
    ensure!(user.json("context list").await?[0]["current"] == true);

    let program = mesarch_testkit::cluster::binary()?;
    let path = format!("{}:{}", program.parent().context("a directory")?.display(), std::env::var("PATH")?);
    let tab = "source <(mesarch completion bash); COMP_WORDS=(mesarch logs fi); COMP_CWORD=2; \
               $(complete -p mesarch | grep -o '_clap[^ ]*') mesarch fi; echo ${COMPREPLY[*]}";
    let mut bash = Command::new("bash");
    bash.args(["-c", tab]).env("PATH", path).env("MESARCH_MASTER", &shell.masters);
    let completed = finish(bash).await?;
    ensure!(completed.out == "findable\n", "{completed:?}");

    let pages = cluster.dir().join("man");
    run("", &["man", &pages.display().to_string()]).await?;
    ensure!(std::fs::read_to_string(pages.join("mesarch-drain.1"))?.contains("mesarch drain node7"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn contexts_completions_and_man_pages_work() {
    comfort().await.unwrap();
}
