//! The scheduler of stacks. It compares what a stack should run with what runs, and returns the next launches
//! and stops together with their reasons. The leader commits them as one log entry.
//! `ops/docs/reference/stack-rules.md` lists the rules.
//!
//! - [`compile`] checks a definition, and fills in its defaults. [`decompile()`] is its inverse.
//! - [`decide`] returns the next step of one stack. [`explain()`] says why a slot waits.
//! - [`locate`] turns the answers of agents into the locations of volumes, and [`find_conflicts`] into their
//!   further copies.
//! - [`plan()`] repeats `decide` on a [`Simulation`] to predict the effect of a change.
//! - [`RouteIndex`] has the table of each agent's forwarder. [`ready_instances`] and [`traefik`] serve
//!   discovery.
//!
//! # Design
//!
//! A service has *slots*, and each slot should have one good instance. A slot owns a *place*: resources on
//! one agent, which the state counts as used with or without an instance. A restart therefore needs no offer,
//! and no other tenant can take the room of a database. The scheduler keeps no account of its own.
//!
//! Repairs, updates, drains and returning agents are one case, which passes the numbered stages below with
//! plain data between them. **A file uses only the files before it in this table.** The test `layers.rs` of
//! `xtask` reads the table, and checks that.
//!
//! | part | files | question |
//! |---|---|---|
//! | templates | `template.rs`, `schedule.rs`, `mounts.rs`, `users.rs`, `user_namespaces.rs`, `diff.rs` | What does a service use? |
//! | network | `discovery.rs`, `traefik/mod.rs`, `routes.rs`, `open_ports.rs` | Where do requests go? |
//! | definitions | `definition.rs`, `decompile.rs` | Is a definition valid, and what are its defaults? |
//! | borrowing | `preemptible.rs` | What must a preemptible stack do without? |
//! | shared data | `context.rs`, `orders.rs` | What do the stages read and pass on? |
//! | instances | `data.rs`, `replacement.rs`, `level_1.rs`, `stalls.rs`, `pull.rs`, `task.rs` | What does a new instance need? |
//! | agents | `agents/conditions.rs`, `agents/resources.rs`, `agents/filter.rs`, `agents/mod.rs` | Which agents suit it? |
//! | warnings | `warnings.rs` | May further replicas harm the data of a service? Can a new job ever start? |
//! | retries | `retries.rs` | Which agents must the next attempt of a job avoid? |
//! | guarantees | `headroom.rs` | Do the guarantees of other teams allow an offer? |
//! | spare room | `spare_room.rs` | Would the instances of a lost agent fit on the others? |
//! | queue | `queue.rs` | Does a job wait for room without a deadline? |
//! | gangs | `gang.rs` | How much room does a gang need, and can it ever fit? |
//! | images | `tags.rs`, `present_images.rs` | Which images are pulled again, and which must stay? |
//! | restores | `unknown.rs` | When may the tasks stop that a restored backup lacks? |
//! | reasons | `explain.rs` | Why does a slot wait? |
//! | faults | `agent_faults.rs` | Is an agent the reason why a rollout makes no progress? |
//! | 1. transition | `rollout.rs`, `job.rs`, `transition.rs` | Does a rollout, run or slot begin or end? |
//! | 2. classify | `spread.rs`, `classify.rs` | What does each slot need? |
//! | 3. budget | `budget.rs` | Which starts and stops keep the service available? |
//! | offers | `placement/held.rs`, `placement/charge.rs`, `placement/demand.rs`, `placement/level_1.rs`, `placement/supply.rs` | What does a stack have, and what does it ask for? |
//! | 4. place | `placement/score.rs`, `placement/choice.rs`, `placement/gangs.rs`, `placement/mod.rs` | Which agent is the best? |
//! | 5. survey | `survey.rs` | Which volumes must the agents look for? |
//! | 6. wake up | `wakeup.rs` | When is the next decision due? |
//! | callers | `decision.rs`, `simulation.rs`, `plan.rs` | What is the next step, and what follows it? |
//!
//! Start reading at `decision.rs`. A *transition* is a change, such as the start of a rollout, that gives the
//! other records a new meaning. Its service skips stages 2 to 4, and the next decision reads the result from
//! the state. Rollouts only change the revision that a slot should run. Jobs skip stages 2 and 3, and write
//! their orders directly.
//!
//! The scheduler is a part of the leader, and not a framework of its own. A separate process would launch
//! everybody's tasks with its own rights, need two commits for a launch and its record, and need its own
//! election and storage.
//!
//! # Invariants
//!
//! - No I/O, no clock, no randomness.
//! - The scheduler has no memory. Each decision follows from the replicated state and its [`Inputs`], so a
//!   failover only repeats pulls.
//! - A stack with nothing to do returns no step, and so writes nothing to the log.

mod agent_faults;
mod agents;
mod budget;
mod classify;
mod context;
mod data;
mod decision;
mod decompile;
mod definition;
mod diff;
mod discovery;
mod explain;
mod gang;
mod headroom;
mod job;
mod level_1;
mod mounts;
mod open_ports;
mod orders;
mod placement;
mod plan;
mod preemptible;
mod present_images;
mod pull;
mod queue;
mod replacement;
mod retries;
mod rollout;
mod routes;
mod schedule;
mod simulation;
mod spare_room;
mod spread;
mod stalls;
mod survey;
mod tags;
mod task;
mod template;
pub mod traefik;
mod transition;
mod unknown;
mod user_namespaces;
mod users;
mod wakeup;
mod warnings;

pub use context::{Inputs, Pull, PullResults};
pub use decision::{Decision, decide};
pub use decompile::decompile;
pub use definition::{carry_over, compile, framework_spec, is_stack_name, reserve_memory_limit};
pub use discovery::{Endpoint, discovery_advice, ready_instances};
pub use explain::{SinglePoint, explain, single_point_of_failure};
pub use headroom::Headroom;
pub use open_ports::open_ports;
pub use plan::{plan, plan_for};
pub use preemptible::make_preemptible;
pub use present_images::PresentImages;
pub use replacement::restart_time;
pub use routes::{Affected, RouteFeed, RouteIndex, StackRoutes, overfull_networks};
pub use schedule::next_run;
pub use simulation::Simulation;
pub use spare_room::{Shortage, services_without_spare_room};
pub use survey::{Finding, Survey, find_conflicts, locate, remaining_copy, unlocated_volumes};
pub use tags::{TagCheck, TagOutcome, TagQuery, check_tags};
pub use task::pull_task;
pub use template::{check_text, has_own_network, is_memory_limited, template_task, uses_service_dns};
pub use unknown::end_conflict;
pub use user_namespaces::UserNamespaces;
pub use users::{future_users, running_users};
pub use warnings::{replica_warnings, run_warnings};
