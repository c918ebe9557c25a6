//! Wall clocks and sync times of the nodes, which the run can change. Each node loads a library before the C
//! library that shifts the time and delays syncs.

use std::{path::Path, time::Duration};

use anyhow::Context;
use mesarch_testkit::FaultyHost;
use tempfile::TempDir;

/// The hosts of the masters, followed by those of the agents.
pub(crate) struct FaultyHosts {
    machines: Vec<(String, FaultyHost)>,
    _folder: TempDir,
}

impl FaultyHosts {
    /// Creates hosts without faults.
    ///
    /// # Errors
    /// There is no C compiler.
    pub(crate) fn build(masters: usize, agents: usize) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("mesarch-hosts-").tempdir()?;
        let names = (1..=masters).map(|number| format!("master-{number}"));
        let names = names.chain((1..=agents).map(|number| format!("agent-{number}")));

        let mut machines = Vec::new();
        for name in names {
            let machine = build(&folder.path().join(&name))?;
            machines.push((name, machine));
        }
        Ok(Self { machines, _folder: folder })
    }

    /// The environment variable that each node needs, by node name.
    pub(crate) fn environment(&self) -> Vec<(String, (String, String))> {
        let mut variables = Vec::new();
        for (name, machine) in &self.machines {
            variables.extend(machine.environment().map(|variable| (name.clone(), variable)));
        }
        variables
    }

    /// Sets a node's clock ahead by this number of seconds.
    pub(crate) fn set_clock(&self, node: usize, ahead_s: i64) -> anyhow::Result<()> {
        self.machines[node].1.set(0, ahead_s)
    }

    /// Makes each sync of a node take this much longer.
    pub(crate) fn delay_syncs(&self, node: usize, delay: Duration) -> anyhow::Result<()> {
        self.machines[node].1.set(delay.as_millis().try_into()?, 0)
    }

    /// Number of times that any node read a wrong clock or waited for a slow sync.
    pub(crate) fn affected(&self) -> anyhow::Result<i64> {
        self.machines.iter().map(|(_, machine)| machine.felt()).sum()
    }
}

fn build(folder: &Path) -> anyhow::Result<FaultyHost> {
    std::fs::create_dir(folder)?;
    FaultyHost::build(folder).context("there is no C compiler, which wrong clocks and slow disks need")
}
