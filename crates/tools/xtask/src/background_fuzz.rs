//! Runs the parser tests with random input in the background, on the CPU time that the other tests leave free.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::profile::Profile;
use crate::steps::say;

/// The running process of `mesarch-fuzz`.
pub(crate) struct BackgroundFuzz(Child);

impl BackgroundFuzz {
    /// Starts `mesarch-fuzz` with the lowest CPU priority. The program must already be built.
    pub(crate) fn fuzz(profile: Profile, seconds: u64, seed: u64) -> Result<Self> {
        let program = profile.program("mesarch-fuzz")?;
        let child = Command::new("nice")
            .args(["-n", "19"])
            .arg(&program)
            .args(["--seconds", &seconds.to_string(), "--seed", &seed.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        Ok(Self(child))
    }

    /// Waits for the process and prints its output. The process ends by itself after the given time. Returns true if it
    /// succeeded.
    pub(crate) fn finish(self) -> Result<bool> {
        let output = self.0.wait_with_output().context("cannot wait for the fuzz process")?;
        say(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim_end())?;
        Ok(output.status.success())
    }
}
