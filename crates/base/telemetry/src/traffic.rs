//! Counts the bytes that connections send and receive.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

use crate::names;

/// The purpose of a connection, and the value of the label `channel`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficChannel {
    /// A connection that a master or agent has accepted on its API port.
    Api,
    /// A connection between two masters on the Raft port.
    Raft,
    /// A connection that an agent has opened to watch a master, and for its link to the leader.
    Link,
    /// A connection that a master has accepted on its ZooKeeper port.
    ZooKeeper,
}

impl TrafficChannel {
    /// Wraps a stream so that its bytes count for this channel.
    pub fn meter<S: AsyncRead + AsyncWrite>(self, stream: S) -> impl AsyncRead + AsyncWrite + use<S> {
        let label = match self {
            Self::Api => "api",
            Self::Raft => "raft",
            Self::Link => "link",
            Self::ZooKeeper => "zookeeper",
        };
        let count = |name: &'static str| {
            let counter = metrics::counter!(name, "channel" => label);
            move |bytes: &[u8]| counter.increment(bytes.len() as u64)
        };
        InspectReader::new(InspectWriter::new(stream, count(names::SENT_BYTES)), count(names::RECEIVED_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn each_direction_counts_the_bytes_that_were_transferred() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let (near, mut far) = duplex(5);
        let mut near = metrics::with_local_recorder(&recorder, || TrafficChannel::Raft.meter(near));
        assert_eq!(near.write(b"more than fits").await.unwrap(), 5);
        far.write_all(b"ok").await.unwrap();
        assert_eq!(near.read(&mut [0; 100]).await.unwrap(), 2);
        let page = recorder.handle().render();
        assert!(page.contains("mesarch_network_sent_bytes_total{channel=\"raft\"} 5\n"), "{page}");
        assert!(page.contains("mesarch_network_received_bytes_total{channel=\"raft\"} 2\n"), "{page}");
    }
}
