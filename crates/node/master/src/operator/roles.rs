//! Sets the weights and quotas of roles.

use mesarch_fault_injection::{Fault, on};
use mesarch_state::{
    Command,
    command::{SetQuota, SetWeights},
    outcome::OperatorError,
};
use mesarch_types::{Quota, Role, Weight};

use super::{
    ApiError, Operator,
    validation::{ENTRIES_MAX, check_count, check_unique, invalid},
};

impl Operator<'_> {
    /// Sets weights, all or none.
    pub(crate) async fn set_weights(&self, weights: Vec<(Role, Weight)>) -> Result<(), ApiError> {
        check_count("weights", weights.len(), ENTRIES_MAX)?;
        check_unique("weights", weights.iter().map(|(role, _)| role.as_str()))?;
        self.commit(Command::SetWeights(SetWeights { weights })).await.map(drop)
    }

    /// Sets quotas, all or none. With `force`, also quotas that the current use or the size of the cluster
    /// contradicts. Returns the number of rescinded offers.
    pub(crate) async fn set_quotas(&self, quotas: Vec<Quota>, force: bool) -> Result<u32, ApiError> {
        check_count("quotas", quotas.len(), ENTRIES_MAX)?;
        check_unique("quotas", quotas.iter().map(|quota| quota.role().as_str()))?;
        self.commit(Command::SetQuota(SetQuota { quotas, force, must_exist: None })).await
    }

    /// Sets the quota of a role that has none, as the deprecated calls of Mesos do.
    pub(crate) async fn add_quota(&self, quota: Quota, force: bool) -> Result<(), ApiError> {
        let change = SetQuota { quotas: vec![quota], force, must_exist: Some(false) };
        match self.change_quota_if(change).await {
            Err(error @ ApiError::FailedPrecondition(OperatorError::Quota { .. })) => {
                Err(ApiError::Conflict(error.to_string()))
            }
            result => result,
        }
    }

    /// Removes the quota of a role, which must have one.
    pub(crate) async fn remove_quota(&self, role: Role) -> Result<(), ApiError> {
        let nothing = Quota::new(role, [].into_iter().collect(), [].into_iter().collect());
        let nothing = nothing.map_err(|error| invalid(format!("role: {error}")))?;
        self.change_quota_if(SetQuota { quotas: vec![nothing], force: true, must_exist: Some(true) }).await
    }

    /// Changes a quota on the condition that the role already has one, or has none. `apply` checks the
    /// condition.
    async fn change_quota_if(&self, mut change: SetQuota) -> Result<(), ApiError> {
        if on(Fault::QuotaAtTheEdge) {
            // Injected bug: the leader checks the condition, and the quota can change between the check and
            // the commit.
            let must_exist = change.must_exist.take();
            let has = |quota: &Quota| Some(self.server.newest().state.quota(quota.role()).is_some());
            if let Some(quota) = change.quotas.iter().find(|quota| has(quota) != must_exist) {
                let role = quota.role().clone();
                let error = if must_exist == Some(true) {
                    OperatorError::HasNoQuota(role)
                } else {
                    OperatorError::HasQuota(role)
                };
                return Err(ApiError::FailedPrecondition(error));
            }
        }

        self.commit(Command::SetQuota(change)).await.map(drop)
    }
}
