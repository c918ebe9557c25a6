//! Decides which framework is offered which resources.
//!
//! [`Allocator`] is an index over agents, frameworks, held resources and offer filters. The leader updates it
//! with each change of the replicated state, and can rebuild it from the state at any time.
//! [`Allocator::plan`] returns the offers to propose. A *client* is one framework in one of its roles.
//!
//! Start reading at `allocator.rs` for the API, then `plan.rs` for the order of the stages. [`scenario`] runs
//! what-if scenarios from files.
//!
//! # Layers
//!
//! [`Allocator`] owns the accounting and three records. A stage takes the parts that it needs as arguments.
//! No module imports from a layer above its own.
//!
//! | layer | files |
//! |---|---|
//! | the API | `allocator.rs` |
//! | whole decisions | `plan.rs`, `holds/review.rs`, `offer_expiry.rs`, `explain.rs`, `queue.rs` |
//! | their stages | the rest of `holds/`, `gang_search.rs`, `agent_stages.rs` |
//! | one offer: who gets it, and how it counts | `selection.rs`, `allocation_cycle.rs` |
//! | records of who waits, and of offers | `claims.rs`, `gangs.rs`, `outstanding_offers.rs` |
//! | the accounting | `accounting.rs` |
//! | its parts | `agent.rs`, `client.rs`, `role_tree.rs`, `quota.rs`, `filter.rs`, `eligibility.rs` |
//!
//! # Contract
//!
//! - A plan changes no accounting. Only offers that the state confirms are recorded, by
//!   [`Allocator::track_allocation`] and [`Allocator::recover_resources`].
//! - At most one plan is in flight. The caller calls `plan` again only after every offer was either applied
//!   (and then taken) or rejected (and then passed to [`Allocator::mark_dirty`]). Inverse offers have a
//!   separate plan with the same rules.
//! - Reservations, capabilities, constraints, quota, minimum offers, offer filters and rate limits are the
//!   same for every [`Policy`]. A policy only orders roles among their siblings, and frameworks within their
//!   role. [`Policy::Drf`] is the default, and operators write their own as a [`Script`].
//! - The cost of a plan depends on the number of changes. Bit sets exclude agents without free resources,
//!   agents that no framework wants, and frameworks that suppress or decline offers, so that a plan does not
//!   visit them.
//! - There is no I/O, no clock and no randomness. Neither the order of events nor the order of a hash table
//!   influences who gets an offer. Only `share.rs` and scripts use floating point.
//!
//! # One plan
//!
//! A plan first serves the owed slots of services, the holds and the gangs (see `holds.rs`). Two stages then
//! offer the rest (see `agent_stages.rs`).
//!
//! The order of the agents depends only on the number of the tick and on their ids. If any quota guarantee is
//! unmet, the first stage offers what the guarantees lack, on all agents. The second stage offers the
//! remaining resources of each agent to the first framework in order, as far as limits and the headroom for
//! unmet guarantees allow. All resources of one agent for one framework in one role form one offer. Shares,
//! limits and headroom are updated after each offer of the plan. Clients that are deferred because of an
//! expired offer go through both stages afterwards.
//!
//! The *consumption* of a role with quota is the sum of two parts: everything reserved for the role or its
//! descendants, held or not, and the unreserved, non-revocable resources that they hold. *Headroom* protects
//! unmet guarantees: of each resource kind that they lack, other roles can only get what is free beyond the
//! lacking amount. Quota does not apply to revocable resources, ports and other sets. The slots of services
//! count with the quota that they own, whatever they hold (see [`Allocator::adjust_quota`]).
//!
//! # Differences from Mesos
//!
//! - **Limits and guarantees apply to the whole subtree.** Mesos looks up limits for the exact role, so a
//!   framework in `eng/web` is not limited by `eng`, and it serves guarantees only to frameworks in the exact
//!   role. Here the consumption of `eng` and all its descendants limits a framework in `eng/web`, and an
//!   unmet guarantee of `eng` also serves that framework. Only top-level roles can have quota, so the limit
//!   of the top-level role is the limit of every ancestor.
//! - **The first stage skips no role with an unmet guarantee.** If an agent has nothing that counts towards
//!   the guarantee, Mesos leaves the role to the second stage. Here the first stage offers what the agent has
//!   reserved for the role. Resources that are reserved for an ancestor are offered together with the
//!   guaranteed ones.
//! - **Held resources count immediately**, even if their framework is not known yet. Mesos counts them from
//!   the registration of the framework on.
//! - **Shrinking is not random.** If only a part of several equivalent resources fits, the canonical order
//!   decides. An indivisible disk that does not fit is left out completely.
//! - **There is no random shuffle.** Equal inputs give equal offers on every leader. The order of the agents
//!   changes with every tick, by a function of their ids.
//! - **Freed and declined resources are offered immediately**, the latter to other frameworks (see
//!   `accounting/idle.rs`). Mesos waits for the next tick. With as many idle frameworks as ticks in their
//!   offer filters, each tick then goes to one of them, and a framework that runs tasks gets nothing.
//!   Resources that were withheld because of quota are considered again at the first tick after a change that
//!   may release them.
//! - **An unanswered offer expires only if another framework could get its resources**, and its holder then
//!   comes last (see `offer_expiry.rs` and `accounting/responsiveness.rs`). Mesos has no timeout by
//!   default. With one, it gives the resources back to the silent framework, whose share is the lowest.
//! - **Room is gathered for a framework that waits because of its size** (see `holds.rs`). In Mesos, small
//!   tasks can starve it.
//! - **A gang is offered room for all its tasks or nothing** (see `gangs.rs`). Mesos has no gangs.
//! - **Ties** between equal shares are broken by the number of allocations, as in Mesos. If both stages
//!   contribute to one offer, it counts as one allocation, not two.
//! - **Mesos has no strict priority policy.** Under [`Policy::Priority`], a framework with low priority gets
//!   only what others decline, and starves if they decline nothing. Guarantees still come first.
//!   [`Allocator::queue`] lists starving frameworks.
//! - **Patterns in constraints** have the syntax of RE2 but run on another engine. `\C` means a character.
//!   Look-around and back references are rejected, as in RE2. The limits are the number of steps (100,
//!   counted as in RE2) and bytes (1024) instead of memory. If this version cannot compile a stored pattern,
//!   its constraint matches no agent, and [`Allocator::explain`] names the pattern.

#![deny(clippy::float_arithmetic)]

mod accounting;
mod agent;
mod agent_stages;
mod allocation_cycle;
mod allocator;
mod bit_set;
mod claims;
mod client;
mod config;
mod eligibility;
mod explain;
mod filter;
mod gang_search;
mod gangs;
mod guarantees;
mod hash;
mod holds;
mod index;
mod inverse_offers;
mod offer_expiry;
mod outstanding_offers;
mod plan;
mod policy;
mod queue;
mod quota;
mod resource_kinds;
mod role_tree;
mod room;
pub mod scenario;
mod selection;
mod share;
mod sorted_set;
pub mod synthetic_cluster;

pub use allocation_cycle::PlannedOffer;
pub use allocator::{Allocator, RecoveryCause, Stats, offers::IssuedOffer, waits::Waiter};
pub use config::Config;
pub use explain::{Reason, Why};
pub use guarantees::allowed_by_guarantees;
pub use holds::forecast::{Occupant, Workload};
pub use inverse_offers::InversePlan;
pub use policy::{
    OPERATIONS_PER_SECOND_MAX, Policy, Script, ScriptCost, ScriptError, ScriptReport, UnknownPolicy,
};
pub use queue::{QueuedClient, smallest_offer};
pub use share::Share;
