//! The decisions that delete data, or that start a writer on data.
//!
//! Data means volumes, snapshots and backups. Sandboxes, images and caches expire by design, so they are not
//! listed.

use super::Target;

pub(super) const TARGETS: &[Target] = &[
    Target {
        group: "base",
        name: "types",
        programs: &["--lib"],
        tests: &["data::"],
        functions: &[("data.rs", "is_system_path is_volume_name bound_directory of host_path")],
        accepted: &[],
    },
    Target {
        group: "core",
        name: "agent-core",
        programs: &["--lib"],
        tests: &["resources::tests"],
        functions: &[(
            "resources.rs",
            "store_resources volumes_wiped confirm_resources confirmed_resources volumes_gone \
                 align_volumes has_converted volume_key",
        )],
        accepted: &[],
    },
    Target {
        group: "core",
        name: "state",
        programs: &["--lib"],
        tests: &["convert::tests", "operation::tests", "tests::shared_volume", "writers::tests"],
        functions: &[
            ("apply/convert.rs", "convert_resources offers_with overlaps check_unused"),
            ("apply/operation.rs", "note_leaving adopt_resources"),
            ("apply/stack/writers.rs", "prune_abandoned_writers"),
            ("model/agent.rs", "check_left"),
        ],
        accepted: &[(
            "replace || with && in ApplyContext<'_>::adopt_resources",
            "both sides have equal quantities, so both are empty or neither is",
        )],
    },
    // The tests of the scheduler of stacks run on the real state machine.
    Target {
        group: "core",
        name: "state",
        programs: &["--package=mesarch-services-core", "--test=rules"],
        tests: &[
            "agents::",
            "conditions::",
            "consent::",
            "data::",
            "jobs::a_one_off",
            "jobs::no_request_starts",
            "migrations::",
            "places::rule_4_a_rollback",
            "queue::",
            "since_backup::",
            "stale_steps::",
            "surveys::",
            "volumes::",
            "writers::",
        ],
        functions: &[
            ("apply/stack/anonymous.rs", "settle_anonymous_volumes newest_unbound_copy"),
            ("apply/stack/consent.rs", "begin_removal"),
            ("apply/stack/instances.rs", "is_failed_start end_instance"),
            ("apply/stack/mod.rs", "resize"),
            ("apply/stack/one_off.rs", "check_no_start_beside_one_off"),
            ("apply/stack/runs.rs", "give_up_instance count_as_lost"),
            ("apply/stack/step.rs", "add_instance end_failed_rollout"),
            (
                "apply/stack/volumes.rs",
                "assign_volume forget_volume record_survey plan_volumes may_use_on planned_volumes \
                 confirm_volumes record_use unplan_volumes is_bound_by \
                 record_refusal",
            ),
            (
                "apply/stack/writers.rs",
                "check_replicas abandon_writers free_named_data replace_writers forget_writers awaits_report \
                 instances_ended_by writers_ended_by",
            ),
            ("level_1.rs", "has_replicas_of_level_1 keep_replicas"),
            (
                "model/stack/consent.rs",
                "newly_shared_data is_shared_by_replicas of reaching have_data has_further_service \
                 has_new_group reported_volumes removed_uses",
            ),
            (
                "model/stack/consent/level_1.rs",
                "newly_shared_data_at_level_1 of ending_uses present_uses concurrent_uses",
            ),
            ("model/stack/definition.rs", "is_always_stop_first written_data"),
            ("model/stack/history.rs", "volumes_left_by has_history has_used_without_record"),
            ("model/stack/migration.rs", "may_migrate record_migration supersedes fallback"),
            ("model/stack/removed.rs", "record_global_volumes has_used forget"),
            ("model/stack/volume.rs", "admits"),
            (
                "model/stack/writers.rs",
                "conflicts_with is_single_writer written_shared_data blocked_until data_of_single_writer \
                 needs_report_of_end data_of_unknown_writer writers_on possible_writers_after_restore \
                 blocking_writers writers_blocking_stack possible_writer",
            ),
        ],
        accepted: &[("replace > with >= in Stack::supersedes", "a revision always runs like itself")],
    },
    Target {
        group: "core",
        name: "services-core",
        programs: &["--test=rules"],
        tests: &[
            "agents::",
            "conditions::",
            "consent::",
            "data::",
            "health::",
            "migrations::",
            "queue::",
            "silence::",
            "since_backup::",
            "user_namespaces::",
            "surveys::",
            "volumes::",
            "writers::",
        ],
        functions: &[
            ("agents/filter.rs", "agents_with_data"),
            ("classify.rs", "must_leave awaits_return start excludes_successor may_be_migrating"),
            (
                "data.rs",
                "located_volumes keeps_anonymous_volumes binding has_moved is_only_shared_writer \
                 used_volumes stack_volumes possible_user may_be_bound_by_image awaited_agent \
                 may_start_elsewhere awaits_handover needs_anonymous_volumes is_bound has_local_data \
                 is_handed_over is_surplus_writer may_start_writer",
            ),
            ("level_1.rs", "end_of_grace"),
            ("mounts.rs", "mount host_path of used_by writes_data"),
            ("user_namespaces.rs", "choose refusals anonymous_volumes"),
            ("placement/choice.rs", "check_other_writers"),
            ("replacement.rs", "stops_first must_return awaited_until blocked_until"),
            ("rollout.rs", "is_failed_trial may_migrate has_unhealthy_migration"),
            ("survey.rs", "locate find_conflicts remaining_copy judge is_expected distinct_copies"),
            ("task.rs", "data_volumes"),
            ("transition.rs", "awaited remove retire_failed_trials"),
            (
                "unknown.rs",
                "has_data keeps_using replaced_tasks awaits_rollout will_use can_hand_over has_writer \
                 is_predecessor conflict end_conflict",
            ),
            ("users.rs", "running_users future_users mounted_parts"),
        ],
        accepted: &[(
            "replace match guard may_still_write with false in awaited_until",
            "the last guard is a safe default: the agent of an awaited instance is silent or unreachable",
        )],
    },
    Target {
        group: "core",
        name: "services-core",
        programs: &["--package=mesarch-master", "--lib"],
        tests: &["operator::stacks"],
        functions: &[("preemptible.rs", "make_preemptible")],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "storage",
        programs: &["--lib"],
        tests: &["restore::", "snapshot::"],
        functions: &[("restore.rs", "claim"), ("snapshot.rs", "remove_all_but take has")],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "containers",
        programs: &["--lib"],
        tests: &["data::"],
        functions: &[
            ("data/anonymous.rs", "slot with_earlier"),
            ("data/guard.rs", "prepare lock"),
            ("data/guard/actions.rs", "apply record_source record_paths data_uses"),
            ("data/guard/facts.rs", "look loss find_unmounted_path"),
            ("data/guard/mounts.rs", "list named_mount host_path_mounts anonymous_mounts"),
            (
                "data/guard/rules.rs",
                "decide check_source unmounted_shared_path other_options missing_external_volume lost_folder \
                 forgotten_files other_runtime undeclared_shared_path missing_shared_data new_image_volume \
                 is_existing_data has_had_path other_writer",
            ),
            ("data/folder_id.rs", "matches has_inode_of"),
            ("data/mark.rs", "loss is_replaced accept record_event forget paths_of record_paths"),
            ("data/host_path.rs", "is_mounted"),
            ("data/requests.rs", "accept delete forget lock_unused"),
            ("data/seed.rs", "fill_once"),
            ("data/source.rs", "has_files"),
            ("data/watch.rs", "hold look"),
            ("docker/volumes.rs", "written_by_other_agents"),
        ],
        accepted: &[
            (
                "ErrorKind::PermissionDenied with false in is_mounted",
                "only refuses more starts; a test that runs as root cannot cause this error",
            ),
            (
                "replace > with == in has_files",
                "only bounds memory; the limit of the loop gives the same answer",
            ),
            (
                "replace > with >= in has_files",
                "only bounds memory; the limit of the loop gives the same answer",
            ),
        ],
    },
    Target {
        group: "node",
        name: "agent",
        programs: &["--lib"],
        tests: &["link::volume_requests", "work_dir::volume"],
        functions: &[
            ("link/volume_requests.rs", "check_fence"),
            ("work_dir/volume_access.rs", "set_wiping open_all"),
            ("work_dir/volumes.rs", "refusal_of_mount wipe undeleted"),
        ],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "master",
        programs: &["--lib"],
        tests: &["operator::stacks"],
        functions: &[
            ("operator/stacks/level_1.rs", "drop_newer_fields"),
            ("operator/stacks/request.rs", "check_name_keeps_role check_no_duplicate"),
            ("operator/stacks/volumes.rs", "check_has_files check_unused"),
        ],
        accepted: &[],
    },
    Target {
        group: "program",
        name: "cli",
        programs: &["--lib"],
        tests: &["drain::", "stack::volume::"],
        functions: &[
            ("commands/drain.rs", "consent_name split_blocked_data"),
            ("commands/stack/volume.rs", "select select_for_removal"),
        ],
        accepted: &[],
    },
    Target {
        group: "program",
        name: "mesarch",
        programs: &["--bin=mesarch"],
        tests: &["snapshot::retention"],
        functions: &[("commands/snapshot/retention.rs", "suffix list delete_oldest delete_abandoned files")],
        accepted: &[("replace > with >= in delete_abandoned", "the limit moves by one nanosecond")],
    },
];
