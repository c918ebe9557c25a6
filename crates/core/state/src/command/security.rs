//! Commands for the CA, users, ACLs, join tokens and secrets, and for the audit trail.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{
    Millis,
    acl::Acls,
    cbor,
    issuer::{Issuer, Rule},
};
use minicbor::{Decode, Decoder, Encode};
use serde::Serialize;

use super::Command;
use crate::model::{Credential, KeyFingerprint, Origin, SignIn, StoredAuthority, User};

/// See [`Command::Secure`]. The JSON form contains no hashes and no sealed data.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum SecurityChange {
    /// Creates the CA and the first administrator. Rejected if there is a CA.
    #[n(0)]
    Initialize {
        /// The CA.
        #[cbor(n(0), with = "cbor")]
        authority: Arc<StoredAuthority>,
        /// Name and record of the administrator. Replaces a user of this name.
        #[n(1)]
        admin: (String, User),
        /// Initial value of [`Acls::permissive`]. Ignored if there are ACLs.
        #[n(2)]
        permissive: bool,
    },
    /// Replaces the CA by its next generation, and removes all join tokens, because they name the earlier CA.
    #[n(1)]
    SetAuthority(#[cbor(n(0), with = "cbor")] Arc<StoredAuthority>),
    /// Adds users, all or none. Rejected if one of them exists or was removed.
    #[n(2)]
    AddUsers(#[n(0)] Vec<(String, User)>),
    /// Replaces all credentials of a user.
    #[n(3)]
    ResetUser(
        #[n(0)] String,
        #[n(1)]
        #[serde(skip)]
        Credential,
    ),
    /// Removes a user, and its frameworks that have no tasks. Rejected for the last local administrator.
    #[n(4)]
    RemoveUser(#[n(0)] String),
    /// Replaces all ACLs.
    #[n(5)]
    SetAcls(#[cbor(n(0), with = "cbor")] Arc<Acls>),
    /// Adds a join token, and removes the expired ones.
    #[n(6)]
    CreateJoinToken {
        /// Random id of the token.
        #[n(0)]
        id: String,
        /// True for masters, false for agents.
        #[n(1)]
        is_for_masters: bool,
        /// SHA-256 hash of the secret.
        #[cbor(n(2), with = "cbor")]
        #[serde(skip)]
        hash: [u8; 32],
        /// Time until the token expires.
        #[n(3)]
        lifetime: Millis,
        /// Number of machines that can join.
        #[n(4)]
        uses: u32,
    },
    /// Removes the join token with this id.
    #[n(7)]
    RemoveJoinToken(#[n(0)] String),
    /// Admits a machine. The leader has checked the secret of the token.
    #[n(8)]
    Join {
        /// Id of the token. `None` for an agent that joined after the backup from which the cluster was
        /// restored, and has shown its certificate.
        #[n(0)]
        token: Option<String>,
        /// The machine's key.
        #[cbor(n(1), with = "cbor")]
        #[serde(skip)]
        key: KeyFingerprint,
        /// The nonce of an agent; `None` for a master.
        #[cbor(n(2), with = "cbor")]
        #[serde(skip)]
        nonce: Option<[u8; 16]>,
        /// Host name of the machine, for the audit trail.
        #[n(3)]
        name: String,
        /// The node id of a master; `None` for an agent.
        #[n(4)]
        node: Option<u64>,
    },
    /// Adds or replaces the secret with this name. The value is sealed.
    #[n(9)]
    SetSecret(
        #[n(0)] String,
        #[cbor(n(1), with = "cbor")]
        #[serde(skip)]
        Bytes,
    ),
    /// Removes the secret with this name.
    #[n(10)]
    RemoveSecret(#[n(0)] String),
    /// Forbids a node id for all masters that are not voters yet. Precedes the removal of a member.
    #[n(11)]
    RetireNodeId(#[n(0)] u64),
    /// Adds a team. No effect if it exists, unless it has another Unix user than the requested one. Rejected
    /// if a removed team had its name or its Unix user.
    #[n(12)]
    AddTeam {
        /// Name of the team.
        #[n(0)]
        name: String,
        /// An account on the agents; `None` for the next number that is reserved for teams.
        #[n(1)]
        unix_user: Option<String>,
    },
    /// Removes a team with its secrets and the rules that grant it, and takes it from its members. Rejected
    /// while a framework or a reservation has its role.
    #[n(13)]
    RemoveTeam(#[n(0)] String),
    /// Adds a user to a team, or removes the user from it.
    #[n(14)]
    SetMember {
        /// Name of the team.
        #[n(0)]
        team: String,
        /// Name of the user.
        #[n(1)]
        user: String,
        /// True to add the user.
        #[n(2)]
        is_member: bool,
    },
    /// Gives a user one more credential, and removes the user's expired ones.
    #[n(15)]
    AddCredential(
        #[n(0)] String,
        #[n(1)]
        #[serde(skip)]
        Credential,
    ),
    /// Removes the credential of a user that has this [id](Credential::id).
    #[n(16)]
    RemoveCredential(#[n(0)] String, #[n(1)] String),
    /// Revokes the key of an agent. Rejected if the agent is registered.
    #[n(17)]
    RevokeAgentKey(#[cbor(n(0), with = "cbor")] KeyFingerprint),
    /// Stores the key of a master that has not joined with a token. No effect if its node id has a key.
    #[n(18)]
    BindMasterKey(#[n(0)] u64, #[cbor(n(1), with = "cbor")] KeyFingerprint),
    /// Ends all sessions of a user in the web UI.
    #[n(19)]
    EndSessions(#[n(0)] String),
    /// Allows or forbids a team to publish services.
    #[n(20)]
    SetPublishing(#[n(0)] String, #[n(1)] bool),
    /// Like [`Self::AddUsers`], but the users may have the names of removed ones.
    #[n(21)]
    AddInheritingUsers(#[n(0)] Vec<(String, User)>),
    /// Like [`Self::AddTeam`], but the team may have the name or the Unix user of a removed one.
    #[n(22)]
    AddInheritingTeam {
        /// Name of the team.
        #[n(0)]
        name: String,
        /// An account on the agents; `None` for the Unix user of the removed team with this name.
        #[n(1)]
        unix_user: Option<String>,
    },
    /// Adds an issuer without rules under this name. No effect if it exists with these settings.
    #[n(23)]
    AddIssuer(#[n(0)] String, #[n(1)] Issuer),
    /// Removes the issuer with this name, and its users.
    #[n(24)]
    RemoveIssuer(#[n(0)] String),
    /// Adds a rule to the issuer with this name. No effect if it has an equal one.
    #[n(25)]
    AddRule(#[n(0)] String, #[n(1)] Rule),
    /// Removes the rule with this number, and the users whose last sign-in has matched it.
    #[n(26)]
    RemoveRule(#[n(0)] u64),
    /// Gives the user of an issuer a token and the rights of its rules. The leader has checked the JWT.
    #[n(27)]
    SignIn {
        /// Name of the user.
        #[n(0)]
        user: String,
        /// The identity and the rules.
        #[n(1)]
        sign_in: SignIn,
        /// The token.
        #[n(2)]
        #[serde(skip)]
        credential: Credential,
    },
    /// Removes the expired tokens of the users of issuers, and those users who have no other.
    #[n(28)]
    PruneSignIns,
    /// Allows or forbids a team to run tasks on the network of an agent.
    #[n(29)]
    SetAgentNetwork(#[n(0)] String, #[n(1)] bool),
    /// Allows a team to use preemptible roles, or forbids it and preempts the work in these roles.
    #[n(30)]
    SetBorrowing(#[n(0)] String, #[n(1)] bool),
    /// Gives the user with this name an account on the agents, or takes it away. Needs feature level 2.
    #[n(31)]
    SetUnixUser(#[n(0)] String, #[n(1)] Option<String>),
}

/// See [`Command::Audited`].
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct Audited {
    /// The request.
    #[n(0)]
    pub origin: Origin,
    /// The requested change.
    #[n(1)]
    pub subject: AuditSubject,
}

/// A change that the audit trail records.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum AuditSubject {
    /// A command other than [`Command::Audited`]. Recorded unless it is rejected.
    #[n(0)]
    Command(#[cbor(n(0), decode_with = "unaudited")] Box<Command>),
    /// Like [`AuditSubject::Command`], but without effect if the audit trail already has this change with the
    /// same principal and request id. For commands that would take effect twice.
    #[n(2)]
    Once(#[cbor(n(0), decode_with = "unaudited")] Box<Command>),
    /// Something that has happened outside of the state, such as a change of the masters.
    #[n(1)]
    Note {
        /// See [`AuditRecord::action`](crate::model::AuditRecord::action).
        #[n(0)]
        action: String,
        /// See [`AuditRecord::object`](crate::model::AuditRecord::object).
        #[n(1)]
        object: String,
        /// The value before and after the change.
        #[n(2)]
        values: (String, String),
    },
}

/// Decodes a command unless it is audited itself, so that no input causes unbounded recursion.
fn unaudited<C>(input: &mut Decoder<'_>, context: &mut C) -> cbor::Read<Box<Command>> {
    const AUDITED: i64 = 44;
    let mut probe = input.probe();
    if probe.array().and_then(|_| probe.i64())? == AUDITED {
        return Err(minicbor::decode::Error::message("an audited command inside another one"));
    }
    input.decode_with(context)
}
