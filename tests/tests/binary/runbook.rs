//! A cluster is started with the commands of the runbook and of the shipped systemd units. Every command of the runbook
//! must be run by some test. Another cluster is started with the commands of the page about operating a cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Node, RawHttp, cluster::binary, slot, wait_for};

use super::command::{Ended, run};

const RUNBOOK: &str = include_str!("../../../ops/RUNBOOK.md");
const OPERATING: &str = include_str!("../../../ops/docs/operating.md");
const MASTER: &str = include_str!("../../../ops/systemd/mesarch-master.service");
const AGENT: &str = include_str!("../../../ops/systemd/mesarch-agent.service");

/// Sections whose commands are all run by other tests.
const FOLLOWED: [&str; 6] = [
    "Before work on the leader's machine",
    "When a master's machine is lost",
    "Look back at an incident",
    "Back up",
    "Restore a backup",
    "When a majority of the masters is lost for good",
];

/// Commands that this test runs. Names of masters follow them in the first section only.
const HERE: [&str; 2] = ["get masters", "get agents"];

/// Commands that are only mentioned in the text. The sections above run them with arguments.
const NAMED: [&str; 1] = ["members add"];

/// Commands of the binary in a text: complete lines, and commands in backquotes.
fn commands(text: &str) -> Vec<&str> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("mesarch "));
    let quoted = text.split('`').skip(1).step_by(2).filter_map(|words| words.strip_prefix("mesarch "));
    lines.chain(quoted.filter(|words| !words.contains('\n'))).collect()
}

/// The text between two other texts.
fn between<'a>(text: &'a str, before: &str, after: &str) -> Result<&'a str> {
    let rest = text.split_once(before).with_context(|| format!("{before:?} is there"))?.1;
    Ok(rest.split(after).next().unwrap_or_default())
}

/// Prefix of the addresses that replace those of the runbook. The process id makes it unique, and all addresses in
/// 127.0.0.0/8 belong to this host.
fn network() -> String {
    let own = std::process::id();
    format!("127.{}.{}.", 1 + own % 250, own / 250 % 250)
}

/// The command line of a unit with the flags of its environment file. All paths are moved below `folder`.
fn words(unit: &str, flags: &str, folder: &Path) -> Result<Vec<String>> {
    let line = between(unit, "ExecStart=/usr/local/bin/mesarch ", "\n")?;
    let (command, _) = line.split_once(" $MESARCH_").context("the flags come last")?;
    let command = command.replace("/var/lib", &folder.display().to_string());
    let flags = flags.replace("10.0.0.", &network());
    Ok(command.split_whitespace().chain(flags.split_whitespace()).map(str::to_owned).collect())
}

fn node(name: &str, host: usize, port: u16, words: Vec<String>, folder: &Path) -> Result<Node> {
    let address: SocketAddr = format!("{}{host}:{port}", network()).parse()?;
    let log = folder.with_extension("log");
    Ok(Node::new(name.to_owned(), address, binary()?, words, log))
}

/// Repeats a command until it succeeds and its output satisfies `holds`. Returns the output.
async fn told(command: &str, masters: &str, holds: impl Fn(&str) -> bool) -> Result<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    wait_for(command, async || {
        let Ended { status, out, .. } = run(masters, &words).await.ok()?;
        (status == 0 && holds(&out)).then_some(out)
    })
    .await
}

async fn serves(node: &Node, path: &str) -> Result<()> {
    let mut connection = RawHttp::connect(&node.address.to_string()).await?;
    let answer = connection.request("GET", path, &[], b"").await?;
    ensure!(answer.status == 200, "{}{path}: {}", node.name, answer.status);
    Ok(())
}

async fn start_by_the_words() -> Result<()> {
    let _slot = slot().await;
    let place = tempfile::tempdir()?;
    let section = between(RUNBOOK, "## Start a cluster\n", "\n## ")?;
    let flags = between(section, "MESARCH_MASTER_FLAGS=", "\n")?;
    let mut masters = Vec::new();
    for number in 1..=3 {
        let folder = place.path().join(format!("machine-{number}"));
        let own = flags.replace("=N", &format!("={number}")).replace("IP", &format!("10.0.0.{number}"));
        let mut master = node("master", number, 5050, words(MASTER, &own, &folder)?, &folder)?;
        master.start()?;
        masters.push(master);
    }
    let ask =
        section.split('`').find_map(|words| words.strip_prefix("mesarch get masters ")).context("asks")?;
    let ask = format!("get masters {}", ask.replace("10.0.0.", &network()));
    let three = |out: &str| (1..=3).all(|host| out.contains(&format!("{}{host}:", network())));
    told(&ask, "", |out| three(out) && out.matches("follower").count() == 2).await?;

    // A restarted master must join again with the same flags.
    ensure!(masters[0].terminate().await?.success(), "SIGTERM is a good end");
    masters[0].start()?;
    told(&ask, "", |out| three(out) && out.matches("follower").count() == 2).await?;

    let folder = place.path().join("machine-7");
    let flags = between(AGENT, "MESARCH_AGENT_FLAGS=", "\n")?;
    let mut agent = node("agent", 7, 5051, words(AGENT, flags, &folder)?, &folder)?;
    agent.start()?;
    let named: Vec<String> = (1..=3).map(|host| format!("{}{host}", network())).collect();
    told("get agents", &named.join(","), |out| out.contains(&format!("{}7", network()))).await?;
    for node in masters.iter().chain([&agent]) {
        serves(node, "/health").await?;
        serves(node, "/metrics").await?;
    }
    Ok(())
}

/// Starts three masters and an agent with the commands of the page, each with its own address and directory.
async fn start_by_the_page() -> Result<()> {
    let _slot = slot().await;
    let place = tempfile::tempdir()?;
    let commands = between(OPERATING, "```sh\n", "```")?.replace("\\\n", " ");
    // The other test uses the host numbers below 10.
    let network = format!("{}1", network());
    let mut nodes = Vec::new();
    for (number, command) in (1..).zip(commands.lines()) {
        let folder = place.path().join(format!("machine-{number}"));
        let command = command.replace("10.0.0.", &network).replace("/var/lib", &folder.display().to_string());
        let words = command.strip_prefix("mesarch ").context("a command of mesarch")?;
        let words = words.split_whitespace().map(str::to_owned).collect();
        let mut node = node(&format!("machine {number}"), 10 + number, 5050, words, &folder)?;
        node.start()?;
        nodes.push(node);
    }
    ensure!(nodes.len() == 4, "{commands}");
    told("get agents", &format!("{network}1,{network}2"), |out| out.contains(&format!("{network}4"))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_starts_by_the_commands_of_the_page_about_operating() {
    start_by_the_page().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_and_the_systemd_units_start_a_cluster() {
    start_by_the_words().await.unwrap();
}

#[test]
fn the_runbook_restores_to_the_directory_of_the_systemd_unit() {
    let place = format!(" --data-dir {} ", between(MASTER, "--data-dir=", " ").unwrap());
    let made: Vec<&str> = RUNBOOK.lines().filter(|line| line.contains(" --member NEW=")).collect();
    assert!(made.len() == 2 && made.iter().all(|line| line.contains(&place)), "{place:?}: {made:?}");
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
fn the_docs_use_the_directories_of_the_units_and_create_their_user() {
    for (unit, flag) in [(MASTER, "--data-dir="), (AGENT, "--work-dir=")] {
        let values = |text: &'static str| {
            text.split_whitespace().filter_map(|word| word.strip_prefix(flag)).collect::<BTreeSet<_>>()
        };
        assert_eq!((values(OPERATING), values(unit).len()), (values(unit), 1));
    }
    let user = MASTER.lines().find_map(|line| line.strip_prefix("User=")).unwrap();
    assert!(RUNBOOK.split('`').any(|command| command.starts_with("useradd ") && command.ends_with(user)));
}
