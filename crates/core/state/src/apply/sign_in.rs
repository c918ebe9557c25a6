//! Issuers, their rules, and the users who sign in through them. An *issuer* is an OpenID Connect provider
//! whose JWTs the cluster exchanges for its own tokens. A *rule* grants a right to JWTs with certain claims.
//!
//! Such a user exists only while it has a token, and its rights follow from the rules that its last JWT has
//! matched.
//!
//! `apply/security.rs` calls these methods on a copy of [`Security`], and discards the copy after an error. A
//! method may therefore fail after a change.

use std::sync::Arc;

use mesarch_types::{
    WallMillis,
    issuer::{Grant, Issuer, Rule},
    team::ReadAccess,
};

use super::security::check_count;
use crate::{
    model::{
        Credential, ISSUERS_MAX, RULES_PER_ISSUER_MAX, SIGN_IN_TOKENS_MAX, Security, SignIn,
        USERS_PER_ISSUER_MAX, User,
    },
    outcome::SecurityError,
};

impl Security {
    pub(super) fn add_issuer(&mut self, name: String, issuer: Issuer) -> Result<(), SecurityError> {
        let conflict = self.issuers.iter().find(|(other_name, other)| {
            **other_name == name || (other.url == issuer.url && other.audience == issuer.audience)
        });
        if let Some((other_name, other)) = conflict {
            let with_rules = Issuer { rules: other.rules.clone(), ..issuer };
            let is_same = *other_name == name && **other == with_rules;
            return if is_same { Ok(()) } else { Err(SecurityError::IssuerExists(other_name.clone())) };
        }

        self.issuers.insert(name, Arc::new(issuer));
        check_count("issuers", self.issuers.len(), ISSUERS_MAX)
    }

    pub(super) fn remove_issuer(&mut self, name: String) -> Result<(), SecurityError> {
        self.remove_signed_in(|sign_in| sign_in.issuer == name);
        self.issuers.remove(&name).ok_or(SecurityError::Unknown("issuer", name))?;
        Ok(())
    }

    pub(super) fn add_rule(&mut self, issuer_name: String, rule: Rule) -> Result<(), SecurityError> {
        if let Grant::Team(team) = &rule.grant
            && !self.teams.contains_key(team)
        {
            return Err(SecurityError::Unknown("team", team.clone()));
        }

        let issuer =
            self.issuers.get_mut(&issuer_name).ok_or(SecurityError::Unknown("issuer", issuer_name))?;
        if issuer.rules.values().any(|known| *known == rule) {
            return Ok(());
        }

        self.last_rule += 1;
        Arc::make_mut(issuer).rules.insert(self.last_rule, rule);
        check_count("rules of one issuer", issuer.rules.len(), RULES_PER_ISSUER_MAX)
    }

    pub(super) fn remove_rule(&mut self, number: u64) -> Result<(), SecurityError> {
        let (name, _) =
            self.rule(number).ok_or_else(|| SecurityError::Unknown("rule", number.to_string()))?;
        let name = name.to_owned();
        if let Some(issuer) = self.issuers.get_mut(&name) {
            Arc::make_mut(issuer).rules.remove(&number);
        }
        self.remove_signed_in(|sign_in| sign_in.rules.contains(&number));
        Ok(())
    }

    /// Removes the rules that grant membership of `team`, so that a later team with this name does not get
    /// its members.
    pub(super) fn remove_rules_of_team(&mut self, team: &str) -> Result<(), SecurityError> {
        let grant = Grant::Team(team.to_owned());
        let rules = self.issuers.values().flat_map(|issuer| &issuer.rules);
        let numbers: Vec<u64> =
            rules.filter(|(_, rule)| rule.grant == grant).map(|(number, _)| *number).collect();
        for number in numbers {
            self.remove_rule(number)?;
        }
        Ok(())
    }

    pub(super) fn sign_in(
        &mut self,
        name: String,
        sign_in: SignIn,
        credential: Credential,
        now: WallMillis,
    ) -> Result<(), SecurityError> {
        let mut user = self.user_with_rights(&sign_in, credential)?;

        // An earlier token must not get the rights of other rules.
        if let Some(earlier) = self.users.get(&name).filter(|earlier| earlier.sign_in == user.sign_in) {
            // Keep the newest valid tokens, oldest first. The new token comes last.
            let valid = earlier.credentials.iter().filter(|credential| !credential.has_expired(now));
            user.credentials.extend(valid.rev().take(SIGN_IN_TOKENS_MAX - 1).cloned());
            user.credentials.reverse();
            user.sign_outs = earlier.sign_outs;
        }

        // Remove earlier users of this subject, because a new e-mail address gives a new user name. Parallel
        // CI jobs share a subject, so keep those with other rules. Only an issuer for people has a `client`;
        // CI jobs bring their own JWT.
        let is_person = self.issuers.get(&sign_in.issuer).is_some_and(|issuer| issuer.client.is_some());
        self.remove_signed_in(|other| {
            other.issuer == sign_in.issuer
                && other.subject == sign_in.subject
                && (is_person || other.rules == sign_in.rules)
        });
        self.users.insert(name, Arc::new(user));

        let sign_ins = self.users.values().filter_map(|user| user.sign_in.as_ref());
        let count = sign_ins.filter(|other| other.issuer == sign_in.issuer).count();
        check_count("signed-in users of one issuer", count, USERS_PER_ISSUER_MAX)
    }

    fn user_with_rights(&self, sign_in: &SignIn, credential: Credential) -> Result<User, SecurityError> {
        let issuer = self.issuers.get(&sign_in.issuer).ok_or(SecurityError::RuleRemoved)?;
        let is_admin = false;
        let mut user = User { sign_in: Some(sign_in.clone()), ..User::new(is_admin, credential) };
        for number in &sign_in.rules {
            match &issuer.rules.get(number).ok_or(SecurityError::RuleRemoved)?.grant {
                Grant::Team(team) => {
                    user.teams.insert(team.clone());
                }
                Grant::ReadOnly => user.read_access = Some(ReadAccess::Cluster),
                Grant::Admin => user.is_admin = true,
            }
        }

        if user.is_admin || !user.teams.is_empty() {
            user.read_access = None;
        }
        if user.is_admin {
            user.teams.clear();
        }

        self.check_teams(&user)?;
        Ok(user)
    }

    pub(super) fn prune_sign_ins(&mut self, now: WallMillis) {
        for (name, user) in self.users.clone().into_iter().filter(|(_, user)| user.needs_pruning(now)) {
            let mut user = Arc::unwrap_or_clone(user);
            user.credentials.retain(|credential| !credential.has_expired(now));
            if user.credentials.is_empty() {
                self.users.remove(&name);
            } else {
                self.users.insert(name, Arc::new(user));
            }
        }
    }

    fn remove_signed_in(&mut self, is_removed: impl Fn(&SignIn) -> bool) {
        let removed = self.users.iter().filter(|(_, user)| user.sign_in.as_ref().is_some_and(&is_removed));
        for name in removed.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.users.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests;
