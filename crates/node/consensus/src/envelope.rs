//! Encoding of log entries that contain commands.

use bytes::Bytes;
use mesarch_proto::raft as pb;
use mesarch_storage::Payload;
use prost::Message;

use crate::machine::{Corrupt, Stamp};

/// Identifies the process that proposed an entry. After a restart, a node is a different origin, because its
/// earlier pending commands are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Id of the node.
    pub node: u64,
    /// Random value that the process chose at start.
    pub epoch: [u8; 16],
}

/// A decoded log entry that contains commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The process that proposed the entry.
    pub origin: Origin,
    /// Sequence number of the first command. The other commands have consecutive numbers.
    pub first: u64,
    /// Time at which the entry was proposed.
    pub stamp: Stamp,
    /// The commands as encoded for the machine. There is at least one.
    pub commands: Vec<Bytes>,
}

impl Envelope {
    pub(crate) fn encode(self) -> Payload {
        let message = pb::Envelope {
            proposer: self.origin.node,
            epoch: Bytes::copy_from_slice(&self.origin.epoch),
            first_sequence: self.first,
            cluster_ms: self.stamp.cluster_ms,
            wall_ms: self.stamp.wall_ms,
            commands: self.commands,
        };
        Payload(message.encode_to_vec().into())
    }

    /// Decodes a log entry. Rejects an empty entry, which protobuf alone would accept.
    ///
    /// # Errors
    /// The bytes are not a valid entry.
    pub fn decode(payload: Payload) -> Result<Self, Corrupt> {
        let message = pb::Envelope::decode(payload.0).map_err(|error| Corrupt::new(error.to_string()))?;
        let epoch = <[u8; 16]>::try_from(&message.epoch[..]);
        let epoch = epoch.map_err(|_| Corrupt::new("the epoch of an entry is not 16 bytes long"))?;
        if message.commands.is_empty() {
            return Err(Corrupt::new("an entry without commands"));
        }
        Ok(Self {
            origin: Origin { node: message.proposer, epoch },
            first: message.first_sequence,
            stamp: Stamp { cluster_ms: message.cluster_ms, wall_ms: message.wall_ms },
            commands: message.commands,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_survive_encoding_and_incomplete_ones_are_corrupt() {
        let envelope = Envelope {
            origin: Origin { node: 3, epoch: [9; 16] },
            first: 77,
            stamp: Stamp { cluster_ms: 5, wall_ms: 6 },
            commands: vec![Bytes::from_static(b"one"), Bytes::new()],
        };
        assert_eq!(Envelope::decode(envelope.clone().encode()).unwrap(), envelope);
        assert!(Envelope::decode(Payload(Bytes::new())).is_err());
        assert!(Envelope::decode(Payload(Bytes::from_static(&[0xff]))).is_err());
        assert!(Envelope::decode(Envelope { commands: vec![], ..envelope }.encode()).is_err());
    }
}
