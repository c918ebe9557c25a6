//! Clusters in network namespaces. Each case of a script in this folder is one test; see `tests/README.md`.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::cluster::binary;
use tokio::process::Command;

use crate::support::script::folder;

/// Number of lines of a failed scenario's output that are shown.
const LINES_SHOWN: usize = 400;
/// Number of lines before the diagnosis with which the error starts.
const CAUSE_LINES: usize = 10;
/// Time limit of a scenario, which may first wait for the installations of other tests. The soak test has
/// this time for its start and its end.
pub(crate) const MINUTES_MAX: u32 = 20;

/// Declares a module with the name of a script, and a test for each of these cases.
macro_rules! cases {
    (#[$tier:meta] $script:ident: $($case:ident,)+) => {
        mod $script {
            $(
                #[tokio::test]
                #[$tier]
                async fn $case() {
                    $crate::system::scenarios::run_case(stringify!($script), stringify!($case)).await.unwrap();
                }
            )+
        }
    };
}

async fn run_case(script: &str, case: &str) -> Result<()> {
    run_within(MINUTES_MAX, &format!("scenarios/{script}.sh"), &programs()?, &[case.into()]).await
}

/// The folder with the programs of this build.
pub(crate) fn programs() -> Result<PathBuf> {
    Ok(binary()?.parent().context("the folder of the programs")?.to_owned())
}

/// Runs a script with a time limit. The path `script` is relative to `tests/system`.
pub(crate) async fn run_within(
    minutes: u32,
    script: &str,
    programs: &Path,
    arguments: &[PathBuf],
) -> Result<()> {
    let log = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("timeout");
    command
        .arg(format!("{minutes}m"))
        .arg("bash")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("system").join(script));
    command.arg(programs).args(arguments).stdin(Stdio::null());
    command.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
    let status = command.status().await?;
    let output = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();

    // The summary of `cargo xtask verify` repeats the first paragraph of an error.
    let trace = output.rsplit_once(": _diagnose\n").map_or(output.as_str(), |(trace, _)| trace);
    let cause = last_lines(trace, CAUSE_LINES);
    ensure!(status.success(), "{status}:\n{cause}\n\nOutput:\n{}", last_lines(&output, LINES_SHOWN));
    Ok(())
}

/// Returns the last lines that are not empty.
fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[tokio::test]
async fn each_case_of_a_script_has_a_test() {
    let tests = Command::new(std::env::current_exe().unwrap()).arg("--list").output().await.unwrap();
    let tests = String::from_utf8(tests.stdout).unwrap();

    for entry in std::fs::read_dir(folder("system/scenarios")).unwrap() {
        let path = entry.unwrap().path();
        let is_script = path.extension().is_some_and(|extension| extension == "sh");
        if !is_script || !std::fs::read_to_string(&path).unwrap().contains("\ncase_") {
            continue;
        }

        // Without arguments, a script lists its cases.
        let cases = Command::new("bash").arg(&path).output().await.unwrap();
        let cases = String::from_utf8(cases.stdout).unwrap();
        let script = path.file_stem().unwrap().to_str().unwrap();
        assert!(!cases.is_empty(), "{script}.sh lists no cases; it must call `run_case`");
        for case in cases.lines() {
            let has_test = tests.contains(&format!("::{script}::{case}: test"));
            assert!(has_test, "no test runs the case {case} of {script}.sh; add it to `cases!`");
        }
    }
}

cases! {
    #[ignore = "system: needs root and PyPI"]
    accounts:
    no_teammate_gets_the_account_of_a_member,
    two_members_run_snakemake_across_a_killed_leader,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    compose:
    an_application_for_docker_compose_runs_at_the_first_attempt,
    templates_of_swarm_work_and_tags_follow_the_pull_policy,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    conditions:
    instances_avoid_a_docker_engine_that_hangs,
    an_oom_kill_is_reported_while_the_docker_engine_hangs,
    only_a_recent_oom_kill_explains_a_failure,
    a_program_gets_its_stop_signal_although_the_docker_engine_reports_its_start_late,
    instances_avoid_a_docker_engine_that_has_lost_its_rules_or_is_stopped,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    data:
    postgres_keeps_its_rows_with_each_kind_of_local_data,
    anonymous_volumes_outlast_scaling_down_and_an_image_without_them,
    a_database_in_a_host_path_keeps_its_rows,
    a_database_without_its_volume_waits_for_the_operator,
    a_change_that_puts_rows_at_risk_needs_consent,
    a_database_on_shared_data_never_gets_a_second_server,
}

cases! {
    #[ignore = "system: needs root"]
    forwarder:
    no_connection_hangs_when_a_worker_loses_power,
    a_killed_or_frozen_forwarder_is_replaced_without_masters,
    an_outdated_forwarder_is_replaced_and_no_new_connection_fails,
}

cases! {
    #[ignore = "system: needs root"]
    machine_checks:
    public_addresses_and_refused_packet_rules_are_reported,
    a_lost_master_is_named_by_its_host_and_its_problem_leaves_events,
    an_agent_that_gets_another_address_exits_and_continues_there,
    the_drill_of_the_runbook_restores_a_backup,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    health:
    an_instance_that_hangs_loses_its_traffic_and_is_replaced_later,
    a_paused_container_is_unhealthy_until_it_continues,
    a_migration_that_outlasts_its_check_is_neither_killed_nor_rolled_back,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    impostors:
    the_web_ui_links_to_no_task_on_the_host_of_a_master,
    a_check_follows_no_redirect_to_another_address,
    a_container_claims_the_address_of_its_neighbor_only_with_cap_add,
    a_team_reaches_only_the_operators_nameserver_on_its_agent,
    the_name_of_a_service_never_resolves_outside,
    no_command_takes_the_program_of_another_user_for_a_dev_cluster,
    no_deploy_takes_the_file_of_another_user_from_the_current_folder,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    isolation:
    strangers_and_other_teams_reach_only_published_ports,
    the_agent_of_a_teams_container_closes_the_ports_of_all_agents,
    a_team_needs_a_permission_for_the_network_of_the_agent,
    names_and_addresses_belong_to_one_stack_and_follow_its_deploys,
    an_agent_restores_its_packet_rules_or_reports_that_it_cannot,
}

cases! {
    #[ignore = "system: needs root and PyPI"]
    python:
    the_package_and_its_examples_have_correct_types,
    pools_sessions_and_dask_work,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    real_networks:
    containers_transfer_large_files_with_a_small_mtu_and_without_icmp,
    a_published_port_keeps_as_many_quiet_clients_as_the_open_files_allow,
    a_network_that_overlaps_the_addresses_of_names_is_reported,
    a_plan_warns_of_udp_between_services,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    recordings:
    the_cluster_of_each_release_continues,
    the_backup_of_each_release_restores,
}

cases! {
    #[ignore = "system: needs root, Docker and micromamba"]
    services:
    a_shop_with_its_database_loses_no_order_on_three_docker_engines,
}

cases! {
    #[ignore = "system: needs root and Docker"]
    teams:
    a_member_deploys_the_shop_with_a_private_image_and_owns_its_data,
    a_member_does_not_become_root_on_the_agent,
    a_consent_covers_only_the_service_that_the_administrator_has_seen,
    a_container_does_not_pass_for_root_at_an_nfs_server,
    the_queue_of_a_team_at_its_limit_leaves_the_rest_to_other_teams,
    a_preempted_container_ends_in_its_grace_period_and_runs_again,
    the_containers_of_a_teams_gang_talk_across_two_agents,
    an_administrator_runs_an_image_with_its_own_user,
    a_team_runs_an_image_that_the_engine_has_from_another_repository,
}

mod long {
    cases! {
        #[ignore = "long"]
        compose:
        containers_see_the_same_with_docker_compose,
    }

    cases! {
        #[ignore = "long"]
        forwarder:
        an_agent_closes_its_published_ports_only_if_others_have_a_leader,
        an_upgrade_of_an_agent_replaces_nothing_and_a_shutdown_of_its_machine_does,
    }

    cases! {
        #[ignore = "long"]
        python:
        a_pool_survives_many_failovers_and_a_lost_agent,
        a_team_runs_tasks_and_dask_from_an_image,
    }

    cases! {
        #[ignore = "long"]
        proxy:
        errors_about_certificates_name_the_file_the_cause_and_the_repair,
        a_workstation_works_through_one_proxy,
        an_agent_and_its_output_follow_the_leader_through_a_load_balancer,
        concurrent_changes_are_kept_and_likely_mistakes_are_named,
        a_workstation_works_after_the_masters_move,
        a_retired_agent_can_return_and_a_gone_agent_cannot,
        agents_work_behind_a_load_balancer_behind_nat_and_at_a_new_address,
    }

    cases! {
        #[ignore = "long"]
        services:
        publishing_and_discovery_follow_permissions_and_suit_traefik,
        no_request_fails_behind_the_forwarder_haproxy_and_traefik,
        slow_requests_survive_an_update_a_drain_and_a_release_that_crashes,
        a_forwarder_returns_after_a_crash_and_reports_a_port_in_use,
    }
}
