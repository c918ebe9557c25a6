//! Changes how resources are offered: the policy, priorities and the whitelist.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_allocator::{Policy, Script};
use mesarch_state::{
    Command,
    command::{SetPolicy, SetPolicyScript, SetPriorities, SetWhitelist},
};

use super::{
    ApiError, Operator,
    validation::{ENTRIES_MAX, check_count, check_unique, invalid},
};
use crate::security::authorization::require_admin;

/// Maximum length of the name of a script, in bytes.
const SCRIPT_NAME_BYTES_MAX: usize = 100;
/// Maximum number of hosts in a whitelist.
const HOSTS_MAX: usize = 100_000;

impl Operator<'_> {
    /// Selects a built-in allocation policy.
    pub(crate) async fn set_policy(&self, name: &str) -> Result<(), ApiError> {
        Policy::built_in(name).map_err(invalid)?;
        self.commit(Command::SetPolicy(SetPolicy { name: name.into() })).await.map(drop)
    }

    /// Makes a script the allocation policy, if it compiles and ranks some sample contenders.
    pub(crate) async fn set_policy_script(&self, name: &str, source: &str) -> Result<(), ApiError> {
        // Nobody else may make the leader run a script.
        self.report_refusal(require_admin(&self.context.caller)).await?;
        check_script_name(name)?;
        Script::compile(source).map_err(|error| invalid(format!("{name}: {error}")))?;

        let author = self.context.caller.name().to_owned();
        let script = SetPolicyScript { name: name.into(), source: source.into(), author };
        self.commit(Command::SetPolicyScript(script)).await.map(drop)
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

fn check_script_name(name: &str) -> Result<(), super::Invalid> {
    if name.is_empty() || name.len() > SCRIPT_NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(invalid(format!("name: must have 1 to {SCRIPT_NAME_BYTES_MAX} bytes of printable text")));
    }
    if Policy::BUILT_IN.contains(&name) {
        return Err(invalid(format!("name: {name} is a built-in policy; call the script {name}.rhai")));
    }
    Ok(())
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
