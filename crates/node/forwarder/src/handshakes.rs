//! Delays the TCP handshake of a container until an instance has accepted its connection.
//!
//! The kernel completes a handshake before the forwarder sees the connection. A script that waits for
//! `db:5432` would then continue although nothing listens. Readiness cannot decide that, because a service
//! without ports and checks is ready as soon as it runs. Each SYN therefore waits in a netfilter queue while
//! the forwarder connects to an instance. Then it passes, or gets a reset.
//!
//! The messages are those of `linux/netfilter/nfnetlink_queue.h`. The crate `nfq` has no descriptor that
//! Tokio could poll.

use std::{
    collections::{HashMap, hash_map::Entry},
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    os::fd::OwnedFd,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with, sockopt,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::TcpStream,
    sync::oneshot,
    time::timeout,
};

use crate::{
    connections::{self, ServeError},
    copy::Socket,
    dns,
    redirect::{self, REFUSED_MARK},
    shared::Shared,
};

/// Maximum time between the release of a SYN and the end of its handshake. The container may have given up.
const COMPLETE_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of packets in the queue. It exceeds the budgets for connections, so no container can fill
/// the queue.
const PACKETS_MAX: u32 = 16_384;
/// The room of a packet in the buffer of the socket. The kernel doubles it.
const BUFFERED_BYTES: usize = 1024;
/// The part of a packet that the kernel copies: the longest header of IPv4, and two ports.
const COPIED_BYTES: u32 = 64;

const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const NFQNL_MSG_PACKET: u16 = 0x300;
const NFQNL_MSG_VERDICT: u16 = 0x301;
const NFQNL_MSG_CONFIG: u16 = 0x302;
const NFQA_PACKET_HDR: u16 = 1;
const NFQA_VERDICT_HDR: u16 = 2;
const NFQA_MARK: u16 = 3;
const NFQA_PAYLOAD: u16 = 10;
const NFQA_CFG_CMD: u16 = 1;
const NFQA_CFG_PARAMS: u16 = 2;
const NFQA_CFG_QUEUE_MAXLEN: u16 = 3;
const NFQNL_CFG_CMD_BIND: u8 = 1;
const NFQNL_COPY_PACKET: u8 = 2;
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
/// The headers of netlink and of netfilter.
const HEADER_BYTES: usize = 20;

/// The two ends of a connection, as the container sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Flow {
    source: SocketAddrV4,
    dialed: SocketAddrV4,
}

/// The handshakes that are under way. One has a sender as soon as its SYN has passed.
#[derive(Default)]
pub(crate) struct Handshakes(Mutex<HashMap<Flow, Option<oneshot::Sender<TcpStream>>>>);

#[derive(Clone, Copy)]
enum Verdict {
    Pass,
    Drop,
    Reset,
}

/// A netfilter queue. The kernel drops its packets when the socket closes.
pub(crate) struct Queue {
    socket: AsyncFd<OwnedFd>,
    number: u16,
}

impl Queue {
    /// Fails if the kernel has no queues, or another program has this one.
    pub(crate) fn bind(number: u16) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(netlink::NETFILTER))?;
        // The default buffer has room for about 200 unread packets, so a burst of one container would drop
        // the SYNs of others. In a user namespace, that size stays.
        let _ = sockopt::set_socket_recv_buffer_size_force(&socket, PACKETS_MAX as usize * BUFFERED_BYTES);
        #[expect(
            deprecated,
            reason = "sound for an OwnedFd; the replacement is an unsafe function, forbidden here"
        )]
        let queue = Self { socket: AsyncFd::with_interest(socket, Interest::READABLE)?, number };
        let parameters = [&COPIED_BYTES.to_be_bytes()[..], &[NFQNL_COPY_PACKET][..]].concat();
        let attributes = [
            (NFQA_CFG_CMD, vec![NFQNL_CFG_CMD_BIND, 0, 0, 0]),
            (NFQA_CFG_PARAMS, parameters),
            (NFQA_CFG_QUEUE_MAXLEN, PACKETS_MAX.to_be_bytes().to_vec()),
        ];
        queue.send(NFQNL_MSG_CONFIG, &attributes)?;
        // The kernel has handled the request already, and answers only with an error.
        let mut answer = [0_u8; HEADER_BYTES];
        let has_answer = recv(queue.socket.get_ref(), &mut answer[..], RecvFlags::PEEK).is_ok();
        if has_answer && answer[4..6] == NLMSG_ERROR.to_ne_bytes() {
            let [.., a, b, c, d] = answer;
            return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])));
        }
        Ok(queue)
    }

    fn send(&self, kind: u16, attributes: &[(u16, Vec<u8>)]) -> io::Result<()> {
        let mut message = vec![0_u8; HEADER_BYTES];
        message[4..6].copy_from_slice(&kind.to_ne_bytes());
        message[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
        message[18..20].copy_from_slice(&self.number.to_be_bytes());
        for (kind, value) in attributes {
            message.extend((4 + value.len() as u16).to_ne_bytes());
            message.extend(kind.to_ne_bytes());
            message.extend_from_slice(value);
            message.resize(message.len().next_multiple_of(4), 0);
        }
        let length = message.len() as u32;
        message[..4].copy_from_slice(&length.to_ne_bytes());
        send(self.socket.get_ref(), &message, SendFlags::empty())?;
        Ok(())
    }

    fn decide(&self, packet: u32, verdict: Verdict) {
        let code = if matches!(verdict, Verdict::Drop) { NF_DROP } else { NF_ACCEPT };
        let mut attributes = vec![(NFQA_VERDICT_HDR, [code.to_be_bytes(), packet.to_be_bytes()].concat())];
        if matches!(verdict, Verdict::Reset) {
            attributes.push((NFQA_MARK, REFUSED_MARK.to_be_bytes().to_vec()));
        }
        // The container repeats a SYN that gets no answer.
        let _ = self.send(NFQNL_MSG_VERDICT, &attributes);
    }

    /// Returns the id of the next packet, and its flow if it has one. Errors mean that the kernel has dropped
    /// packets.
    async fn next(&self) -> Option<(u32, Option<Flow>)> {
        let mut message = [0_u8; 1024];
        let read = |socket: &OwnedFd| -> io::Result<usize> {
            Ok(recv(socket, &mut message[..], RecvFlags::empty())?.0)
        };
        let length = self.socket.async_io(Interest::READABLE, read).await.ok()?;
        let message = message.get(..length)?;
        if *message.get(4..6)? != NFQNL_MSG_PACKET.to_ne_bytes() {
            return None;
        }
        let id = u32::from_be_bytes(bytes_at(attribute(message, NFQA_PACKET_HDR)?, 0)?);
        Some((id, attribute(message, NFQA_PAYLOAD).and_then(flow)))
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], start: usize) -> Option<[u8; N]> {
    bytes.get(start..)?.first_chunk().copied()
}

fn attribute(message: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut rest = message.get(HEADER_BYTES..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(bytes_at(rest, 0)?));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes(bytes_at(rest, 2)?) == wanted {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// Reads the headers of IPv4 and TCP.
fn flow(packet: &[u8]) -> Option<Flow> {
    let tcp = usize::from(*packet.first()? & 0xf) * 4;
    let end = |ip: usize, port: usize| {
        let ip = Ipv4Addr::from(bytes_at::<4>(packet, ip)?);
        Some(SocketAddrV4::new(ip, u16::from_be_bytes(bytes_at(packet, port)?)))
    };
    Some(Flow { source: end(12, tcp)?, dialed: end(16, tcp + 2)? })
}

/// A handshake in [`Handshakes`]. If it is dropped before [`Self::complete`], the container gets a reset.
struct Handshake {
    shared: Arc<Shared>,
    /// A successor can bind the queue only after this process has closed it.
    queue: Weak<Queue>,
    flow: Flow,
    /// The id of the SYN while it waits.
    packet: Option<u32>,
}

impl Handshake {
    async fn complete(mut self) -> Option<Socket> {
        let (sender, accepted) = oneshot::channel();
        self.shared.handshakes.0.lock().insert(self.flow, Some(sender));
        self.queue.upgrade()?.decide(self.packet.take()?, Verdict::Pass);
        Socket::new(timeout(COMPLETE_WITHIN, accepted).await.ok()?.ok()?).ok()
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.shared.handshakes.0.lock().remove(&self.flow);
        if let Some((packet, queue)) = self.packet.zip(self.queue.upgrade()) {
            queue.decide(packet, Verdict::Reset);
        }
    }
}

/// Serves the SYNs in a queue. Never returns.
pub(crate) async fn serve(shared: Arc<Shared>, queue: Queue) {
    let queue = Arc::new(queue);
    loop {
        let Some((packet, flow)) = queue.next().await else { continue };
        let Some((flow, position)) =
            flow.and_then(|flow| Some((flow, redirect::position(*flow.dialed.ip())?)))
        else {
            queue.decide(packet, Verdict::Pass);
            continue;
        };
        if let Some(verdict) = shared.handshakes.begin(flow) {
            queue.decide(packet, verdict);
            continue;
        }
        let shared = shared.clone();
        let handshake =
            Handshake { shared: shared.clone(), queue: Arc::downgrade(&queue), flow, packet: Some(packet) };
        tokio::spawn(async move {
            let source = (*flow.source.ip()).into();
            let port = flow.dialed.port();
            let served =
                connections::from_container(&shared, source, position, port, handshake.complete()).await;
            served.unwrap_or_else(|failure| shared.record_failure(failure.to_string()));
        });
    }
}

impl Handshakes {
    /// Adds a handshake, or returns the verdict for a repeated SYN.
    fn begin(&self, flow: Flow) -> Option<Verdict> {
        match self.0.lock().entry(flow) {
            Entry::Occupied(known) if known.get().is_some() => Some(Verdict::Pass),
            Entry::Occupied(_) => Some(Verdict::Drop),
            Entry::Vacant(new) => {
                new.insert(None);
                None
            }
        }
    }
}

/// Serves a connection that the rule has redirected.
pub(crate) async fn accepted(
    shared: &Shared,
    stream: TcpStream,
    source: SocketAddr,
) -> Result<(), ServeError> {
    let (SocketAddr::V4(source), Ok(dialed)) = (source, sockopt::ip_original_dst(&stream)) else {
        return Ok(());
    };
    shared.redirected.fetch_add(1, Relaxed);
    let ip = (*source.ip()).into();
    let Some(position) = redirect::position(*dialed.ip()) else {
        dns::serve_stream(shared, stream, ip).await;
        return Ok(());
    };
    let waiting = shared.handshakes.0.lock().get_mut(&Flow { source, dialed }).and_then(Option::take);
    if let Some(sender) = waiting {
        // The handshake may just have timed out.
        let _ = sender.send(stream);
        return Ok(());
    }
    // The machine has no queue, or the kernel has given the connection another source port.
    let client = std::future::ready(Socket::new(stream).ok());
    connections::from_container(shared, ip, position, dialed.port(), client).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_found_behind_padded_attributes_and_the_options_of_ip() {
        let packet =
            [&[0x46; 12][..], &[10, 0, 0, 2, 198, 18, 0, 3][..], &[1; 4][..], &[1, 0, 0, 80][..]].concat();
        let mut message = vec![0_u8; HEADER_BYTES];
        message.extend([11, NFQA_PACKET_HDR].map(u16::to_ne_bytes).concat());
        message.extend([0_u8; 8]);
        message.extend([32, NFQA_PAYLOAD].map(u16::to_ne_bytes).concat());
        message.extend(packet);
        let expected =
            Flow { source: "10.0.0.2:256".parse().unwrap(), dialed: "198.18.0.3:80".parse().unwrap() };
        assert_eq!(attribute(&message, NFQA_PAYLOAD).and_then(flow), Some(expected));
        for length in 0..message.len() {
            assert_eq!(attribute(&message[..length], NFQA_PAYLOAD), None);
        }
    }
}
