//! Tests the commands that change a cluster against three real masters and an agent.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// A `mesarch dev` process, killed at the end of the test.
struct Dev {
    child: Child,
    ready: Value,
    _folder: tempfile::TempDir,
}

impl Dev {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut child = Command::new(env!("CARGO_BIN_EXE_mesarch"))
            .args(["dev", "--masters", "3", "--agents", "1", "--dir"])
            .arg(folder.path().join("cluster"))
            // The commands of other tests must not discover this cluster.
            .env("XDG_RUNTIME_DIR", folder.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let ready = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        Self { child, ready, _folder: folder }
    }

    fn follower(&self) -> &str {
        let masters = self.ready["masters"].as_array().unwrap().iter();
        masters.filter_map(Value::as_str).find(|master| self.ready["leader"] != **master).unwrap()
    }

    /// The first line on standard error of commands that change something.
    fn cluster_line(&self) -> String {
        format!("mesarch: changing the cluster at {}\n", self.follower())
    }

    /// Runs a command against a follower. Returns its exit status, standard output and standard error.
    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        let flags_end = arguments.iter().position(|word| *word == "--").unwrap_or(arguments.len());
        let output = Command::new(env!("CARGO_BIN_EXE_mesarch"))
            .args(&arguments[..flags_end])
            .args(["--master", self.follower()])
            .args(&arguments[flags_end..])
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let (status, out, err) = self.run(&[arguments, &["-o", "json"]].concat());
        assert_eq!(status, 0, "{arguments:?}: {err}");
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"))
    }

    fn reads(&self, arguments: &[&str], expect: &str) {
        assert_eq!(self.run(arguments), (0, expect.to_owned(), String::new()), "{arguments:?}");
    }

    fn succeeds(&self, arguments: &[&str]) {
        let (status, _, err) = self.run(arguments);
        assert_eq!(status, 0, "{arguments:?}: {err}");
    }

    fn wait_for_no_frameworks(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.json(&["get", "frameworks"]) != json!([]) {
            assert!(Instant::now() < deadline, "a framework stays");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn changes(&self, arguments: &[&str], expect: &str) {
        assert_eq!(self.run(arguments), (0, expect.to_owned(), self.cluster_line()), "{arguments:?}");
    }

    fn bad(&self, arguments: &[&str], status: i32, expect: &str) {
        let (found, out, err) = self.run(arguments);
        assert_eq!((found, out.as_str()), (status, ""), "{arguments:?}: {err}");
        let error = err.strip_prefix(&self.cluster_line()).unwrap_or(&err);
        assert!(error.contains(expect) && error.lines().count() == 1, "{arguments:?}: {err}");
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Masters and agents end with the process that started them.
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn allocation_settings_change_from_the_command_line() {
    let dev = Dev::start();
    let (status, out, err) =
        dev.run(&["quota", "set", "eng", "--limit", "cpus:1;mem:64", "--guarantee", "cpus:0.5"]);
    assert_eq!((status, out.as_str()), (0, "quota of eng is set\n"), "{err}");
    assert!(err.contains("only the memory that it reserves"), "{err}");

    let quota = json!([{"role": "eng", "guarantees": {"cpus": 0.5}, "limits": {"cpus": 1.0, "mem": 64.0}, "consumed": {}}]);
    assert_eq!(dev.json(&["quota", "get"]), quota);
    let shown = "ROLE  GUARANTEE  LIMIT          CONSUMED\neng   cpus:0.5   cpus:1;mem:64  -\n";
    dev.reads(&["quota", "get", "eng"], shown);
    dev.bad(
        &["quota", "set", "eng/web", "--limit", "cpus:1"],
        2,
        "only top-level roles can have one (here eng)",
    );
    dev.bad(&["quota", "set", "eng", "--limit", "cpus=1"], 2, "--limit: \"cpus=1\"");
    dev.bad(&["quota", "set", "eng", "--guarantee", "cpus:100000"], 1, "use --force to set it anyway");
    dev.bad(&["quota", "set", "eng"], 2, "give --guarantee, --limit or both");
    dev.changes(&["quota", "remove", "eng"], "eng has no quota\n");
    assert_eq!(dev.json(&["quota", "get"]), json!([]));

    dev.changes(&["weights", "set", "eng=2.5", "ops=1"], "weights are set: eng=2.5 ops=1\n");
    assert_eq!(
        dev.json(&["weights", "get"]),
        json!([{"role": "eng", "weight": 2.5}, {"role": "ops", "weight": 1.0}])
    );
    dev.bad(&["weights", "set", "eng=0"], 2, "eng: weight: must be a number of at least 0.001");
    dev.bad(&["weights", "set", "eng"], 2, "\"eng\" is not NAME=VALUE");

    dev.reads(&["policy", "get"], "drf (in force)\npriority\nrandom\n");
    dev.changes(&["policy", "set", "priority"], "the policy is priority\n");
    assert_eq!(dev.json(&["policy", "get"])["policy"], "priority");
    dev.bad(&["policy", "set", "fifo"], 2, "there is no \"fifo\", only drf, priority, random");

    dev.changes(&["priority", "set", "prod=100"], "priorities are set: prod=100\n");
    assert_eq!(dev.json(&["priority", "get"]), json!([{"role": "prod", "priority": 100}]));
    dev.bad(&["priority", "set", "prod=1000001"], 2, "1000001 is not between -1000000 and 1000000");
    dev.bad(&["priority", "set", "--framework", "x=1"], 1, "there is no framework \"x\"");

    for hosts in ["", " ", "host1,host2"] {
        dev.bad(&["whitelist", "set", hosts], 2, "HOSTS");
    }
    dev.changes(&["whitelist", "set", "--none"], "no agents are offered\n");
    dev.changes(&["whitelist", "remove"], "agents on all hosts are offered\n");

    let agents = dev.json(&["get", "agents"]);
    let agent = agents[0]["id"].as_str().unwrap();
    let reserved = format!("reserved cpus(eng,op):0.5 of {agent}\n");
    dev.changes(&["reserve", "--agent", agent, "cpus(eng,op):0.5"], &reserved);
    assert_eq!(dev.json(&["get", "agents"])[0]["reserved_resources"]["eng"]["cpus"], 0.5);
    dev.changes(&["unreserve", "--agent", agent, "cpus(eng,op):0.5"], &format!("un{reserved}"));
    dev.bad(&["unreserve", "--agent", agent, "cpus(eng,op):0.5"], 1, "cpus(eng,op):0.5 is not among");
    dev.bad(&["reserve", "--agent", "x", "cpus(eng,op):1"], 1, "there is no agent \"x\"");
    dev.bad(&["reserve", "--agent", agent, "cpus:1"], 2, "expected name(role,principal):amount");

    dev.bad(&["allocator", "explain", "--framework", "nobody"], 1, "there is no framework \"nobody\"");
    dev.bad(&["allocator", "explain", "--framework", "nobody", "-o", "json"], 1, "there is no framework");
}

#[test]
#[ignore = "slow"]
fn commands_accept_the_names_that_stacks_print() {
    let dev = Dev::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let service = "{ command: sleep 120, deploy: { update_config: { monitor: 1s } }, x-mesarch: { shutdown_delay: 0s } }";
    std::fs::write(&file, format!("services: {{ clock: {service} }}")).unwrap();
    let deploy = |name| dev.succeeds(&["stack", "deploy", "--name", name, file.path().to_str().unwrap()]);
    deploy("a");
    for name in ["a/clock", "clock", "clock.1"] {
        dev.succeeds(&["logs", name]);
    }
    dev.succeeds(&["service", "logs", "a_clock"]);
    dev.bad(&["logs", "a/watch"], 1, "it has clock");
    deploy("b");
    dev.bad(&["describe", "task", "clock.1"], 2, "use one of a_clock.1, b_clock.1");
    for name in ["a", "b"] {
        dev.succeeds(&["stack", "rm", name, "--yes"]);
    }
}

#[test]
#[ignore = "slow"]
fn ended_runs_are_not_counted_and_their_name_means_the_last() {
    let dev = Dev::start();
    for _ in 0..2 {
        dev.succeeds(&["run", "--", "true"]);
        dev.wait_for_no_frameworks();
    }
    let last = dev.json(&["get", "frameworks", "--all"])[1]["id"].as_str().unwrap().to_owned();
    assert!(dev.json(&["describe", "framework", "run/true"]).to_string().contains(&last));
    dev.succeeds(&["run", "--detach", "--", "true"]);
    dev.wait_for_no_frameworks();
    assert_eq!(dev.json(&["status"])["frameworks"], json!({}));
}
