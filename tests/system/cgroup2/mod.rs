//! Isolation of tasks on a kernel with control groups of version 2, in a virtual machine.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use mesarch_testkit::cluster::binary;

fn tasks_are_isolated() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("lab/vm/run.sh");
    let inside = Path::new(env!("CARGO_MANIFEST_DIR")).join("system/cgroup2/inside.sh");
    let output = Command::new("bash").arg(script).arg(folder.path()).arg(binary()?).arg(inside).output()?;
    let shown = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(shown.lines().any(|line| line.trim() == "PASSED"), "{shown}\n{errors}");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn tasks_are_isolated_with_control_groups_of_version_2() {
        tasks_are_isolated().unwrap();
    }
}
