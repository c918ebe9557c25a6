//! The decisions that end the work of one framework for another, or that delay a start until it has ended.

use super::Target;

pub(super) const TARGETS: &[Target] = &[
    Target {
        group: "core",
        name: "state",
        programs: &["--lib"],
        tests: &["take_back::tests"],
        functions: &[("borrowing.rs", "victims_of displaced_offers borrowers_on is_plain")],
        accepted: &[],
    },
    Target {
        group: "core",
        name: "agent-core",
        programs: &["--lib"],
        tests: &["victims::tests"],
        functions: &[("room.rs", "room has_room"), ("victims.rs", "preempt_run restore_victims end_victim")],
        accepted: &[],
    },
];
