//! Probes the Docker Engine, its disk and its packet rules.
//!
//! Many machines have no engine, and many engines add no rules that this agent can see. So only a part that
//! has worked before can be missing. Files in the work directory remember that across restarts, because an
//! engine may also fail to start after a reboot.
//!
//! The agent repairs nothing of the engine: a restart ends all its containers, and a copy of its rules could
//! open what a firewall has closed. The agent's [own rules](super::packet_rules) count as missing only while
//! it cannot install them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesarch_containers::{
    data::ENGINE_FILE,
    probe::{self, EngineUnreachable, PacketRules},
};
use mesarch_forwarder::machine::routes;
use mesarch_types::AgentCondition::{
    self, EngineDiskFull, EngineHangs, EngineStopped, NoEngine, PacketRulesMissing, RemapsUsers,
};
use rustix::fs::statvfs;
use tokio::{
    fs,
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{name_overlap::NameOverlap, packet_rules};
use crate::{model::conditions::SharedConditions, work_dir::disk_space::disk_shortage};

/// Maximum time for one probe.
const PROBE_WITHIN: Duration = Duration::from_secs(5);
/// Pause between two probes of the engine.
const ENGINE_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which the probe of a working engine includes `containerd` and the disk. That request starts
/// several programs.
const THOROUGH_INTERVAL: Duration = Duration::from_secs(10);
/// Pause between two probes of the packet rules.
const RULES_PAUSE: Duration = Duration::from_secs(3);
/// File with the id of the last network whose packet rules the agent has seen.
const RULES_FILE: &str = "meta/docker-packet-rules";

/// The probes of one engine.
pub(crate) struct EngineProbes {
    socket: PathBuf,
    work_dir: PathBuf,
    conditions: SharedConditions,
    own_rules: packet_rules::PacketRules,
    name_overlap: NameOverlap,
    /// Held while a thread waits for the engine's disk, so that a disk that hangs blocks only one thread.
    disk_lock: Arc<Mutex<()>>,
}

/// Accepts a result only if two probes in a row have it. One slow answer on a busy machine thus changes
/// nothing.
#[derive(Default)]
struct Debounce<T> {
    last: Option<T>,
}

impl<T: Copy + PartialEq> Debounce<T> {
    fn confirms(&mut self, result: T) -> bool {
        self.last.replace(result) == Some(result)
    }
}

impl EngineProbes {
    pub(crate) fn new(
        socket: PathBuf,
        work_dir: PathBuf,
        conditions: SharedConditions,
        own_rules: packet_rules::PacketRules,
        name_overlap: NameOverlap,
    ) -> Self {
        Self { socket, work_dir, conditions, own_rules, name_overlap, disk_lock: Arc::default() }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.watch_engine(), self.watch_packet_rules());
    }

    async fn watch_engine(&self) {
        let file = self.work_dir.join(ENGINE_FILE);
        let mut debounce = Debounce::<Option<AgentCondition>>::default();
        let mut thorough_at = Instant::now();
        loop {
            let is_thorough = Instant::now() >= thorough_at;
            let result = timeout(PROBE_WITHIN, self.probe_engine(is_thorough)).await;
            let is_known = exists(&file).await;
            let (fault, cause) = match result {
                Ok(Ok(())) => (None, String::new()),
                Ok(Err(error)) if is_known => (Some(EngineStopped), error.to_string()),
                Ok(Err(error)) => (Some(NoEngine), error.to_string()),
                Err(_) => (Some(EngineHangs), format!("no answer within {} s", PROBE_WITHIN.as_secs())),
            };

            if fault.is_some() {
                // A ping cannot show that `containerd` answers again.
                thorough_at = Instant::now();
            } else if is_thorough {
                thorough_at = Instant::now() + THOROUGH_INTERVAL;
            }
            if fault.is_none() && !is_known {
                // After a failure, the next round tries again.
                let _ = fs::write(&file, "").await;
            }

            if debounce.confirms(fault) {
                for condition in [NoEngine, EngineStopped, EngineHangs] {
                    let cause = if fault == Some(condition) { Some(cause.as_str()) } else { None };
                    self.conditions.set(condition, cause);
                }
                if fault.is_some() {
                    self.conditions.set(EngineDiskFull, None);
                }
            }
            sleep(ENGINE_PAUSE).await;
        }
    }

    async fn probe_engine(&self, is_thorough: bool) -> Result<(), EngineUnreachable> {
        if !is_thorough {
            return probe::ping(&self.socket).await;
        }

        let Some(settings) = probe::settings(&self.socket).await? else { return Ok(()) };
        self.conditions.set(RemapsUsers, settings.remaps_users.then_some("userns-remap"));
        self.name_overlap.check(&settings.address_pools, &routes().await);

        let Some(root) = settings.data_root else { return Ok(()) };
        let guard = self.disk_lock.clone().lock_owned().await;
        let shortage = spawn_blocking(move || {
            let _guard = guard;
            // An agent in a container may not see the directory.
            disk_shortage(&statvfs(&root).ok()?, &root)
        });
        self.conditions.set(EngineDiskFull, shortage.await.ok().flatten().as_deref());
        Ok(())
    }

    async fn watch_packet_rules(&self) {
        let file = self.work_dir.join(RULES_FILE);
        let mut seen_network = fs::read_to_string(&file).await.unwrap_or_default();
        let mut debounce = Debounce::<bool>::default();
        loop {
            let rules = timeout(PROBE_WITHIN, probe::packet_rules(&self.socket)).await.ok().flatten();
            if let Some(rules) = &rules
                && rules.are_present
                && rules.network != seen_network
            {
                seen_network.clone_from(&rules.network);
                // A failure affects only a later agent process, which cannot know that the rules existed.
                let _ = fs::write(&file, &seen_network).await;
            }

            let are_missing = rules.is_some_and(|rules| were_deleted(&rules, &seen_network));
            let cause = if let Some(fault) = self.own_rules.fault() {
                Some(format!("the agent cannot install its rules: {fault}"))
            } else if are_missing {
                Some("the table nat has no rule for Docker's bridge any more".to_owned())
            } else {
                None
            };

            if debounce.confirms(cause.is_some()) {
                self.conditions.set(PacketRulesMissing, cause.as_deref());
            }
            sleep(RULES_PAUSE).await;
        }
    }
}

async fn exists(file: &Path) -> bool {
    fs::try_exists(file).await.unwrap_or(false)
}

/// An engine with another network has restarted, perhaps with settings that need no rules.
fn were_deleted(rules: &PacketRules, seen_network: &str) -> bool {
    !rules.are_present && rules.network == seen_network
}

#[cfg(test)]
mod tests {
    use mesarch_types::AgentConditions;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
    };
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    #[test]
    fn a_single_result_changes_nothing() {
        let mut debounce = Debounce::<bool>::default();
        let confirmed = [true, false, true, true, false, false].map(|result| debounce.confirms(result));
        assert_eq!(confirmed, [false, false, false, true, false, true]);
    }

    #[test]
    fn only_rules_that_the_agent_has_seen_can_be_missing() {
        let rules = |are_present| PacketRules { network: "a".into(), are_present };
        assert!(were_deleted(&rules(false), "a"));
        assert!(!were_deleted(&rules(true), "a"));
        assert!(!were_deleted(&rules(false), "b"));
    }

    /// Answers each request with this JSON.
    async fn serve(listener: UnixListener, body: String) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            if stream.read(&mut [0; 4096]).await.is_ok() {
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        }
    }

    async fn reaches(conditions: &SharedConditions, expected: AgentConditions) {
        let reached = async {
            while conditions.get() != expected {
                sleep(Duration::from_millis(20)).await;
            }
        };
        let result = timeout(Duration::from_secs(60), reached).await;
        assert!(result.is_ok(), "{:?} instead of {expected:?}", conditions.get());
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn an_engine_is_stopped_only_if_it_has_answered_this_or_an_earlier_process() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("meta")).unwrap();
        let socket = folder.path().join("docker.sock");
        let start = || {
            let conditions = SharedConditions::default();
            let probes = EngineProbes::new(
                socket.clone(),
                folder.path().to_owned(),
                conditions.clone(),
                Default::default(),
                NameOverlap::default(),
            );
            (conditions, AbortOnDropHandle::new(tokio::spawn(probes.run())))
        };
        let (conditions, first_process) = start();
        reaches(&conditions, NoEngine.into()).await;
        let engine = tokio::spawn(serve(UnixListener::bind(&socket).unwrap(), "{}".into()));
        reaches(&conditions, AgentConditions::default()).await;
        drop(first_process);
        engine.abort();

        let (conditions, _second_process) = start();
        reaches(&conditions, EngineStopped.into()).await;
        std::fs::remove_file(folder.path().join(ENGINE_FILE)).unwrap();
        reaches(&conditions, NoEngine.into()).await;
    }
}
