//! A real Alertmanager with the shipped configuration, whose notifications a test can read.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use mesarch_testkit::{Cluster, free_address, wait_for, wait_for_within};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::prometheus::{faster, program};

const CONFIG: &str = include_str!("../../../ops/prometheus/alertmanager.yml");
/// All durations are shorter by this factor, as is the scrape interval.
pub(super) const SPEED: u64 = 15;
/// Maximum time until a notification arrives. The masters' own minutes are not shortened.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(180);

/// One alert in a notification.
#[derive(Clone, Debug)]
pub(super) struct Notice {
    /// `page` or `ticket`.
    pub(super) receiver: String,
    pub(super) name: String,
    pub(super) is_firing: bool,
    pub(super) summary: String,
}

pub(super) struct Alertmanager {
    pub(super) address: SocketAddr,
    notices: Arc<Mutex<Vec<Notice>>>,
    _process: Child,
    _webhook: JoinSet<std::io::Result<()>>,
}

impl Alertmanager {
    pub(super) async fn start(cluster: &Cluster) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/", listener.local_addr()?);
        let notices = Arc::new(Mutex::new(Vec::new()));
        let received = notices.clone();
        let router = Router::new().fallback(async move |body: String| received.lock().extend(parse(&body)));
        let mut webhook = JoinSet::new();
        webhook.spawn(axum::serve(listener, router).into_future());

        let folder = cluster.dir().join("alertmanager");
        let config = faster(CONFIG, SPEED)
            .replace("# webhook_configs", "webhook_configs")
            .replace("https://pager.example.com/", &url)
            .replace("https://tickets.example.com/", &url);
        fs::create_dir(&folder)?;
        fs::write(folder.join("alertmanager.yml"), config)?;

        // Debian's build reads its templates from /usr/share.
        let address = free_address()?;
        let program = program("prometheus-alertmanager").await?;
        let script = r#"mount --bind "${0%/bin/*}/unpacked/usr/share" /usr/share && exec "$0" "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(program).current_dir(&folder).args([
            "--config.file=alertmanager.yml",
            "--storage.path=data",
            "--cluster.listen-address=",
            &format!("--web.listen-address={address}"),
        ]);
        let process = command.stderr(fs::File::create(folder.join("log"))?).kill_on_drop(true).spawn()?;

        let listens = wait_for("Alertmanager", async || TcpStream::connect(address).await.ok()).await;
        listens.with_context(|| fs::read_to_string(folder.join("log")).unwrap_or_default())?;
        Ok(Self { address, notices, _process: process, _webhook: webhook })
    }

    /// Returns all that was sent about an alert, oldest first.
    pub(super) fn sent(&self, name: &str) -> Vec<Notice> {
        self.notices.lock().iter().filter(|notice| notice.name == name).cloned().collect()
    }

    /// Returns true if the last notice about an alert says that it fires.
    pub(super) fn is_firing(&self, name: &str) -> bool {
        self.sent(name).last().is_some_and(|notice| notice.is_firing)
    }

    /// Waits until a receiver is told that an alert fires, with this text in its summary.
    pub(super) async fn wait_for(&self, receiver: &str, name: &str, text: &str) -> Result<()> {
        let is_wanted = |notice: &Notice| {
            notice.is_firing && notice.receiver == receiver && notice.summary.contains(text)
        };
        let what = format!("a {receiver} for {name} with {text:?}");
        let sent =
            wait_for_within(NOTIFIED_WITHIN, &what, async || self.sent(name).into_iter().find(is_wanted));
        sent.await.map(drop).with_context(|| format!("sent: {:#?}", self.notices.lock()))
    }
}

/// Returns the alerts in the body of a webhook.
fn parse(body: &str) -> Vec<Notice> {
    let notification: Value = serde_json::from_str(body).unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let notice = |alert: &Value| Notice {
        receiver: text(&notification["receiver"]),
        name: text(&alert["labels"]["alertname"]),
        is_firing: alert["status"] == "firing",
        summary: text(&alert["annotations"]["summary"]),
    };
    notification["alerts"].as_array().into_iter().flatten().map(notice).collect()
}
