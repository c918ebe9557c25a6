//! Detects work that waits because free resources are kept for the guarantees of other roles.

pub(crate) use mesarch_services_core::Headroom;

use crate::View;

impl View {
    /// Returns the headroom, which is empty if the user may not know the load of the cluster.
    pub(crate) fn headroom(&self) -> &Headroom {
        self.headroom.get_or_init(|| self.state_with_load.as_ref().map(Headroom::of).unwrap_or_default())
    }
}
