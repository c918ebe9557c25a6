//! Runs the shell commands in `README.md` and `ops/docs` against a real cluster.
//!
//! Each page becomes one bash script with the lines of its `sh` blocks. The directory with the tested
//! programs is in the `PATH` and is `target/debug`, and `mesarch` finds the cluster. A comment directly above
//! a block excludes the block:
//!
//! | comment | meaning |
//! |---|---|
//! | `<!-- not run: REASON -->` | no test runs the block |
//! | `<!-- run by FILE -->` | the test in this file runs the commands |

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use mesarch_testkit::cluster::binary;
use mesarch_testkit::{Cluster, Settings};
use tokio::process::Command;

use crate::support::command::{Ended, WITHIN, files_below, finish_within};

/// First line of each script. It prints the page and the line number before each command.
const TRACE: &str = "PS4='+ $0:$LINENO: '; set -ex -o pipefail; ";

/// The commands of a page.
#[derive(Debug, Default)]
struct Script {
    /// The page with empty lines in place of all text, so that commands keep their line numbers.
    text: String,
    /// Files with the tests that run other blocks.
    others: Vec<PathBuf>,
}

impl Script {
    fn of(page: &str) -> Self {
        let mut script = Self::default();
        let mut block = None;
        let mut above = "";
        for line in page.lines() {
            match (block, line.trim_start().strip_prefix("```")) {
                (None, Some(language)) => block = Some(language == "sh" && script.includes(above)),
                (Some(_), Some(_)) => block = None,
                (Some(true), None) => script.text += line,
                _ => {}
            }
            script.text.push('\n');
            above = line.trim_start();
        }
        script
    }

    /// Returns true if the line above a block does not exclude the block.
    fn includes(&mut self, above: &str) -> bool {
        let comment = above.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
        let comment = comment.unwrap_or_default();
        let reason = comment.strip_prefix("not run: ");
        let file = comment.strip_prefix("run by ");
        self.others.extend(file.map(PathBuf::from));
        reason.is_none() && file.is_none()
    }

    /// Runs the script in an empty directory that has only `target/debug`.
    async fn run(&self, page: &str, masters: &str) -> Result<Ended> {
        let programs = binary()?.parent().context("a program is in a directory")?.to_owned();
        let place = tempfile::tempdir()?;
        std::fs::create_dir(place.path().join("target"))?;
        std::os::unix::fs::symlink(&programs, place.path().join("target/debug"))?;
        let path = std::env::var("PATH")?;
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{TRACE}{}", self.text), page]).current_dir(place.path());
        bash.env("PATH", format!("{}:{path}", programs.display())).env("MESARCH_MASTER", masters);
        // A page has up to fifty commands.
        finish_within(10 * WITHIN, bash).await
    }
}

/// Paths of the pages, relative to `root`.
fn pages(root: &Path) -> Result<Vec<PathBuf>> {
    let mut pages = vec![PathBuf::from("README.md")];
    for file in files_below(&root.join("ops/docs")) {
        if file.extension().is_some_and(|extension| extension == "md") {
            pages.push(file.strip_prefix(root)?.to_owned());
        }
    }
    Ok(pages)
}

async fn run_all() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the crate has a folder")?;
    let mut ran = 0;
    for page in pages(root)? {
        let name = page.display().to_string();
        let script = Script::of(&std::fs::read_to_string(root.join(&page))?);
        for file in &script.others {
            ensure!(root.join(file).is_file(), "{name}: there is no test {}", file.display());
        }
        if script.text.trim().is_empty() {
            continue;
        }
        let cluster = Cluster::start(3, 1, Settings::default()).await?;
        let ended = script.run(&name, &cluster.addresses().join(",")).await.with_context(|| name.clone())?;
        ensure!(ended.status == 0, "{name} ended with {}:\n{}{}", ended.status, ended.out, ended.err);
        ran += 1;
    }
    ensure!(ran >= 2, "only {ran} pages have commands");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_commands_of_the_pages_for_users_succeed() {
    run_all().await.unwrap();
}

#[tokio::test]
async fn a_failed_command_is_reported_with_its_page_and_line() {
    let page = "# Title\n```text\nfalse\n```\n<!-- not run: slow -->\n```sh\nfalse\n```\n\
        <!-- run by a.rs -->\n```sh\nfalse\n```\n```sh\ntest -x target/debug/mesarch\nfalse # 15\n```\n";
    let script = Script::of(page);
    assert_eq!(script.others, [Path::new("a.rs")]);
    let ended = script.run("page.md", "").await.unwrap();
    assert_eq!((ended.status, ended.err.lines().last()), (1, Some("+ page.md:15: false")), "{ended:?}");
}
