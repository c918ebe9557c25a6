//! Health checks and checks of tasks, with the rules of Mesos.
//!
//! A health check decides whether a task is healthy; a task that is not healthy for too long is killed. A
//! check only reports its result. Both run inside the network and the container of the task. A check that
//! cannot run, for example because the Docker Engine restarts, has no result: it says nothing about the task.
//!
//! The health checks of stacks have the rules of Compose instead, see [`StackCheck`] and [`StackHealth`].

use std::{
    fs::{File, metadata},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    os::unix::{fs::MetadataExt, process::CommandExt},
    process::Command,
    sync::Arc,
    time::Duration,
};

use mesarch_containers::{Container, ExecError, Running, environment::PATH, process::ProcessId, users};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{
    CheckInfo, CheckStatusInfo, CommandInfo, HealthCheck, TaskInfo, check_info, check_status_info,
    health_check, network_info::Protocol,
};
use rustix::{
    fd::AsFd,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use url::Url;

use crate::{
    stack_check::{CheckSource, StackCheck},
    stack_health::StackHealth,
};

/// Timeout of a check without a timeout.
const UNLIMITED: Duration = Duration::from_secs(365 * 86_400);
/// Shortest timeout of a check. `curl` treats a timeout below one millisecond as no timeout.
const TIMEOUT_MIN: Duration = Duration::from_millis(2);
/// Time for which results are held back after the end of the task's first process. The end of the task
/// cancels them.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
/// Status codes of healthy services.
const HEALTHY_STATUS: std::ops::Range<u32> = 200..400;
/// Exit statuses with which shells and the Docker Engine report that a program has not started.
const NOT_EXECUTABLE: u32 = 126;
const NOT_FOUND: u32 = 127;

/// A new result that the framework must learn.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CheckReport {
    Health {
        /// Why the check has failed. `None` means that the task is healthy.
        failure: Option<String>,
        /// The task has failed its health check too often in a row.
        kill: bool,
    },
    Check(CheckStatusInfo),
}

/// Runs commands next to the program of a task.
pub(super) trait CommandRunner: Clone + Send + Sync + 'static {
    /// Returns the exit status. A command that takes longer than `longest` fails, and is killed.
    fn run(
        &self,
        command: CommandInfo,
        longest: Duration,
    ) -> impl Future<Output = Result<i32, ExecError>> + Send;
}

impl CommandRunner for Arc<Container> {
    async fn run(&self, command: CommandInfo, longest: Duration) -> Result<i32, ExecError> {
        self.clone().check(command, longest).await
    }
}

/// Starts the checks of a task. They end when the result is dropped.
pub(super) fn start(
    task: &TaskInfo,
    instructions: &Instructions,
    running: &Running,
    runner: impl CommandRunner,
    reports: &mpsc::Sender<(String, CheckReport)>,
) -> JoinSet<()> {
    let mut checks = JoinSet::new();
    let pid = running.pid;
    let process = pid.and_then(|pid| ProcessId::of(pid).ok());
    // The process may have ended already, or run where this executor cannot see it.
    let held_until = (pid.is_some() && process.is_none()).then(|| Instant::now() + ENDS_WITHIN);
    let reports = Reports { task: task.task_id.value.clone(), process, held_until, sender: reports.clone() };
    let target = CheckTarget { pid, runner };
    if let Some(chosen) = StackCheck::choose(task, instructions, running.image_check.as_deref()) {
        // Clients reach a container at its own address, not at loopback. Only root can enter its network.
        let host = running.addresses.first().copied();
        let target = CheckTarget { pid: pid.filter(|_| users::can_switch()), ..target.clone() };
        checks.spawn(watch_stack_health(chosen, host, target, reports.clone()));
    } else if let Some(check) = task.health_check.clone() {
        checks.spawn(watch_health(check, target.clone(), reports.clone()));
    }
    if let Some(check) = task.check.clone() {
        checks.spawn(watch(check, target, reports));
    }
    checks
}

/// The result of a check that has no result yet.
pub(super) fn unknown(check: &CheckInfo) -> CheckStatusInfo {
    status(check.r#type(), None)
}

#[derive(Clone)]
struct Reports {
    task: String,
    /// The first process of the task.
    process: Option<ProcessId>,
    /// No failure of a health check is reported before this time.
    held_until: Option<Instant>,
    sender: mpsc::Sender<(String, CheckReport)>,
}

impl Reports {
    async fn send(&self, report: CheckReport) {
        if let (Some(until), CheckReport::Health { failure: Some(_), .. }) = (self.held_until, &report) {
            sleep_until(until).await;
        }
        // A check also fails if its task finishes meanwhile.
        if self.process.as_ref().is_some_and(ProcessId::is_ending) {
            sleep(ENDS_WITHIN).await;
        }
        // Fails only if the executor has ended.
        let _ = self.sender.send((self.task.clone(), report)).await;
    }
}

/// The task that is checked.
#[derive(Clone)]
struct CheckTarget<R> {
    /// Process with the network of the task. `None` means the network of this process.
    pid: Option<i32>,
    runner: R,
}

/// Action of a check: a command, an HTTP request or a TCP connection to any of the addresses.
#[derive(Clone, Debug)]
enum Probe {
    Command(CommandInfo),
    Http(String),
    Tcp(Vec<SocketAddr>),
}

impl<R: CommandRunner> CheckTarget<R> {
    /// Runs a probe. Returns the exit status, the status code of HTTP, or 0 for a successful connection.
    async fn probe(&self, probe: &Probe, longest: Duration) -> Result<u32, ExecError> {
        let pid = self.pid;
        match probe.clone() {
            Probe::Command(command) => self.runner.run(command, longest).await.map(i32::cast_unsigned),
            Probe::Http(url) => in_network(pid, longest, move || request(&url, longest)).await,
            Probe::Tcp(addresses) => {
                let connect = move || connect_to_any(&addresses, longest).map(|()| 0);
                in_network(pid, longest, move || connect().map_err(ExecError::Failed)).await
            }
        }
    }

    /// Runs the probe of a health check. Returns the reason if it fails, and an error if it cannot run.
    async fn failure(&self, probe: &Probe, check: &HealthCheck) -> io::Result<Option<String>> {
        Ok(match (probe, self.probe(probe, limit(check.timeout_seconds())).await) {
            (Probe::Http(_), Ok(code)) if HEALTHY_STATUS.contains(&code) => None,
            (Probe::Http(_), Ok(code)) => Some(format!("HTTP status {code}")),
            (_, Ok(0)) => None,
            // The output is not reported, because it may contain secrets.
            (_, Ok(status @ (NOT_EXECUTABLE | NOT_FOUND))) => {
                Some(format!("exit status {status}: a program is missing or not executable"))
            }
            (_, Ok(status)) => Some(format!("exit status {status}")),
            (_, Err(ExecError::Failed(error))) => Some(error.to_string()),
            (_, Err(ExecError::NotRun(error))) => return Err(error),
        })
    }
}

async fn watch_stack_health<R: CommandRunner>(
    chosen: StackCheck,
    host: Option<IpAddr>,
    target: CheckTarget<R>,
    reports: Reports,
) {
    let Some(probe) = stack_probe(&chosen, host) else { return };
    let check = chosen.check;
    let mut health = StackHealth::new(&check, chosen.start_interval);
    let began = Instant::now();
    loop {
        match target.failure(&probe, &check).await {
            Ok(failure) => {
                if health.record(failure.is_none(), began.elapsed()) {
                    reports.send(CheckReport::Health { failure, kill: false }).await;
                }
            }
            // The warning would be the last output of a program that has crashed.
            Err(_) if target.pid.is_some() && reports.process.as_ref().is_none_or(ProcessId::is_ending) => {}
            Err(error) => {
                tracing::warn!(task = %reports.task, %error, "a health check cannot run; trying again")
            }
        }
        sleep(health.pause()).await;
    }
}

async fn watch_health<R: CommandRunner>(check: HealthCheck, target: CheckTarget<R>, reports: Reports) {
    let Some(probe) = health_probe(&check, None) else { return };
    let began = Instant::now();
    let mut healthy = None;
    let mut failures = 0_u32;
    sleep(seconds(check.delay_seconds())).await;
    loop {
        let failure = match target.failure(&probe, &check).await {
            Ok(failure) => failure,
            Err(error) => {
                tracing::warn!(task = %reports.task, %error, "a health check cannot run; trying again");
                sleep(seconds(check.interval_seconds())).await;
                continue;
            }
        };
        let is_in_grace_period =
            healthy.is_none() && began.elapsed() <= seconds(check.grace_period_seconds());
        if failure.is_none() {
            failures = 0;
            if healthy != Some(true) {
                reports.send(CheckReport::Health { failure, kill: false }).await;
            }
            healthy = Some(true);
        } else if !is_in_grace_period {
            failures += 1;
            healthy = Some(false);
            let kill = failures >= check.consecutive_failures();
            reports.send(CheckReport::Health { failure, kill }).await;
        }
        sleep(seconds(check.interval_seconds())).await;
    }
}

async fn watch<R: CommandRunner>(check: CheckInfo, target: CheckTarget<R>, reports: Reports) {
    let Some(probe) = probe(&check) else { return };
    let mut last = unknown(&check);
    sleep(seconds(check.delay_seconds())).await;
    loop {
        let now = match target.probe(&probe, limit(check.timeout_seconds())).await {
            Ok(result) => status(check.r#type(), Some(Some(result))),
            Err(ExecError::Failed(_)) => status(check.r#type(), Some(None)),
            Err(ExecError::NotRun(error)) => {
                tracing::warn!(task = %reports.task, %error, "a check cannot run; trying again");
                last
            }
        };
        if now != last {
            reports.send(CheckReport::Check(now)).await;
            last = now;
        }
        sleep(seconds(check.interval_seconds())).await;
    }
}

/// The status of a check. `result` is `None` before the first result; the inner value is `None` if the check
/// got no answer.
fn status(kind: check_info::Type, result: Option<Option<u32>>) -> CheckStatusInfo {
    use check_status_info::{Command, Http, Tcp};
    let mut status = CheckStatusInfo { r#type: Some(kind as i32), ..Default::default() };
    let value = result.flatten();
    match kind {
        check_info::Type::Command => {
            status.command = Some(Command { exit_code: value.map(u32::cast_signed) })
        }
        check_info::Type::Http => status.http = Some(Http { status_code: value }),
        check_info::Type::Tcp => status.tcp = Some(Tcp { succeeded: result.map(|value| value.is_some()) }),
        check_info::Type::Unknown => {}
    }
    status
}

fn stack_probe(chosen: &StackCheck, host: Option<IpAddr>) -> Option<Probe> {
    match &chosen.source {
        CheckSource::Task | CheckSource::Image => health_probe(&chosen.check, host),
        CheckSource::Ports(ports) => {
            let host = host.unwrap_or(Ipv4Addr::LOCALHOST.into());
            Some(Probe::Tcp(ports.iter().map(|port| SocketAddr::new(host, *port)).collect()))
        }
        CheckSource::Nothing => None,
    }
}

/// `host` replaces the loopback address.
fn health_probe(check: &HealthCheck, host: Option<IpAddr>) -> Option<Probe> {
    let address = |protocol, port| {
        let local = address(protocol, port);
        SocketAddr::new(host.unwrap_or(local.ip()), local.port())
    };
    match check.r#type() {
        health_check::Type::Command => check.command.clone().map(Probe::Command),
        health_check::Type::Http => {
            let http = check.http.as_ref()?;
            let address = address(http.protocol(), http.port);
            let scheme = http.scheme.as_deref().unwrap_or("http");
            Some(Probe::Http(format!("{scheme}://{address}{}", http.path.as_deref().unwrap_or_default())))
        }
        health_check::Type::Tcp => {
            check.tcp.as_ref().map(|tcp| Probe::Tcp(vec![address(tcp.protocol(), tcp.port)]))
        }
        health_check::Type::Unknown => None,
    }
}

fn probe(check: &CheckInfo) -> Option<Probe> {
    match check.r#type() {
        check_info::Type::Command => {
            check.command.as_ref().map(|check| Probe::Command(check.command.clone()))
        }
        check_info::Type::Http => check.http.as_ref().map(|http| {
            let address = address(Protocol::IPv4, http.port);
            Probe::Http(format!("http://{address}{}", http.path.as_deref().unwrap_or_default()))
        }),
        check_info::Type::Tcp => {
            check.tcp.as_ref().map(|tcp| Probe::Tcp(vec![address(Protocol::IPv4, tcp.port)]))
        }
        check_info::Type::Unknown => None,
    }
}

fn address(protocol: Protocol, port: u32) -> SocketAddr {
    let ip: IpAddr = match protocol {
        Protocol::IPv4 => Ipv4Addr::LOCALHOST.into(),
        Protocol::IPv6 => Ipv6Addr::LOCALHOST.into(),
    };
    // The masters reject larger ports. Nothing listens on port 0.
    SocketAddr::new(ip, u16::try_from(port).unwrap_or(0))
}

/// Tries the addresses in turn. Each gets an equal part of the time, so a port that drops packets cannot hide
/// the others.
fn connect_to_any(addresses: &[SocketAddr], longest: Duration) -> io::Result<()> {
    let part = longest / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(address, part) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Runs a blocking job in the network of another process.
async fn in_network<T: Send + 'static>(
    pid: Option<i32>,
    longest: Duration,
    job: impl FnOnce() -> Result<T, ExecError> + Send + 'static,
) -> Result<T, ExecError> {
    let (sender, mut result) = oneshot::channel();
    // The thread keeps the network, so it cannot serve other jobs.
    std::thread::Builder::new().spawn(move || {
        // Fails only if the check has ended.
        let _ = sender.send(enter_network(pid).map_err(ExecError::NotRun).and_then(|()| job()));
    })?;
    match timeout(longest, &mut result).await {
        Ok(result) => result.map_err(io::Error::other)?,
        Err(late) => {
            // The job has the same timeout. Without this wait, a short interval could pile up threads and
            // processes.
            let _ = result.await;
            Err(ExecError::Failed(late.into()))
        }
    }
}

/// Moves this thread into the network of another process.
fn enter_network(pid: Option<i32>) -> io::Result<()> {
    let Some(pid) = pid else { return Ok(()) };
    let theirs = File::open(format!("/proc/{pid}/ns/net"))?;
    if theirs.metadata()?.ino() == metadata("/proc/self/ns/net")?.ino() {
        return Ok(());
    }
    move_into_link_name_space(theirs.as_fd(), Some(LinkNameSpaceType::Network)).map_err(io::Error::from)
}

/// Returns the status code of an HTTP response. Follows redirects only to the same host and port: the task
/// chooses their targets, and the packet rules of its team do not apply to a check.
fn request(url: &str, longest: Duration) -> Result<u32, ExecError> {
    /// After this number of redirects, the next one is the result.
    const REDIRECTS_MAX: usize = 10;
    let start = std::time::Instant::now();

    let mut response = request_once(url, longest)?;
    for _ in 0..REDIRECTS_MAX {
        let Some(target) = response.redirect.take().filter(|target| has_same_address(url, target)) else {
            break;
        };
        // For `curl`, zero means no limit.
        let remaining = longest.saturating_sub(start.elapsed()).max(TIMEOUT_MIN);
        response = request_once(target.as_str(), remaining)?;
    }
    Ok(response.status)
}

fn has_same_address(url: &str, target: &Url) -> bool {
    Url::parse(url).is_ok_and(|url| {
        url.host() == target.host() && url.port_or_known_default() == target.port_or_known_default()
    })
}

struct HttpResponse {
    status: u32,
    redirect: Option<Url>,
}

/// Sends one request, like Mesos with the program `curl`. Accepts any certificate.
fn request_once(url: &str, longest: Duration) -> Result<HttpResponse, ExecError> {
    /// By convention, no account has this id. Tasks that run as `nobody` could send signals to a process with
    /// that one.
    const UNUSED_ID: u32 = 65_533;
    let mut curl = Command::new("curl");
    // The task's server chooses the responses.
    if users::can_switch() {
        curl.uid(UNUSED_ID).gid(UNUSED_ID).current_dir("/");
    }
    curl.args([
        "--disable",
        "--proto",
        "=http,https",
        "--silent",
        "--insecure",
        "--globoff",
        "--output",
        "/dev/null",
    ]);
    curl.args(["--write-out", "%{http_code} %{redirect_url}"]);
    curl.args(["--max-time", &longest.as_secs_f64().to_string(), "--", url]);
    // Otherwise, the executor could take it for an orphan and wait for it.
    curl.process_group(0);
    let output = curl.env_clear().env("PATH", PATH).output()?;

    let text = String::from_utf8_lossy(&output.stdout);
    let (status, redirect) = text.split_once(' ').unwrap_or_default();
    let failed = || ExecError::Failed(io::Error::other("the service did not answer"));
    let status = status.parse::<u32>().ok().filter(|status| *status > 0).ok_or_else(failed)?;
    Ok(HttpResponse { status, redirect: Url::parse(redirect).ok() })
}

/// Converts a time of a check. Frameworks use huge numbers for "never".
pub(super) fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.clamp(0.0, UNLIMITED.as_secs_f64())).unwrap_or_default()
}

/// The timeout of a check. Zero means that there is none.
fn limit(timeout: f64) -> Duration {
    let timeout = seconds(timeout);
    if timeout.is_zero() { UNLIMITED } else { timeout.max(TIMEOUT_MIN) }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, sync::Mutex};

    use super::*;

    /// An answer for a command that cannot run.
    const NOT_RUN: i32 = i32::MAX;

    /// Returns these exit statuses, and then waits forever.
    #[derive(Clone)]
    struct Answers(Arc<Mutex<VecDeque<i32>>>);

    impl CommandRunner for Answers {
        async fn run(&self, _: CommandInfo, _: Duration) -> Result<i32, ExecError> {
            let next = self.0.lock().unwrap().pop_front();
            match next {
                Some(NOT_RUN) => Err(ExecError::NotRun(io::ErrorKind::ConnectionRefused.into())),
                Some(status) => Ok(status),
                None => std::future::pending().await,
            }
        }
    }

    /// Runs the checks of a task with these answers. Returns the first `count` reports.
    async fn reports(task: TaskInfo, answers: &[i32], count: usize) -> Vec<CheckReport> {
        let (sender, mut reports) = mpsc::channel(8);
        let answers = Answers(Arc::new(Mutex::new(answers.iter().copied().collect())));
        let _checks = start(&task, &Instructions::received(&task), &Running::default(), answers, &sender);
        let mut received = Vec::new();
        while received.len() < count {
            received.push(timeout(Duration::from_secs(20), reports.recv()).await.unwrap().unwrap().1);
        }
        received
    }

    fn of_service() -> Instructions {
        let kind = mesarch_proto::instructions::TaskKind::Service.into();
        Instructions { kind, start_interval_ms: Some(1), ..Instructions::default() }
    }

    fn health(grace: f64) -> TaskInfo {
        let health_check = HealthCheck {
            r#type: Some(health_check::Type::Command as i32),
            command: Some(CommandInfo::default()),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.001),
            grace_period_seconds: Some(grace),
            consecutive_failures: Some(2),
            ..Default::default()
        };
        TaskInfo { health_check: Some(health_check), ..Default::default() }
    }

    #[tokio::test]
    async fn only_changes_and_counted_failures_are_reported() {
        let report = |healthy: bool, kill| {
            let failure = (!healthy).then(|| "exit status 1".to_owned());
            CheckReport::Health { failure, kill }
        };
        let found = reports(health(60.0), &[1, 1, 1, 0, 0, 1, 0, 1, 1], 5).await;
        let expect = [
            report(true, false),
            report(false, false),
            report(true, false),
            report(false, false),
            report(false, true),
        ];
        assert_eq!(found, expect);
    }

    #[tokio::test]
    async fn failures_count_after_the_grace_period() {
        let report = |healthy: bool, kill| {
            let failure = (!healthy).then(|| "exit status 1".to_owned());
            CheckReport::Health { failure, kill }
        };
        assert_eq!(reports(health(0.0), &[1, 1], 2).await, [report(false, false), report(false, true)]);
    }

    #[tokio::test]
    async fn a_check_without_its_program_says_so() {
        let failure = Some("exit status 126: a program is missing or not executable".to_owned());
        assert_eq!(reports(health(0.0), &[126], 1).await, [CheckReport::Health { failure, kill: false }]);
    }

    #[tokio::test]
    async fn checks_that_cannot_run_say_nothing_about_the_task() {
        let report =
            |failure: Option<&str>, kill| CheckReport::Health { failure: failure.map(str::to_owned), kill };
        let found = reports(health(0.0), &[0, NOT_RUN, NOT_RUN, NOT_RUN, 1, NOT_RUN, 1], 3).await;
        let failure = Some("exit status 1");
        assert_eq!(found, [report(None, false), report(failure, false), report(failure, true)]);
    }

    #[tokio::test]
    async fn the_check_of_a_stack_starts_at_once_reports_changes_and_never_kills() {
        let mut task = health(0.0);
        task.health_check.as_mut().unwrap().delay_seconds = Some(1000.0);
        of_service().hand_over(&mut task);
        let found = reports(task, &[1, 0, 0, 2, 0, 3, NOT_RUN, 4, 5, 0], 3).await;
        let expected = [None, Some("exit status 4".to_owned()), None];
        assert_eq!(found, expected.map(|failure| CheckReport::Health { failure, kill: false }));
    }

    #[tokio::test]
    async fn a_task_that_has_just_ended_is_not_unhealthy() {
        let mut child = Command::new("true").spawn().unwrap();
        let pid = child.id().cast_signed();
        let (sender, mut reports) = mpsc::channel(8);
        ProcessId::of(pid).unwrap().ended().await.unwrap();
        let running = Running { pid: Some(pid), ..Running::default() };
        let start = || {
            start(
                &health(0.0),
                &Instructions::default(),
                &running,
                Answers(Arc::new(Mutex::new([137].into()))),
                &sender,
            )
        };
        let _of_zombie = start();
        child.wait().unwrap();
        let _of_missing_process = start();
        assert!(timeout(Duration::from_millis(100), reports.recv()).await.is_err());
    }

    #[tokio::test]
    async fn a_check_reports_each_new_result() {
        let command = check_info::Command { command: CommandInfo::default() };
        let check = CheckInfo {
            r#type: Some(check_info::Type::Command as i32),
            command: Some(command),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.001),
            ..Default::default()
        };
        let task = TaskInfo { check: Some(check), ..Default::default() };
        let code = |report: &CheckReport| match report {
            CheckReport::Check(status) => status.command.as_ref().unwrap().exit_code,
            CheckReport::Health { .. } => None,
        };
        let found = reports(task, &[0, 0, 3, NOT_RUN, 3, 0], 3).await;
        assert_eq!(found.iter().map(code).collect::<Vec<_>>(), [Some(0), Some(3), Some(0)]);
    }

    #[tokio::test]
    async fn services_are_probed_on_the_loopback_address() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = u32::from(server.local_addr().unwrap().port());
        std::thread::spawn(move || {
            for stream in server.incoming().take(3) {
                let answer = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
                // The TCP check does not wait for an answer.
                let _ = io::Write::write_all(&mut stream.unwrap(), answer);
            }
        });
        let target =
            CheckTarget { pid: Some(std::process::id().cast_signed()), runner: Answers(Default::default()) };
        let within = Duration::from_secs(10);
        let tcp = Probe::Tcp(vec![address(Protocol::IPv4, port)]);
        assert_eq!(target.probe(&tcp, within).await.unwrap(), 0);
        let http = Probe::Http(format!("http://127.0.0.1:{port}/x"));
        assert_eq!(target.probe(&http, within).await.unwrap(), 404);
        let closed = Probe::Tcp(vec![address(Protocol::IPv4, 0)]);
        assert!(target.probe(&closed, within).await.is_err());
    }

    #[test]
    fn one_open_port_is_enough() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = server.local_addr().unwrap();
        let closed = address(Protocol::IPv4, 0);
        let within = Duration::from_secs(30);
        assert!(connect_to_any(&[closed, open, closed], within).is_ok());
        assert!(connect_to_any(&[closed, closed], within).is_err());
    }

    #[test]
    fn huge_times_mean_never() {
        assert_eq!(
            [f64::MAX, f64::INFINITY, -1.0, f64::NAN].map(seconds),
            [UNLIMITED, UNLIMITED, Duration::ZERO, Duration::ZERO]
        );
    }

    #[test]
    fn a_redirect_must_keep_the_host_and_the_port() {
        let follows = |target: &str| has_same_address("http://127.0.0.1:80/", &Url::parse(target).unwrap());
        assert!(follows("http://127.0.0.1/login"));
        for target in ["http://169.254.169.254/", "http://127.0.0.1:81/", "http://127.0.0.1:80@other/"] {
            assert!(!follows(target), "{target}");
        }
    }

    #[tokio::test]
    async fn a_request_has_ended_when_its_timeout_is_reported() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", silent.local_addr().unwrap());
        let longest = limit(0.0001);
        let (ended, has_ended) = std::sync::mpsc::channel();
        let job = move || request(&url, longest).inspect_err(|_| ended.send(()).unwrap());
        let result = timeout(Duration::from_secs(30), in_network(None, longest, job)).await.unwrap();
        assert!(matches!(result, Err(ExecError::Failed(_))) && has_ended.try_recv().is_ok());
    }

    #[tokio::test]
    async fn the_check_of_a_stack_connects_to_the_address_of_the_container() {
        for (listens_on, is_healthy) in [("127.0.0.2:0", true), ("127.0.0.1:0", false)] {
            let server = std::net::TcpListener::bind(listens_on).unwrap();
            let mut task = health(0.0);
            let check = task.health_check.as_mut().unwrap();
            check.set_type(health_check::Type::Tcp);
            check.tcp.get_or_insert_default().port = server.local_addr().unwrap().port().into();
            of_service().hand_over(&mut task);
            let running = Running { addresses: vec![[127, 0, 0, 2].into()], ..Running::default() };
            let (sender, mut reports) = mpsc::channel(8);
            let _checks =
                start(&task, &Instructions::received(&task), &running, Answers(Arc::default()), &sender);
            assert_eq!(
                matches!(reports.recv().await, Some((_, CheckReport::Health { failure: None, .. }))),
                is_healthy
            );
        }
    }
}
