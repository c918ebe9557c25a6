//! Manages users, ACLs and secrets. Only for administrators.

use std::sync::Arc;

use mesarch_mesos_api::acl::parse_acls;
use mesarch_security::{Secret, UserToken, password};
use mesarch_state::{
    command::SecurityChange,
    model::{User, Verifier},
};

use super::{
    ApiError, Invalid, Operator,
    validation::{check_count, check_unique, invalid},
};
use crate::security;
use crate::security::secrets::{SECRET_BYTES_MAX, stored_purpose};

/// Maximum length of a principal, in bytes.
const PRINCIPAL_BYTES_MAX: usize = 128;
/// Maximum number of users in one import. Each needs a slow hash.
const IMPORTED_MAX: usize = 100;
/// Maximum length of the name of a secret, in bytes.
const SECRET_NAME_BYTES_MAX: usize = 255;

impl Operator<'_> {
    /// Adds a user and returns its token.
    pub(crate) async fn add_user(&self, name: String, is_admin: bool) -> Result<UserToken, ApiError> {
        check_principal(&name)?;
        self.authority()?;
        let token = UserToken::generate(&name);
        let user = User { is_admin, verifier: security::verifier(&token) };
        self.secure(SecurityChange::AddUsers(vec![(name, user)])).await.map(|()| token)
    }

    /// Adds users with passwords. Returns the names of those that exist already; they are not changed.
    pub(crate) async fn import_users(
        &self,
        credentials: Vec<(String, Secret)>,
    ) -> Result<Vec<String>, ApiError> {
        let security = self.security()?;
        check_count("credentials", credentials.len(), IMPORTED_MAX)?;
        check_unique("credentials", credentials.iter().map(|(name, _)| name.as_str()))?;
        credentials.iter().try_for_each(|(name, _)| check_principal(name))?;
        let (existing, new): (Vec<_>, Vec<_>) =
            credentials.into_iter().partition(|(name, _)| security.users.contains_key(name));
        let user = |(name, secret): (String, Secret)| match password::hash(&secret) {
            Some(hash) => Ok((name, User { is_admin: false, verifier: Verifier::Password(hash) })),
            None => Err(invalid(format!(
                "secret of {name}: must have 1 to {} bytes",
                password::PASSWORD_BYTES_MAX
            ))),
        };
        // Not on the threads for large calls, which frameworks would miss for seconds.
        let users =
            tokio::task::spawn_blocking(move || new.into_iter().map(user).collect::<Result<Vec<_>, _>>());
        let users = users.await.map_err(|error| ApiError::Internal(error.to_string()))??;
        if !users.is_empty() {
            self.secure(SecurityChange::AddUsers(users)).await?;
        }
        Ok(existing.into_iter().map(|(name, _)| name).collect())
    }

    /// Replaces the secret of a user, and returns the new token.
    pub(crate) async fn reset_user(&self, name: String) -> Result<UserToken, ApiError> {
        check_principal(&name)?;
        self.authority()?;
        let token = UserToken::generate(&name);
        self.secure(SecurityChange::ResetUser(name, security::verifier(&token))).await.map(|()| token)
    }

    pub(crate) async fn remove_user(&self, name: String) -> Result<(), ApiError> {
        check_principal(&name)?;
        self.remove("remove_user", SecurityChange::RemoveUser(name)).await
    }

    /// Replaces all ACLs by those in the JSON text.
    pub(crate) async fn set_acls(&self, json: &str) -> Result<(), ApiError> {
        self.security()?;
        self.secure(SecurityChange::SetAcls(Arc::new(parse_acls(json).map_err(invalid)?))).await
    }

    pub(crate) async fn set_secret(&self, name: String, value: Secret) -> Result<(), ApiError> {
        check_secret_name(&name)?;
        let value = value.expose();
        if value.len() > SECRET_BYTES_MAX || value.contains('\0') {
            return Err(
                invalid(format!("value: must have at most {SECRET_BYTES_MAX} bytes, without NUL")).into()
            );
        }
        let sealed = self.server.keys.cluster_key.seal(&stored_purpose(&name), value.as_bytes());
        self.secure(SecurityChange::SetSecret(name, sealed.into())).await
    }

    pub(crate) async fn remove_secret(&self, name: String) -> Result<(), ApiError> {
        check_secret_name(&name)?;
        self.remove("remove_secret", SecurityChange::RemoveSecret(name)).await
    }
}

/// HTTP Basic cannot contain a principal with a colon. Parentheses mark callers that are not users.
fn check_principal(name: &str) -> Result<(), Invalid> {
    let is_odd = |c: char| c.is_whitespace() || c.is_control() || ":()".contains(c);
    match (1..=PRINCIPAL_BYTES_MAX).contains(&name.len()) && !name.contains(is_odd) {
        true => Ok(()),
        false => Err(invalid(format!(
            "name: {:?} must have 1 to {PRINCIPAL_BYTES_MAX} bytes without white space, control characters, ':', '(' and ')'",
            &name[..name.floor_char_boundary(PRINCIPAL_BYTES_MAX)]
        ))),
    }
}

fn check_secret_name(name: &str) -> Result<(), Invalid> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    match (1..=SECRET_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        true => Ok(()),
        false => Err(invalid(format!(
            "name: must have 1 to {SECRET_NAME_BYTES_MAX} letters, digits, '-', '_', '.' and '/'"
        ))),
    }
}
