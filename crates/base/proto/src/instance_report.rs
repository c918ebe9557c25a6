//! Writes an [`InstanceReport`] into a status, and reads it again.
//!
//! The report travels in `TaskStatus.data`, Mesos' private channel from an executor to its scheduler. For
//! stacks, that scheduler is in the masters. So agents store and repeat the report with its status, the APIs
//! for operators omit it, and the masters never interpret the `data` of a framework's task.
//!
//! The masters drop `data` when they acknowledge a status. They must copy what they need before that.

use bytes::Bytes;
use prost::Message;

use crate::{fields, report::InstanceReport};

/// Maximum length of a text, and of all paths together, in bytes. A longer text is cut off, and further paths
/// are omitted.
const TEXT_BYTES_MAX: usize = 500;
/// Maximum number of paths. Further ones are omitted.
const PATHS_MAX: usize = 64;
/// Maximum size of an encoded report, in bytes. A larger one is malformed.
const REPORT_BYTES_MAX: usize = 4096;

impl InstanceReport {
    /// Reads the report in an encoded status of an instance. A missing or malformed report is empty.
    pub fn of_status(status: &[u8]) -> Self {
        let data = fields::TaskStatus(status).data().filter(|data| data.len() <= REPORT_BYTES_MAX);
        Self::decode(data.unwrap_or_default()).unwrap_or_default().bounded()
    }

    /// Encodes the report as the `data` of a status.
    pub fn into_data(self) -> Bytes {
        self.bounded().encode_to_vec().into()
    }

    fn bounded(self) -> Self {
        // The first path always fits. Without any, the masters would not know that the instance has data.
        let mut anonymous_volumes = Vec::new();
        let mut bytes = 0;
        for path in self.anonymous_volumes.iter().take(PATHS_MAX) {
            let path = short_line(path);
            bytes += path.len();
            if bytes > TEXT_BYTES_MAX {
                break;
            }
            anonymous_volumes.push(path);
        }

        Self {
            image_digest: self.image_digest.filter(|digest| is_digest(digest)),
            pull_failure: self.pull_failure.as_deref().map(short_line),
            anonymous_volumes,
            ..self
        }
    }
}

/// An agent reports the digest, and it becomes a part of the image's name on other agents.
fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn short_line(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
