//! Reports errors after which a node must stop.

use std::sync::Arc;

use tokio::sync::watch;

/// Shared state for a node's fatal error. All clones see the first reported reason; later reports are
/// ignored.
#[derive(Clone, Debug)]
pub struct Fatal {
    reason: Arc<watch::Sender<Option<Arc<str>>>>,
}

impl Default for Fatal {
    fn default() -> Self {
        Self { reason: Arc::new(watch::Sender::new(None)) }
    }
}

impl Fatal {
    /// Reports that the node must stop, and logs the reason.
    pub fn report(&self, reason: impl std::fmt::Display) {
        let reason: Arc<str> = reason.to_string().into();
        self.reason.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }

            tracing::error!(%reason, "fatal error: this node stops");
            *current = Some(reason);
            true
        });
    }

    /// The reported reason, if there is one.
    pub fn reason(&self) -> Option<Arc<str>> {
        self.reason.borrow().clone()
    }

    /// Waits until a reason is reported.
    pub async fn reported(&self) -> Arc<str> {
        let mut watch = self.reason.subscribe();
        loop {
            if let Some(reason) = watch.borrow_and_update().clone() {
                return reason;
            }
            if watch.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_fatal_reason_is_kept() {
        let fatal = Fatal::default();
        let seen = fatal.clone();
        fatal.report("disk");
        fatal.report("later");
        assert_eq!(&*seen.reported().await, "disk");
    }
}
