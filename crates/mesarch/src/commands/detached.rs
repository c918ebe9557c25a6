//! Resumes the frameworks of `mesarch run --detach`, which have no client of their own.
//!
//! An ended task stays in the task table until its framework acknowledges the end, and its agent cannot finish a drain until
//! then. Commands that meet a detached run therefore acknowledge its updates, and remove it after its last task.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result};
use mesarch_client::builders::is_terminal;
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::FrameworkId;
use mesarch_client::v1::master::{Call, call};
use tokio::time::{sleep, timeout};

use crate::commands::admin_request::{Target, call_operator};
use crate::commands::cluster_view::{ClusterView, Framework, FrameworkCondition};

/// Timeout for subscribing, and for each call.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// Time without an update after which no further one is expected.
const QUIET: Duration = Duration::from_millis(100);
/// Time to wait for the next update while the end of a task is known but not acknowledged.
const EXPECTED_WITHIN: Duration = Duration::from_secs(2);
/// Maximum time to acknowledge updates. The next command continues.
const ACKNOWLEDGE_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of polls of a run that still seems to be connected, with a pause of [`QUIET`] after each.
const POLLS_MAX: usize = 20;
/// Number of a user's ended detached runs that stay registered although nobody has read their output.
const ENDED_RUNS_KEPT: usize = 100;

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

/// Acknowledges the updates of a detached run, and removes the run if all its tasks have ended. Has no effect on other
/// frameworks. Errors are only logged: another user or another command may own the run.
pub(super) async fn collect(target: &Target, view: &ClusterView, framework: &str) {
    let framework = view.frameworks.iter().find(|it| it.id == framework);
    if let Some(framework) = framework.filter(|it| it.condition == FrameworkCondition::Detached)
        && let Err(error) = acknowledge_and_remove(target, view, framework).await
    {
        tracing::info!(
            framework = framework.id,
            "cannot acknowledge the updates of a detached run: {error:#}"
        );
    }
}

/// Like [`collect`], with the current state. Waits briefly until the leader has noticed the end of an earlier subscription.
pub(super) async fn collect_finally(target: &Target, framework: &Framework) {
    if !framework.is_detached_run() {
        return;
    }
    for _ in 0..POLLS_MAX {
        let Ok(view) = ClusterView::fetch(target).await else { return };
        if !view.framework(&framework.id).is_ok_and(|it| it.condition == FrameworkCondition::Active) {
            return collect(target, &view, &framework.id).await;
        }
        sleep(QUIET).await;
    }
}

/// Removes the oldest ended runs of a principal, so that they never reach the limit of frameworks per user.
pub(super) async fn remove_old_runs(target: &Target, view: &ClusterView, principal: Option<&str>) {
    let own = view.frameworks.iter().filter(|it| it.principal.as_deref() == principal);
    let ended = own.filter(|it| it.condition == FrameworkCondition::Detached && has_ended(it));
    for framework in ended.rev().skip(ENDED_RUNS_KEPT) {
        collect(target, view, &framework.id).await;
    }
}

fn has_ended(framework: &Framework) -> bool {
    // The resources include those of tasks that the caller may not see.
    framework.tasks == 0 && framework.used_resources.names().next().is_none()
}

async fn acknowledge_and_remove(target: &Target, view: &ClusterView, framework: &Framework) -> Result<()> {
    if other_owner(target, framework).is_some() {
        // An administrator may at least remove an ended run.
        return if has_ended(framework) {
            call_operator(target, teardown(framework)).await.map(drop)
        } else {
            Ok(())
        };
    }
    let ended =
        view.tasks.iter().filter(|it| it.framework_id == framework.id && it.has_ended() && !it.is_completed);
    let mut expected: HashSet<&str> = ended.map(|task| task.id.as_str()).collect();
    let mut scheduler = resume(target, framework).await?;
    let calls = scheduler.calls();
    let acknowledged = async {
        while let Ok(event) =
            timeout(if expected.is_empty() { QUIET } else { EXPECTED_WITHIN }, scheduler.next()).await
        {
            if let Event::Update(status) = event? {
                calls.acknowledge(&status).await?;
                if is_terminal(status.state()) {
                    expected.remove(status.task_id.value.as_str());
                }
            }
        }
        anyhow::Ok(())
    };
    timeout(ACKNOWLEDGE_WITHIN, acknowledged).await.context("more updates are waiting")??;
    if has_ended(framework) {
        calls.teardown().await?;
    }
    Ok(())
}

/// The operator call that removes a framework.
pub(super) fn teardown(framework: &Framework) -> Call {
    let teardown = call::Teardown { framework_id: FrameworkId { value: framework.id.clone() } };
    Call { r#type: Some(call::Type::Teardown as i32), teardown: Some(teardown), ..Call::default() }
}
