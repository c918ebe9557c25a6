//! Controls the systemd unit of a master or agent. `systemctl` has timeouts of its own.

use std::fmt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use mesarch_security::MachineRole;

/// The unit that runs a role. Formats as its name.
pub(super) struct Unit(pub(super) MachineRole);

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mesarch-{}", self.0)
    }
}

impl Unit {
    /// The file with the variables of every start.
    pub(super) fn environment_file(&self) -> PathBuf {
        format!("/etc/mesarch/{}.env", self.0).into()
    }

    /// The file with the variables of the first start.
    pub(super) fn setup_file(&self) -> PathBuf {
        format!("/run/{self}-setup.env").into()
    }

    /// Runs `systemctl` for this unit, and returns its output.
    pub(super) fn systemctl(&self, arguments: &[&str]) -> Result<String> {
        systemctl(arguments, &self.to_string())
    }

    pub(super) fn property(&self, name: &str) -> Result<String> {
        self.systemctl(&["show", "--value", "--property", name])
    }

    /// Returns true if the process has ended by itself, also if systemd will restart it.
    pub(super) fn has_failed(&self) -> Result<bool> {
        Ok(matches!(self.property("SubState")?.as_str(), "failed" | "auto-restart"))
    }

    /// Returns the last lines of the log, or nothing if the journal cannot be read.
    pub(super) fn log_since(&self, time: Timestamp) -> String {
        // The journal may not have stored the last line of the process yet.
        let _ = Command::new("journalctl").arg("--sync").output();

        let output = Command::new("journalctl")
            .args(["--quiet", "--output=cat", "--lines=10"])
            .arg(format!("--unit={self}"))
            .arg(format!("--since=@{}", time.as_second()))
            .output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }
}

/// Runs `systemctl` for a unit, and returns its output.
pub(super) fn systemctl(arguments: &[&str], unit: &str) -> Result<String> {
    let output = Command::new("systemctl").args(arguments).arg(unit).output();
    let output = output.context("cannot run systemctl")?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`systemctl {} {unit}` failed: {}", arguments.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Finds the error with which the program has ended, among its log lines and those of systemd.
pub(super) fn final_error(log: &str) -> Option<&str> {
    let mut messages = log.lines().filter_map(|line| line.strip_prefix("mesarch: "));
    messages.rfind(|message| !message.starts_with("warning: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_error_of_the_program_is_the_cause() {
        let noise = "mesarch: warning: unknown variable\n\
                     2027-01-02T09:06:41Z  WARN mesarch_agent::agent: cannot create control groups\n\
                     mesarch-agent.service: Failed with result 'exit-code'.\n";
        assert_eq!(final_error(noise), None);

        let log = format!("mesarch: an earlier error\nmesarch: the token is used up\n{noise}");
        assert_eq!(final_error(&log), Some("the token is used up"));
    }
}
