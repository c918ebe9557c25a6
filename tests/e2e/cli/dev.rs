//! `mesarch dev`, and the commands `run` and `get` against its cluster.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_client::operator::{self, Operator};
use mesarch_testkit::wait_for;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::ChildStderr;

use crate::support::command::{Ended, Running, WITHIN, files_below, finish, is_alive, mesarch, send};

/// Maximum number of attempts to kill leftover processes, which may start new ones meanwhile.
const LEFTOVER_ROUNDS_MAX: usize = 10;

/// A running `mesarch dev` whose files are all in a folder of the test.
pub(crate) struct Dev {
    running: Option<Running>,
    pub(crate) ready: Value,
    pub(crate) place: Arc<TempDir>,
}

impl Dev {
    async fn start(arguments: &[&str]) -> Result<Self> {
        let place = tempfile::Builder::new().prefix("mesarch-test-dev-").tempdir()?;
        Self::start_in(Arc::new(place), arguments).await
    }

    /// Starts `mesarch dev` with all its files below `place`.
    async fn start_in(place: Arc<TempDir>, arguments: &[&str]) -> Result<Self> {
        Self::spawn(place, mesarch("", &[&["dev"], arguments].concat())?).await
    }

    /// Same as [`Dev::start_in`], with a prepared command.
    pub(crate) async fn spawn(place: Arc<TempDir>, mut command: tokio::process::Command) -> Result<Self> {
        command.env("TMPDIR", place.path()).env("XDG_RUNTIME_DIR", place.path()).stderr(Stdio::null());
        let mut running = Running::start(command)?;
        let ready = serde_json::from_str(&running.line().await?).context("the first line is JSON")?;
        Ok(Self { running: Some(running), ready, place })
    }

    /// Starts `mesarch dev` and also returns the lines of its standard error.
    async fn start_told(arguments: &[&str]) -> Result<(Self, Lines<BufReader<ChildStderr>>)> {
        let place = Arc::new(tempfile::Builder::new().prefix("mesarch-test-dev-").tempdir()?);
        let mut command = mesarch("", &[&["dev"], arguments].concat())?;
        command.env("TMPDIR", place.path()).env("XDG_RUNTIME_DIR", place.path()).stderr(Stdio::piped());
        let mut running = Running::start(command)?;
        let told = BufReader::new(running.errors().context("standard error is piped")?).lines();
        let ready = serde_json::from_str(&running.line().await?).context("the first line is JSON")?;
        Ok((Self { running: Some(running), ready, place }, told))
    }

    /// Runs a command of the binary, which finds the dev cluster by itself.
    async fn run(&self, arguments: &[&str]) -> Result<Ended> {
        finish(self.beside(arguments)?).await
    }

    pub(crate) fn beside(&self, arguments: &[&str]) -> Result<tokio::process::Command> {
        let mut command = mesarch("", arguments)?;
        command.env("TMPDIR", self.place.path()).env("XDG_RUNTIME_DIR", self.place.path());
        Ok(command)
    }

    fn list(&self, key: &str) -> Vec<String> {
        let items = self.ready[key].as_array().into_iter().flatten();
        items.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    fn pids(&self) -> Vec<u32> {
        let pids = self.ready["pids"].as_object().into_iter().flatten();
        pids.filter_map(|(_, pid)| u32::try_from(pid.as_u64()?).ok()).collect()
    }

    /// Ends `mesarch dev` with Ctrl-C. Fails if files are left.
    async fn end(self) -> Result<()> {
        let place = self.place.clone();
        self.stop(Signal::INT).await?;
        let left = files_below(place.path());
        ensure!(left.is_empty(), "left behind: {left:?}");
        Ok(())
    }

    /// Ends `mesarch dev` with a signal that must lead to exit status 0. Fails if processes are left.
    async fn stop(mut self, signal: Signal) -> Result<()> {
        let running = self.running.take().context("it runs")?;
        ensure!(running.end(signal).await? == 0, "{signal:?} is a good end");
        let alive: Vec<u32> = self.pids().into_iter().filter(|pid| is_alive(*pid)).collect();
        ensure!(alive.is_empty(), "still run: {alive:?}");
        let tasks = processes_below(self.place.path());
        ensure!(tasks.is_empty(), "tasks still run: {tasks:?}");
        Ok(())
    }
}

impl Drop for Dev {
    /// Kills leftover processes after a failed test, because tasks would outlive `mesarch dev`.
    fn drop(&mut self) {
        drop(self.running.take());
        for _ in 0..LEFTOVER_ROUNDS_MAX {
            let left = processes_below(self.place.path());
            if left.is_empty() {
                return;
            }
            // An error means that the process has ended.
            for pid in left {
                drop(send(pid, Signal::KILL));
            }
        }
    }
}

/// Processes of the cluster in this folder. Masters and agents are found by their command line, executors and
/// tasks by their sandbox.
pub(crate) fn processes_below(folder: &Path) -> Vec<u32> {
    let folder = folder.display();
    let sandboxes = [format!("MESOS_SANDBOX={folder}"), format!("MESOS_DIRECTORY={folder}")];
    let read = |file: String| String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned();
    let is_ours = |pid: &u32| {
        let arguments = read(format!("/proc/{pid}/cmdline"));
        let variables = read(format!("/proc/{pid}/environ"));
        arguments.contains(&format!("={folder}"))
            || sandboxes.iter().any(|sandbox| variables.contains(sandbox))
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| is_ours(pid) && is_alive(*pid)).collect()
}

async fn ready_line_and_end() -> Result<()> {
    let dev = Dev::start(&["--masters", "3", "--agents", "2"]).await?;
    let masters = dev.list("masters");
    let agents = dev.list("agents");
    ensure!(dev.ready["ready"] == true && masters.len() == 3 && agents.len() == 2, "{}", dev.ready);
    ensure!(masters.iter().any(|master| dev.ready["leader"] == master.as_str()), "{}", dev.ready);
    let dir = Path::new(dev.ready["dir"].as_str().context("no dir")?);
    ensure!(dir.starts_with(dev.place.path()) && dir.is_dir(), "{}", dev.ready);
    let pids = dev.ready["pids"].as_object().context("no pids")?;
    ensure!(
        masters.iter().chain(&agents).all(|address| pids.contains_key(address)) && pids.len() == 5,
        "{pids:?}"
    );
    ensure!(dev.pids().into_iter().all(is_alive), "{pids:?}");

    // The cluster is only ready when every master knows the leader.
    for master in &masters {
        let named = operator::get(master, "/redirect").await?.redirect;
        ensure!(named.is_some_and(|named| dev.ready["leader"] == named), "{master} names another leader");
    }

    // Ctrl-C must also end running tasks.
    let _task = started(dev.beside(&["run", "--", "sleep", "600"])?, "TASK_RUNNING").await?;
    ensure!(!processes_below(dev.place.path()).is_empty(), "the task runs somewhere");
    dev.end().await
}

/// Starts a command and waits until its standard error contains this text.
async fn started(mut command: tokio::process::Command, told: &str) -> Result<tokio::process::Child> {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(child.stderr.take().context("standard error is piped")?).lines();
    let wait = async {
        while let Some(line) = lines.next_line().await? {
            if line.contains(told) {
                // Reading continues, so that the command never writes into a closed pipe.
                tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
                return Ok(());
            }
        }
        anyhow::bail!("it ended without {told}")
    };
    tokio::time::timeout(WITHIN, wait).await.with_context(|| format!("no {told} in time"))??;
    Ok(child)
}

async fn run_exits_as_its_command() -> Result<()> {
    let dev = Dev::start(&["--masters", "1", "--agents", "1"]).await?;
    let ended = dev.run(&["run", "--", "sh", "-c", "echo hi; exit 3"]).await?;
    ensure!(ended.status == 3, "{ended:?}");
    ensure!(ended.out == "hi\n" && ended.err.contains("TASK_FAILED"), "{ended:?}");
    let outputs = files_below(dev.place.path()).into_iter().filter(|file| file.ends_with("stdout"));
    // A sandbox may be deleted meanwhile.
    let texts: Vec<String> = outputs.filter_map(|file| std::fs::read_to_string(file).ok()).collect();
    ensure!(texts.iter().any(|text| text.lines().any(|line| line == "hi")), "no sandbox holds hi: {texts:?}");

    let ended = dev.run(&["run", "--name", "slow", "--", "sh", "-c", "echo here; sleep 1"]).await?;
    ensure!(ended.status == 0, "{ended:?}");
    let ended = dev.run(&["describe", "task", "slow"]).await?;
    let place = ended.out.lines().find_map(|line| Some(line.strip_prefix("Sandbox")?.trim()));
    let place = place.with_context(|| format!("it tells where the sandbox is: {ended:?}"))?;
    let work_folder = Path::new(dev.ready["dir"].as_str().context("no dir")?).join("agent-1");
    let sandbox = Path::new(place);
    ensure!(sandbox.starts_with(&work_folder), "the sandbox is told as a path: {ended:?}");
    let output = std::fs::read_to_string(sandbox.join("stdout"));
    ensure!(output.is_ok_and(|text| text.contains("here")), "no output in {}", sandbox.display());

    let variables = ["run", "--env", "A=b c", "--", "sh", "-c", "test \"$A\" = 'b c'"];
    ensure!(dev.run(&variables).await?.status == 0, "the environment is set");
    let killed = dev.run(&["run", "--", "sh", "-c", "kill -9 $$"]).await?;
    ensure!(killed.status == 128 + 9, "{killed:?}");
    let missing = dev.run(&["run", "--", "/no/such/program"]).await?;
    ensure!(missing.status == 127, "{missing:?}");

    let too_large = ["run", "--cpus", "9999", "--", "true"];
    let waiting =
        started(dev.beside(&too_large)?, "the framework needs cpus:9999;mem:128 on one agent").await?;
    let sleeper = started(dev.beside(&["run", "--", "sleep", "600"])?, "TASK_RUNNING").await?;
    for mut child in [waiting, sleeper] {
        send(child.id().context("it has ended")?, Signal::INT)?;
        let status = tokio::time::timeout(WITHIN, child.wait()).await.context("Ctrl-C ends it")??;
        ensure!(status.code() == Some(128 + 2), "Ctrl-C is signal 2: {status}");
    }
    let operator = Operator::new(dev.list("masters"));
    wait_for("the task of an interrupted run to be killed", async || {
        let past = past(&operator.state().await.ok()?).ok()?;
        past.iter().any(|(_, _, state)| state == "TASK_KILLED").then_some(())
    })
    .await?;
    wait_for("its executor and its process to end", async || dev_tasks(&dev).is_empty().then_some(()))
        .await?;
    dev.end().await
}

/// Processes of a dev cluster that are neither masters nor agents.
fn dev_tasks(dev: &Dev) -> Vec<u32> {
    let nodes = dev.pids();
    processes_below(dev.place.path()).into_iter().filter(|pid| !nodes.contains(pid)).collect()
}

/// Returns true if the ports of three masters and one agent are free for this base port.
fn is_free_base(base: u16) -> bool {
    let ports = (0..3).flat_map(|master| [base + 10 * master, base + 10 * master + 2]);
    ports.chain([base + 1000]).all(|port| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok())
}

async fn tells_of_a_kill_on_its_ports() -> Result<()> {
    // Other tests reserve their ports from 16000 on.
    let first = 11_000 + u16::try_from(std::process::id() % 3_000)?;
    let base = (first..15_000).find(|base| is_free_base(*base)).context("no free ports")?;
    let flags = ["--masters", "3", "--agents", "1", "--base-port", &base.to_string()];
    let (dev, mut told) = Dev::start_told(&flags).await?;
    let at = |offset: u16| format!("127.0.0.1:{}", base + offset);
    ensure!(dev.list("masters") == [at(0), at(10), at(20)], "{}", dev.ready);
    ensure!(dev.list("agents") == [at(1000)], "{}", dev.ready);
    let leader = dev.ready["leader"].as_str().context("a leader")?;
    let pid = dev.ready["pids"][leader].as_u64().context("its process")?;
    send(u32::try_from(pid)?, Signal::KILL)?;
    let news = async {
        let mut ended = 0;
        let mut led = 0;
        while ended + led < 2 {
            let line = told.next_line().await?.context("it ended")?;
            ended += u32::from(line.contains(leader) && line.contains("was killed by signal 9"));
            led += u32::from(line.contains("the leader is ") && !line.contains(leader));
        }
        ensure!((ended, led) == (1, 1), "each is told once");
        Ok(())
    };
    tokio::time::timeout(WITHIN, news).await.context("a killed leader is not told of")??;
    dev.stop(Signal::INT).await
}

/// Framework id, task id and state of each completed task of completed frameworks.
fn past(state: &Value) -> Result<Vec<(String, String, String)>> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let frameworks = state["completed_frameworks"].as_array().context("a list")?.iter();
    let tasks = frameworks.flat_map(|framework| {
        let tasks = framework["completed_tasks"].as_array().into_iter().flatten();
        tasks.map(|task| (text(&framework["id"]), text(&task["id"]), text(&task["state"])))
    });
    Ok(tasks.collect())
}

async fn second_life() -> Result<()> {
    let place = Arc::new(tempfile::Builder::new().prefix("mesarch-test-dev-").tempdir()?);
    let folder = place.path().join("kept").display().to_string();
    let first = Dev::start_in(place.clone(), &["--masters", "3", "--agents", "2", "--dir", &folder]).await?;
    ensure!(first.run(&["run", "--", "true"]).await?.status == 0, "a task runs");
    let mut sleeper =
        started(first.beside(&["run", "--name", "long", "--", "sleep", "600"])?, "TASK_RUNNING").await?;
    let state = Operator::new(first.list("masters")).state().await?;
    let before = past(&state)?;
    let ready = first.ready.clone();
    ensure!(before.len() == 1 && before[0].2 == "TASK_FINISHED", "{before:?}");

    let twice = mesarch("", &["dev", "--dir", &folder])?;
    let twice = finish(twice).await?;
    ensure!(twice.status == 2 && twice.err.contains("already running"), "{twice:?}");
    first.stop(Signal::TERM).await?;
    for (flag, number, there) in [("--masters", "5", "3 masters"), ("--agents", "1", "2 agents")] {
        let ended = finish(mesarch("", &["dev", "--dir", &folder, flag, number])?).await?;
        let words = [&format!("{flag} {number}"), there, folder.as_str()];
        ensure!(ended.status == 2 && words.iter().all(|word| ended.err.contains(*word)), "{ended:?}");
    }

    let second = Dev::start_in(place.clone(), &["--dir", &folder]).await?;
    ensure!(
        ["masters", "agents", "dir"].iter().all(|key| second.ready[key] == ready[key]),
        "{ready} and then {}",
        second.ready
    );
    let state = Operator::new(second.list("masters")).state().await?;
    ensure!(past(&state)?.contains(&before[0]), "{before:?} and then {:?}", past(&state)?);
    let agents = state["slaves"].as_array().context("a list")?;
    ensure!(agents.len() == 2 && agents.iter().all(|agent| agent["active"] == true), "{agents:?}");
    // The command that waits for the task of the first cluster must learn of the task's end.
    let status = tokio::time::timeout(WITHIN, sleeper.wait()).await.context("the task's end is told")??;
    ensure!(status.code() == Some(125), "{status}");
    ensure!(second.run(&["run", "--", "true"]).await?.status == 0, "a task runs in the second life");
    second.stop(Signal::INT).await
}

async fn nobody_is_left_alone() -> Result<()> {
    let mut dev = Dev::start(&["--masters", "3", "--agents", "1"]).await?;
    let mut task = started(dev.beside(&["run", "--", "sleep", "600"])?, "TASK_RUNNING").await?;
    let place = dev.place.clone();
    ensure!(!processes_below(place.path()).is_empty(), "the task runs somewhere");
    dev.running.take().context("it runs")?.kill().await?;
    wait_for("masters, agents, executors and tasks to follow a killed dev", async || {
        processes_below(place.path()).is_empty().then_some(())
    })
    .await?;
    // The first Ctrl-C asks the cluster to kill the task, and waits. The second one ends the command.
    let pid = task.id().context("it waits for its task")?;
    let interrupted = async {
        loop {
            tokio::select! {
                status = task.wait() => return Ok::<_, anyhow::Error>(status?),
                () = tokio::time::sleep(Duration::from_millis(200)) => send(pid, Signal::INT)?,
            }
        }
    };
    let status = tokio::time::timeout(Duration::from_secs(5), interrupted).await;
    ensure!(status.context("a second Ctrl-C ends it")??.code() == Some(128 + 2), "Ctrl-C is signal 2");
    Ok(())
}

async fn get_tells_the_truth() -> Result<()> {
    let dev = Dev::start(&["--masters", "3", "--agents", "2"]).await?;
    let _sleeper =
        started(dev.beside(&["run", "--name", "sleeper", "--", "sleep", "600"])?, "TASK_RUNNING").await?;
    let json = async |what: &str| {
        let ended = dev.run(&["get", what, "-o", "json"]).await?;
        let warnings: Vec<bool> = ended.err.lines().map(|line| line.contains("security is off")).collect();
        ensure!(
            ended.status == 0 && warnings == [true].repeat(usize::from(what == "masters")),
            "{what}: {ended:?}"
        );
        let rows: Vec<Value> = serde_json::from_str(&ended.out)?;
        Ok(rows)
    };
    let masters = json("masters").await?;
    let leaders: Vec<_> = masters.iter().filter(|master| master["state"] == "leader").collect();
    ensure!(
        masters.len() == 3 && leaders.len() == 1 && leaders[0]["address"] == dev.ready["leader"],
        "{masters:?}"
    );
    let agents = json("agents").await?;
    ensure!(agents.len() == 2 && agents.iter().all(|agent| agent["state"] == "active"), "{agents:?}");
    for host in ["agent-1.localhost", "agent-2.localhost"] {
        ensure!(agents.iter().any(|agent| agent["hostname"] == host), "{agents:?}");
    }
    let frameworks = json("frameworks").await?;
    ensure!(frameworks.len() == 1 && frameworks[0]["state"] == "active", "{frameworks:?}");
    let tasks = json("tasks").await?;
    ensure!(tasks.len() == 1 && tasks[0]["name"] == "sleeper" && tasks[0]["state"] == "running", "{tasks:?}");
    let roles = json("roles").await?;
    ensure!(roles.iter().any(|role| role["name"] == "*"), "{roles:?}");
    wait_for("no offers while the only framework wants none", async || {
        json("offers").await.ok()?.is_empty().then_some(())
    })
    .await?;

    for (what, head, rows) in [
        ("masters", "ADDRESS", 3),
        ("agents", "ID", 2),
        ("frameworks", "ID", 1),
        ("tasks", "ID", 1),
        ("offers", "ID", 0),
        ("roles", "NAME", roles.len()),
    ] {
        let ended = dev.run(&["get", what]).await?;
        let lines: Vec<&str> = ended.out.lines().collect();
        ensure!(
            ended.status == 0 && lines.len() == rows + 1 && lines[0].starts_with(head),
            "{what}: {ended:?}"
        );
    }
    rows_are_those_of_the_state(&dev).await?;
    let changed = dev.run(&["weights", "set", "eng=2"]).await?;
    let cluster = format!("at {},… (`mesarch dev`)\n", dev.list("masters")[0]);
    ensure!(changed.status == 0 && changed.err.contains(&cluster), "it names the cluster: {changed:?}");
    dev.end().await
}

/// Compares the tables of `mesarch get` with `/state` and with the one task that the test has started (0.1
/// CPUs, 128 MB).
async fn rows_are_those_of_the_state(dev: &Dev) -> Result<()> {
    let state = Operator::new(dev.list("masters")).state().await?;
    let framework = &state["frameworks"][0];
    let task = &framework["tasks"][0];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    // Tables have ids without the cluster's UUID.
    let short = |value: &Value| text(value).split_off(37);
    let framework_id = short(&framework["id"]);
    let task_id = text(&task["id"]);
    let agent = short(&task["slave_id"]);
    // The rows without the age, which is the last column.
    let rows = async |what: &str| -> Result<Vec<Vec<String>>> {
        let out = dev.run(&["get", what]).await?.out;
        let columns =
            out.lines().next().context("a header")?.split_whitespace().filter(|it| *it != "AGE").count();
        Ok(out
            .lines()
            .skip(1)
            .map(|line| line.split_whitespace().take(columns).map(str::to_owned).collect())
            .collect())
    };
    let check = |found: Vec<Vec<String>>, expect: &[&[&str]]| {
        ensure!(found == expect, "{found:?} instead of {expect:?}");
        Ok(())
    };
    // The kernel updates the statistics of the memory about every two seconds.
    let (used_mb, tasks) = wait_for("the memory use of the task", async || {
        let mut tasks = rows("tasks").await.ok()?;
        let used_mb: u32 = tasks.first_mut()?.pop()?.strip_suffix("M/128M")?.parse().ok()?;
        (used_mb > 0).then_some((used_mb, tasks))
    })
    .await?;
    ensure!(used_mb < 128, "the task uses {used_mb} MB");
    let registered = |id: &str| {
        let mut agents = state["slaves"].as_array().into_iter().flatten();
        agents.find(|agent| short(&agent["id"]) == id).context("the agent is in /state")
    };
    let host = text(&registered(&agent)?["hostname"]);
    check(tasks, &[&[&task_id, "sleeper", "run/sleeper", "running", &host, "0.1"]])?;
    check(rows("frameworks").await?, &[&[&framework_id, "run/sleeper", "*", "active", "1", "0.1", "128M"]])?;
    check(rows("roles").await?, &[&["*", "1", "1", "0.1", "128M"]])?;
    let masters = dev.list("masters");
    let role = |master: &String| if dev.ready["leader"] == master.as_str() { "leader" } else { "follower" };
    let expect: Vec<Vec<String>> =
        masters.iter().map(|master| vec![master.clone(), role(master).to_owned()]).collect();
    let found = rows("masters").await?;
    ensure!(found.iter().map(|row| &row[..2]).eq(&expect), "{found:?}");
    for row in rows("agents").await? {
        let own = registered(&row[0])?;
        let cores = own["resources"]["cpus"].as_f64().unwrap_or_default();
        let mut capabilities = own["capabilities"].as_array().into_iter().flatten();
        let has_limits = capabilities.any(|capability| capability == "TASK_RESOURCE_LIMITS");
        let (cpus, mem, tasks) = if row[0] == agent { ("0.1", "128M/", "1") } else { ("0", "0/", "0") };
        ensure!(row[1..4] == [&*text(&own["hostname"]), "active", &format!("{cpus}/{cores}")], "{row:?}");
        ensure!(row[4].starts_with(mem) && row[5].starts_with("0/"), "{row:?}");
        ensure!(row[6..] == [tasks, if has_limits { "yes" } else { "no" }], "{row:?}");
    }
    Ok(())
}

#[tokio::test]
async fn dev_reports_readiness_and_leaves_no_files() {
    ready_line_and_end().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn dev_uses_the_given_ports_and_reports_a_killed_leader() {
    tells_of_a_kill_on_its_ports().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn dev_continues_the_cluster_of_an_earlier_run() {
    second_life().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn all_processes_end_when_dev_is_killed() {
    nobody_is_left_alone().await.unwrap();
}

#[tokio::test]
async fn run_exits_with_the_status_of_its_command() {
    run_exits_as_its_command().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn get_lists_the_entities_of_the_cluster() {
    get_tells_the_truth().await.unwrap();
}
