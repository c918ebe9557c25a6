//! Changes how resources are offered: the policy, priorities and the whitelist.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_state::{
    Command,
    command::{SetPolicy, SetPriorities, SetWhitelist},
};

use super::{
    ApiError, Operator,
    validation::{ENTRIES_MAX, check_count, check_unique, invalid},
};

/// Maximum number of hosts in a whitelist.
const HOSTS_MAX: usize = 100_000;

impl Operator<'_> {
    /// Changes the allocation policy.
    pub(crate) async fn set_policy(&self, name: &str) -> Result<(), ApiError> {
        self.server.policies.make(name).map_err(invalid)?;
        self.commit(Command::SetPolicy(SetPolicy { name: name.into() })).await.map(drop)
    }

    /// Sets the priorities of roles and frameworks, all or none.
    pub(crate) async fn set_priorities(&self, request: SetPriorities) -> Result<(), ApiError> {
        let SetPriorities { roles, frameworks } = &request;
        check_count("roles and frameworks", roles.len() + frameworks.len(), ENTRIES_MAX)?;
        check_unique("roles", roles.iter().map(|(role, _)| role.as_str()))?;
        check_unique("frameworks", frameworks.iter().map(|(framework, _)| framework.as_str()))?;
        self.commit(Command::SetPriorities(request)).await.map(drop)
    }

    /// Restricts offers to the agents on these hosts. `None` removes the restriction.
    pub(crate) async fn set_whitelist(&self, hosts: Option<Vec<String>>) -> Result<(), ApiError> {
        let hosts = hosts.map(whitelist).transpose()?;
        self.commit(Command::SetWhitelist(SetWhitelist { hosts })).await.map(drop)
    }
}

fn whitelist(names: Vec<String>) -> Result<BTreeSet<Arc<str>>, super::Invalid> {
    if names.len() > HOSTS_MAX {
        return Err(invalid(format!("hosts: {} names exceed the limit of {HOSTS_MAX}", names.len())));
    }
    if names.iter().any(String::is_empty) {
        return Err(invalid("hosts: a name must not be empty"));
    }
    Ok(names.into_iter().map(Arc::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_must_not_be_empty() {
        assert_eq!(whitelist(Vec::new()), Ok(BTreeSet::new()));
        let error = whitelist(vec!["a".into(), String::new()]).unwrap_err().to_string();
        assert_eq!(error, "hosts: a name must not be empty");
    }
}
