//! Sends snapshots to clients, for backups.

use futures::{StreamExt, stream};
use mesarch_consensus::SnapshotFile;
use mesarch_proto::admin::{SnapshotHeader, SnapshotPiece, snapshot_piece::Piece};
use mesarch_proto::grpc::Outgoing;
use tonic::Status;

/// Number of bytes of the file per message.
const PIECE_BYTES: usize = 1 << 20;

/// Returns a snapshot file as a stream: first a header, then the data.
pub(super) fn stream_file(source: &mesarch_consensus::Status, file: SnapshotFile) -> Outgoing<SnapshotPiece> {
    let last = file.meta().last_log_id;
    let header = SnapshotHeader {
        index: last.map_or(0, |last| last.index),
        term: last.map_or(0, |last| last.leader_id.term),
        bytes: file.bytes(),
        node: source.node.0,
        cluster: source.cluster.map(|cluster| cluster.0.to_vec().into()).unwrap_or_default(),
        incarnation: source.incarnation,
    };

    let first = stream::once(std::future::ready(Ok(piece(Piece::Header(header)))));
    first.chain(stream::unfold(Some((file, 0)), next_piece)).boxed()
}

fn piece(piece: Piece) -> SnapshotPiece {
    SnapshotPiece { piece: Some(piece) }
}

type RemainingFile = Option<(SnapshotFile, u64)>;

/// Returns the next chunk. The stream ends after the whole file or an error.
async fn next_piece(rest: RemainingFile) -> Option<(Result<SnapshotPiece, Status>, RemainingFile)> {
    let (file, offset) = rest?;
    if offset >= file.bytes() {
        return None;
    }

    let reading = file.clone();
    let read = tokio::task::spawn_blocking(move || reading.read_at(offset, PIECE_BYTES)).await;
    let data = match read.map_err(std::io::Error::other).flatten() {
        Ok(data) => data,
        Err(error) => {
            tracing::error!(%error, "failed to read a snapshot while sending it");
            return Some((Err(Status::data_loss("the snapshot cannot be read")), None));
        }
    };

    let next = offset + data.len() as u64;
    Some((Ok(piece(Piece::Data(data.into()))), Some((file, next))))
}
