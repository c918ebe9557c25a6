//! Little input without a credential that takes much memory when it is decoded, and the memory of the real
//! processes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use mesarch_testkit::{Cluster, Node};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{connect, secure};

/// The budget of 128 MiB for the decoded input of strangers, and room for code that is loaded and memory that
/// is not reused at once. Without the budget, the floods take 240 and 415 MiB.
const GROWTH_MIB_MAX: u64 = 224;
/// Timeout for a whole flood, on a busy machine.
const FLOOD_WITHIN: Duration = Duration::from_secs(180);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// Indexes of HPACK's static table.
const GET: u8 = 0x82;
const POST: u8 = 0x83;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn head(method: u8, path: &str) -> Vec<u8> {
    [&[method, 0x86, 0x04, path.len() as u8][..], path.as_bytes(), b"\x01\x04test"].concat()
}

/// Returns the input of an HTTP/2 connection that repeats a request, and ends with a ping. Its window has no
/// room for responses.
fn requests(count: u32, flags: u8, head: &[u8]) -> Vec<u8> {
    let mut input = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    input.extend(frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]));
    input.extend((0..count).flat_map(|number| frame(HEADERS, flags, 2 * number + 1, head)));
    input.extend(frame(PING, 0, 0, &[0; 8]));
    input
}

/// Sends the input, and returns the length of the first frame of this kind that the server sends. Fails if
/// the server closes the connection before.
async fn send(stream: &mut TcpStream, input: &[u8], awaited_kind: u8) -> std::io::Result<u32> {
    stream.write_all(input).await?;
    let mut stream = BufReader::new(stream);
    let mut header = [0; 9];
    loop {
        stream.read_exact(&mut header).await?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await?;
        if header[3] == awaited_kind {
            return Ok(length);
        }
    }
}

fn peak_mib(node: &Node) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().context("the node runs")?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(peak.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
}

async fn flood(connections: usize, input: &[u8]) -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    for node in [&cluster.masters[0], &cluster.agents[0]] {
        let before = peak_mib(node)?;
        let open = (0..connections).map(|_| async {
            let mut stream = TcpStream::connect(node.address).await?;
            // The server may close any of these connections.
            drop(send(&mut stream, input, PING).await);
            anyhow::Ok(stream)
        });
        let _open = timeout(FLOOD_WITHIN, try_join_all(open)).await.context("the server does not read")??;
        let head = connect(&cluster, node).await?.request("GET", "/version", &[], b"").await?;
        ensure!(head.status == 200, "{} does not serve a new client: {head:?}", node.name);
        let growth = peak_mib(node)? - before;
        ensure!(growth < GROWTH_MIB_MAX, "{} has grown by {growth} MiB", node.name);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn compressed_headers_do_not_fill_the_memory() {
    // Adds the field `a: b` to HPACK's table, and repeats it by its index.
    let fields = [&b"\x40\x01a\x01b"[..], &[0xbe; 1800]].concat();
    let head = [head(POST, "/grpc.health.v1.Health/Check"), fields].concat();
    flood(256, &requests(16, END_HEADERS, &head)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn unread_responses_do_not_fill_the_memory() {
    flood(96, &requests(1000, END_HEADERS | END_STREAM, &head(GET, "/state"))).await.unwrap();
}

/// hyper's own detection skips the empty line, and then speaks HTTP/2.
#[tokio::test]
#[ignore = "slow"]
async fn an_empty_line_before_the_preface_does_not_evade_the_budget() {
    let requests = requests(1000, END_HEADERS | END_STREAM, &head(GET, "/state"));
    flood(96, &[b"\r\n", &requests[..]].concat()).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn an_error_does_not_quote_all_of_a_long_request() {
    // A `HealthCheckRequest` for a service whose name has 16,000 bytes. An error encodes each as `%01`.
    let message = [&b"\x0a\x80\x7d"[..], &[1; 16_000]].concat();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut input = requests(1, END_HEADERS, &head(POST, "/grpc.health.v1.Health/Check"));
    input.extend(frame(DATA, END_STREAM, 1, &body));

    let cluster = Cluster::start(1, 1, secure()).await.unwrap();
    for node in [&cluster.masters[0], &cluster.agents[0]] {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        let length = timeout(FLOOD_WITHIN, send(&mut stream, &input, HEADERS)).await.unwrap().unwrap();
        assert!((4 << 10..13 << 10).contains(&length), "{} sends headers of {length} bytes", node.name);
    }
}
