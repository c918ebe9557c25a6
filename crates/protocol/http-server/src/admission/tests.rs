//! Tests of the checks that a request passes before its handler runs.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use hyper::body::Incoming;
use mesarch_security::{Peer, SecurityMode};
use mesarch_types::Millis;

use crate::{
    Admission, AuthenticationError, BodyLimits, BodyReader, Caller, CallerKind, Client, ClientKind,
    ConnectionService, ConnectionTimeouts, EndpointAccess, PortOptions, RequestContext,
    admission::{Admitted, Rejection, SWEEP_INTERVAL},
    grpc::Services,
};

const REALM: EndpointAccess = EndpointAccess::Realm("test");
const LARGE_BYTES: usize = 1000;

/// A server whose credentials are the texts `admin`, `user` and `executor`. A request without one counts as a
/// member if `admits_all` is set, as on an agent that does not require the tokens of executors.
#[derive(Clone)]
struct Service {
    bodies: BodyReader,
    admits_all: bool,
}

impl ConnectionService for Service {
    async fn authenticate(
        &self,
        _: &Client,
        header: Option<&[u8]>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        Ok(Arc::new(match header.ok_or(AuthenticationError::Missing)? {
            b"admin" => Caller::admin(CallerKind::User("admin".into())),
            b"user" => Caller::new(CallerKind::User("user".into()), Arc::default()),
            b"executor" => Caller::new(CallerKind::Executor("c1".into()), Arc::default()),
            _ => return Err(AuthenticationError::Invalid),
        }))
    }

    fn is_member(&self, _: &Client, header: Option<&[u8]>) -> bool {
        header.map_or(self.admits_all, |header| header == b"executor")
    }

    fn bodies(&self) -> &BodyReader {
        &self.bodies
    }

    fn audience(&self, _: &str) -> ClientKind {
        ClientKind::Others
    }

    fn access(&self, _: &str) -> EndpointAccess {
        REALM
    }

    fn is_own_name(&self, _: &str) -> bool {
        false
    }

    fn services(&self) -> &Services {
        unreachable!("the admission calls no service")
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {
        unreachable!("the admission starts no stream")
    }

    async fn answer(
        &self,
        _: Request<Incoming>,
        _: Arc<ConnectionTimeouts>,
        _: RequestContext,
    ) -> Response<Body> {
        unreachable!("the admission calls no handler")
    }
}

/// A request, and the settings of its server.
#[derive(Clone, Copy)]
struct Case {
    mode: SecurityMode,
    plain_http: bool,
    admits_all: bool,
    access: EndpointAccess,
    is_encrypted: bool,
    credential: Option<&'static str>,
}

const VALID: Case = Case {
    mode: SecurityMode::Required,
    plain_http: false,
    admits_all: false,
    access: REALM,
    is_encrypted: true,
    credential: Some("user"),
};

async fn admit(case: Case) -> Result<Admitted, Rejection> {
    let options = PortOptions { plain_http: case.plain_http, ..PortOptions::default() };
    let admission = Admission::new(case.mode, None, &options).expect("there is no certificate to read");
    let bodies = BodyReader::new(BodyLimits { small_bytes: LARGE_BYTES / 2, ..BodyLimits::of(LARGE_BYTES) });
    let mut client = Client::new([127, 0, 0, 1].into(), Peer::default());
    client.peer.is_encrypted = case.is_encrypted;
    let service = Service { bodies, admits_all: case.admits_all };
    let header = case.credential.map(HeaderValue::from_static);
    admission.admit(&service, case.access, &client, header.as_ref()).await
}

/// Returns the HTTP status of the refusal, or 200.
async fn status(case: Case) -> u16 {
    admit(case).await.map_or_else(|rejection| rejection.into_response(false).status().as_u16(), |_| 200)
}

async fn accepts_large_body(case: Case) -> bool {
    let admitted = admit(case).await.expect("the request is admitted");
    admitted.bodies.read(&HeaderMap::new(), Body::from(vec![0; LARGE_BYTES])).await.is_ok()
}

#[tokio::test]
async fn a_request_needs_a_valid_credential_unless_security_is_off() {
    assert_eq!(status(VALID).await, 200);
    for credential in [None, Some("wrong")] {
        assert_eq!(status(Case { credential, ..VALID }).await, 401);
        assert_eq!(
            status(Case { credential, access: EndpointAccess::Administration("test"), ..VALID }).await,
            401
        );
        assert_eq!(status(Case { credential, mode: SecurityMode::Off, ..VALID }).await, 200);
    }
}

#[tokio::test]
async fn only_executors_may_omit_tls_unless_the_operator_allows_it() {
    let plain = Case { is_encrypted: false, ..VALID };
    assert_eq!(status(plain).await, 403);
    assert_eq!(status(Case { credential: None, admits_all: true, ..plain }).await, 403);
    assert_eq!(status(Case { credential: Some("executor"), ..plain }).await, 200);
    assert_eq!(status(Case { mode: SecurityMode::Optional, ..plain }).await, 200);
    assert_eq!(status(Case { plain_http: true, ..plain }).await, 200);
    assert_eq!(status(Case { plain_http: true, credential: None, ..plain }).await, 401);
}

#[tokio::test]
async fn an_open_endpoint_grants_no_permissions_and_limits_strangers() {
    for (credential, is_stranger) in [(None, true), (Some("admin"), true), (Some("executor"), false)] {
        let case = Case { access: EndpointAccess::Open, credential, ..VALID };
        let admitted = admit(case).await.unwrap();
        assert!(!admitted.caller.is_admin && admitted.caller.permissions == Arc::default());
        assert_eq!((admitted.is_stranger, accepts_large_body(case).await), (is_stranger, !is_stranger));
    }
}

#[tokio::test]
async fn only_administrators_send_large_bodies_for_administration() {
    let access = EndpointAccess::Administration("test");
    assert!(accepts_large_body(VALID).await);
    assert!(accepts_large_body(Case { access, credential: Some("admin"), ..VALID }).await);
    assert!(!accepts_large_body(Case { access, ..VALID }).await);
}

#[tokio::test]
async fn strangers_cannot_send_compressed_bodies() {
    let headers = HeaderMap::from_iter([(http::header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))]);
    for (credential, is_accepted) in [(None, false), (Some("executor"), true)] {
        let admitted = admit(Case { access: EndpointAccess::Open, credential, ..VALID }).await.unwrap();
        assert_eq!(admitted.bodies.read(&headers, Body::empty()).await.is_ok(), is_accepted);
    }
}

#[test]
fn only_idle_principals_are_forgotten() {
    let mut admission = Admission::default();
    let bodies = BodyReader::new(BodyLimits::of(1000));
    let admit = |admission: &Admission, name: &str| {
        admission.count(Caller::unknown(), name.into(), &bodies).expect("below the limits")
    };
    drop(admit(&admission, "idle"));
    let _permit = admit(&admission, "waiting").permit;
    let _reader = admit(&admission, "sending").bodies;
    drop(admit(&admission, "limited"));
    let mut table = admission.usage.lock();
    let rate = &mut table.by_principal.get_mut("limited").unwrap().rate;
    // The bucket is empty at a time after the sweep.
    rate.available(Millis::from_secs(3600));
    rate.spend(usize::MAX);
    drop(table);

    admission.started -= Duration::from_millis(SWEEP_INTERVAL.0);
    drop(admit(&admission, "new"));
    let table = admission.usage.lock();
    let mut names: Vec<&str> = table.by_principal.keys().map(|name| &**name).collect();
    names.sort_unstable();
    assert_eq!(names, ["limited", "new", "sending", "waiting"]);
}
