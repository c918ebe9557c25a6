//! Conformance tests with recorded answers of a real Mesos.
//!
//! `golden/conform.py` plays the recorded scenario against three masters and an agent. `golden/skipped.tsv`
//! lists every case that does not pass, with a reason and the expected difference. The test fails if a listed
//! case passes, or fails in another way.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, RawHttp, Settings, wait_for};
use tokio::process::Command;
use tokio::time::timeout;

use crate::e2e::security::{administer_with, secure};

/// Maximum time for one run of the player. A complete run takes about a minute, mostly in waits for
/// heartbeats.
const RUN_WITHIN: Duration = Duration::from_secs(300);
/// Prefixes of the cases that are sent to a master without a quorum.
const WITHOUT_LEADER: [&str; 2] = ["nozk-", "rec-"];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance/golden")
}

/// Result of a case, with the player's message.
#[derive(Clone, Debug, PartialEq)]
enum Verdict {
    Passed,
    Failed(String),
    Skipped(String),
}

/// Runs the player and parses its results.
async fn play(arguments: &[&str]) -> Result<BTreeMap<String, Verdict>> {
    let player = Command::new("python3")
        .arg(folder().join("conform.py"))
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .kill_on_drop(true)
        .spawn()
        .context("cannot start python3; it is needed for this test")?;
    let output = timeout(RUN_WITHIN, player.wait_with_output()).await.context("the player hangs")??;
    let text = String::from_utf8(output.stdout)?;
    let verdicts = verdicts(&text);
    ensure!(!verdicts.is_empty(), "the player judged nothing: {text}");
    Ok(verdicts)
}

fn verdicts(text: &str) -> BTreeMap<String, Verdict> {
    let results = text.lines().filter_map(|line| {
        let (word, rest) = line.split_once(' ')?;
        let (case, note) = rest.split_once(' ').unwrap_or((rest, ""));
        let verdict = match word {
            "PASS" => Verdict::Passed,
            "FAIL" => Verdict::Failed(note.to_owned()),
            "SKIP" => Verdict::Skipped(note.to_owned()),
            _ => return None,
        };
        Some((case.trim_end_matches(':').to_owned(), verdict))
    });
    results.collect()
}

/// Parses the list of cases that do not pass. Returns the player's message for each; it is empty if the
/// player cannot run the case here.
fn skipped(text: &str) -> Result<BTreeMap<&str, &str>> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut skipped = BTreeMap::new();
    for line in lines {
        let (case, reason) = line.split_once('\t').with_context(|| format!("no reason: {line}"))?;
        let (reason, difference) = reason.split_once('\t').unwrap_or((reason, ""));
        ensure!(!reason.trim().is_empty(), "no reason: {line}");
        ensure!(skipped.insert(case, difference).is_none(), "twice: {line}");
    }
    Ok(skipped)
}

/// Returns a message for each case whose result differs from the list.
fn disagreements(verdicts: &BTreeMap<String, Verdict>, skipped: &BTreeMap<&str, &str>) -> Vec<String> {
    let wrong = verdicts.iter().filter_map(|(case, verdict)| match (verdict, skipped.get(case.as_str())) {
        (Verdict::Passed, Some(_)) => Some(format!("{case} passes: take it off the list")),
        (Verdict::Failed(note), None) => Some(format!("{case} fails: {note}")),
        (Verdict::Failed(note), Some(difference)) if note != difference => {
            Some(format!("{case} fails in another way than the list says: {note}"))
        }
        (Verdict::Skipped(note), None) => Some(format!("{case} was not played: {note}")),
        _ => None,
    });
    let unknown = skipped.keys().filter(|case| !verdicts.contains_key(**case));
    wrong.chain(unknown.map(|case| format!("there is no case {case}"))).collect()
}

/// Plays the cases about authentication, with the credentials and ACLs that `golden/README.md` names.
async fn authentication() -> Result<BTreeMap<String, Verdict>> {
    let cluster =
        Cluster::start(1, 0, Settings { master_flags: vec!["--plain-http".to_owned()], ..secure() }).await?;
    let readme = std::fs::read_to_string(folder().join("README.md"))?;
    let acls =
        readme.split("```json").nth(1).and_then(|rest| rest.split("```").next()).context("the ACLs")?;
    administer_with(&cluster, &["acl", "set", "--yes"], acls).await?;
    administer_with(&cluster, &["user", "import"], "alice s1\nbob s2\n").await?;
    let master = &cluster.addresses()[0];
    play(&[master, master, "--auth", master, "--only", "auth-*"]).await
}

async fn conformance() -> Result<()> {
    let resources = "--resources=cpus:4;mem:4096;disk:10000;ports:[31000-32000]";
    let agent_flags = vec![resources.to_owned(), "--executor-auth=optional".to_owned()];
    let settings =
        Settings { master_flags: vec!["--allow-jsonp".to_owned()], agent_flags, ..Settings::default() };
    let with_credentials = authentication().await?;
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let leader = cluster.wait_for_leader().await?;
    let address = |cluster: &Cluster, master: usize| cluster.masters[master].address.to_string();
    let master = address(&cluster, leader);
    let follower = address(&cluster, (leader + 1) % 3);
    let agent = cluster.agents[0].address.to_string();
    let mut results = play(&[&master, &agent, "--follower", &follower]).await?;
    results.extend(with_credentials);

    // The last master has no quorum, so it knows no leader and does not finish its recovery.
    for gone in [leader, (leader + 1) % 3] {
        cluster.masters[gone].kill()?;
    }
    let cases = cluster.dir().join("cases");
    let of_last = results.keys().filter(|case| WITHOUT_LEADER.iter().any(|start| case.starts_with(start)));
    std::fs::write(&cases, of_last.map(|case| format!("{case}\n")).collect::<String>())?;
    let last = address(&cluster, (leader + 2) % 3);
    wait_for("the last master to know no leader", async || {
        let head = RawHttp::connect(&last).await.ok()?.request("GET", "/redirect", &[], b"").await.ok()?;
        (head.status == 503).then_some(())
    })
    .await?;
    let cases = cases.display().to_string();
    results.extend(
        play(&[&last, &agent, "--recovering", &last, "--no-leader", &last, "--cases", &cases]).await?,
    );

    let list = std::fs::read_to_string(folder().join("skipped.tsv"))?;
    let skipped = skipped(&list)?;
    let disagreements = disagreements(&results, &skipped);
    ensure!(disagreements.is_empty(), "{}", disagreements.join("\n"));
    Ok(())
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn responses_equal_recorded_mesos_except_listed_differences() {
    conformance().await.unwrap();
}

#[test]
fn outdated_entries_in_the_list_of_differences_are_detected() {
    let results =
        verdicts("# played\nPASS a\nFAIL b: status 501 (+1 more)\nSKIP c (no --auth given)\nWARN a: x\n");
    let check = |list: &str, expect: &[&str]| {
        let found = disagreements(&results, &skipped(list).unwrap());
        assert_eq!(found, expect, "{list}");
    };
    let b = "b\tlater\tstatus 501 (+1 more)\n";
    check(&format!("# why\n{b}c\tlater\n"), &[]);
    check(b, &["c was not played: (no --auth given)"]);
    check("c\tlater\n", &["b fails: status 501 (+1 more)"]);
    check(
        "b\tlater\tstatus 501\nc\tlater\n",
        &["b fails in another way than the list says: status 501 (+1 more)"],
    );
    check(&format!("a\tx\n{b}c\tx\nd\tx\n"), &["a passes: take it off the list", "there is no case d"]);
    assert!(skipped("a\n").is_err() && skipped("a\t \n").is_err() && skipped("a\tx\na\ty\n").is_err());
}
