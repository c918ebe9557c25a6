//! Acts for the framework of a run from outside its `mesarch run`, which may have ended.

use std::time::Duration;

use anyhow::Result;
use mesarch_client::Ended;
use mesarch_client::scheduler::{Options, Scheduler};

use crate::commands::admin_request::Target;
use crate::commands::cluster_view::Framework;

/// Timeout for subscribing, and for each call.
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of concurrent KILL calls. Each waits for a commit.
pub(super) const KILLS_AT_ONCE: usize = 32;

/// Returns true if a subscription has ended because another command has subscribed for the run.
pub(super) fn is_takeover(ended: &Ended) -> bool {
    matches!(ended, Ended::Refused(reason) if reason.contains("failed over"))
}

/// Returns the principal of a run if it is not the caller. Masters reject a subscription for another principal.
pub(super) fn other_owner<'a>(target: &Target, framework: &'a Framework) -> Option<&'a str> {
    let access = target.masters().ok()?.access;
    let caller = access.credential()?.user();
    framework.principal.as_deref().filter(|owner| *owner != caller)
}

/// Subscribes as the framework of a run, without offers. A connected `mesarch run` is replaced, and subscribes again.
pub(super) async fn resume(target: &Target, framework: &Framework) -> Result<Scheduler> {
    let masters = target.masters()?;
    let options = Options {
        access: masters.access,
        suppressed_roles: framework.roles.clone(),
        acknowledge: false,
        connect_max: CALL_WITHIN,
        call_max: CALL_WITHIN,
        ..Options::new(masters.addresses, framework.info.clone())
    };
    Ok(Scheduler::connect(options).await?)
}

/// Removes a run with all its tasks. Unlike the operator call, this needs no permission except that of the owner.
pub(super) async fn remove(target: &Target, framework: &Framework) -> Result<()> {
    Ok(resume(target, framework).await?.calls().teardown().await?)
}
