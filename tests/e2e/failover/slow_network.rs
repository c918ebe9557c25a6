//! Agents, the SDK and the command line must work with TLS, a round trip of 300 ms, an fsync of 1 s and DNS
//! answers after 5 s.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, FaultyHost, Settings, secure::create_token, wait_for_within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::support::command::{finish, mesarch};

const ONE_WAY: Duration = Duration::from_millis(150);
const SYNC_MS: i64 = 1000;

async fn copy_with_delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut pieces) = mpsc::channel(1024);
    let read = async move {
        let mut piece = Vec::with_capacity(1 << 16);
        while from.read_buf(&mut piece).await.is_ok_and(|bytes| bytes > 0)
            && sender.send((Instant::now() + ONE_WAY, piece.clone())).await.is_ok()
        {
            piece.clear();
        }
    };
    let write = async move {
        while let Some((due, piece)) = pieces.recv().await {
            sleep_until(due).await;
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

async fn proxy(listener: TcpListener, server: SocketAddr) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(async move {
            // The handshake of TCP.
            sleep(2 * ONE_WAY).await;
            let Ok(server) = TcpStream::connect(server).await else { return };
            let (from_client, to_client) = client.into_split();
            let (from_server, to_server) = server.into_split();
            tokio::join!(copy_with_delay(from_client, to_server), copy_with_delay(from_server, to_client));
        });
    }
}

/// Returns the environment of a process that is far from the first master.
async fn distant_host(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let source = cluster.dir().join("slow_network.c");
    let library = cluster.dir().join("slow_network.so");
    std::fs::write(&source, include_str!("slow_network.c"))?;
    let mut compiler = std::process::Command::new("cc");
    ensure!(
        compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").status()?.success()
    );
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let master = cluster.masters[0].address;
    let variables = [
        ("LD_PRELOAD", library.display().to_string()),
        ("SLOW_FROM", master.port().to_string()),
        ("SLOW_TO", listener.local_addr()?.port().to_string()),
    ];
    tokio::spawn(proxy(listener, master));
    Ok(variables.map(|(name, value)| (name.to_owned(), value)).into())
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn agents_and_commands_work_with_slow_dns_network_and_disk() -> Result<()> {
        let mut cluster = Cluster::start(1, 0, Settings { secure: true, ..Settings::default() }).await?;
        let disk = FaultyHost::build(cluster.dir())?;
        cluster.masters[0].terminate().await?;
        cluster.masters[0].forget_flag("--bootstrap");
        cluster.masters[0].add_environment(disk.environment());
        cluster.masters[0].start()?;
        cluster.wait_for_leader().await?;
        let token = create_token(cluster.program(), &cluster.admin_config(), "agent", 1)?;
        let distant = distant_host(&cluster).await?;
        let master = format!("master.slow:{}", cluster.masters[0].address.port());
        disk.set(SYNC_MS, 0)?;

        let mut agent = cluster.spare_agent(0, "distant")?;
        for flag in ["--master", "--hostname"] {
            agent.forget_flag(flag);
        }
        agent.add_flag(&format!("--master={master}"));
        agent.add_flag("--hostname=agent.slow");
        agent.add_environment(distant.iter().cloned().chain([("MESARCH_JOIN".to_owned(), token)]));
        agent.start()?;
        wait_for_within(Duration::from_secs(60), "the distant agent", async || {
            let state = cluster.operator().state().await.ok()?;
            (mesarch_client::readiness::active_agents(&state) == 1).then_some(())
        })
        .await?;

        let run = async |arguments: &[&str], expect: &str| {
            let mut command = mesarch(&master, arguments)?;
            command.env("MESARCH_CONFIG", cluster.admin_config()).envs(distant.iter().cloned());
            let ended = finish(command).await?;
            ensure!(ended.status == 0 && ended.out.contains(expect), "{arguments:?}: {ended:?}");
            ensure!(!ended.err.contains("lost the connection"), "{arguments:?}: {ended:?}");
            Ok(())
        };
        tokio::try_join!(
            run(&["run", "--", "echo", "far away"], "far away"),
            run(&["weights", "set", "eng=2"], ""),
            run(&["get", "agents"], "agent.slow"),
            run(&["members", "list"], "leader"),
            run(&["status"], ""),
        )?;
        Ok(())
    }
}
