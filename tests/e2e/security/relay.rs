//! Wrong passwords through the relay of a master.

use anyhow::{Context, Result, ensure};
use mesarch_security::Credential;
use mesarch_testkit::{Cluster, Node, RawHttp, Settings};

use super::{administer, administer_with, connect, secure};

/// More attempts than the limit for failed logins allows, also on a slow machine.
const GUESSES_MAX: usize = 200;

fn authorization(password: &str) -> Result<String> {
    let credential = Credential::Password { user: "spark".to_owned(), password: password.into() };
    Ok(format!("Authorization: {}", credential.header(None).to_str()?))
}

async fn open_relay(cluster: &Cluster, token: &str, to: &Node) -> Result<RawHttp> {
    let mut relay = connect(cluster, &cluster.masters[0]).await?;
    let head = format!(
        "POST /v1/relay HTTP/1.1\r\nHost: test\r\nAuthorization: Bearer {token}\r\nMesarch-Relay-To: {}\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
        to.address
    );
    relay.write(head.as_bytes()).await?;
    let head = relay.read_head().await?;
    ensure!(head.status == 200, "no relay to {}: {head:?}", to.name);
    Ok(relay)
}

/// Sends a password through the relay, and returns the status of the response.
async fn guess(relay: &mut RawHttp, password: &str) -> Result<u16> {
    let request = format!("HEAD /state HTTP/1.1\r\nHost: test\r\n{}\r\n\r\n", authorization(password)?);
    relay.write(format!("{:x}\r\n{request}\r\n", request.len()).as_bytes()).await?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.extend(relay.read_chunk().await?.context("the relay has ended")?);
    }
    Ok(String::from_utf8(response)?.split(' ').nth(1).context("no status")?.parse()?)
}

async fn guess_until_limited(relay: &mut RawHttp) -> Result<()> {
    for number in 0..GUESSES_MAX {
        match guess(relay, &number.to_string()).await? {
            429 => return Ok(()),
            // An agent answers 503 while no master answers in time.
            status => ensure!(status == 401 || status == 503, "status {status} for a wrong password"),
        }
    }
    anyhow::bail!("guesses through the relay have no limit")
}

async fn wrong_passwords(target: fn(&Cluster) -> &Node) -> Result<()> {
    // The test then needs no second TLS inside of the relay.
    let flags = vec!["--plain-http".to_owned()];
    let settings = Settings { master_flags: flags.clone(), agent_flags: flags, ..secure() };
    let cluster = Cluster::start(1, 1, settings).await?;
    let token = administer(&cluster, &["user", "add", "eve", "--metrics-only"]).await?;
    administer_with(&cluster, &["user", "import"], "spark right\n").await?;

    guess_until_limited(&mut open_relay(&cluster, &token, target(&cluster)).await?).await?;
    let mut framework = connect(&cluster, &cluster.masters[0]).await?;
    let head = framework.request("GET", "/state", &[authorization("right")?.as_str()], b"").await?;
    ensure!(head.status == 200, "the framework at the master's address is locked out: {head:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn wrong_passwords_through_a_relay_to_a_master_lock_out_no_framework() {
    wrong_passwords(|cluster| &cluster.masters[0]).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn wrong_passwords_through_a_relay_to_an_agent_lock_out_no_framework() {
    wrong_passwords(|cluster| &cluster.agents[0]).await.unwrap();
}
