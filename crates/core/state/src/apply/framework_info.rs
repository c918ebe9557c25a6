//! Decodes `FrameworkInfo` messages: for frameworks that only an agent remembers, and to keep the fields that
//! cannot change.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use mesarch_proto::{
    mesos::v1::FrameworkInfo,
    wire::{self, Value},
};
use mesarch_types::{
    FrameworkId, Millis, Role,
    capability::{FrameworkCapabilities, FrameworkCapability},
    resource::Scalar,
};
use prost::Message;

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::FrameworkSpec,
    machine::State,
    model::{Connection, TaskKey},
};

/// Field numbers in `mesos.v1.FrameworkInfo`.
const INFO_USER: u32 = 1;
const INFO_CHECKPOINT: u32 = 5;

impl ApplyContext<'_> {
    /// Adds the framework if it is unknown. It counts as disconnected from now on.
    pub(crate) fn ensure_framework(&mut self, id: &FrameworkId, remembered: &[(FrameworkId, Bytes)]) {
        if self.state.frameworks.contains_key(id) {
            return;
        }

        let info = remembered.iter().find(|(known, _)| known == id).map(|(_, info)| info.clone());
        let connection = Connection::Disconnected { epoch: self.epoch(), at: self.at.now, last: None };
        self.add_framework(id.clone(), spec_of(info.unwrap_or_default()), BTreeSet::new(), connection);
        self.change(Change::Framework(id.clone()));
    }

    /// Returns the role that a task or executor uses: the allocated role of its resources, or else the first
    /// role of its framework.
    pub(crate) fn role_of(&self, key: &FrameworkId, resources: &mesarch_types::resource::Resources) -> Role {
        let allocated = resources.iter().find_map(|resource| resource.allocated_to.clone());
        let first = || self.state.frameworks.get(key).and_then(|known| known.spec.roles.first().cloned());
        allocated.or_else(first).unwrap_or_else(Role::any)
    }

    /// Returns true if the framework's tasks survive a failed agent link.
    pub(crate) fn is_checkpointing(&self, key: &TaskKey) -> bool {
        let (framework_id, _) = key;
        self.state.frameworks.get(framework_id).is_some_and(|framework| framework.spec.checkpoint)
    }
}

/// Returns true if `info` cannot be an earlier `FrameworkInfo` of the framework with `spec`. A framework can
/// get a principal later, but cannot change its principal or its user.
pub(super) fn has_other_owner(spec: &FrameworkSpec, info: &Bytes) -> bool {
    let earlier = FrameworkInfo::decode(info.clone()).unwrap_or_default();
    match (&spec.principal, &earlier.principal) {
        (Some(principal), Some(earlier)) => **principal != **earlier,
        (Some(_), None) => !info.is_empty() && *spec.user != earlier.user,
        (None, _) => false,
    }
}

/// Returns true if a `FrameworkInfo` has the principal, role and user of a stack that is not paused.
pub(super) fn describes_running_stack(state: &State, info: &Bytes) -> bool {
    let reported = spec_of(info.clone());
    let stack = state.stack(&reported.name).filter(|stack| stack.pause.is_none());
    stack.and_then(|stack| state.framework(&stack.framework)).is_some_and(|own| {
        own.spec.principal == reported.principal
            && own.spec.roles == reported.roles
            && own.spec.user == reported.user
    })
}

/// Converts a `FrameworkInfo`. Missing fields get default values, and so do all fields of an invalid message.
fn spec_of(info: Bytes) -> FrameworkSpec {
    let message = FrameworkInfo::decode(info.clone()).unwrap_or_default();
    let numbers = message.capabilities.iter().filter_map(|capability| capability.r#type);
    let capabilities = FrameworkCapabilities::from_numbers(numbers);
    let roles: BTreeSet<Role> = if capabilities.has(FrameworkCapability::MultiRole) {
        message.roles.iter().map(|role| Role::from(role.as_str())).collect()
    } else {
        [Role::from(message.role.as_deref().unwrap_or("*"))].into()
    };

    FrameworkSpec {
        info,
        name: Arc::from(message.name.as_str()),
        user: Arc::from(message.user.as_str()),
        principal: message.principal.as_deref().map(Arc::from),
        roles,
        capabilities,
        checkpoint: message.checkpoint.unwrap_or_default(),
        failover_timeout: millis(message.failover_timeout.unwrap_or_default()),
        rules: Arc::default(),
    }
}

/// Converts seconds to milliseconds. [`Scalar`] rounds to thousandths, which are milliseconds here.
fn millis(seconds: f64) -> Millis {
    let thousandths = Scalar::from_f64(seconds).map_or(0, Scalar::thousandths);
    Millis(u64::try_from(thousandths).unwrap_or_default())
}

/// Restores the fields that a resubscription cannot change, in the typed fields and in the encoded message.
pub(crate) fn with_fixed_fields(mut new: FrameworkSpec, old: &FrameworkSpec) -> FrameworkSpec {
    if new.user == old.user && new.checkpoint == old.checkpoint {
        return new;
    }

    // Edit the encoded message instead of decoding it: a later version may have added fields.
    let info = wire::with(&new.info, INFO_USER, Value::Bytes(old.user.as_bytes()));
    let checkpoint = Value::Varint(u64::from(old.checkpoint));
    if let Some(info) = info.and_then(|info| wire::with(&info, INFO_CHECKPOINT, checkpoint)) {
        new.info = info.into();
    }

    new.user = old.user.clone();
    new.checkpoint = old.checkpoint;
    new
}
