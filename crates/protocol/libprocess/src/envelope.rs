//! Reads the head of a message.

use http::{HeaderMap, HeaderName, Method, Request, Version, header};
use percent_encoding::percent_decode_str;

use crate::{InvalidPid, Pid};

const FROM: HeaderName = HeaderName::from_static("libprocess-from");
/// Old drivers name the sender only in the header `User-Agent`, after this text.
const USER_AGENT_PREFIX: &str = "libprocess/";

/// The head of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The sender, by its own claim.
    pub from: Pid,
    /// Id of the receiver.
    pub to: String,
    /// Full protobuf name of the body, such as `mesos.scheduler.Call`.
    pub name: String,
}

/// Reason why a request is not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEnvelope {
    /// The method, the version or the path is wrong.
    #[error("a libprocess message must be `POST /receiver/name` with HTTP/1")]
    RequestLine,
    /// The sender is missing or malformed.
    #[error("Libprocess-From: {0}")]
    Sender(#[from] InvalidPid),
}

impl Envelope {
    /// Reads the head of a request.
    ///
    /// # Errors
    /// See [`InvalidEnvelope`].
    pub fn of<B>(request: &Request<B>) -> Result<Self, InvalidEnvelope> {
        // HTTP/2 would not keep the order of messages.
        let is_post = request.method() == Method::POST && request.version() < Version::HTTP_2;
        let path = request.uri().path().strip_prefix('/').filter(|_| is_post);
        let (to, name) = path.and_then(|path| path.split_once('/')).ok_or(InvalidEnvelope::RequestLine)?;
        let to = percent_decode_str(to).decode_utf8_lossy().into_owned();
        Ok(Self { from: Self::sender(request.headers())?, to, name: name.to_owned() })
    }

    /// Reads only the sender.
    ///
    /// # Errors
    /// The headers name no valid sender.
    pub fn sender(headers: &HeaderMap) -> Result<Pid, InvalidPid> {
        let text = |name| headers.get(name)?.to_str().ok();
        let from = text(&FROM).or_else(|| text(&header::USER_AGENT)?.strip_prefix(USER_AGENT_PREFIX));
        from.ok_or(InvalidPid)?.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_a_post_with_a_sender() {
        let post =
            || Request::post("/slave%281%29/mesos.A").header("user-agent", "libprocess/old@10.0.0.1:1");
        let read = |request: http::request::Builder| Envelope::of(&request.body(()).unwrap());
        let old = Envelope {
            from: "old@10.0.0.1:1".parse().unwrap(),
            to: "slave(1)".into(),
            name: "mesos.A".into(),
        };
        assert_eq!(read(post()), Ok(old));
        assert_eq!(read(post().header(FROM, "new@10.0.0.1:1")).unwrap().from.id(), "new");
        assert_eq!(read(post().header(FROM, "new")), Err(InvalidPid.into()));
        assert_eq!(read(Request::post("/master/mesos.A")), Err(InvalidPid.into()));
        for wrong in [post().method("GET"), post().version(Version::HTTP_2), post().uri("/master")] {
            assert_eq!(read(wrong), Err(InvalidEnvelope::RequestLine));
        }
    }
}
