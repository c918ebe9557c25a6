//! The released binary must not contain the known bugs that the chaos suite can enable.

use std::process::Command;

use anyhow::{Result, ensure};
use mesarch_fault_injection::Fault;
use mesarch_testkit::cluster::binary;

use super::STATUS_USAGE;
use crate::support::command::run;

const GREP_FOUND_NOTHING: i32 = 1;

async fn refuse_every_fault() -> Result<()> {
    // Unoptimised code would need half a minute for this search.
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").args(["--text", "--only-matching", "--fixed-strings"]);
    let found = grep.arg(Fault::ALL.map(Fault::name).join("\n")).arg(binary()?).output()?;
    ensure!(found.status.code() == Some(GREP_FOUND_NOTHING), "the binary has faults: {found:?}");
    for words in [["master", "--fault=barrier-ignored"], ["agent", "--fault=launch-unstored"]] {
        let ended = run("", &words).await?;
        ensure!(ended.status == STATUS_USAGE && ended.err.contains("--fault"), "{words:?}: {ended:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn released_binaries_contain_no_injectable_bugs() {
    refuse_every_fault().await.unwrap();
}
