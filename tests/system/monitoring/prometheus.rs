//! A real Prometheus with the shipped configuration and rules.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, free_address, wait_for, wait_for_within};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::support::command::finish;
use crate::support::script::installed;

const CONFIG: &str = include_str!("../../../ops/prometheus/prometheus.yml");
pub(super) const RULES: &str = include_str!("../../../ops/prometheus/alerts.yml");
/// Maximum time until an alert fires or ends.
const ALERT_WITHIN: Duration = Duration::from_secs(60);
/// Pause before each check of a query. Each check starts a process, and samples change only once a second.
const QUERY_PAUSE: Duration = Duration::from_millis(100);
/// An address at which nothing listens.
const NO_ALERTMANAGER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Divides all durations in a file of Prometheus or Alertmanager, such as `15s` or `1d`, by `factor`.
pub(super) fn faster(text: &str, factor: u64) -> String {
    let is_separator = |character: char| !character.is_ascii_alphanumeric();
    let units = [("s", 1), ("m", 60), ("h", 3600), ("d", 86_400)];

    let mut result = String::new();
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let seconds = units
            .iter()
            .find_map(|(unit, seconds)| Some(word.strip_suffix(unit)?.parse::<u64>().ok()? * seconds));
        match seconds {
            Some(seconds) => result += &format!("{}ms{}", seconds * 1000 / factor, &piece[word.len()..]),
            None => result += piece,
        }
    }
    result
}

/// Returns rules that wait for seconds at most. The tests of `promtool` check the real delays.
pub(super) fn impatient_rules() -> String {
    let mut rules = String::new();
    for line in RULES.lines().filter(|line| !line.trim_start().starts_with("for: ")) {
        let factor = if line.contains("count_over_time") { 60 } else { 1 };
        let parts: Vec<_> = line.split("[1m]").map(|part| faster(part, factor)).collect();
        rules += &(parts.join("[5s]") + "\n");
    }

    let limits = [("25 * 3600", "5"), ("> 60 * 60", "> 5"), ("> 15 * 60", "> 5"), ("> 500", "> 0")];
    limits.iter().fold(rules, |rules, (real, low)| rules.replace(real, low))
}

/// The path of a program of Prometheus or Alertmanager.
pub(super) async fn program(name: &str) -> Result<PathBuf> {
    Ok(installed("prometheus", "any").await?.join("bin").join(name))
}

/// The time of day in seconds since 1970, as in queries and events.
pub(super) fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

pub(super) struct Prometheus {
    _process: Child,
    address: SocketAddr,
    folder: PathBuf,
    started: f64,
}

impl Prometheus {
    /// Starts Prometheus with the [`impatient_rules`]. With a `ca`, it has no token yet.
    pub(super) async fn start(cluster: &Cluster, ca: Option<&str>) -> Result<Self> {
        Self::start_with(cluster, ca, &impatient_rules(), NO_ALERTMANAGER).await
    }

    async fn start_with(
        cluster: &Cluster,
        ca: Option<&str>,
        rules: &str,
        alertmanager: SocketAddr,
    ) -> Result<Self> {
        let folder = cluster.dir().join("prometheus");
        fs::create_dir(&folder)?;
        let mut config = CONFIG.replace("15s", "1s").replace("30s", "1s");
        config = config.replace("localhost:9093", &alertmanager.to_string());
        for (number, address) in (1..=3).zip(cluster.addresses().iter().cycle()) {
            config = config.replace(&format!("10.0.0.{number}:5050"), address);
        }
        if ca.is_none() {
            config = config.replace("https", "http").replace("ca_file: mesarch-ca.pem", "");
            fs::write(folder.join("mesarch.token"), "none")?;
        }
        fs::write(folder.join("prometheus.yml"), config)?;
        fs::write(folder.join("alerts.yml"), rules)?;
        fs::write(folder.join("mesarch-ca.pem"), ca.unwrap_or_default())?;

        let address = free_address()?;
        let mut command = Command::new(program("prometheus").await?);
        command.current_dir(&folder).args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--log.level=warn",
            &format!("--web.listen-address={address}"),
        ]);
        let process = command.stderr(fs::File::create(folder.join("log"))?).kill_on_drop(true).spawn()?;
        let prometheus = Self { _process: process, address, folder, started: now() };
        let is_ready = wait_for("Prometheus", async || prometheus.query("vector(1)").await.ok()).await;
        is_ready.with_context(|| prometheus.last_log_line())?;
        Ok(prometheus)
    }

    /// Starts Prometheus for a cluster without security, and waits until it has scraped all nodes.
    pub(super) async fn watching(cluster: &Cluster) -> Result<Self> {
        Self::alerting(cluster, &impatient_rules(), NO_ALERTMANAGER).await
    }

    /// Like [`Self::watching`], with these rules, whose alerts go to an Alertmanager.
    pub(super) async fn alerting(cluster: &Cluster, rules: &str, alertmanager: SocketAddr) -> Result<Self> {
        let prometheus = Self::start_with(cluster, None, rules, alertmanager).await?;
        prometheus.shows("sum(up)", (cluster.masters.len() + cluster.agents.len()) as f64).await?;
        Ok(prometheus)
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    fn last_log_line(&self) -> String {
        fs::read_to_string(self.folder.join("log"))
            .unwrap_or_default()
            .lines()
            .last()
            .unwrap_or_default()
            .to_owned()
    }

    async fn api(&self, path: &str, parameters: &[String]) -> Result<Vec<Value>> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", &format!("http://{}/api/v1/{path}", self.address)]);
        curl.args(parameters.iter().flat_map(|parameter| ["--data-urlencode", parameter]));
        let response: Value = serde_json::from_str(&finish(curl).await?.out)?;
        ensure!(response["status"] == "success", "{parameters:?}: {response}");
        response["data"]["result"].as_array().cloned().context("a list of series")
    }

    /// The present values of a query.
    pub(super) async fn query(&self, query: &str) -> Result<Vec<f64>> {
        let series = self.api("query", &[format!("query={query}")]).await?;
        series.iter().map(|series| Ok(series["value"][1].as_str().context("a value")?.parse()?)).collect()
    }

    /// Returns true if a query has had a value that is a number since the start.
    pub(super) async fn has_had_values(&self, query: &str) -> Result<bool> {
        let parameters = [
            format!("query={query}"),
            format!("start={}", self.started),
            format!("end={}", now()),
            "step=1".to_owned(),
        ];
        let series = self.api("query_range", &parameters).await?;
        Ok(series
            .iter()
            .filter_map(|series| series["values"].as_array())
            .flatten()
            .any(|value| value[1] != "NaN"))
    }

    /// Waits until a query has exactly this one value.
    pub(super) async fn shows(&self, query: &str, value: f64) -> Result<()> {
        let mut last = Vec::new();
        let shown = wait_for_within(ALERT_WITHIN, query, async || {
            tokio::time::sleep(QUERY_PAUSE).await;
            last = self.query(query).await.ok()?;
            (last == [value]).then_some(())
        });
        shown.await.with_context(|| format!("expected {value}, got {last:?}; {}", self.last_log_line()))
    }

    /// Waits until an alert fires, or until it does not. `alert` is a name, and may have label matchers after
    /// a comma.
    pub(super) async fn wait_for_alert(&self, alert: &str, fires: bool) -> Result<()> {
        let (name, labels) = alert.split_once(',').unwrap_or((alert, ""));
        let count = format!(
            r#"(count(ALERTS{{alertname="{name}",alertstate="firing",{labels}}}) or vector(0)) > bool 0"#
        );
        self.shows(&count, f64::from(u8::from(fires))).await
    }

    /// Checks that the alerts do not fire before `cause`, and fire after it.
    pub(super) async fn expect<T>(
        &self,
        alerts: &[&str],
        cause: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        for alert in alerts {
            self.wait_for_alert(alert, false).await?;
        }
        let result = cause.await?;
        for alert in alerts {
            self.wait_for_alert(alert, true).await?;
        }
        Ok(result)
    }
}
