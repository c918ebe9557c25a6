//! Starts the forwarder when there are routes, passes them on, and collects its faults. The forwarder outlives the agent, like an
//! executor, and exits by itself when its table is empty.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use mesarch_forwarder::control::{self, FRAME_BYTES_MAX, read_frame, send};
use mesarch_proto::forwarder::{Faults, Settings, Status, TableUpdate, control::Kind};
use mesarch_routes::Table;
use mesarch_security::Identity;
use mesarch_types::{FrameworkId, TaskId};
use tokio::{
    net::{
        UnixStream,
        unix::{ReadHalf, WriteHalf},
    },
    process::Command,
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

/// The least time between two connections to a forwarder.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two checks for a new certificate.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(1);
/// Twice this time without a status means that the forwarder hangs.
const STATUS_WITHIN: Duration = Duration::from_secs(8);
/// Time for which an agent that leaves tries to stop its forwarder.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// The tasks on this agent that have not ended.
pub(crate) type LiveTasks = BTreeSet<(FrameworkId, TaskId)>;

/// The agent's side of its forwarder.
pub(crate) struct Supervisor {
    pub(crate) work_dir: PathBuf,
    pub(crate) program: PathBuf,
    pub(crate) settings: Settings,
    /// `None` if security is off.
    pub(crate) identity: Option<Identity>,
    pub(crate) table: watch::Receiver<Option<Table>>,
    pub(crate) live_tasks: watch::Receiver<LiveTasks>,
    pub(crate) faults: watch::Sender<Faults>,
}

impl Supervisor {
    /// Never returns.
    pub(crate) async fn run(mut self) {
        // Number of forwarders in a row that have ended without a status.
        let mut failed_starts = 0;
        loop {
            let began = Instant::now();
            match self.connect().await {
                Ok(stream) => failed_starts = if self.serve(stream).await { 0 } else { failed_starts + 1 },
                Err(error) => self.report_fault(format!("cannot start: {error}")),
            }
            if failed_starts > 2 {
                self.report_fault("exits as soon as it starts".to_owned());
            }
            tokio::time::sleep_until(began + RECONNECT_INTERVAL).await;
        }
    }

    /// Connects to the running forwarder, or starts one when it is needed.
    async fn connect(&mut self) -> io::Result<UnixStream> {
        let has_crashed = match control::connect(&self.work_dir).await {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => true,
            connected => return connected,
        };
        // After a crash, a forwarder with an empty table removes what the last one has left.
        let is_needed =
            |table: &Option<Table>| table.as_ref().is_some_and(|it| has_crashed || !it.services.is_empty());
        if !is_needed(&self.table.borrow()) {
            self.report(Faults::default());
        }
        self.table.wait_for(is_needed).await.map(drop).map_err(io::Error::other)?;
        let work_dir = self.work_dir.clone();
        let listener = OwnedFd::from(spawn_blocking(move || control::listen(&work_dir)).await??);
        let mut command = Command::new(&self.program);
        command.arg0("mesarch").arg(mesarch_forwarder::SUBCOMMAND).current_dir("/").env_clear();
        command
            .env(mesarch_forwarder::WORK_DIR, &self.work_dir)
            .envs(std::env::var_os("PATH").map(|it| ("PATH", it)));
        let child = command.stdin(listener).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        tracing::info!(pid = child.id(), "started the forwarder");
        drop(command);
        control::connect(&self.work_dir).await
    }

    /// Runs until the forwarder ends. Returns true if it has sent a status, or had no reason to stay.
    async fn serve(&self, mut stream: UnixStream) -> bool {
        let (reader, writer) = stream.split();
        let mut has_answered = false;
        let Err(error) = tokio::select! {
            ended = self.send_routes(writer) => ended,
            ended = self.read_statuses(reader, &mut has_answered) => ended,
        };
        let has_routes = self.table.borrow().as_ref().is_some_and(|table| !table.services.is_empty());
        if has_routes {
            tracing::warn!(%error, "the forwarder has ended, and its connections with it; starting another one");
        }
        has_answered || !has_routes
    }

    async fn send_routes(&self, mut writer: WriteHalf<'_>) -> io::Result<Infallible> {
        let mut tables = self.table.clone();
        let mut live_tasks = self.live_tasks.clone();
        let mut sent_table = None;
        let mut sent_generation = None;
        loop {
            let generation = self.identity.as_ref().map_or(0, Identity::generation);
            if sent_generation.replace(generation) != Some(generation) {
                send(&mut writer, Kind::Settings(self.settings.clone())).await?;
            }
            let table = tables.borrow_and_update().clone();
            let live = live_tasks.borrow_and_update().clone();
            // The leader's table may be old, or have an instance whose launch has not arrived yet.
            let runs = |framework: &str, task: &str| {
                live.contains(&(FrameworkId::from(framework), TaskId::from(task)))
            };
            let table = table.map(|table| table.without_ended(runs));
            if let Some(table) = table.filter(|table| sent_table.as_ref() != Some(table)) {
                send(&mut writer, Kind::Update(table.changes_since(&sent_table.unwrap_or_default()))).await?;
                sent_table = Some(table);
            }
            tokio::select! {
                Ok(()) = tables.changed() => {}
                Ok(()) = live_tasks.changed() => {}
                () = sleep(CERTIFICATE_INTERVAL) => {}
            }
        }
    }

    async fn read_statuses(
        &self,
        mut reader: ReadHalf<'_>,
        has_answered: &mut bool,
    ) -> io::Result<Infallible> {
        loop {
            let mut next = std::pin::pin!(read_frame::<Status>(&mut reader, FRAME_BYTES_MAX));
            // The second wait lets an agent that was frozen itself read what has arrived.
            let mut status = timeout(STATUS_WITHIN, &mut next).await;
            if status.is_err() {
                status = timeout(STATUS_WITHIN, &mut next).await;
            }
            let status = match status {
                Ok(status) => status?,
                Err(_) => {
                    self.report_fault(
                        "hangs; kill the process mesarch-forward, and the agent starts another one"
                            .to_owned(),
                    );
                    next.await?
                }
            };
            *has_answered = true;
            status
                .failures
                .iter()
                .for_each(|failure| tracing::info!(failure, "the forwarder has reset a connection"));
            self.report(status.faults.unwrap_or_default());
        }
    }

    fn report_fault(&self, text: String) {
        self.report(Faults { general: vec![text], ..Faults::default() });
    }

    /// Logs the faults that are new, and passes all on to the leader.
    fn report(&self, faults: Faults) {
        let texts = |faults: &Faults| {
            Vec::from_iter(
                faults.general.iter().chain(faults.ports.values()).chain(faults.peers.values()).cloned(),
            )
        };
        self.faults.send_if_modified(|known| {
            let old = texts(known);
            let new = texts(&faults);
            new.iter()
                .filter(|text| !old.contains(text))
                .for_each(|text| tracing::warn!("the forwarder {text}"));
            *known = faults;
            old != new
        });
    }
}

/// Makes the forwarder exit, because its agent leaves the cluster.
pub(crate) async fn stop(work_dir: &Path, settings: Settings) {
    let owner = settings.owner;
    let stopped = async {
        let mut stream = control::connect(work_dir).await?;
        send(&mut stream, Kind::Settings(settings)).await?;
        send(&mut stream, Kind::Update(TableUpdate::default())).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // Usually none runs. One that misses this exits after the recovery timeout.
    if let Ok(Err(error)) = timeout(STOP_WITHIN, stopped).await
        && error.kind() == ErrorKind::ConnectionRefused
    {
        mesarch_forwarder::clean_up(work_dir, Some(owner)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_that_leaves_removes_what_a_crashed_forwarder_has_left() {
        let dir = tempfile::tempdir().unwrap();
        // A file refuses connections like a closed socket, and no child of another test can inherit it.
        std::fs::write(control::socket_path(dir.path()), "").unwrap();
        stop(dir.path(), Settings::default()).await;
        assert!(!control::socket_path(dir.path()).exists());
    }
}
