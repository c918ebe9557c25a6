//! Tests for long responses: chunks, compression and sharing.

use std::io::Read;

use futures::future::join_all;

use crate::{
    client::{JSON, Scheduler, framework_info, get, request},
    cluster::Cluster,
};

/// Number of frameworks, which is enough for a response of several chunks.
const FRAMEWORKS: usize = 400;
/// Minimum size of a long response, in bytes. This is the size of a chunk.
const LONG: usize = 128 * 1024;

async fn full() -> (Cluster, std::net::SocketAddr, Vec<Scheduler>) {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut schedulers = Vec::new();
    for number in 0..FRAMEWORKS {
        let info = framework_info(&format!("shown {number}"));
        schedulers.push(Scheduler::subscribe(address, info, &[]).await);
    }
    (cluster, address, schedulers)
}

fn unpacked(bytes: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(bytes).read_to_end(&mut plain).expect("gzip");
    plain
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shared_and_compressed_responses_have_the_same_content() {
    let (_cluster, address, _schedulers) = full().await;
    let plain = get(address, "/state").await;
    assert!(plain.body.len() > LONG, "{} bytes", plain.body.len());
    assert_eq!(plain.header("content-encoding"), None);
    let frameworks = plain.json()["frameworks"].as_array().expect("a list").len();
    assert_eq!(frameworks, FRAMEWORKS);

    for (headers, is_compressed) in [("gzip, deflate", true), ("gzip;q=0", false), ("br", false)] {
        let reply = request(address, "GET", "/state", &[("Accept-Encoding", headers)], b"").await;
        assert_eq!(reply.header("content-encoding"), is_compressed.then_some("gzip"), "{headers}");
        let body = if is_compressed { unpacked(&reply.body) } else { reply.body };
        assert!(body == plain.body, "{headers}");
    }

    let call = br#"{"type":"GET_FRAMEWORKS"}"#;
    let packed = request(address, "POST", "/api/v1", &[JSON, ("Accept-Encoding", "gzip")], call).await;
    let whole = request(address, "POST", "/api/v1", &[JSON], call).await;
    assert!(unpacked(&packed.body) == whole.body && whole.body.len() > LONG);

    // Stale responses contain no `leader_info`, so they differ.
    let stale = get(address, "/state?consistency=stale").await;
    assert!(stale.body.len() > LONG && stale.body != plain.body);

    // Mix several requests, so that renderings start and end while others are waiting.
    let paths = ["/state?_ts=1", "/state", "/frameworks", "/state?consistency=stale"];
    let all = join_all((0..64).map(|number| get(address, paths[number % paths.len()]))).await;
    for (number, reply) in all.iter().enumerate() {
        assert_eq!(reply.status, 200);
        match paths[number % paths.len()] {
            "/frameworks" => assert_ne!(reply.body.len(), plain.body.len()),
            "/state?consistency=stale" => assert!(reply.body == stale.body, "{number}"),
            _ => assert!(reply.body == plain.body, "{number}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_responses_have_a_length_and_head_has_no_body() {
    let cluster = Cluster::start_with(1, |options| options.port.allow_jsonp = true).await;
    let address = cluster.address(cluster.leader().await);
    let reply = request(address, "GET", "/quota", &[("Accept-Encoding", "gzip")], b"").await;
    assert_eq!((reply.text().as_str(), reply.header("content-length")), ("{}", Some("2")));
    assert_eq!(reply.header("content-encoding"), None, "short responses are not compressed");
    let head = request(address, "HEAD", "/state", &[], b"").await;
    assert_eq!((head.status, head.header("content-type")), (200, Some("application/json")));
    assert_eq!(head.header("transfer-encoding"), None);
    let wrapped = get(address, "/quota?jsonp=seen").await;
    assert_eq!(
        (wrapped.text().as_str(), wrapped.header("content-type")),
        ("seen({});", Some("text/javascript"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_include_all_earlier_commits() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut schedulers = Vec::new();
    for number in 1..=50 {
        schedulers.push(Scheduler::subscribe(address, framework_info(&format!("new {number}")), &[]).await);
        // No response may be older than the new framework, even if it is shared with an earlier request.
        for reply in join_all((0..8).map(|_| get(address, "/frameworks"))).await {
            assert_eq!(reply.json()["frameworks"].as_array().expect("a list").len(), number);
        }
    }
}
