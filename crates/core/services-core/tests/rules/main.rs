//! The rules of `ops/docs/reference/stack-rules.md`, on the real state machine. [`cluster::Cluster`] checks
//! those that must always hold after each step of every test.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod agent_faults;
mod agents;
mod anonymous_volumes;
mod cluster;
mod conditions;
mod consent;
mod data;
mod definitions;
mod demand;
mod gangs;
mod health;
mod images;
mod jobs;
mod migrations;
mod network;
mod pace;
mod places;
mod preemption;
mod properties;
mod queue;
mod rollouts;
mod shutdown_delays;
mod silence;
mod since_backup;
mod spare_room;
mod stale_steps;
mod stalls;
mod surveys;
mod task_instructions;
mod user_namespaces;
mod volumes;
mod writers;
mod zones;
