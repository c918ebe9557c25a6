//! Lets the kernel's OOM killer choose tasks before the agent when the machine has no memory left.
//!
//! The kernel kills the process that uses the most memory, after it has added the `oom_score_adj` of each
//! process, in thousandths of the machine's memory. Children inherit this value. The forwarder keeps the
//! agent's value, because all services of the machine depend on it. Launchers and built-in executors reset it
//! before they start anything, and all programs of frameworks outside of Docker descend from them.

use std::{fs, io};

const OWN_FILE: &str = "/proc/self/oom_score_adj";
/// With -1000, the kernel could not even kill an agent that has taken all memory itself.
const PROTECTED: i32 = -900;
/// The default of the kernel and of Docker.
const NEUTRAL: i32 = 0;

/// Protects this process. A protection that the operator has set, for example with systemd, stays as it is.
///
/// # Errors
/// Fails without the capability `CAP_SYS_RESOURCE`.
pub fn protect() -> io::Result<()> {
    if is_protected() {
        return Ok(());
    }

    // If the next step is refused, the agent at least does not come before its tasks.
    reset()?;
    fs::write(OWN_FILE, PROTECTED.to_string())
}

/// Drops the value that this process has inherited.
///
/// The process must still have the agent's privileges. The kernel then also makes the new value the lowest
/// one that descendants without privileges can choose.
pub(crate) fn reset() -> io::Result<()> {
    match fs::write(OWN_FILE, NEUTRAL.to_string()) {
        Err(error) if is_protected() => Err(io::Error::new(error.kind(), format!("{OWN_FILE}: {error}"))),
        // The kernel may refuse to lower a positive value, which is harmless.
        _ => Ok(()),
    }
}

/// Drops the value that a child has inherited. The child already runs, so this is only for trusted programs.
pub(crate) fn reset_child(pid: u32) {
    // The child may have ended.
    let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), NEUTRAL.to_string());
}

fn is_protected() -> bool {
    fs::read_to_string(OWN_FILE).is_ok_and(|value| value.starts_with('-'))
}
