//! Installs the Debian packages that the tests need.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::steps::say;

/// Debian packages, each with a shell command that succeeds if the package is installed.
const PACKAGES: [(&str, &str); 10] = [
    ("command -v haproxy || test -x /usr/sbin/haproxy", "haproxy"),
    ("command -v nginx || test -x /usr/sbin/nginx", "nginx-light"),
    ("command -v openssl", "openssl"),
    ("command -v nft", "nftables"),
    ("command -v ip", "iproute2"),
    ("command -v curl", "curl"),
    ("command -v chromium", "chromium"),
    ("command -v npm", "npm"),
    ("python3 -c 'import ensurepip, venv'", "python3-venv"),
    (
        "python3 -c 'import os, sysconfig; os.stat(sysconfig.get_path(\"include\") + \"/Python.h\")'",
        "python3-dev",
    ),
];

/// Installs the missing packages.
///
/// Without root, this function only prints the missing packages. Tests that need a missing package are skipped, or fail
/// with the reason.
pub(crate) fn install() -> Result<()> {
    let missing = missing();
    if missing.is_empty() {
        return say("packages: nothing is missing");
    }
    let names = missing.join(" ");
    if !fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        return say(&format!("packages: the tests need {names}; as root, run: apt-get install {names}"));
    }
    say(&format!("packages: installing {names} with apt-get"))?;
    let fails = |&package: &&str| !apt_get(&["install", "--yes", "--no-install-recommends", package]);
    let mut failed: Vec<&str> = missing.into_iter().filter(fails).collect();
    if !failed.is_empty() {
        // The package lists of a new machine may be missing or out of date.
        apt_get(&["update"]);
        failed.retain(fails);
    }
    if !failed.is_empty() {
        let names = failed.join(" ");
        say(&format!("packages: apt-get cannot install {names}; tests that need them are skipped or fail"))?;
    }
    Ok(())
}

fn missing() -> Vec<&'static str> {
    let is_missing = |probe: &str| !succeeds(Command::new("sh").args(["-c", probe]).stderr(Stdio::null()));
    PACKAGES.iter().filter(|(probe, _)| is_missing(probe)).map(|(_, package)| *package).collect()
}

fn apt_get(arguments: &[&str]) -> bool {
    // Wait for the lock: a machine that has just started may be installing updates.
    let wait = ["--quiet", "--option", "DPkg::Lock::Timeout=120"];
    succeeds(Command::new("apt-get").args(wait).args(arguments).env("DEBIAN_FRONTEND", "noninteractive"))
}

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).status().is_ok_and(|status| status.success())
}
