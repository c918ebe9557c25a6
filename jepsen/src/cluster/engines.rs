//! A real Docker Engine for each agent, in the agent's network namespace.

use anyhow::Context;
use mesarch_testkit::lab::{DockerEngine, run_command};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::workloads::service::BUSYBOX;

/// The image that each engine has.
pub(crate) const IMAGE: &str = "box";
/// Shell command that creates an image with the name `$2` and the program `$1`. The flag `$0` selects the
/// engine.
const IMPORT: &str = r#"tar -c -C / "${1#/}" | docker "$0" import - "$2""#;

/// The engines, in the order of the agents. Dropping the value ends them and their containers.
pub(crate) struct Engines {
    engines: Vec<DockerEngine>,
    /// Declared last, so that the engines end before their files are removed.
    _folder: TempDir,
}

impl Engines {
    /// Starts the engines in the run's private network, and creates their image.
    ///
    /// # Errors
    /// Docker or the static BusyBox is missing.
    pub(crate) async fn start(masters: usize, agents: usize) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("mesarch-engines-").tempdir()?;

        let mut engines = Vec::new();
        for agent in 0..agents {
            let path = folder.path().join(agent.to_string());
            std::fs::create_dir(&path)?;
            let mut engine = DockerEngine::on_node(&path, masters + agent);
            engine.spawn()?;
            engines.push(engine);
        }

        for engine in &engines {
            engine.wait_until_ready().await?;
            run_command(&["sh", "-c", IMPORT, &engine.host_flag(), BUSYBOX, IMAGE], "")
                .context("cannot create the image")?;
        }
        Ok(Self { engines, _folder: folder })
    }

    /// The flag that each agent needs, by node name.
    pub(crate) fn flags(&self) -> Vec<(String, String)> {
        let engines = self.engines.iter().enumerate();
        engines.map(|(agent, engine)| (format!("agent-{}", agent + 1), engine.agent_flag())).collect()
    }

    /// Sends a signal to an engine, unless it has ended.
    pub(crate) fn signal(&mut self, agent: usize, signal: Signal) -> anyhow::Result<()> {
        self.engines[agent].signal(signal)
    }

    /// Starts an engine again as soon as it has ended. Does not wait until the engine answers.
    pub(crate) async fn start_again(&mut self, agent: usize) -> anyhow::Result<()> {
        let engine = &mut self.engines[agent];
        engine.stop().await?;
        engine.spawn()
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        // Each engine waits for its daemon when it is dropped. Signal all first to end them in parallel.
        for engine in &mut self.engines {
            let _ = engine.signal(Signal::TERM);
        }
    }
}
