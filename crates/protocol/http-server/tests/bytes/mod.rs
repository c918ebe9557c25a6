//! Fuzz test for the HTTP servers of masters and agents: sends recorded requests with some changed bytes over
//! real sockets.
//!
//! The server must send a valid HTTP response or close the connection in time. It must not panic, return
//! status 500 or keep the connection open. Each request depends only on the seed and its number, so failures
//! can be reproduced.
#![allow(unreachable_pub, reason = "two test crates share it")]
#![allow(clippy::print_stdout, reason = "long runs report their number of requests")]

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    sync::{
        Once,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};

/// Environment variable: duration of the test in seconds. Without it, the test sends [`COUNT`] requests.
const SECONDS: &str = "MESARCH_FUZZ_SECONDS";
/// Environment variable: seed of the random numbers.
const SEED: &str = "MESARCH_FUZZ_SEED";
/// Number of changed requests in a normal test run.
const COUNT: u64 = 300;
/// Maximum time until the server closes a connection whose client has finished sending.
const DEADLINE: Duration = Duration::from_secs(30);
/// A chunked response counts as an endless stream after this time without data.
const QUIET: Duration = Duration::from_millis(500);
/// Maximum size of a request, in bytes.
const BYTES_MAX: usize = 64 * 1024;

/// Fragments that are inserted into requests.
const PIECES: [&[u8]; 26] = [
    b"\r\n",
    b"\r\n\r\n",
    b"\n",
    b" ",
    b":",
    b"GET ",
    b"POST ",
    b"HEAD ",
    b"OPTIONS ",
    b" HTTP/1.1",
    b" HTTP/1.0",
    b"Content-Length: ",
    b"Transfer-Encoding: chunked\r\n",
    b"Expect: 100-continue\r\n",
    b"Connection: close\r\n",
    b"Upgrade: h2c\r\n",
    b"application/x-protobuf",
    b"/..",
    b"%00",
    b"?a=b&",
    b"0\r\n\r\n",
    b"ffffffffffffffff\r\n",
    b"18446744073709551616",
    b"-1",
    b"\0",
    b"\xff",
];

static PANICS: AtomicU64 = AtomicU64::new(0);
static HOOK: Once = Once::new();

/// Number of panics in server code since the first call. Server code runs on the runtime's threads, and tests
/// run on threads with their own names.
fn panics() -> u64 {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if std::thread::current().name().is_none_or(|name| name.starts_with("tokio")) {
                PANICS.fetch_add(1, Ordering::SeqCst);
            }
            before(info);
        }));
    });
    PANICS.load(Ordering::SeqCst)
}

/// Sends all recorded requests unchanged, then changed requests, to one server.
pub async fn throw_at(address: SocketAddr) {
    let before = panics();
    let corpus = corpus();
    for (name, request) in &corpus {
        check_response(name, request, &exchange(address, request).await);
    }
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = number(SEED).unwrap_or(1);
    let seconds = number(SECONDS);
    let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let mut count = 0;
    while end.map_or(count < COUNT, |end| Instant::now() < end) {
        let mut chance = Chance(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (count << 20));
        let request = changed(&corpus, &mut chance);
        let name = format!("request {count} of seed {seed}");
        check_response(&name, &request, &exchange(address, &request).await);
        assert_eq!(panics(), before, "{name}: {}", request.escape_ascii());
        count += 1;
    }
    println!("{count} changed requests, none failed");
}

/// Reads all recorded requests. Returns them with their file names.
fn corpus() -> Vec<(String, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/conformance/requests");
    let files = fs::read_dir(folder).expect("there").map(|file| file.expect("readable").path());
    let named = files.map(|path| (path.display().to_string(), fs::read(path).expect("readable")));
    let mut corpus: Vec<_> = named.collect();
    corpus.sort();
    assert!(corpus.len() > 100);
    corpus
}

/// Sends a request and returns the complete response. Also returns if the response is an endless stream,
/// because the server may then not notice that the client has finished sending.
async fn exchange(address: SocketAddr, request: &[u8]) -> Vec<u8> {
    let talk = async {
        let mut stream = TcpStream::connect(address).await.expect("the server listens");
        // The write can fail, because a server that has rejected a head may not read the rest.
        let _ = stream.write_all(request).await;
        let _ = stream.shutdown().await;
        let mut answer = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            match timeout(QUIET, stream.read(&mut buffer)).await {
                Ok(Ok(count @ 1..)) => answer.extend_from_slice(&buffer[..count]),
                Ok(_) => return answer,
                Err(_) if is_stream(&answer) => return answer,
                Err(_) => {}
            }
        }
    };
    let answer = timeout(DEADLINE, talk).await;
    answer.unwrap_or_else(|_| panic!("the connection does not end: {}", request.escape_ascii()))
}

/// Returns true if `answer` is a chunked response without its last chunk.
fn is_stream(answer: &[u8]) -> bool {
    let text = String::from_utf8_lossy(answer).to_lowercase();
    text.contains("transfer-encoding: chunked") && !text.ends_with("\r\n0\r\n\r\n")
}

fn check_response(name: &str, request: &[u8], answer: &[u8]) {
    let status = answer.strip_prefix(b"HTTP/1.1 ").or_else(|| answer.strip_prefix(b"HTTP/1.0 "));
    let status = status.and_then(|rest| std::str::from_utf8(rest.get(..3)?).ok()?.parse::<u16>().ok());
    // An empty response is valid, and so is any response to an HTTP/2 preface.
    let is_good = match status {
        Some(status) => (100..506).contains(&status) && status != 500,
        None => answer.is_empty() || request.starts_with(b"PRI "),
    };
    assert!(is_good, "{name}: {} is answered {}", request.escape_ascii(), answer.escape_ascii());
}

/// Deterministic random numbers (splitmix64).
struct Chance(u64);

impl Chance {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound.max(1) as u64) as usize
    }
}

fn changed(corpus: &[(String, Vec<u8>)], chance: &mut Chance) -> Vec<u8> {
    let mut request = corpus[chance.below(corpus.len())].1.clone();
    for _ in 0..=chance.below(6) {
        let at = chance.below(request.len() + 1);
        let end = (at + chance.below(12)).min(request.len());
        let piece = PIECES[chance.below(PIECES.len())];
        match chance.below(6) {
            0 | 1 => drop(request.splice(at..at, piece.iter().copied())),
            2 => drop(request.splice(at..end, piece.iter().copied())),
            3 => drop(request.drain(at..end)),
            4 => request.insert(at, chance.below(256) as u8),
            _ => {
                let other = &corpus[chance.below(corpus.len())].1;
                let from = chance.below(other.len() + 1);
                drop(request.splice(at..end, other[from..].iter().copied()));
            }
        }
        request.truncate(BYTES_MAX);
    }
    request
}
