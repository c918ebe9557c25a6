//! Replaces a running forwarder by one with another program, without closing a port.
//!
//! The successor copies the listening sockets out of its predecessor, and sends it SIGUSR2. The predecessor
//! then stops accepting, and leaves its packet rules in place. New connections and queries wait in the
//! sockets until the successor has its table. The two programs need no protocol for this, so it also works
//! between any two versions, and with a predecessor that hangs.
//!
//! Open connections cannot move, because their TLS sessions are in the predecessor's memory. It gets no more
//! routes and cannot revoke them, so they continue only for [`HANDOVER_DRAIN`].

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    os::fd::{AsFd, OwnedFd},
    thread,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{SocketType, sockopt},
    process::{PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_send_signal},
};

use crate::redirect::Redirect;

/// Variable with the process id of the forwarder to replace. The standard output is then a pidfd of that
/// process.
pub const PREDECESSOR: &str = "MESARCH_FORWARDER_REPLACES";
/// Time for which the connections of a replaced forwarder continue.
pub const HANDOVER_DRAIN: Duration = Duration::from_secs(10);
/// Maximum wait for the end of a killed predecessor.
const END_WITHIN: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// The listening sockets of a predecessor, by their addresses.
#[derive(Default)]
pub struct InheritedSockets {
    pub(crate) tcp: BTreeMap<SocketAddr, TcpListener>,
    udp: BTreeMap<SocketAddr, UdpSocket>,
}

impl InheritedSockets {
    fn copy_from(pid: &str, process: &OwnedFd) -> io::Result<Self> {
        let mut sockets = Self::default();
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let Ok(number) = entry?.file_name().to_string_lossy().parse::<i32>() else { continue };
            match pidfd_getfd(process, number, PidfdGetfdFlags::empty()) {
                Ok(descriptor) => sockets.insert(descriptor),
                // The predecessor has closed the descriptor meanwhile.
                Err(Errno::BADF) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(sockets)
    }

    /// Closes any other descriptor than a TCP listener or a UDP socket.
    fn insert(&mut self, descriptor: OwnedFd) {
        if sockopt::socket_acceptconn(&descriptor) == Ok(true) {
            let listener = TcpListener::from(descriptor);
            if let Ok(address) = listener.local_addr() {
                self.tcp.insert(address, listener);
            }
        } else if sockopt::socket_type(&descriptor) == Ok(SocketType::DGRAM) {
            let socket = UdpSocket::from(descriptor);
            if let Ok(address) = socket.local_addr() {
                self.udp.insert(address, socket);
            }
        }
    }

    /// Takes the sockets to which the predecessor's rules lead containers, and closes the other UDP sockets.
    pub(crate) async fn take_for_containers(&mut self, owner: u64) -> Option<(TcpListener, UdpSocket)> {
        let mut udp = std::mem::take(&mut self.udp);
        if udp.is_empty() {
            return None;
        }
        let ports = Redirect::new(owner).installed_ports().await?;
        let at = |port: u16| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        self.tcp.remove(&at(ports.tcp)).zip(udp.remove(&at(ports.udp)))
    }
}

/// Replaces the predecessor, if the agent has named one. Blocking.
pub(crate) fn take_over() -> io::Result<InheritedSockets> {
    let Ok(pid) = std::env::var(PREDECESSOR) else { return Ok(InheritedSockets::default()) };
    let process = io::stdout().as_fd().try_clone_to_owned()?;
    // Copying needs the right to trace the process. Without it, the ports must be free before this process
    // listens.
    let Ok(sockets) = InheritedSockets::copy_from(&pid, &process) else {
        kill(&process);
        return Ok(InheritedSockets::default());
    };
    // The predecessor may have ended.
    let _ = pidfd_send_signal(&process, Signal::USR2);
    // A predecessor that hangs does not exit by itself.
    thread::Builder::new().spawn(move || {
        thread::sleep(HANDOVER_DRAIN);
        kill(&process);
    })?;
    Ok(sockets)
}

/// Kills a process unless it has ended, and waits for its end. Blocking.
fn kill(process: &OwnedFd) {
    let _ = pidfd_send_signal(process, Signal::KILL);
    let _ = poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&END_WITHIN));
}
