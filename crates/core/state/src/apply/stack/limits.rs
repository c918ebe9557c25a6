//! Bounds the memory of stacks: drops what is old, and denies changes that need too much.

use std::collections::BTreeSet;

use mesarch_types::{Role, cbor};

use crate::{
    apply_context::ApplyContext,
    model::{
        TASK_BYTES_PER_TEAM_MAX,
        stack::{
            ACTIVE_RUNS_MAX, DETACHED_RUNS_BYTES_MAX, DETACHED_RUNS_MAX, Overlap, STACKS_BYTES_MAX,
            STACKS_MAX, Stack,
        },
    },
    outcome::StackError,
};

/// Number of revisions that are kept even if nothing uses them, as long as the limits allow it.
const REVISIONS_KEPT: u32 = 10;
/// Number of a user's or team's ended stacks of `mesarch run --detach` that are kept.
const ENDED_RUN_STACKS_KEPT: usize = 1000;
/// Number of volumes above which the locations of unused ones are forgotten, oldest first.
const VOLUMES_KEPT: usize = 10_000;
/// The size that a slot counts as, in bytes.
const SLOT_BYTES: usize = 512;
/// The size that the result of a task counts as, in bytes.
const RESULT_BYTES: usize = 256;
/// The size that the records of a service count as, in bytes.
const SERVICE_BYTES: usize = 2048;
/// Maximum number of slots of a stack, not counting global services. The time of a step grows with it.
const SLOTS_PER_STACK_MAX: usize = 10_000;

/// The limits that a kind of stacks shares.
struct Pool {
    count_max: usize,
    bytes_max: usize,
    /// The names of both limits for one user, one team, all teams and users, and the cluster.
    names: [[&'static str; 2]; 4],
}

impl Pool {
    const DEPLOYED: Self = Self {
        count_max: STACKS_MAX,
        bytes_max: STACKS_BYTES_MAX,
        names: [
            ["stacks of one user", "bytes in the stacks of one user"],
            ["stacks of one team", "bytes in the stacks of one team"],
            ["stacks of all teams and users", "bytes in the stacks of all teams and users"],
            ["stacks", "bytes in all stacks"],
        ],
    };
    const DETACHED_RUNS: Self = Self {
        count_max: DETACHED_RUNS_MAX,
        bytes_max: DETACHED_RUNS_BYTES_MAX,
        names: [
            ["detached runs of one user", "bytes in the detached runs of one user"],
            ["detached runs of one team", "bytes in the detached runs of one team"],
            ["detached runs of all teams and users", "bytes in the detached runs of all teams and users"],
            ["detached runs", "bytes in all detached runs"],
        ],
    };

    fn of(stack: &Stack) -> Self {
        if stack.is_detached_run { Self::DETACHED_RUNS } else { Self::DEPLOYED }
    }
}

fn check(what: &'static str, value: usize, max: usize) -> Result<(), StackError> {
    if value > max { Err(StackError::Limit { what, value, max }) } else { Ok(()) }
}

impl Stack {
    /// Drops the old revisions that nothing uses, and their digests.
    fn prune_revisions(&mut self, history_length: u32) {
        let used: BTreeSet<u32> =
            self.services.values().flat_map(|service| service.revisions_in_use()).collect();
        let newest = self.revision();
        self.revisions.retain(|number, _| newest - number < history_length || used.contains(number));

        let specs = self.revisions.values().flat_map(|revision| revision.services.values());
        let keys: BTreeSet<_> = specs.map(|spec| spec.template.image_key).collect();
        self.digests.retain(|key, _| keys.contains(key));
    }
}

impl ApplyContext<'_> {
    /// Drops as much of its history as a stack must lose before it is stored. Old revisions thus never block
    /// a rollback.
    pub(super) fn fit_into_limits(&self, stack: &mut Stack) -> Result<(), StackError> {
        let mut history_length = REVISIONS_KEPT;
        loop {
            stack.prune_revisions(history_length);
            match self.check_stack_limits(stack) {
                Err(_) if history_length > 1 => history_length -= 1,
                result => return result,
            }
        }
    }

    /// Updates the size of a stack, and checks all limits. A stack may always shrink.
    fn check_stack_limits(&self, stack: &mut Stack) -> Result<(), StackError> {
        let mut replicated_slots = 0;
        let mut task_bytes = 0;
        let mut bytes: usize = stack.revisions.values().map(|revision| cbor::encoded_len(&**revision)).sum();
        for (name, service) in &stack.services {
            let Some(spec) = stack.spec(name, stack.revision()) else { continue };
            let may_overlap = spec.job.as_ref().is_some_and(|job| job.overlap == Overlap::Allow);
            let per_run = if spec.is_global {
                self.state.agents.len()
            } else {
                service.replicas.max(service.earlier_replicas.unwrap_or_default()) as usize
            };
            let runs = if may_overlap { ACTIVE_RUNS_MAX } else { 1 };
            let slots = match &spec.job {
                Some(job) if !spec.is_global => runs * per_run.min(job.max_concurrent as usize),
                _ => runs * per_run,
            };
            // One ended run keeps its results too.
            let results = if spec.job.is_some() { (runs + 1) * per_run } else { 0 };

            replicated_slots += if spec.is_global { 0 } else { slots };
            task_bytes += slots * spec.template.task_bytes();
            bytes += SERVICE_BYTES + slots * SLOT_BYTES + results * RESULT_BYTES;
            bytes += service.one_off.as_ref().map_or(0, |one_off| cbor::encoded_len(&**one_off));
            bytes += service.runs.iter().flat_map(|run| &run.request).map(cbor::encoded_len).sum::<usize>();
        }

        check("replicas in the stack", replicated_slots, SLOTS_PER_STACK_MAX)?;
        check("bytes in the descriptions and files of all instances", task_bytes, TASK_BYTES_PER_TEAM_MAX)?;

        stack.bytes = bytes as u64;
        if self.state.stack(&stack.name).is_some_and(|stored| stored.bytes >= stack.bytes) {
            return Ok(());
        }

        let security = &self.state.security;
        let stack = &*stack;
        let [of_user, of_team, of_tenants, of_all] = Pool::of(stack).names;
        let is_of_team = |stack: &Stack| security.teams.contains_key(stack.role.top_level());
        let is_of_user = |stack: &Stack| security.is_limited(&stack.creator);
        self.check_quarters(stack, 1, of_user, |other| is_of_user(other) && other.creator == stack.creator)?;
        self.check_quarters(stack, 1, of_team, |other| {
            is_of_team(other) && other.role.top_level() == stack.role.top_level()
        })?;
        // The last quarter is for administrators.
        self.check_quarters(stack, 3, of_tenants, |other| is_of_team(other) || is_of_user(other))?;
        self.check_quarters(stack, 4, of_all, |_| true)
    }

    /// Checks that a group of stacks stays within some quarters of the cluster's limits, if `stack` belongs
    /// to it.
    fn check_quarters(
        &self,
        stack: &Stack,
        quarters: usize,
        [count, bytes]: [&'static str; 2],
        is_in_group: impl Fn(&Stack) -> bool,
    ) -> Result<(), StackError> {
        if !is_in_group(stack) {
            return Ok(());
        }

        let pool = Pool::of(stack);
        let in_pool = self.state.stacks().filter(|other| other.is_detached_run == stack.is_detached_run);
        let others = in_pool.filter(|other| other.name != stack.name && is_in_group(other));
        let sizes: Vec<_> = others.map(|other| other.bytes).chain([stack.bytes]).collect();
        check(count, sizes.len(), pool.count_max / 4 * quarters)?;
        check(bytes, sizes.iter().sum::<u64>() as usize, pool.bytes_max / 4 * quarters)
    }

    /// Makes room for a new stack. Ended runs stay only for their history, so they may use at most half of
    /// each limit.
    pub(super) fn remove_old_run_stacks(&mut self, creator: &str, role: &Role) {
        let mut ended: Vec<_> = self.state.stacks().filter(|stack| stack.is_ended_run()).cloned().collect();
        ended.sort_by_key(|stack| std::cmp::Reverse(stack.version));
        let team = self.state.security.teams.get(role.top_level());
        let own = ended
            .iter()
            .filter(|stack| {
                stack.creator == creator || team.is_some_and(|team| team.has_role(stack.role.as_str()))
            })
            .cloned()
            .collect();

        let limits = [
            (own, ENDED_RUN_STACKS_KEPT, DETACHED_RUNS_BYTES_MAX / 8),
            (ended, DETACHED_RUNS_MAX / 4, DETACHED_RUNS_BYTES_MAX / 4),
        ];
        for (stacks, count_max, bytes_max) in limits {
            let mut bytes = 0;
            for (newer, stack) in stacks.iter().enumerate() {
                bytes += stack.bytes as usize;
                if newer >= count_max || bytes > bytes_max {
                    self.remove_stack(&stack.name);
                }
            }
        }
    }

    /// Forgets the oldest unused volumes above the limit. The agents are asked for them at their next use.
    pub(super) fn prune_volumes(&mut self) {
        let surplus = self.state.volumes.len().saturating_sub(VOLUMES_KEPT);
        if surplus == 0 {
            return;
        }

        let mut used = BTreeSet::new();
        for stack in self.state.stacks() {
            let specs = stack.revisions.values().flat_map(|revision| &revision.services);
            used.extend(specs.flat_map(|(name, spec)| stack.volumes_of(name, spec)));
        }

        let unused = self.state.volumes().filter(|(id, _)| !used.contains(*id));
        let by_age: BTreeSet<_> = unused.map(|(id, volume)| (volume.since, id.clone())).collect();
        for (_, id) in by_age.into_iter().take(surplus) {
            self.state.volumes.remove(&id);
        }
    }
}
