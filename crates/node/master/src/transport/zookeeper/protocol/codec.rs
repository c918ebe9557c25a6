//! Decodes requests and encodes replies. A packet does not include its length prefix.
//!
//! Numbers are big-endian. Strings and lists begin with a 32-bit count, and -1 stands for null.

use bytes::{Buf, BufMut};

/// The first packet of a connection.
pub(super) struct Connect {
    /// The highest transaction id that the client has seen.
    pub(super) zxid: i64,
    /// Zero for a new session.
    pub(super) session: i64,
    pub(super) has_read_only_flag: bool,
}

/// A packet after [`Connect`].
pub(super) enum Request<'a> {
    Read {
        kind: ReadKind,
        path: &'a str,
        watch: bool,
    },
    /// Restores the watches that the client had on its last connection, where it saw `zxid`.
    SetWatches {
        zxid: i64,
        data: Vec<&'a str>,
        children: Vec<&'a str>,
    },
    Sync {
        path: &'a str,
    },
    Ping,
    Auth,
    Close,
    Write,
    Unknown,
}

#[derive(Clone, Copy)]
pub(super) enum ReadKind {
    Exists,
    Data,
    Children,
    ChildrenAndStat,
}

#[derive(Clone, Copy)]
pub(super) enum Status {
    Ok = 0,
    Unimplemented = -6,
    NoNode = -101,
    NoAuth = -102,
}

#[derive(Clone, Copy)]
pub(super) enum Event {
    Deleted = 2,
    ChildrenChanged = 4,
}

/// The content of a node, which has at most one child.
#[derive(Default)]
pub(super) struct Node<'a> {
    pub(super) data: &'a [u8],
    pub(super) child: Option<&'a str>,
    /// The transaction that created the node. Data never changes afterwards.
    pub(super) created_zxid: i64,
    /// The transaction that last changed the children.
    pub(super) children_zxid: i64,
    pub(super) children_version: i32,
}

/// Reads fields from the front of a packet. Each method returns `None` if the field is incomplete or invalid.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn int(&mut self) -> Option<i32> {
        self.0.try_get_i32().ok()
    }

    fn long(&mut self) -> Option<i64> {
        self.0.try_get_i64().ok()
    }

    fn flag(&mut self) -> Option<bool> {
        self.0.try_get_u8().ok().map(|byte| byte != 0)
    }

    fn count(&mut self) -> Option<usize> {
        match self.int()? {
            -1 => Some(0),
            count => count.try_into().ok(),
        }
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.count()?;
        self.0.split_off(..length)
    }

    fn path(&mut self) -> Option<&'a str> {
        str::from_utf8(self.bytes()?).ok()
    }

    fn paths(&mut self) -> Option<Vec<&'a str>> {
        (0..self.count()?).map(|_| self.path()).collect()
    }

    fn read(&mut self, kind: ReadKind) -> Option<Request<'a>> {
        Some(Request::Read { kind, path: self.path()?, watch: self.flag()? })
    }
}

pub(super) fn decode_connect(packet: &[u8]) -> Option<Connect> {
    let mut reader = Reader(packet);
    let version = reader.int()?;
    let zxid = reader.long()?;
    let _timeout = reader.int()?;
    let session = reader.long()?;
    let _password = reader.bytes()?;
    if version != 0 {
        return None;
    }

    Some(Connect { zxid, session, has_read_only_flag: reader.flag().is_some() })
}

/// Returns the request with its xid, which the reply must repeat.
pub(super) fn decode_request(packet: &[u8]) -> Option<(i32, Request<'_>)> {
    let mut reader = Reader(packet);
    let xid = reader.int()?;
    let opcode = reader.int()?;

    let request = match opcode {
        3 => reader.read(ReadKind::Exists)?,
        4 => reader.read(ReadKind::Data)?,
        8 => reader.read(ReadKind::Children)?,
        12 => reader.read(ReadKind::ChildrenAndStat)?,
        9 => Request::Sync { path: reader.path()? },
        11 => Request::Ping,
        -11 => Request::Close,
        100 => Request::Auth,
        101 => {
            let zxid = reader.long()?;
            let data = reader.paths()?;
            let _missing_nodes = reader.paths()?;
            Request::SetWatches { zxid, data, children: reader.paths()? }
        }
        // create, delete, setData, setACL, multi, create2, reconfig, createContainer, deleteContainer,
        // createTTL
        1 | 2 | 5 | 7 | 14..=16 | 19..=21 => Request::Write,
        _ => Request::Unknown,
    };
    Some((xid, request))
}

pub(super) fn encode_connected(connect: &Connect, session: i64, timeout_ms: i32) -> Vec<u8> {
    let mut packet = Vec::new();
    packet.put_i32(0); // protocol version
    packet.put_i32(timeout_ms);
    packet.put_i64(session);
    put_bytes(&mut packet, &[0; 16]); // password
    // A byte that it does not expect puts the C client into an endless loop. Clients leave a server that sets
    // the flag.
    if connect.has_read_only_flag {
        packet.put_u8(0);
    }
    packet
}

/// Returns the header of a reply. A body follows only after [`Status::Ok`].
pub(super) fn encode_header(xid: i32, zxid: i64, status: Status) -> Vec<u8> {
    let mut packet = Vec::new();
    packet.put_i32(xid);
    packet.put_i64(zxid);
    packet.put_i32(status as i32);
    packet
}

pub(super) fn encode_event(event: Event, path: &str) -> Vec<u8> {
    const STATE_CONNECTED: i32 = 3;
    let mut packet = encode_header(-1, -1, Status::Ok);
    packet.put_i32(event as i32);
    packet.put_i32(STATE_CONNECTED);
    put_bytes(&mut packet, path.as_bytes());
    packet
}

/// Appends the body of the reply to a read.
pub(super) fn put_node(packet: &mut Vec<u8>, kind: ReadKind, node: &Node<'_>) {
    match kind {
        ReadKind::Exists => {}
        ReadKind::Data => put_bytes(packet, node.data),
        ReadKind::Children | ReadKind::ChildrenAndStat => {
            packet.put_i32(node.child.is_some().into());
            if let Some(child) = node.child {
                put_bytes(packet, child.as_bytes());
            }
        }
    }

    if !matches!(kind, ReadKind::Children) {
        put_stat(packet, node);
    }
}

fn put_stat(packet: &mut Vec<u8>, node: &Node<'_>) {
    packet.put_i64(node.created_zxid); // czxid
    packet.put_i64(node.created_zxid); // mzxid
    packet.put_i64(0); // ctime
    packet.put_i64(0); // mtime
    packet.put_i32(0); // version
    packet.put_i32(node.children_version);
    packet.put_i32(0); // aversion
    packet.put_i64(0); // ephemeralOwner
    packet.put_i32(node.data.len() as i32);
    packet.put_i32(node.child.is_some().into());
    packet.put_i64(node.children_zxid);
}

pub(super) fn put_bytes(packet: &mut Vec<u8>, bytes: &[u8]) {
    packet.put_i32(bytes.len() as i32);
    packet.put_slice(bytes);
}
