//! Every command of the runbook must be run by some test. A cluster is started with the commands of the page
//! about its setup.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Node, cluster::binary, secure::admin_config, wait_for};
use tokio::process::Command;

use crate::support::command::{Ended, finish, mesarch};

const RUNBOOK: &str = include_str!("../../../ops/docs/how-to/runbook.md");
const SETUP: &str = include_str!("../../../ops/docs/how-to/install.md");
const MASTER: &str = include_str!("../../../ops/systemd/mesarch-master.service");
const AGENT: &str = include_str!("../../../ops/systemd/mesarch-agent.service");

/// Sections whose commands are all run by other tests.
const FOLLOWED: [&str; 9] = [
    "When masters get new addresses",
    "Before work on the leader's machine",
    "When a master's machine is lost",
    "When the cluster has lost history",
    "Look back at an incident",
    "Back up",
    "Practise a restore",
    "Restore a backup",
    "When a majority of the masters is lost for good",
];

/// Commands that this test runs.
const HERE: [&str; 2] = ["get masters", "get agents"];

/// Commands that are only mentioned in the text. Other tests run them with arguments.
const NAMED: [&str; 4] = ["join-token create master", "members remove", "gone", "doctor"];

/// Commands of the binary in a text: complete lines, and commands in backquotes.
fn commands(text: &str) -> Vec<&str> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("mesarch "));
    let quoted = text.split('`').skip(1).step_by(2).filter_map(|words| words.strip_prefix("mesarch "));
    lines.chain(quoted.filter(|words| !words.contains('\n'))).collect()
}

/// The directory that systemd creates for a unit.
fn directory(unit: &str) -> Option<String> {
    unit.lines().find_map(|line| line.strip_prefix("StateDirectory=")).map(|name| format!("/var/lib/{name}"))
}

/// Prefix of the addresses that replace those of the page. The process id makes it unique, and all addresses
/// in 127.0.0.0/8 belong to this host.
fn network() -> String {
    let own = std::process::id();
    format!("127.{}.{}.", 1 + own % 250, own / 250 % 250)
}

fn node(name: &str, host: usize, port: u16, words: Vec<String>, folder: &Path) -> Result<Node> {
    let address: SocketAddr = format!("{}{host}:{port}", network()).parse()?;
    let log = folder.with_extension("log");
    Ok(Node::new(name.to_owned(), address, binary()?, words, log))
}

/// Repeats a command until it succeeds and its output satisfies `holds`. Returns the output.
async fn output(command: &str, config: &Path, holds: impl Fn(&str) -> bool) -> Result<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    wait_for(command, async || {
        let mut command = mesarch("", &words).ok()?;
        // The configuration names only the first master, so the commands must learn of the others.
        command.env("MESARCH_CONFIG", config).env("XDG_CACHE_HOME", config.with_file_name("cache"));
        let Ended { status, out, .. } = finish(command).await.ok()?;
        (status == 0 && holds(&out)).then(|| out.trim().to_owned())
    })
    .await
}

/// Waits until there are three voters and this number of agents.
async fn is_complete(config: &Path, agents: usize) -> Result<()> {
    output("get masters", config, |out| out.matches("follower").count() == 2).await?;
    output("get agents", config, |out| out.matches("active").count() == agents).await.map(drop)
}

/// Runs the blocks of the page. Each master and agent has its own address and directory.
async fn start_by_the_page() -> Result<()> {
    let place = tempfile::tempdir()?;
    // A task of the user `nobody` must reach its sandbox.
    std::fs::set_permissions(&place, std::fs::Permissions::from_mode(0o755))?;
    let root = |machine: usize| place.path().join(format!("machine-{machine}"));
    let config = admin_config(&root(1).join("mesarch/master"));
    let mut nodes = Vec::new();
    let path = format!("{}:{}", binary()?.parent().context("a folder")?.display(), std::env::var("PATH")?);
    let (_, sections) = SETUP.split_once("## Without systemd").context("the section is missing")?;
    for block in sections.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()) {
        let block = block.replace("\\\n", " ").replace("10.0.0.", &network());
        let block = block.replace("/etc/", &format!("{}/", place.path().display()));
        if !block.contains("--listen") {
            let mut shell = Command::new("bash");
            shell.args(["-exc", &block.replace("/var/lib", &root(1).display().to_string())]);
            shell
                .current_dir(&place)
                .env("PATH", &path)
                .env("MESARCH_CONFIG", &config)
                .env_remove("MESARCH_MASTER");
            let ended = finish(shell).await?;
            ensure!(ended.status == 0, "{ended:?}");
            continue;
        }
        for command in block.lines() {
            let machine = nodes.len() + 1;
            let command = command.replace("/var/lib", &root(machine).display().to_string());
            let words = command.split_whitespace().skip(1).map(str::to_owned).collect();
            nodes.push(node("machine", machine, 5050, words, &root(machine))?);
            nodes[machine - 1].start()?;
        }
        match nodes.len() {
            1 => output("get masters", &config, |out| out.contains("leader")).await.map(drop)?,
            _ => is_complete(&config, 2).await?,
        }
    }
    output("audit alice", &config, |out| out.contains("add_user")).await?;

    // An agent must come back without its token, and without the only master that the token names.
    std::fs::remove_dir_all(place.path().join("mesarch"))?;
    for lost in [0, 3] {
        nodes[lost].kill()?;
    }
    output("get agents", &config, |out| out.matches("active").count() == 1).await?;
    nodes[3].start()?;
    output("get agents", &config, |out| out.matches("active").count() == 2).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_starts_by_the_commands_of_the_page_about_its_setup() {
    start_by_the_page().await.unwrap();
}

#[test]
fn the_runbook_restores_to_the_directory_of_the_systemd_unit() {
    let place = format!(" --data-dir {} ", directory(MASTER).unwrap());
    let made: Vec<&str> = RUNBOOK.lines().filter(|line| line.contains(" --data-dir /")).collect();
    assert!(
        made.len() == 2 && made.iter().all(|line| format!("{line} ").contains(&place)),
        "{place:?}: {made:?}"
    );
}

#[test]
fn every_runbook_command_is_tested() {
    let mut seen = 0;
    for section in RUNBOOK.split("\n## ").skip(1) {
        let title = section.lines().next().unwrap_or_default();
        for command in commands(section) {
            let known = HERE.iter().chain(&NAMED).any(|known| command.starts_with(known));
            assert!(known || FOLLOWED.contains(&title), "{title}: {command:?} is run by no test");
            seen += 1;
        }
    }
    assert!(seen >= 20, "{seen} commands");
}

#[test]
fn the_setup_uses_the_directories_of_the_units() {
    for (unit, flag) in [(MASTER, "--data-dir="), (AGENT, "--work-dir=")] {
        let values: BTreeSet<_> =
            SETUP.split_whitespace().filter_map(|word| word.strip_prefix(flag)).collect();
        assert_eq!(values, [directory(unit).unwrap().as_str()].into());
    }
}
