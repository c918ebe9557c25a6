//! A cluster behind a proxy, whose masters move. The scenario is `tests/networks/proxy.sh`.

use std::path::Path;
use std::process::Stdio;

use mesarch_testkit::{cluster::binary, skip};
use tokio::process::Command;

use crate::clients::script::installed;

/// Number of lines of a failed scenario's output that are shown.
const LINES_SHOWN: usize = 200;

#[tokio::test]
async fn a_workstation_works_through_one_proxy_before_and_after_the_masters_move() {
    let needs = "PATH=$PATH:/usr/sbin; unshare --net true && for it in haproxy nginx openssl nft chromium npm; do command -v $it || exit; done";
    if !Command::new("sh").args(["-c", needs]).output().await.unwrap().status.success() {
        return skip(
            "this test needs root, network namespaces, HAProxy, nginx, openssl, nft, Chromium and npm",
        );
    }
    let (modules, log) = (installed("web-ui", "1").await.unwrap(), tempfile::NamedTempFile::new().unwrap());
    let mut command = Command::new("timeout");
    command.args(["8m", "bash"]).arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("networks/proxy.sh"));
    command.arg(binary().unwrap().parent().unwrap()).arg(modules).stdin(Stdio::null());
    command.stdout(log.as_file().try_clone().unwrap()).stderr(log.as_file().try_clone().unwrap());
    let status = command.status().await.unwrap();
    let output = String::from_utf8_lossy(&std::fs::read(&log).unwrap()).into_owned();
    let last: Vec<_> = output.lines().skip(output.lines().count().saturating_sub(LINES_SHOWN)).collect();
    assert!(status.success(), "{status}:\n{}", last.join("\n"));
}
