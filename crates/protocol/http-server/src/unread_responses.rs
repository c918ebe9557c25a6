//! Limits the memory of the responses that one user has not read yet.
//!
//! A response about the state is a copy, and stays until its client has read it. Without this limit, a user
//! could hold thousands.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::{Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;

use crate::{
    metrics::{self, RejectReason},
    server::refusal,
};

/// Maximum size of a user's unread responses, in bytes. A single response may be larger.
const BYTES_MAX: usize = 256 << 20;
/// Responses and frames up to this size in bytes do not count.
const UNCOUNTED_BYTES: usize = 128 << 10;

/// Extension of a response whose body is a stream, but is already in memory with this number of bytes.
#[derive(Clone, Copy, Debug)]
pub struct BufferedBytes(pub usize);

/// The unread bytes by user.
#[derive(Debug, Default)]
pub(crate) struct UnreadResponses(Mutex<HashMap<Arc<str>, Weak<AtomicUsize>>>);

/// Bytes that count for a user until this value is dropped.
struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// Data that keeps a charge until the connection has sent it.
struct ChargedData(Bytes, #[expect(dead_code, reason = "only dropped")] Arc<Charge>);

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl UnreadResponses {
    /// Counts a response for `user`. At the limit, a response of known size is replaced by a refusal, and a
    /// stream ends with an error.
    pub(crate) fn count(self: &Arc<Self>, user: &Arc<str>, response: Response<Body>) -> Response<Body> {
        let buffered = response.extensions().get::<BufferedBytes>().map(|buffered| buffered.0);
        match buffered.or_else(|| usize::try_from(response.body().size_hint().exact()?).ok()) {
            Some(0..=UNCOUNTED_BYTES) => response,
            Some(bytes) => match self.charge(user, bytes) {
                Ok(charge) => {
                    let hold = move |data| Bytes::from_owner(ChargedData(data, charge.clone()));
                    response.map(|body| Body::new(SameSize { body, map: hold }))
                }
                Err(reason) => refusal(StatusCode::SERVICE_UNAVAILABLE, &reason),
            },
            None => response.map(|body| self.count_frames(user.clone(), body)),
        }
    }

    fn count_frames(self: &Arc<Self>, user: Arc<str>, body: Body) -> Body {
        let unread = self.clone();
        let frames = BodyStream::new(body).map(move |frame| {
            let frame = frame?;
            let Some(bytes) = frame.data_ref().map(Bytes::len).filter(|bytes| *bytes > UNCOUNTED_BYTES)
            else {
                return Ok(frame);
            };

            let charge = unread.charge(&user, bytes).map_err(axum::Error::new)?;
            Ok::<_, axum::Error>(frame.map_data(|data| Bytes::from_owner(ChargedData(data, charge))))
        });

        Body::new(StreamBody::new(frames))
    }

    fn charge(&self, user: &Arc<str>, bytes: usize) -> Result<Arc<Charge>, String> {
        let mut by_user = self.0.lock();
        by_user.retain(|_, total| total.strong_count() > 0);

        let total = by_user.get(user).and_then(Weak::upgrade).unwrap_or_default();
        let held = total.load(Relaxed);
        if held > 0 && held + bytes > BYTES_MAX {
            metrics::refused(RejectReason::Memory);
            return Err(format!(
                "the responses that {user} has not read exceed the limit of {BYTES_MAX} bytes"
            ));
        }

        total.fetch_add(bytes, Relaxed);
        by_user.insert(user.clone(), Arc::downgrade(&total));
        Ok(Arc::new(Charge { total, bytes }))
    }
}

/// A body whose data passes through a function that keeps its size, so that the response keeps its
/// `Content-Length`.
struct SameSize<F> {
    body: Body,
    map: F,
}

impl<F: Fn(Bytes) -> Bytes + Unpin> http_body::Body for SameSize<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context).map_ok(|frame| frame.map_data(&self.map))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    fn whole(bytes: usize) -> Response<Body> {
        Response::new(vec![0; bytes].into())
    }

    fn stream(bytes: usize) -> Response<Body> {
        Response::new(Body::from_stream(futures::stream::iter([std::io::Result::Ok(vec![0; bytes])])))
    }

    #[test]
    fn charges_add_up_to_the_limit_and_idle_users_are_forgotten() {
        let unread = UnreadResponses::default();
        let ann = "ann".into();
        let charges = [BYTES_MAX - 2, 2, 1].map(|bytes| unread.charge(&ann, bytes));
        assert_eq!(charges.map(|charge| charge.is_ok()), [true, true, false]);
        unread.charge(&"bob".into(), 1).unwrap();
        assert_eq!(unread.0.lock().len(), 1);
    }

    #[tokio::test]
    async fn the_responses_of_a_user_count_until_their_data_is_sent() {
        let unread = Arc::<UnreadResponses>::default();
        let ann = "ann".into();
        let is_served = |user: &str, bytes| unread.count(&user.into(), whole(bytes)).status().is_success();
        let large = UNCOUNTED_BYTES + 1;
        let mut buffered = stream(1);
        buffered.extensions_mut().insert(BufferedBytes(BYTES_MAX));
        for response in [whole(BYTES_MAX + 1), stream(BYTES_MAX), buffered] {
            let data = unread.count(&ann, response).into_body().frame().await.unwrap().unwrap();
            assert_eq!(
                [is_served("ann", large), is_served("ann", large - 1), is_served("bob", large)],
                [false, true, true]
            );
            assert!(unread.count(&ann, stream(large)).into_body().frame().await.unwrap().is_err());
            drop(data);
            assert!(is_served("ann", large));
        }
        assert_eq!(unread.count(&ann, whole(large)).body().size_hint().exact(), Some(large as u64));
    }
}
