//! The gRPC services for users, ACLs, secrets, the CA and the audit trail, for machines that join, and for
//! signing in.

use std::sync::Arc;

use mesarch_http_server::{AuthenticationError, Caller, CallerKind, RequestContext};
use mesarch_proto::security::{
    self as pb, Acls, AuthenticateReply, AuthenticateRequest, Authority, CreateTokenRequest, Empty,
    ImportUsersReply, ImportUsersRequest, JoinReply, JoinRequest, ListAuditReply, ListAuditRequest,
    ListSecretsReply, ListTokensReply, ListUsersReply, Name, SetSecretRequest, Token, User, join_request,
    list_secrets_reply, list_tokens_reply, machines_server::Machines, security_server::Security,
    sign_in_server::SignIn,
};
use mesarch_security::{Fingerprint, LoginSource, MachineRole, UserToken};
use mesarch_state::{
    model::{AuditRecord, Verifier},
    outcome::{OperatorError, SecurityError},
};
use mesarch_types::{Millis, NodeId, cbor, team::ReadAccess};
use tonic::{Request, Response, Status};

use super::{context, failure, status};
use crate::{
    context::ServerContext,
    operator::{self, ApiError, MemberChange, NewUser, Operator, validation::invalid},
    replica::clock::wall_now,
    security::{
        KeyRing,
        authorization::{Forbidden, require_admin},
        machines::{Machine, valid_agent_key},
    },
    transport::caller::{describe_caller, read_access},
};

type Reply<T> = Result<Response<T>, Status>;

/// Implements the three services.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) server: Arc<ServerContext>,
}

impl Service {
    /// Executes an operation at the leader.
    async fn operate<R, T>(
        &self,
        request: Request<R>,
        operation: impl AsyncFnOnce(Operator<'_>, R) -> Result<T, ApiError>,
    ) -> Reply<T> {
        let context = context(&request)?;
        let result = async {
            operation(Operator::at_leader(&self.server, &context).await?, request.into_inner()).await
        };
        match result.await {
            Ok(reply) => Ok(Response::new(reply)),
            Err(error) => Err(failure(&self.server, &error).await),
        }
    }
}

impl Security for Service {
    async fn create_token(&self, request: Request<CreateTokenRequest>) -> Reply<Token> {
        self.operate(request, async |operator, request| {
            let role = if request.is_for_masters { MachineRole::Master } else { MachineRole::Agent };
            let token = operator.create_token(role, Millis(request.lifetime_ms), request.uses).await?;
            Ok(Token { text: token.to_string() })
        })
        .await
    }

    async fn list_tokens(&self, request: Request<Empty>) -> Reply<ListTokensReply> {
        self.operate(request, async |operator, _| {
            let security = operator.require_admin_and_get_security()?;
            let now = operator.server.clock.now();
            let wall = wall_now();
            let needed = operator.tokens_of_joining_masters(&security);

            let usable = (security.join_tokens.iter()).filter(|(id, token)| {
                !token.has_expired(now, wall) && (token.uses_left > 0 || needed.contains(id.as_str()))
            });
            let tokens = usable.map(|(id, token)| list_tokens_reply::JoinToken {
                id: id.clone(),
                is_for_masters: token.is_for_masters,
                expires_in_ms: token.time_left(now, wall).0,
                uses_left: token.uses_left,
            });
            Ok(ListTokensReply { tokens: tokens.collect() })
        })
        .await
    }

    async fn remove_token(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, id| operator.remove_token(id.name).await.map(done)).await
    }

    async fn add_user(&self, request: Request<User>) -> Reply<Token> {
        self.operate(request, async |operator, user| {
            let requested = pb::ReadAccess::try_from(user.read_access)
                .map_err(|_| invalid("read_access: unknown value"))?;
            let read_access = match requested {
                pb::ReadAccess::None => None,
                pb::ReadAccess::Metrics => Some(ReadAccess::Metrics),
                pb::ReadAccess::Cluster => Some(ReadAccess::Cluster),
            };
            let new = NewUser {
                is_admin: user.is_admin,
                read_access,
                teams: user.teams.into_iter().collect(),
                inherits_removed_user: user.inherits,
            };
            operator.add_user(user.name, new, user.ttl_ms.map(Millis)).await.map(token)
        })
        .await
    }

    async fn import_users(&self, request: Request<ImportUsersRequest>) -> Reply<ImportUsersReply> {
        self.operate(request, async |operator, request| {
            let credentials = request
                .credentials
                .into_iter()
                .map(|credential| (credential.principal, credential.secret.into()))
                .collect();
            Ok(ImportUsersReply { skipped: operator.import_users(credentials, request.inherits).await? })
        })
        .await
    }

    async fn reset_user(&self, request: Request<pb::TokenRequest>) -> Reply<Token> {
        self.operate(request, async |operator, user| {
            operator.reset_user(user.name, user.ttl_ms.map(Millis)).await.map(token)
        })
        .await
    }

    async fn remove_user(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, user| operator.remove_user(user.name).await.map(done)).await
    }

    async fn list_users(&self, request: Request<Empty>) -> Reply<ListUsersReply> {
        self.operate(request, async |operator, _| {
            let security = operator.require_admin_and_get_security()?;
            let users = security.users.iter().map(|(name, user)| User {
                name: name.clone(),
                is_admin: user.is_admin,
                has_password: user
                    .credentials
                    .iter()
                    .any(|credential| matches!(credential.verifier, Verifier::Password(_))),
                teams: user.teams.iter().cloned().collect(),
                read_access: read_access(user.read_access).into(),
                ttl_ms: None,
                inherits: false,
                unix_user: security.unix_users.get(name).cloned().unwrap_or_default(),
            });
            Ok(ListUsersReply { users: users.collect() })
        })
        .await
    }

    async fn add_user_token(&self, request: Request<pb::TokenRequest>) -> Reply<Token> {
        self.operate(request, async |operator, user| {
            operator.add_user_token(user.name, user.ttl_ms.map(Millis)).await.map(token)
        })
        .await
    }

    async fn remove_user_token(&self, request: Request<pb::RemoveUserTokenRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, request| {
            operator.remove_user_token(request.name, request.id).await.map(done)
        })
        .await
    }

    async fn list_user_tokens(&self, request: Request<Name>) -> Reply<pb::ListUserTokensReply> {
        let caller = context(&request)?.caller;
        let name = request.into_inner().name;
        if caller.principal().is_none_or(|own| **own != name) {
            require_admin(&caller).map_err(|error| status(&error.into()))?;
        }

        let user = self.server.newest().state.security().users.get(&name).cloned();
        let user =
            user.ok_or_else(|| status(&ApiError::NotFound("name: there is no such user".to_owned())))?;
        let credentials = user.credentials.iter().map(|credential| pb::list_user_tokens_reply::Credential {
            id: credential.id(),
            created_ms: credential.created.0,
            expires_ms: credential.expires.map(|time| time.0),
            last_use_ms: self.server.authenticator.last_use(&name, credential).map(|time| time.0),
        });
        Ok(Response::new(pb::ListUserTokensReply { credentials: credentials.collect() }))
    }

    async fn get_caller(&self, request: Request<Empty>) -> Reply<pb::Caller> {
        let caller = context(&request)?.caller;
        Ok(Response::new(describe_caller(&caller)))
    }

    async fn add_team(&self, request: Request<pb::Team>) -> Reply<pb::Team> {
        self.operate(request, async |operator, team| {
            let unix_user = Some(team.unix_user).filter(|user| !user.is_empty());
            operator
                .add_team(
                    team.name,
                    unix_user,
                    team.may_publish,
                    team.may_use_agent_network,
                    team.may_borrow,
                    team.inherits,
                )
                .await
        })
        .await
    }

    async fn remove_team(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, team| operator.remove_team(team.name).await.map(done)).await
    }

    async fn set_member(&self, request: Request<pb::SetMemberRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, request| {
            operator.set_member(request.team, request.user, request.is_member).await.map(done)
        })
        .await
    }

    async fn set_unix_user(&self, request: Request<pb::SetUnixUserRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, request| {
            let account = Some(request.unix_user).filter(|account| !account.is_empty());
            operator.set_unix_user(request.user, account).await.map(done)
        })
        .await
    }

    async fn list_teams(&self, request: Request<Empty>) -> Reply<pb::ListTeamsReply> {
        self.operate(request, async |operator, _| {
            Ok(pb::ListTeamsReply { teams: operator.teams(None).await? })
        })
        .await
    }

    async fn list_agent_keys(&self, request: Request<Empty>) -> Reply<pb::ListAgentKeysReply> {
        self.operate(request, async |operator, _| {
            let security = operator.require_admin_and_get_security()?;
            let published = operator.server.newest();
            let valid = security.agent_keys.iter().filter(|(_, key)| key.revocation.is_none());
            let keys = valid.map(|(fingerprint, key)| pb::list_agent_keys_reply::Key {
                id: operator::agent_key_id(fingerprint),
                hostname: key.host.clone(),
                agent_id: published
                    .state
                    .agent_with_nonce(&key.nonce)
                    .map(ToString::to_string)
                    .unwrap_or_default(),
            });
            Ok(pb::ListAgentKeysReply { keys: keys.collect() })
        })
        .await
    }

    async fn revoke_agent_key(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, key| operator.revoke_agent_key(&key.name).await.map(done))
            .await
    }

    async fn add_issuer(&self, request: Request<pb::Issuer>) -> Reply<Empty> {
        self.operate(request, async |operator, issuer| operator.add_issuer(issuer).await.map(done)).await
    }

    async fn remove_issuer(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, issuer| operator.remove_issuer(issuer.name).await.map(done))
            .await
    }

    async fn list_issuers(&self, request: Request<Empty>) -> Reply<pb::ListIssuersReply> {
        self.operate(request, async |operator, _| Ok(pb::ListIssuersReply { issuers: operator.issuers()? }))
            .await
    }

    async fn add_issuer_rule(&self, request: Request<pb::IssuerRule>) -> Reply<Empty> {
        self.operate(request, async |operator, rule| operator.add_issuer_rule(rule).await.map(done)).await
    }

    async fn remove_issuer_rule(&self, request: Request<pb::RemoveIssuerRuleRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, rule| operator.remove_issuer_rule(rule.number).await.map(done))
            .await
    }

    async fn set_acls(&self, request: Request<Acls>) -> Reply<Empty> {
        self.operate(request, async |operator, acls| operator.set_acls(&acls.json).await.map(done)).await
    }

    async fn get_acls(&self, request: Request<Empty>) -> Reply<Acls> {
        self.operate(request, async |operator, _| {
            let json = serde_json::to_string(
                &operator.require_admin_and_get_security()?.acls.clone().unwrap_or_default(),
            );
            Ok(Acls { json: json.map_err(|error| ApiError::Internal(error.to_string()))? })
        })
        .await
    }

    async fn set_secret(&self, request: Request<SetSecretRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, request| {
            operator.set_secret(request.name, request.value.into()).await.map(done)
        })
        .await
    }

    async fn remove_secret(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, secret| operator.remove_secret(secret.name).await.map(done))
            .await
    }

    async fn list_secrets(&self, request: Request<Empty>) -> Reply<ListSecretsReply> {
        self.operate(request, async |operator, _| {
            let secrets = operator.secrets()?.into_iter().map(|(name, secret)| list_secrets_reply::Secret {
                name,
                version: secret.version,
                changed_ms: secret.changed.0,
            });
            Ok(ListSecretsReply { secrets: secrets.collect() })
        })
        .await
    }

    async fn get_authority(&self, request: Request<Empty>) -> Reply<Authority> {
        self.operate(request, async |operator, _| authority(operator.server)).await
    }

    async fn rotate_authority(&self, request: Request<pb::RotateAuthorityRequest>) -> Reply<Authority> {
        self.operate(request, async |operator, request| {
            operator.rotate_authority(request.replace_cluster_key).await?;
            authority(operator.server)
        })
        .await
    }

    async fn retire_authority(&self, request: Request<Empty>) -> Reply<Authority> {
        self.operate(request, async |operator, _| {
            operator.retire_authority().await?;
            authority(operator.server)
        })
        .await
    }

    async fn list_audit(&self, request: Request<ListAuditRequest>) -> Reply<ListAuditReply> {
        self.operate(request, async |operator, request| {
            let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
            let records = operator.audit_trail(&request.search, limit)?;
            Ok(ListAuditReply { records: records.iter().map(|record| audit_record(record)).collect() })
        })
        .await
    }
}

impl Machines for Service {
    async fn join(&self, request: Request<JoinRequest>) -> Reply<JoinReply> {
        self.operate(request, async |operator, request| {
            let JoinRequest { token_id, token_secret, names, machine, port } = request;
            let machine = match machine {
                Some(join_request::Machine::MasterNode(node)) => Some(Machine::Master(NodeId(node))),
                Some(join_request::Machine::AgentNonce(nonce)) => {
                    nonce[..].try_into().ok().map(|nonce| Machine::Agent { nonce })
                }
                _ => None,
            };
            let machine =
                machine.ok_or_else(|| invalid("machine: must be a nonce of 16 bytes, or a node id"))?;
            let token = if token_id.is_empty() { None } else { Some((token_id, token_secret.into())) };

            let (machine, certificates) = operator
                .join(operator::JoinRequest { machine, token, names, port })
                .await
                .map_err(|error| match error {
                    ApiError::FailedPrecondition(OperatorError::Security(error)) => {
                        ApiError::NotAdmitted(error)
                    }
                    other => other,
                })?;

            let (master_node, cluster_keys) = if let Machine::Master(node) = machine {
                let ring = operator.server.keys.ring(operator.server.newest().state.security());
                (node.0, Some(ring.to_message()))
            } else {
                (0, None)
            };
            let mesarch_security::Certificates { generation, chain, roots } = certificates;
            Ok(JoinReply { generation, chain, roots, cluster_keys, master_node })
        })
        .await
    }

    async fn become_voter(&self, request: Request<mesarch_proto::admin::Member>) -> Reply<Empty> {
        self.operate(request, async |operator, member| {
            let (node, info) = super::admin::request::member(Some(member))?;

            // This caller has no permissions, and only names the author in the audit trail.
            let caller = Arc::new(Caller::new(CallerKind::Master, Arc::default()));
            let context = RequestContext { caller, ..operator.context.clone() };
            MemberChange::Join(node, info).apply(operator.server, &context).await.map(done)
        })
        .await
    }

    async fn store_cluster_keys(&self, request: Request<pb::ClusterKeys>) -> Reply<Empty> {
        if !self.server.authenticator.is_master(&context(&request)?.client.peer) {
            return Err(status(&Forbidden::NotMachine.into()));
        }
        let ring = KeyRing::from_message(request.get_ref());
        let ring =
            ring.ok_or_else(|| status(&invalid("keys: must be one or more, with 32 bytes each").into()))?;

        let file = self.server.keys.key_file.clone();
        let stored = tokio::task::spawn_blocking(move || file.add(&ring)).await;
        let stored = stored.map_err(|error| Status::internal(error.to_string()))?;
        stored
            .map(|()| Response::new(Empty {}))
            .map_err(|error| Status::internal(mesarch_client::with_causes(&error)))
    }

    async fn record(&self, request: Request<pb::RecordRequest>) -> Reply<Empty> {
        self.operate(request, async |operator, report| operator.record_report(report).await.map(done)).await
    }

    async fn end_sessions(&self, request: Request<Name>) -> Reply<Empty> {
        self.operate(request, async |operator, user| operator.end_sessions(user.name).await.map(done)).await
    }

    async fn authenticate(&self, request: Request<AuthenticateRequest>) -> Reply<AuthenticateReply> {
        let client = context(&request)?.client;
        let security = self.server.handles.security.borrow().clone();
        let agent = client.peer.fingerprint().filter(|key| valid_agent_key(&security, *key).is_some());
        let agent = agent
            .ok_or_else(|| Status::permission_denied("the master does not know the key of this agent"))?;
        let is_cut_off = self.server.is_cut_off();
        if let Ok(key) = request.get_ref().master_key[..].try_into() {
            if !self.server.authenticator.is_key_of_member(Fingerprint(key)) {
                return Err(Status::unauthenticated(AuthenticationError::NoMember.to_string()));
            }
            return Ok(Response::new(AuthenticateReply { is_cut_off, ..Default::default() }));
        }

        let authorization = &request.get_ref().authorization;
        let verified =
            self.server.authenticator.verify(authorization, &LoginSource::Agent(agent), Some(agent)).await;
        let caller = verified.map_err(|error| authentication_status(self.server.unless_cut_off(error)))?;

        let principal = caller.name().to_owned();
        let permissions = cbor::to_vec(&caller.permissions.at_agent()).into();
        Ok(Response::new(AuthenticateReply { principal, permissions, is_cut_off }))
    }
}

impl SignIn for Service {
    async fn list_providers(&self, _: Request<Empty>) -> Reply<pb::ListIssuersReply> {
        Ok(Response::new(pb::ListIssuersReply { issuers: operator::providers(&self.server) }))
    }

    async fn exchange(&self, request: Request<pb::ExchangeRequest>) -> Reply<pb::ExchangeReply> {
        let context = context(&request)?;
        let reply = operator::exchange(&self.server, &context, request.into_inner()).await;
        reply.map(Response::new).map_err(|error| status(&error))
    }
}

fn authentication_status(error: AuthenticationError) -> Status {
    match error {
        AuthenticationError::Missing | AuthenticationError::Invalid | AuthenticationError::NoMember => {
            Status::unauthenticated(error.to_string())
        }
        AuthenticationError::TooManyFailures(_) => Status::resource_exhausted(error.to_string()),
        AuthenticationError::Unavailable(reason) => Status::unavailable(reason),
    }
}

fn done((): ()) -> Empty {
    Empty {}
}

fn token(token: UserToken) -> Token {
    Token { text: token.text().expose().to_owned() }
}

fn authority(server: &ServerContext) -> Result<Authority, ApiError> {
    let stored = server.handles.security.borrow().authority.clone();
    let stored = stored.ok_or(ApiError::FailedPrecondition(SecurityError::NoAuthority.into()))?;
    Ok(Authority {
        generation: stored.generation,
        roots: stored.roots(),
        is_rotating: stored.previous.is_some(),
    })
}

fn audit_record(record: &AuditRecord) -> pb::AuditRecord {
    let AuditRecord { at, origin, action, object, before, after, .. } = record.clone();
    let principal = origin.principal;
    let address = origin.address;
    let request_id = origin.request;
    pb::AuditRecord { time_ms: at.0, principal, address, request_id, action, object, before, after }
}
