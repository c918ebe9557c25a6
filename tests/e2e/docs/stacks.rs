//! Runs the commands of `ops/docs/how-to/stacks.md`: as they are, and with containers as the member of a
//! team.

use std::{os::unix::fs::PermissionsExt, time::Duration};

use anyhow::{Context, Result, ensure};
use mesarch_proto::cluster::{Kind, NameRequest, stack_event::Type};
use mesarch_testkit::{Cluster, Settings, cluster::binary};
use tokio::{process::Command, time::timeout};

use crate::e2e::security::{administer, secure};

const PAGE: &str = include_str!("../../../ops/docs/how-to/stacks.md");
/// Maximum duration of all commands of the page.
const WITHIN: Duration = Duration::from_secs(360);

/// Gives each of two agents a port range of its own, from `first` on. Other tests use neither.
fn separate_ports(first: u16) -> Vec<(String, String)> {
    let flag = |(agent, first): (&str, u16)| {
        (agent.to_owned(), format!("--resources=ports:[{first}-{}]", first + 49))
    };
    [("agent-1", first), ("agent-2", first + 50)].map(flag).into()
}

/// Runs the page after replacing some texts. `token` is that of the user; an administrator drains the agent.
async fn follow_the_page(
    cluster: &Cluster,
    token: Option<&str>,
    replacements: &[(&str, &str)],
    output: &str,
) -> Result<()> {
    let blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut script =
        blocks.collect::<String>().replace("mesarch drain", "env -u MESARCH_TOKEN mesarch drain");
    for (old, new) in replacements {
        ensure!(script.contains(old), "the page has no {old:?}");
        script = script.replace(old, new);
    }
    std::fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
    let leader = cluster.operator().leader().await?;
    let survivor =
        cluster.addresses().into_iter().find(|address| *address != leader).context("three masters")?;
    let leader = cluster
        .masters
        .iter()
        .find(|master| master.address.to_string() == leader)
        .and_then(|master| master.pid());
    let programs = binary()?.parent().context("a program is in a directory")?.to_owned();
    let mut bash = Command::new("bash");
    bash.args(["-c", &format!("exec 2>&1; set -ex -o pipefail\n{script}")])
        .current_dir(cluster.dir())
        .kill_on_drop(true);
    bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?))
        .env("XDG_CACHE_HOME", "/dev/null");
    bash.env("MESARCH_MASTER", cluster.addresses().join(","))
        .env("AGENT", cluster.agents[0].address.to_string());
    bash.env("LEADER_PID", leader.context("the leader runs")?.to_string());
    let scheme = if token.is_some() { "https" } else { "http" };
    bash.env("URL", format!("{scheme}://{survivor}")).env("no_proxy", "*").env_remove("TOKEN");
    if let Some(token) = token {
        let authority = cluster.dir().join("shown-ca.pem");
        std::fs::write(&authority, administer(cluster, &["ca", "show"]).await?)?;
        bash.env("CURL_CA_BUNDLE", authority).env("TOKEN", token);
        bash.env("MESARCH_CONFIG", cluster.admin_config()).env("MESARCH_TOKEN", token);
    }
    let ended = timeout(WITHIN, bash.output()).await.context("the commands did not end")??;
    let text = String::from_utf8_lossy(&ended.stdout);
    for expected in [
        "2 replaced one by one, start first; at least 2 stay ready",
        output,
        "rolled back to revision 2",
        "\nexit status 1\n",
        "42 orders\n",
        "hello from web\n",
        "web: stopped\n",
        "\n+++ revision 3\n",
        ":?sealed in revision 2}",
        "\"replicas 2 -> 1\"",
        "\"first_event\":",
    ] {
        ensure!(
            ended.status.success() && text.contains(expected),
            "{}, expected {expected:?}:\n{text}",
            ended.status
        );
    }
    ensure!(!text.contains("the use leaves out"), "`top` lacks figures:\n{text}");
    check_result(cluster).await.with_context(|| text.into_owned())
}

async fn check_result(cluster: &Cluster) -> Result<()> {
    let request = NameRequest { kind: Kind::Stack.into(), name: "shop".into(), ..NameRequest::default() };
    let stack = cluster.operator().find(&request).await?.stacks.remove(0);
    let count =
        |kind| stack.events.iter().filter(|event| event.service == "web" && event.r#type() == kind).count();
    // Two instances of each good version, one that the drain has moved, and two after the stop.
    ensure!([Type::Ready, Type::Ended, Type::Failed].map(count) == [7, 5, 3], "{:#?}", stack.events);
    let web = stack.services.iter().find(|service| service.name == "web").context("the service")?;
    ensure!(web.ready == 2 && web.slots[0].agent_id == web.slots[1].agent_id, "{web:?}");
    for slot in &web.slots {
        let page =
            mesarch_client::operator::get(&format!("127.0.0.1:{}", slot.ports[0]), "/index.html").await?;
        ensure!(page.body == "version 2", "{page:?}");
    }
    Ok(())
}

/// A job that fails unless it reaches a service by its name.
const NAMES: &str = "
name: names
services:
  site: { image: box, init: true, entrypoint: httpd -f -p 80 -h /www, deploy: { update_config: { monitor: 0s } } }
  reader: { image: box, entrypoint: wget -O - site, depends_on: [site], deploy: { mode: global-job } }
";

/// Follows the page on a secure cluster whose agents use this Docker Engine, which has the image `box`.
pub(crate) async fn a_member_follows_the_page_with_docker(socket_flag: String) -> Result<()> {
    let cluster = Cluster::start(
        3,
        2,
        Settings { agent_flags: vec![socket_flag], node_flags: separate_ports(32_100), ..secure() },
    )
    .await?;
    administer(&cluster, &["team", "add", "shop", "--agent-network", "--limit", "cpus:1;mem:1G"]).await?;
    let alice = administer(&cluster, &["user", "add", "alice", "--team=shop"]).await?;
    let replacements = [
        (
            "command: python3 -m http.server $$PORT0",
            "image: box\n    init: true\n    entrypoint: env IN_ENTRYPOINT=yes\n    command: httpd -f -p 8000 -h /www",
        ),
        ("target: index.html", "target: /www/index.html"),
        ("{ shutdown_delay: 0s }", "{ shutdown_delay: 0s, discovery: true }"),
        ("http.server/http.sever", "-h .www/-h nowhere"),
        ("command: echo", "image: box\n    command: echo"),
    ];
    follow_the_page(&cluster, Some(&alice), &replacements, "can't change directory to 'nowhere'").await?;
    administer(&cluster, &["stack", "rm", "shop", "--yes"]).await?;

    // One of the two readers runs on another agent than the site.
    let path = cluster.dir().join("names.yml");
    std::fs::write(&path, NAMES)?;
    administer(&cluster, &["stack", "deploy", "--team=shop", &path.to_string_lossy()]).await?;
    administer(&cluster, &["stack", "rm", "names", "--yes"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stack_outlasts_a_killed_leader_a_drain_and_a_broken_version() {
    let cluster =
        Cluster::start(3, 2, Settings { node_flags: separate_ports(32_200), ..Settings::default() })
            .await
            .unwrap();
    follow_the_page(&cluster, None, &[], "No module named http.sever").await.unwrap();
}
