//! Manages users, their tokens, ACLs and secrets. Only for administrators, except for the secrets of teams.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use mesarch_mesos_api::acl::parse_acls;
use mesarch_security::{Secret, UserToken, password};
use mesarch_state::{
    command::SecurityChange,
    model::{Credential, StoredSecret, User, Verifier},
};
use mesarch_types::{Millis, WallMillis, issuer::is_user_of_issuer, team::ReadAccess};

use super::{
    ApiError, Invalid, Operator,
    validation::{check_count, check_unique, invalid},
};
use crate::replica::clock::wall_now;
use crate::security::secrets::{SECRET_BYTES_MAX, stored_secret_purpose};
use crate::security::{
    self,
    authorization::{check_secret, require_admin},
};

/// Maximum length of a principal, in bytes.
const PRINCIPAL_BYTES_MAX: usize = 128;
/// Maximum length of the id of a token, in bytes.
const TOKEN_ID_BYTES_MAX: usize = 12;
/// Maximum number of users in one import. Each needs a slow hash.
const IMPORTED_MAX: usize = 100;
/// Maximum length of the name of a secret, in bytes.
const SECRET_NAME_BYTES_MAX: usize = 255;

/// Valid lifetimes of a user's token: 1 s to 10 years.
const TOKEN_LIFETIME_MS: RangeInclusive<u64> = 1000..=3653 * 86_400_000;

/// The rights of a new user.
pub(crate) struct NewUser {
    pub(crate) is_admin: bool,
    pub(crate) read_access: Option<ReadAccess>,
    pub(crate) teams: BTreeSet<String>,
    /// True if the user may have the name of a removed one.
    pub(crate) inherits_removed_user: bool,
}

impl Operator<'_> {
    /// Adds a user and returns its token, which expires after `lifetime`.
    pub(crate) async fn add_user(
        &self,
        name: String,
        new: NewUser,
        lifetime: Option<Millis>,
    ) -> Result<UserToken, ApiError> {
        let (token, credential) = self.generate_token(&name, lifetime)?;
        let NewUser { is_admin, read_access, teams, inherits_removed_user } = new;
        if is_admin && read_access.is_some() {
            return Err(invalid("access: an administrator cannot be read-only").into());
        }
        for team in &teams {
            super::teams::check_name(team)?;
        }

        let user = User { read_access, teams, ..User::new(is_admin, credential) };
        self.add_users(vec![(name, user)], inherits_removed_user).await.map(|()| token)
    }

    async fn add_users(
        &self,
        users: Vec<(String, User)>,
        inherits_removed_user: bool,
    ) -> Result<(), ApiError> {
        let change = if inherits_removed_user {
            SecurityChange::AddInheritingUsers(users)
        } else {
            SecurityChange::AddUsers(users)
        };
        self.commit_security_change(change).await
    }

    fn generate_token(
        &self,
        user: &str,
        lifetime: Option<Millis>,
    ) -> Result<(UserToken, Credential), ApiError> {
        check_principal(user)?;
        self.require_admin_and_get_ca()?;
        if lifetime.is_some_and(|lifetime| !TOKEN_LIFETIME_MS.contains(&lifetime.0)) {
            return Err(invalid("ttl: must be from 1 s to 10 years").into());
        }

        let token = UserToken::generate(user);
        let credential =
            security::credential(&token, lifetime.map(|lifetime| WallMillis(wall_now().0 + lifetime.0)));
        Ok((token, credential))
    }

    /// Gives a user one more token, and returns it.
    pub(crate) async fn add_user_token(
        &self,
        name: String,
        lifetime: Option<Millis>,
    ) -> Result<UserToken, ApiError> {
        let (token, credential) = self.generate_token(&name, lifetime)?;
        self.commit_security_change(SecurityChange::AddCredential(name, credential)).await.map(|()| token)
    }

    pub(crate) async fn remove_user_token(&self, name: String, id: String) -> Result<(), ApiError> {
        check_any_principal(&name)?;
        if id.len() > TOKEN_ID_BYTES_MAX {
            return Err(invalid("id: must be one that `mesarch user token list` shows").into());
        }
        self.remove("remove_user_token", SecurityChange::RemoveCredential(name, id)).await
    }

    /// Adds users with passwords. Returns the names of those that exist already; they are not changed.
    pub(crate) async fn import_users(
        &self,
        credentials: Vec<(String, Secret)>,
        inherits_removed_user: bool,
    ) -> Result<Vec<String>, ApiError> {
        let security = self.require_admin_and_get_security()?;
        check_count("credentials", credentials.len(), IMPORTED_MAX)?;
        check_unique("credentials", credentials.iter().map(|(name, _)| name.as_str()))?;
        for (name, _) in &credentials {
            check_principal(name)?;
        }

        let (existing, new): (Vec<_>, Vec<_>) =
            credentials.into_iter().partition(|(name, _)| security.users.contains_key(name));
        // Hashing takes seconds, so it must not occupy the threads for the large calls of frameworks.
        let users = tokio::task::spawn_blocking(move || hash_passwords(new));
        let users = users.await.map_err(|error| ApiError::Internal(error.to_string()))??;

        if !users.is_empty() {
            self.add_users(users, inherits_removed_user).await?;
        }
        Ok(existing.into_iter().map(|(name, _)| name).collect())
    }

    /// Replaces all credentials of a user, and returns the new token.
    pub(crate) async fn reset_user(
        &self,
        name: String,
        lifetime: Option<Millis>,
    ) -> Result<UserToken, ApiError> {
        let (token, credential) = self.generate_token(&name, lifetime)?;
        self.commit_security_change(SecurityChange::ResetUser(name, credential)).await.map(|()| token)
    }

    pub(crate) async fn remove_user(&self, name: String) -> Result<(), ApiError> {
        check_any_principal(&name)?;
        self.remove("remove_user", SecurityChange::RemoveUser(name)).await
    }

    /// Ends the sessions of a user in the web UI. Only for masters.
    pub(crate) async fn end_sessions(&self, name: String) -> Result<(), ApiError> {
        if !self.server.authenticator.is_master(&self.context.client.peer) {
            return Err(crate::security::authorization::Forbidden::NotMachine.into());
        }
        self.propose(&mesarch_state::Command::Secure(SecurityChange::EndSessions(name))).await.map(drop)
    }

    /// Replaces all ACLs by those in the JSON text.
    pub(crate) async fn set_acls(&self, json: &str) -> Result<(), ApiError> {
        self.require_admin_and_get_security()?;
        self.commit_security_change(SecurityChange::SetAcls(Arc::new(parse_acls(json).map_err(invalid)?)))
            .await
    }

    pub(crate) async fn set_secret(&self, name: String, value: Secret) -> Result<(), ApiError> {
        check_secret_name(&name)?;
        let value = value.expose();
        if value.len() > SECRET_BYTES_MAX || value.contains('\0') {
            return Err(
                invalid(format!("value: must have at most {SECRET_BYTES_MAX} bytes, without NUL")).into()
            );
        }

        let ring = self.server.keys.ring(self.server.newest().state.security());
        let sealed = ring.current().seal(&stored_secret_purpose(&name), value.as_bytes());
        self.commit_security_change(SecurityChange::SetSecret(name, sealed.into())).await
    }

    /// Returns the secrets that the caller may manage.
    pub(crate) fn secrets(&self) -> Result<Vec<(String, Arc<StoredSecret>)>, ApiError> {
        let caller = &self.context.caller;
        let security = self.server.newest().state.security().clone();
        let own = |(name, secret): (&String, &Arc<StoredSecret>)| {
            check_secret(caller, name).ok().map(|()| (name.clone(), secret.clone()))
        };

        let teams = &caller.permissions.rights().teams;
        if teams.is_empty() {
            require_admin(caller)?;
            return Ok(security.secrets.iter().filter_map(own).collect());
        }
        Ok(teams.iter().flat_map(|team| security.secrets_of(&team.name)).filter_map(own).collect())
    }

    pub(crate) async fn remove_secret(&self, name: String) -> Result<(), ApiError> {
        check_secret_name(&name)?;
        self.remove("remove_secret", SecurityChange::RemoveSecret(name)).await
    }
}

/// Creates a user without special rights for each name and password.
fn hash_passwords(credentials: Vec<(String, Secret)>) -> Result<Vec<(String, User)>, Invalid> {
    let mut users = Vec::new();
    for (name, secret) in credentials {
        let Some(hash) = password::hash(&secret) else {
            return Err(invalid(format!(
                "secret of {name}: must have 1 to {} bytes",
                password::PASSWORD_BYTES_MAX
            )));
        };
        let credential =
            Credential { verifier: Verifier::Password(hash), created: wall_now(), expires: None };
        users.push((name, User::regular(credential)));
    }
    Ok(users)
}

/// Also accepts the user of an issuer.
fn check_any_principal(name: &str) -> Result<(), Invalid> {
    if is_user_of_issuer(name) && name.len() <= PRINCIPAL_BYTES_MAX { Ok(()) } else { check_principal(name) }
}

/// HTTP Basic cannot contain a principal with a colon. Parentheses mark callers that are not local users.
pub(super) fn check_principal(name: &str) -> Result<(), Invalid> {
    if is_user_of_issuer(name) {
        return Err(invalid(
            "name: parentheses mark the user of an issuer, who gets tokens and teams only by signing in; see `mesarch issuer rule`",
        ));
    }

    let is_forbidden = |letter: char| letter.is_whitespace() || letter.is_control() || ":()".contains(letter);
    if !(1..=PRINCIPAL_BYTES_MAX).contains(&name.len()) || name.contains(is_forbidden) {
        return Err(invalid(format!(
            "name: {:?} must have 1 to {PRINCIPAL_BYTES_MAX} bytes without white space, control characters, ':', '(' and ')'",
            &name[..name.floor_char_boundary(PRINCIPAL_BYTES_MAX)]
        )));
    }
    Ok(())
}

fn check_secret_name(name: &str) -> Result<(), Invalid> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if !(1..=SECRET_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        return Err(invalid(format!(
            "name: must have 1 to {SECRET_NAME_BYTES_MAX} letters, digits, '-', '_', '.' and '/'"
        )));
    }
    Ok(())
}
