//! A DNS server for the names of the masters, which can answer some nodes late.
//!
//! The server replaces `/etc/resolv.conf` only in the mount namespace of the run, so the nodes use the
//! resolver of their C library as on any machine.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use mesarch_testkit::{Host, lab::network::CLIENTS};
use parking_lot::Mutex;
use tokio::{net::UdpSocket, task::JoinSet, time::sleep};

/// Shell command that makes `$0` the only name server. The resolver waits for the latest answer. The file may
/// be a link into `/run`, which is empty in the run's mount namespace.
const USE_SERVER: &str = r#"printf 'nameserver %s\noptions timeout:30\n' "$0" > /run/resolv.conf
file=$(readlink -m /etc/resolv.conf)
case $file in /run/*) mkdir -p "${file%/*}"; touch "$file" ;; esac
mount --bind /run/resolv.conf "$file""#;
/// Length of the header of a DNS message, and the maximum length of a message, in bytes.
const HEADER: usize = 12;
const MESSAGE_MAX: usize = 512;
/// Type and class of a question for an IPv4 address.
const TYPE_A: [u8; 4] = [0, 1, 0, 1];
/// Response code for a name that does not exist.
const NO_SUCH_NAME: u8 = 3;

/// The running server, which ends when it is dropped.
pub(crate) struct Dns {
    delay: Arc<Mutex<Delay>>,
    _server: JoinSet<()>,
}

#[derive(Default)]
struct Delay {
    /// Addresses of the nodes that get late answers.
    nodes: Vec<IpAddr>,
    time: Duration,
    late_answers: u64,
}

impl Dns {
    /// Gives each of the masters' hosts a name, and starts to answer. The run must have its private network.
    pub(crate) async fn start(masters: &mut [Host]) -> anyhow::Result<Self> {
        let mut names = BTreeMap::new();
        for (host, number) in masters.iter_mut().zip(1..) {
            let IpAddr::V4(address) = host.address else { anyhow::bail!("{} is not IPv4", host.address) };
            names.insert(host.name.insert(format!("master-{number}.chaos.test")).clone(), address);
        }

        let socket = UdpSocket::bind((CLIENTS, 53)).await.context("cannot start the DNS server")?;
        let output = Command::new("sh").args(["-ec", USE_SERVER, &CLIENTS.to_string()]).output()?;
        ensure!(
            output.status.success(),
            "cannot set the DNS server: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let delay = Arc::<Mutex<Delay>>::default();
        let mut server = JoinSet::new();
        server.spawn(serve(Arc::new(socket), names, delay.clone()));
        Ok(Self { delay, _server: server })
    }

    /// Delays all answers to these nodes, and to no others. Returns the number of late answers since the last
    /// call.
    pub(crate) fn delay(&self, nodes: Vec<IpAddr>, time: Duration) -> u64 {
        std::mem::replace(&mut *self.delay.lock(), Delay { nodes, time, late_answers: 0 }).late_answers
    }
}

async fn serve(socket: Arc<UdpSocket>, names: BTreeMap<String, Ipv4Addr>, delay: Arc<Mutex<Delay>>) {
    let mut query = [0; MESSAGE_MAX];
    let mut answers = JoinSet::new();
    while let Ok((length, from)) = socket.recv_from(&mut query).await {
        while answers.try_join_next().is_some() {}
        let Some(answer) = answer(&query[..length], &names) else { continue };

        let mut delay = delay.lock();
        let time = if delay.nodes.contains(&from.ip()) { Some(delay.time) } else { None };
        delay.late_answers += u64::from(time.is_some());

        let socket = socket.clone();
        answers.spawn(async move {
            if let Some(time) = time {
                sleep(time).await;
            }
            socket.send_to(&answer, from).await
        });
    }
}

/// Builds the answer to the first question of a query (RFC 1035). Returns `None` for a malformed query.
fn answer(query: &[u8], names: &BTreeMap<String, Ipv4Addr>) -> Option<Vec<u8>> {
    // Each label of the name follows its length. A length of 0 ends the name.
    let mut labels = Vec::new();
    let mut at = HEADER;
    while let length @ 1.. = usize::from(*query.get(at)?) {
        labels.push(String::from_utf8_lossy(query.get(at + 1..=at + length)?));
        at += 1 + length;
    }

    let kind = query.get(at + 1..at + 5)?;
    let known = names.get(&labels.join("."));
    let address = if kind == TYPE_A { known } else { None };
    let code = if known.is_some() { 0 } else { NO_SUCH_NAME };

    // The flags say: an authoritative response, with recursion. The counts of the four sections follow.
    let header = [query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, u8::from(address.is_some()), 0, 0, 0, 0];
    let mut answer = [&header, &query[HEADER..at + 5]].concat();
    if let Some(address) = address {
        // A pointer to the name in the question, the type, a time to live of 0 s, and four bytes of data.
        answer.extend([&[0xc0, HEADER as u8][..], &TYPE_A, &[0, 0, 0, 0, 0, 4], &address.octets()].concat());
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_have_an_address() {
        let names = BTreeMap::from([("m.test".to_owned(), Ipv4Addr::new(198, 18, 0, 1))]);
        let query =
            |name: &[u8], kind| [&[7, 9, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], name, &[0, 0, kind, 0, 1]].concat();
        let found = answer(&query(b"\x01m\x04test", 1), &names).unwrap();
        assert_eq!(found[..8], [7, 9, 0x85, 0x80, 0, 1, 0, 1]);
        assert!(found.ends_with(&[0, 4, 198, 18, 0, 1]));
        let of_ipv6 = answer(&query(b"\x01m\x04test", 28), &names).unwrap();
        assert_eq!((of_ipv6[3], of_ipv6[7]), (0x80, 0), "the name exists, but has no such address");
        let unknown = answer(&query(b"\x01x\x04test", 1), &names).unwrap();
        assert_eq!((unknown[3], unknown[7]), (0x80 | NO_SUCH_NAME, 0));
        assert_eq!(answer(&query(b"\x3fm", 1), &names), None);
    }
}
