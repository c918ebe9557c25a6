//! Facts about a request that are known when it arrives.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, Request};
use tokio::time::Instant;
use tonic::Status;

use crate::{BodyReader, Caller, Client, grpc, request_id::RequestId};

/// Header of gRPC calls with the consistency level of a read. HTTP requests have a query parameter instead.
const CONSISTENCY: HeaderName = HeaderName::from_static("mesarch-consistency");
/// Query parameter with the consistency level of a read.
const CONSISTENCY_PARAMETER: &str = "consistency";

/// Facts about a request. Created once, before its handler runs.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// Id of the request, also in the response and in the log.
    pub id: RequestId,
    /// The caller.
    pub caller: Arc<Caller>,
    /// The other side of the connection.
    pub client: Arc<Client>,
    /// Reads the body within the limits of the caller.
    pub bodies: BodyReader,
    /// Time after which the client no longer waits for the response, if it said so.
    pub deadline: Option<Instant>,
    /// Consistency level of a read. `None` if the client named an unknown level.
    pub consistency: Option<Consistency>,
}

/// Consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The leader's state, including everything that was committed before the request.
    Linearizable,
    /// The state of any master.
    Stale,
}

impl RequestContext {
    /// Reads the context from the head of a request.
    ///
    /// # Errors
    /// Returns an error if a gRPC call has an invalid timeout.
    pub(crate) fn of<B>(
        request: &Request<B>,
        id: RequestId,
        client: Arc<Client>,
        caller: Arc<Caller>,
        bodies: BodyReader,
    ) -> Result<Self, Status> {
        let headers = request.headers();
        let is_call = grpc::is_call(request.uri().path());
        let after = if is_call { grpc::timeout_of(headers)? } else { None };
        let consistency = if is_call {
            Consistency::named(text(headers, &CONSISTENCY))
        } else {
            Consistency::of_query(request.uri().query())
        };

        Ok(Self {
            id,
            caller,
            client,
            bodies,
            deadline: after.map(|after| Instant::now() + after),
            consistency,
        })
    }
}

impl Consistency {
    fn of_query(query: Option<&str>) -> Option<Self> {
        let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        let level = parameters.filter(|(name, _)| name == CONSISTENCY_PARAMETER).last();
        Self::named(level.as_ref().map(|(_, level)| &**level))
    }

    /// Returns the level with this name, `Linearizable` without a name, and `None` if the name is unknown.
    fn named(name: Option<&str>) -> Option<Self> {
        match name {
            // Clients of version 0.1 may ask for `lease`, which promised less.
            None | Some("linearizable" | "lease") => Some(Self::Linearizable),
            Some("stale") => Some(Self::Stale),
            Some(_) => None,
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consistency_level_comes_from_the_query_or_the_metadata() {
        let level = |uri: &str, header: Option<&str>| {
            let request = Request::builder().uri(uri);
            let request =
                header.into_iter().fold(request, |request, level| request.header(CONSISTENCY, level));
            let request = request.body(()).unwrap();
            let client = Arc::new(Client::new([127, 0, 0, 1].into(), Default::default()));
            let id = RequestId::of(request.headers());
            let bodies = BodyReader::new(crate::BodyLimits::of(1));
            RequestContext::of(&request, id, client, Caller::unrestricted(), bodies).unwrap().consistency
        };
        for (uri, expect) in [
            ("/state", Some(Consistency::Linearizable)),
            ("/state?a=b", Some(Consistency::Linearizable)),
            ("/state?consistency=lease", Some(Consistency::Linearizable)),
            ("/state?a=b&consistency=stale", Some(Consistency::Stale)),
            ("/state?consistency=linearizable", Some(Consistency::Linearizable)),
            ("/state?consistency=stale&consistency=linearizable", Some(Consistency::Linearizable)),
            ("/state?consistency=", None),
            ("/state?consistency=Stale", None),
        ] {
            assert_eq!(level(uri, Some("stale")), expect, "{uri}");
        }
        assert_eq!(level("/mesarch.v1.api.Operator/Submit", Some("stale")), Some(Consistency::Stale));
        assert_eq!(
            level("/mesarch.v1.api.Operator/Submit?consistency=x", None),
            Some(Consistency::Linearizable)
        );
    }
}
