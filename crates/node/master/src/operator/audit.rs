//! Writes and reads the audit trail.

use std::{net::IpAddr, sync::Arc};

use mesarch_proto::security::RecordRequest;
use mesarch_state::{
    Command,
    command::{AuditSubject, Audited},
    model::{AuditRecord, EXEC_ACTION, Origin},
};

use super::{ApiError, Operator};
use crate::security::{authorization::Forbidden, machines::valid_agent_key};

/// Maximum length of a name that a machine reports, in characters.
const NAME_CHARS_MAX: usize = 128;
/// Maximum length of a command that an agent reports, in characters.
const COMMAND_CHARS_MAX: usize = 500;

impl Operator<'_> {
    /// Commits a change together with its record. Does not check the caller. Returns the number of rescinded
    /// offers.
    pub(super) async fn record(&self, subject: AuditSubject) -> Result<u32, ApiError> {
        self.propose(&self.audited(subject)).await
    }

    /// Returns the command that records a change under the name of the caller.
    pub(super) fn audited(&self, subject: AuditSubject) -> Command {
        let context = self.context;
        let principal = context.caller.name().to_owned();
        let address = context.client.address.to_string();
        let origin = Origin { principal, address, request: context.id.to_string() };
        Command::Audited(Audited { origin, subject })
    }

    /// Records something that happens outside of the state. A failure is only logged: these operations repair
    /// clusters that may be unable to commit.
    pub(super) async fn note(&self, action: &str, object: String, values: (String, String)) {
        let note =
            self.record(AuditSubject::Note { action: action.to_owned(), object: object.clone(), values });
        if !matches!(tokio::time::timeout(NOTE_WITHIN, note).await, Ok(Ok(_))) {
            let principal = self.context.caller.name();
            let address = self.context.client.address;
            tracing::info!(principal, %address, action, object, "audit (not in the replicated trail)");
        }
    }

    /// Records what has happened on the calling master or agent. Its key decides the action and the object.
    pub(crate) async fn record_report(&self, report: RecordRequest) -> Result<(), ApiError> {
        let peer = &self.context.client.peer;
        let published = self.server.newest();
        let state = &published.state;
        let key = peer.fingerprint().ok_or(Forbidden::NotMachine)?;

        let (action, object, after) = if self.server.authenticator.is_master(peer) {
            (
                "save_stale_snapshot",
                format!("state of the master at {}", self.context.client.address),
                String::new(),
            )
        } else {
            let id =
                valid_agent_key(state.security(), key).and_then(|key| state.agent_with_nonce(&key.nonce));
            let agent = id.and_then(|id| state.agent(id)).ok_or(Forbidden::NotMachine)?;
            let task = sanitize(&report.task, NAME_CHARS_MAX);
            let command = sanitize(&report.command, COMMAND_CHARS_MAX);
            (EXEC_ACTION, format!("{} ({})", agent.id, agent.spec.hostname), format!("in {task}: {command}"))
        };

        let origin = Origin {
            principal: sanitize(&report.principal, NAME_CHARS_MAX),
            address: report.address.parse::<IpAddr>().map(|address| address.to_string()).unwrap_or_default(),
            request: sanitize(&report.request_id, NAME_CHARS_MAX),
        };
        let subject =
            AuditSubject::Note { action: action.to_owned(), object, values: (String::new(), after) };
        self.propose(&Command::Audited(Audited { origin, subject })).await.map(drop)
    }

    /// Passes on the result of a check. Records a refusal, unless the caller has had too many.
    pub(super) async fn report_refusal(&self, allowed: Result<(), Forbidden>) -> Result<(), Forbidden> {
        if let Err(denied) = &allowed
            && self.server.authenticator.may_report_refusal(&self.context.caller)
        {
            let missing = match denied {
                Forbidden::Acl(denied) => {
                    format!("{} {}", denied.action.list(), denied.object.as_deref().unwrap_or_default())
                }
                other => other.to_string().lines().next().unwrap_or_default().to_owned(),
            };
            self.note("refused", missing.trim_end().to_owned(), Default::default()).await;
        }
        allowed
    }

    /// Returns the newest records that contain `search`, oldest first. `limit` is their maximum number.
    pub(crate) fn audit_trail(&self, search: &str, limit: usize) -> Result<Vec<Arc<AuditRecord>>, ApiError> {
        self.require_admin_and_get_security()?;

        let published = self.server.newest();
        let matching = published.state.audit().rev().filter(|record| mentions(record, search));
        let mut records: Vec<_> = matching.take(limit).cloned().collect();
        records.reverse();
        Ok(records)
    }
}

/// Shortens a text that a machine has reported, and replaces its control characters by spaces.
fn sanitize(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

fn mentions(record: &AuditRecord, search: &str) -> bool {
    let Origin { principal, address, request } = &record.origin;
    [principal, address, request, &record.action, &record.object].iter().any(|text| text.contains(search))
}

/// Maximum time that an operation waits for its note.
pub(super) const NOTE_WITHIN: std::time::Duration = std::time::Duration::from_secs(2);
