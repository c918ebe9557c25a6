//! State machine for the tasks, executors and status updates of one agent, without I/O.
//!
//! [`Agent::step`] takes one [`Input`] (a message from the leader, a call from an executor, the exit of a
//! process, a timer) and returns [`Output`]s in order. The crate `agent` surrounds it with files, processes
//! and sockets; below, that crate is called the shell.
//!
//! Start reading at [`Input`] and [`Output`], then:
//!
//! | file | content |
//! |---|---|
//! | `agent.rs` | dispatch of inputs |
//! | `task.rs`, `group.rs` | launching and killing tasks and task groups |
//! | `executor.rs` | lifecycle of executors |
//! | `victims.rs`, `room.rs` | preemption, and the launches that wait for it |
//! | `updates.rs` | delivery of status updates |
//! | `resources.rs` | reservations and volumes |
//! | `attach.rs` | the handshake with a new leader |
//! | `durable.rs`, `recover.rs` | state on disk and recovery from it |
//!
//! # Guarantees
//!
//! - **Write-ahead.** The shell performs an output only after every earlier [`Output::Persist`], of this step
//!   and of all previous steps, is on disk. A launch is therefore stored before its executor starts. An
//!   update is stored before its executor receives ACKNOWLEDGED and before a master sees the update. An
//!   acknowledgement is stored before `Forgot` is sent.
//! - **Atomic steps.** The records of one step are stored together or not at all, so they may refer to each
//!   other.
//! - **Recovery by replay.** The durable state ([`DurableState`]) is the result of applying all records in
//!   order. Nothing else changes it. [`Agent::recover`] rebuilds the agent from the records.
//! - **Each launch id runs at most once**, also if its message is duplicated or late, after a restart, and if
//!   the kill arrives before the launch.
//! - **Updates are delivered in order and at least once.** One update per task is in flight. The agent
//!   repeats the update until its acknowledgement is stored.
//!
//! # Obligations of the shell
//!
//! - After [`Output::StartExecutor`] and after [`Output::KillExecutor`], the shell reports the end of that
//!   run as [`Input::ExecutorExited`], [`Input::ExecutorEndedByReboot`] or [`Input::LaunchFailed`], even if
//!   no process existed.
//! - Link numbers increase.
//! - After [`Output::Volumes`], the shell reports the wiped volumes as [`Input::VolumesWiped`]. Until an
//!   output that follows this report, no task may use a volume in the same place.
//!
//! # Restrictions
//!
//! This crate never reads a clock, draws a random number (uuids are derived from the launch), decodes a
//! protobuf message (infos and statuses are opaque bytes), or touches a file, a socket or a process.

#![deny(clippy::float_arithmetic)]

mod agent;
mod attach;
mod deadlines;
mod deterministic_ids;
mod durable;
mod executor;
mod group;
mod input;
mod output;
mod record;
mod recover;
mod resources;
mod room;
mod task;
mod updates;
mod victims;

#[cfg(test)]
mod fixture;

pub use agent::{Agent, Config, RunPhase, RunView};
pub use attach::{Hello, Inventory, InventoryTask, LISTED_MAX};
pub use durable::{
    DurableState, FINISHED_MAX, FrameworkFacts, RECENT_UPDATES_MAX, RunFacts, TaskFacts, UPDATES_MAX,
};
pub use input::{
    ExecutorUpdate, FrameworkSpec, Input, MasterMessage, Now, Resume, RunTask, RunTaskGroup, Shutdown,
};
pub use output::{ExecutorEvent, LinkRefusal, Output, StartExecutor, ToMaster};
pub use record::{
    Body, ExecutorKey, ExecutorSpec, Preemption, Record, ResourceFacts, Run, TaskRecord, Update,
};
