//! Sends a request as several callers, and compares the server's decisions with the expected ones.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use mesarch_client::MachineRole;
use mesarch_testkit::{Cluster, Node};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use super::connect;

/// The user without permissions.
pub(super) const NOBODY: &str = "nobody";
/// A member of a team that has nothing to do with the running task.
pub(super) const OUTSIDER: &str = "outsider";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http(&'static str),
    Grpc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Unauthenticated,
    Forbidden,
    /// The server has handled the request, with any result.
    Allowed,
}

/// A request in one protocol.
#[derive(Debug)]
pub(super) struct Case {
    /// The name in the tables of this file.
    pub(super) name: String,
    pub(super) is_for_agent: bool,
    pub(super) protocol: Protocol,
    pub(super) method: String,
    pub(super) path: String,
    pub(super) body: Vec<u8>,
    /// One more header, in lower case.
    pub(super) header: Option<(&'static str, String)>,
}

impl Case {
    pub(super) fn post(name: &str, is_for_agent: bool, protocol: Protocol, path: &str, body: &[u8]) -> Self {
        let name = name.to_owned();
        let method = "POST".to_owned();
        let path = path.to_owned();
        Self { name, is_for_agent, protocol, method, path, body: body.to_vec(), header: None }
    }

    pub(super) fn is_in(&self, names: &str) -> bool {
        let qualified = format!("{}:{}", if self.is_for_agent { "agent" } else { "master" }, self.name);
        names.split_whitespace().any(|name| name == self.name || name == qualified)
    }
}

pub(super) struct Matrix {
    pub(super) cluster: Cluster,
    /// The token of each user.
    pub(super) tokens: BTreeMap<String, String>,
    /// Texts that only permitted users may see.
    pub(super) hidden: [String; 2],
}

impl Matrix {
    fn server(&self, case: &Case) -> &Node {
        if case.is_for_agent { &self.cluster.agents[0] } else { &self.cluster.masters[0] }
    }

    /// Returns the server's decision and the beginning of its response.
    pub(super) async fn send(&self, case: &Case, user: Option<&str>) -> Result<(Decision, Vec<u8>)> {
        let credential = user.map(|user| format!("Bearer {}", self.tokens[user]));
        match case.protocol {
            Protocol::Http(content_type) => self.send_http(case, content_type, credential).await,
            Protocol::Grpc => self.send_grpc(case, credential).await,
        }
    }

    async fn send_http(
        &self,
        case: &Case,
        kind: &str,
        credential: Option<String>,
    ) -> Result<(Decision, Vec<u8>)> {
        let mut headers = vec![format!("Content-Type: {kind}")];
        headers.extend(credential.map(|credential| format!("Authorization: {credential}")));
        headers.extend(case.header.iter().map(|(name, value)| format!("{name}: {value}")));
        let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
        let mut http = connect(&self.cluster, self.server(case)).await?;
        let head = http.request(&case.method, &case.path, &headers, &case.body).await?;
        let body = match head.header("content-length") {
            Some(_) => http.read_body(&head).await?,
            None => http.read_chunk().await?.unwrap_or_default(),
        };
        let decision = match head.status {
            401 | 429 => Decision::Unauthenticated,
            403 => Decision::Forbidden,
            _ => Decision::Allowed,
        };
        Ok((decision, body))
    }

    async fn send_grpc(&self, case: &Case, credential: Option<String>) -> Result<(Decision, Vec<u8>)> {
        let role = if case.is_for_agent { MachineRole::Agent } else { MachineRole::Master };
        let endpoint = Endpoint::from_shared(format!("http://{}", self.server(case).address))?;
        let mut grpc =
            Grpc::new(endpoint.connect_with_connector(self.cluster.access().connector(role)).await?);
        let mut request = Request::new(case.body.clone());
        if let Some(credential) = credential {
            request.metadata_mut().insert("authorization", credential.parse()?);
        }
        if let Some((name, value)) = &case.header {
            request.metadata_mut().insert(*name, value.parse()?);
        }
        grpc.ready().await?;
        let first = async {
            let path = case.path.parse().map_err(|_| tonic::Status::internal("not a path"))?;
            grpc.server_streaming(request, path, encoded::Codec).await?.into_inner().message().await
        };
        Ok(match first.await {
            Ok(message) => (Decision::Allowed, message.unwrap_or_default()),
            Err(status) => match status.code() {
                Code::Unauthenticated | Code::ResourceExhausted => (Decision::Unauthenticated, Vec::new()),
                Code::PermissionDenied => (Decision::Forbidden, status.message().into()),
                _ => (Decision::Allowed, status.message().into()),
            },
        })
    }

    /// Sends a request from each caller with an expected decision, and returns the differences.
    pub(super) async fn check(
        &self,
        case: &Case,
        callers: &[(Option<String>, Decision)],
    ) -> Result<Vec<String>> {
        let mut wrong = Vec::new();
        for (user, expected) in callers {
            let (decision, body) = self.send(case, user.as_deref()).await.context(format!("{case:?}"))?;
            let body = String::from_utf8_lossy(&body);
            let sees_nothing =
                matches!(user.as_deref(), Some(NOBODY | OUTSIDER)) || decision == Decision::Unauthenticated;
            if decision != *expected || (sees_nothing && self.hidden.iter().any(|text| body.contains(text))) {
                let Case { name, protocol, is_for_agent, .. } = case;
                wrong.push(format!(
                    "{name} {protocol:?} agent={is_for_agent} {user:?}: {decision:?} {body:.200}"
                ));
            }
        }
        Ok(wrong)
    }
}

/// A codec for messages that are already encoded.
mod encoded {
    use bytes::{Buf, BufMut};
    use tonic::Status;
    use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

    pub(super) struct Codec;

    impl tonic::codec::Codec for Codec {
        type Encode = Vec<u8>;
        type Decode = Vec<u8>;
        type Encoder = Self;
        type Decoder = Self;

        fn encoder(&mut self) -> Self {
            Self
        }

        fn decoder(&mut self) -> Self {
            Self
        }
    }

    impl Encoder for Codec {
        type Item = Vec<u8>;
        type Error = Status;

        fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
            buffer.put_slice(&item);
            Ok(())
        }
    }

    impl Decoder for Codec {
        type Item = Vec<u8>;
        type Error = Status;

        fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
            Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
        }
    }
}
