//! The leader's state machine for one term.
//!
//! The leading master does the I/O, and this crate decides what to send and what to propose: offers, task
//! launches, agent attachments, removals and timeouts. The master calls [`Leader::begin`] after the term's
//! `BeginTerm` command has been applied. Then it calls [`Leader::step`] for each [`Input`] (an applied entry,
//! a link that opened, a message, a timeout) and carries out the returned [`Output`]s.
//!
//! Start reading at [`Input`] and [`Output`], then `leader.rs`, `attach.rs` and `offer_planner.rs`.
//!
//! Invariants:
//!
//! - The replicated state is the only source of truth. This crate holds only data that can be lost at any
//!   time: open links and streams, timers, the offer plan in flight, and offer filters of a few seconds.
//! - Each proposed end names the beginning that it ends, so that `apply` rejects a late proposal.
//! - Messages to agents and frameworks follow from applied entries. When an agent or framework returns, its
//!   pending messages are listed again from the state.
//! - There is no I/O, no clock (cluster time is an input), no randomness and no blocking. The cost of a step
//!   depends on the size of its input, not on the size of the cluster.

mod ack_batcher;
mod agent_removal;
mod agent_reports;
mod allocator_index;
mod attach;
mod borrowers;
mod config;
mod counters;
mod feature_level;
mod frameworks;
mod holds;
mod inverse_offer_planner;
mod leader;
mod links;
mod message;
mod offer_planner;
mod outage;
mod policy_faults;
mod proposals;
mod silence;
mod step_context;
mod timers;

pub use mesarch_allocator::{QueuedClient, ScriptCost, Stats as AllocatorStats, Waiter, Why};

pub use agent_removal::REMOVAL_GUARD_FLOOR;
pub use allocator_index::IndexError;
pub use config::{Config, ConfigError};
pub use counters::Counters;
pub use feature_level::next_level;
pub use leader::Leader;
pub use message::{
    Attach, AttachMethod, CloseReason, FromAgent, Input, LinkHandshake, Output, Process, ProposalFailure,
    ProposalId, ToAgent,
};
pub use offer_planner::PlanInFlight;
