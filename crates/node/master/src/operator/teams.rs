//! Manages teams. Only for administrators.

use std::collections::BTreeMap;

use mesarch_proto::security as pb;
use mesarch_state::{command::SecurityChange, model::Security};
use mesarch_types::team::{TEAM_NAME_BYTES_MAX, is_team_name};

use super::{ApiError, Invalid, Operator, users::check_principal, validation::invalid};

/// Maximum length of the name of an account, in bytes.
const ACCOUNT_BYTES_MAX: usize = 64;

impl Operator<'_> {
    /// Adds a team, unless it exists. Returns it with the warnings about the ACLs.
    pub(crate) async fn add_team(
        &self,
        name: String,
        unix_user: Option<String>,
        may_publish: Option<bool>,
        may_use_agent_network: Option<bool>,
        may_borrow: Option<bool>,
        inherits_removed_team: bool,
    ) -> Result<pb::Team, ApiError> {
        self.require_admin_and_get_ca()?;
        check_name(&name)?;
        if let Some(account) = &unix_user {
            check_account(account)?;
        }

        let change = if inherits_removed_team {
            SecurityChange::AddInheritingTeam { name: name.clone(), unix_user }
        } else {
            SecurityChange::AddTeam { name: name.clone(), unix_user }
        };
        self.commit_security_change(change).await?;
        if let Some(may_publish) = may_publish {
            self.commit_security_change(SecurityChange::SetPublishing(name.clone(), may_publish)).await?;
        }
        if let Some(is_allowed) = may_use_agent_network {
            self.commit_security_change(SecurityChange::SetAgentNetwork(name.clone(), is_allowed)).await?;
        }
        if let Some(may_borrow) = may_borrow {
            self.commit_security_change(SecurityChange::SetBorrowing(name.clone(), may_borrow)).await?;
        }

        let removed = || ApiError::Conflict("another request has removed the team meanwhile".to_owned());
        self.teams(Some(name)).await?.pop().ok_or_else(removed)
    }

    pub(crate) async fn remove_team(&self, name: String) -> Result<(), ApiError> {
        check_name(&name)?;
        self.remove("remove_team", SecurityChange::RemoveTeam(name)).await
    }

    pub(crate) async fn set_member(
        &self,
        team: String,
        user: String,
        is_member: bool,
    ) -> Result<(), ApiError> {
        check_name(&team)?;
        check_principal(&user)?;
        self.commit_security_change(SecurityChange::SetMember { team, user, is_member }).await
    }

    /// Gives a member an account on the agents, or takes it away.
    pub(crate) async fn set_unix_user(&self, user: String, account: Option<String>) -> Result<(), ApiError> {
        check_principal(&user)?;
        if let Some(account) = &account {
            check_account(account)?;
        }
        self.commit_security_change(SecurityChange::SetUnixUser(user, account)).await
    }

    /// Returns the team with the name `only`, or all teams.
    pub(crate) async fn teams(&self, only: Option<String>) -> Result<Vec<pb::Team>, ApiError> {
        let security = self.require_admin_and_get_security()?;
        Ok(self.server.large_call_pool.run(move || describe(&security, only.as_deref())).await?)
    }
}

fn describe(security: &Security, only: Option<&str>) -> Vec<pb::Team> {
    let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, user) in &security.users {
        for team in &user.teams {
            members.entry(team).or_default().push(name);
        }
    }
    let acls = security.acls.clone().unwrap_or_default();

    let mut teams = Vec::new();
    for team in security.teams.values().filter(|team| only.is_none_or(|name| team.name == name)) {
        let members = members.get(team.name.as_str()).map_or(&[][..], Vec::as_slice);
        let is_outsider = |name: &str| {
            security.users.get(name).is_some_and(|user| !user.is_admin && !user.teams.contains(&team.name))
        };
        teams.push(pb::Team {
            name: team.name.clone(),
            unix_user: team.unix_user.clone(),
            may_publish: Some(team.may_publish),
            may_use_agent_network: Some(team.may_use_agent_network),
            may_borrow: Some(team.may_borrow),
            members: members.iter().map(|name| (*name).to_owned()).collect(),
            warnings: team.conflicts(&acls, members, is_outsider),
            inherits: false,
        });
    }
    teams
}

pub(super) fn check_name(name: &str) -> Result<(), Invalid> {
    if is_team_name(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "team: must have 1 to {TEAM_NAME_BYTES_MAX} small letters, digits, '-' and '_', begin with a letter or \
         digit, and differ from `preemptible`, in which the role * borrows"
    )))
}

/// Numbers are refused, because another team may get the same one later.
fn check_account(name: &str) -> Result<(), Invalid> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
    let is_name = name.len() <= ACCOUNT_BYTES_MAX
        && name.chars().all(is_plain)
        && !name.chars().all(|letter| letter.is_ascii_digit());
    if is_name && name != "root" {
        return Ok(());
    }
    Err(invalid(format!(
        "unix_user: must be the name of an account, neither root nor a number, with at most {ACCOUNT_BYTES_MAX} bytes"
    )))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_team_gets_neither_root_nor_a_number() {
        let accepted =
            ["www-data", "root", "", "0", "2000000001", "a b"].map(|name| super::check_account(name).is_ok());
        assert_eq!(accepted, [true, false, false, false, false, false]);
    }
}
