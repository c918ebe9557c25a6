//! The ZooKeeper listener of real masters, with a client that writes its packets by hand.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use mesarch_testkit::cluster::binary;
use mesarch_testkit::{DEADLINE, Node, Settings, free_addresses, wait_for};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use crate::support::admin::{metric, transfer_leader};
use crate::support::zookeeper::Listeners;

const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;
const PING: i32 = 11;
const SET_WATCHES: i32 = 101;
const CLOSE: i32 = -11;
const XID: [u8; 4] = [0, 0, 0, 7];

/// Adds the length prefix of packets and strings.
fn sized(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&(bytes.as_ref().len() as u32).to_be_bytes(), bytes.as_ref()].concat()
}

fn request(opcode: i32, body: &[u8]) -> Vec<u8> {
    sized([&XID, &opcode.to_be_bytes(), body].concat())
}

fn watched(path: &str) -> Vec<u8> {
    [sized(path), vec![1]].concat()
}

fn take_sized(bytes: &mut Bytes) -> Bytes {
    let length = bytes.get_u32();
    bytes.split_to(length as usize)
}

struct Client {
    stream: TcpStream,
    session: i64,
    zxid: i64,
}

impl Client {
    async fn connect(address: SocketAddr) -> Result<Self> {
        Self::open(TcpStream::connect(address).await?, 0, 0).await
    }

    /// Connects from the address `127.0.0.HOST`.
    async fn connect_from(host: u8, address: SocketAddr) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, host], 0).into())?;
        Self::open(socket.connect(address).await?, 0, 0).await
    }

    async fn open(stream: TcpStream, session: i64, zxid: i64) -> Result<Self> {
        let mut client = Self { stream, session, zxid };
        let timeout_ms = 60_000_i32.to_be_bytes();
        let fields = [&[0; 4][..], &zxid.to_be_bytes(), &timeout_ms, &session.to_be_bytes(), &sized([0; 16])];
        client.stream.write_all(&sized(fields.concat())).await?;
        let mut reply = client.packet().await?;
        assert_eq!((reply.get_i32(), reply.get_i32()), (0, 3000), "the version and the session timeout");
        client.session = reply.get_i64();
        assert!(client.session != 0 && [0, client.session].contains(&session), "the session has expired");
        Ok(client)
    }

    /// Continues the session at another master, with a watch on the children of `/mesos`. Fails if the watch
    /// fires.
    async fn move_to(&self, address: SocketAddr) -> Result<Self> {
        let mut moved = Self::open(TcpStream::connect(address).await?, self.session, self.zxid).await?;
        let watches = [&self.zxid.to_be_bytes()[..], &[0; 8], &1_i32.to_be_bytes(), &sized("/mesos")];
        moved.call(SET_WATCHES, &watches.concat()).await?;
        Ok(moved)
    }

    async fn packet(&mut self) -> Result<Bytes> {
        let mut packet = vec![0; timeout(DEADLINE, self.stream.read_u32()).await?? as usize];
        self.stream.read_exact(&mut packet).await?;
        Ok(packet.into())
    }

    /// Returns the body of the reply.
    async fn call(&mut self, opcode: i32, body: &[u8]) -> Result<Bytes> {
        self.stream.write_all(&request(opcode, body)).await?;
        let mut reply = self.packet().await?;
        ensure!(reply.split_to(4) == XID[..], "an event instead of the reply");
        self.zxid = reply.get_i64();
        let status = reply.get_i32();
        ensure!(status == 0, "status {status}");
        Ok(reply)
    }

    /// Returns the name and the data of the only child, and watches the children.
    async fn leader(&mut self, directory: &str) -> Result<(String, Value)> {
        let mut children = self.call(GET_CHILDREN, &watched(directory)).await?;
        assert_eq!(children.get_i32(), 1, "the number of children");
        let name = String::from_utf8(take_sized(&mut children).into())?;
        let mut data = self.call(GET_DATA, &[sized(format!("{directory}/{name}")), vec![0]].concat()).await?;
        Ok((name, serde_json::from_slice(&take_sized(&mut data))?))
    }
}

/// Repeats `attempt` until it succeeds. On a busy machine, unplanned elections can disturb an attempt.
async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut last_error = String::new();
    let succeeded = async || attempt().await.inspect_err(|error| last_error = format!("{error:#}")).ok();
    wait_for("an attempt to succeed", succeeded).await.context(last_error)
}

async fn follow_elections() -> Result<()> {
    let (mut cluster, Listeners(listeners)) = Listeners::start(0, Settings::default()).await?;
    eventually(async || {
        let mut first = Client::connect(listeners[0]).await?;
        let before = first.leader("/mesos").await?;
        let mut client = first.move_to(listeners[1]).await?;
        ensure!(Client::connect(listeners[2]).await?.leader("/mesos").await? == before, "the masters differ");

        let leader = transfer_leader(&cluster).await?;
        let children_changed = [&[0xff; 12][..], &[0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 3], &sized("/mesos")];
        ensure!(client.packet().await? == children_changed.concat(), "another event");
        let (name, info) = client.leader("/mesos").await?;
        ensure!(name > before.0, "{name} follows {}", before.0);
        ensure!(info["pid"] == format!("master@{}", cluster.masters[leader].address), "{info}");
        Ok(())
    })
    .await?;

    let mut client = eventually(async || Client::connect(listeners[0]).await).await?;
    cluster.masters[1].kill()?;
    cluster.masters[2].kill()?;
    wait_for("the master without a quorum to close the connection", async || {
        client.call(PING, &[]).await.err()
    })
    .await?;
    wait_for("it to refuse new sessions", async || Client::connect(listeners[0]).await.err()).await?;
    cluster.masters[1].start()?;
    eventually(async || Client::connect(listeners[0]).await?.leader("/mesos").await).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn all_masters_name_the_leader_while_they_have_a_quorum() {
    follow_elections().await.unwrap();
}

/// A single master with the path `/site/mesos`. Its limit of open files allows 20 connections, and 5 per
/// address.
struct Master {
    node: Node,
    listener: SocketAddr,
    _dir: TempDir,
}

impl Master {
    async fn start(advertise: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let addresses = free_addresses(3)?;
        let flags = format!(
            "master --insecure --bootstrap --bootstrap-wait=0s --advertise={advertise} --listen={} --raft-listen={} \
             --zookeeper-listen={} --zookeeper-path=/site/mesos",
            addresses[0], addresses[1], addresses[2]
        );
        let flags = flags.split(' ').map(str::to_owned).collect();
        let node = Node::new("master".to_owned(), addresses[0], binary()?, flags, dir.path().join("log"));
        let mut node = node.inside(vec!["prlimit".to_owned(), "--nofile=320".to_owned()]);
        node.add_flag(&format!("--data-dir={}", dir.path().join("data").display()));
        node.start()?;
        Ok(Self { node, listener: addresses[2], _dir: dir })
    }

    async fn client(&self) -> Result<Client> {
        eventually(async || Client::connect(self.listener).await).await
    }

    async fn refusals(&self, reason: &str) -> Result<f64> {
        metric(self.node.address, &format!("mesarch_zookeeper_refusals_total{{reason=\"{reason}\"}}")).await
    }

    async fn wait_for_log(&self, text: &str) -> Result<()> {
        wait_for(text, async || self.node.log().contains(text).then_some(())).await
    }
}

#[tokio::test]
async fn the_pid_has_the_address_of_an_advertised_name() {
    let master = Master::start("localhost").await.unwrap();
    let (_, info) = master.client().await.unwrap().leader("/site/mesos").await.unwrap();
    let port = master.node.address.port();
    assert_eq!(info["pid"], format!("master@127.0.0.1:{port}"));
    assert_eq!(info["address"], json!({ "hostname": "localhost", "ip": "127.0.0.1", "port": port }));
    let fields = json!([info["ip"], info["port"], info["hostname"], info["version"]]);
    assert_eq!(fields, json!([16_777_343, port, "localhost", "1.11.0"]));
    assert!(info["id"].as_str().unwrap().ends_with("-M1"), "{info}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leader_without_an_ipv4_address_is_reported_and_not_named() {
    let master = Master::start("::1").await.unwrap();
    master.wait_for_log("they need the IPv4 address of the leader ::1").await.unwrap();
    assert!(Client::connect(master.listener).await.is_err());
    master.wait_for_log("this master cannot name a leader").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_is_refused_and_malformed_input_closes_only_its_connection() {
    let master = Master::start("127.0.0.1").await.unwrap();
    let mut bystander = master.client().await.unwrap();
    assert_eq!(bystander.call(CREATE, &sized("/mesos")).await.unwrap_err().to_string(), "status -102");
    master.wait_for_log("must equal --zookeeper-path").await.unwrap();
    for input in [request(GET_DATA, &[0, 0, 0, 9]), 8193_u32.to_be_bytes().into(), b"GET / HTTP/1.1".into()] {
        let mut client = master.client().await.unwrap();
        client.stream.write_all(&input).await.unwrap();
        assert!(client.packet().await.is_err());
        bystander.leader("/site/mesos").await.unwrap();
    }
    bystander.call(CLOSE, &[]).await.unwrap();
    assert!(bystander.packet().await.is_err());
    assert_eq!(master.refusals("malformed").await.unwrap(), 3.0);
    assert_eq!(master.refusals("timeout").await.unwrap(), 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn connections_are_limited_for_each_address_and_for_all() {
    let master = Master::start("127.0.0.1").await.unwrap();
    let mut clients = Vec::new();
    for host in 1..=4 {
        for _ in 0..5 {
            clients
                .push(eventually(async || Client::connect_from(host, master.listener).await).await.unwrap());
        }
        assert!(Client::connect_from(host, master.listener).await.is_err());
    }
    assert!(Client::connect_from(5, master.listener).await.is_err());
    assert!(master.refusals("limit").await.unwrap() >= 5.0);
    clients.pop();
    eventually(async || Client::connect_from(5, master.listener).await).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_that_do_not_read_or_send_delay_nobody_and_are_disconnected() {
    let master = Master::start("127.0.0.1").await.unwrap();
    let mut flooding = master.client().await.unwrap();
    let _silent = master.client().await.unwrap();
    let requests = request(GET_CHILDREN, &watched("/site/mesos")).repeat(1000);
    let flood = async { while flooding.stream.write_all(&requests).await.is_ok() {} };
    let bystander = async {
        let mut client = master.client().await?;
        let mut longest = Duration::ZERO;
        wait_for("both clients to be disconnected", async || {
            let began = Instant::now();
            client.call(PING, &[]).await.expect("the bystander stays connected");
            longest = longest.max(began.elapsed());
            sleep(Duration::from_millis(200)).await;
            (master.refusals("timeout").await.ok()? == 2.0).then_some(())
        })
        .await?;
        anyhow::Ok(longest)
    };
    let (flood, longest) = tokio::join!(timeout(DEADLINE, flood), bystander);
    flood.unwrap();
    // A master that waited for the flooding client would be silent for ten seconds.
    assert!(longest.unwrap() < Duration::from_secs(8));
}
