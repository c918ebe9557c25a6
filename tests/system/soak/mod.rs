//! Hours of load and faults, in which the use of each resource must reach a plateau.
//!
//! `e2e/operations/upgrade.rs` runs `upgrade.sh`, which has the same cluster and load.

use std::path::Path;

use tokio::process::Command;

use super::scenarios::{MINUTES_MAX, programs, run_within};
use crate::support::script::folder;

#[tokio::test]
async fn the_plateau_rule_tells_leaks_from_bounded_use() {
    let test = Command::new("python3")
        .arg("-B")
        .arg(folder("system/soak").join("plateau_test.py"))
        .output()
        .await
        .unwrap();
    assert!(test.status.success(), "{}", String::from_utf8_lossy(&test.stderr));
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn soak_reaches_plateaus_and_loses_no_write() {
        let minutes =
            std::env::var("SOAK_MINUTES").expect("`cargo xtask verify --full soak` sets SOAK_MINUTES");
        let limit = minutes.parse::<u32>().unwrap() + MINUTES_MAX;
        let arguments = [Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("soak"), minutes.into()];
        run_within(limit, "soak/soak.sh", &programs().unwrap(), &arguments).await.unwrap();
    }
}
