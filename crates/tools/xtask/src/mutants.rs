//! Checks with `cargo-mutants` that tests notice every change to a decision about identity or permission.
//!
//! A refusal that is missing breaks no feature, so ordinary tests do not notice it. [`TARGETS`] lists the functions that
//! decide, and the mutants that may survive. Only the fast tests of the function's own crate count.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::steps::{cargo, finish, hide_package_variables, root, say};

/// Version of `cargo-mutants`. Other versions create other mutants.
const VERSION: &str = "27.1.0";
/// Time after which the tests of a mutant count as hanging, in seconds.
const TEST_SECONDS_MAX: &str = "120";

/// The decisions of one crate.
struct Target {
    /// The folder below `crates/` that contains the crate.
    group: &'static str,
    /// The folder of the crate.
    name: &'static str,
    /// Arguments of `cargo test` that select the test programs.
    programs: &'static [&'static str],
    /// Parts of the names of the tests to run. Empty for all tests.
    tests: &'static [&'static str],
    /// Files below `src/`, each with the names of its functions, separated by spaces.
    functions: &'static [(&'static str, &'static str)],
    /// Mutants that may survive: the end of the name that `cargo-mutants` prints, and the reason. An entry is for one mutant.
    accepted: &'static [(&'static str, &'static str)],
}

const TARGETS: &[Target] = &[
    Target {
        group: "protocol",
        name: "security",
        programs: &["--lib", "--test=security"],
        tests: &[],
        functions: &[
            ("authority.rs", "host"),
            ("connector.rs", "of_machine connect"),
            ("credential.rs", "parse occurs_in hash proof_key header proves_token"),
            ("failed_logins.rs", "wait limit is_repeated key"),
            ("identity.rs", "install has_certified distrusts client_config accept"),
            ("password.rs", "hash verify"),
            ("sealing_key.rs", "read_all sign open"),
            ("secret.rs", "has_hash is_equal sha256 mac"),
            ("session.rs", "seal open"),
            ("verifier.rs", "verify verify_server_cert verify_client_cert"),
        ],
        accepted: &[(
            "replace == with != in Identity::has_certified",
            "the two roles only swap their slots in a cache",
        )],
    },
    Target {
        group: "protocol",
        name: "oidc",
        programs: &["--lib"],
        tests: &[],
        functions: &[
            ("code_flow.rs", "resume check_nonce"),
            ("jwt.rs", "check_issuer verify check_signature get has_value"),
            ("rules.rs", "matching user_name"),
        ],
        accepted: &[],
    },
    Target {
        group: "base",
        name: "types",
        programs: &["--test=integration"],
        tests: &["acl::", "team::"],
        functions: &[
            (
                "acl.rs",
                "is_hierarchical is_diagnosis permissions_with is_about of contains all by_rule allows allows_in allows_all check check_in \
             hides_variables at_agent extends only_diagnosis effective_user",
            ),
            ("team.rs", "is_team_name team_user_id team_of_secret has_role allows"),
        ],
        accepted: &[],
    },
    Target {
        group: "base",
        name: "mesos-api",
        programs: &["--lib"],
        tests: &["scheduler::", "ports::", "privileges::", "registry::"],
        functions: &[
            ("ports.rs", "is_isolated host_ports has_resource bound_to"),
            (
                "privileges.rs",
                "privileges is_privileged is_confined needs_user_namespace of_container without_docker is_outside_sandbox is_harmless_file shared_files \
                 of_docker of_parameter",
            ),
            ("registry.rs", "set_login named_registry"),
            ("scheduler.rs", "validate_principal"),
            ("team.rs", "of_task of_command is_plain owns_volume prefix_volumes"),
        ],
        accepted: &[],
    },
    Target {
        group: "protocol",
        name: "http-server",
        programs: &["--lib"],
        tests: &["admission", "cross_origin", "unread_responses"],
        functions: &[
            ("admission.rs", "admit"),
            ("cross_origin.rs", "check check_host is_same_name"),
            ("unread_responses.rs", "count charge"),
        ],
        accepted: &[("replace == with != in Admission::admit", "only a metric changes")],
    },
    Target {
        group: "core",
        name: "state",
        programs: &["--lib"],
        tests: &["security_test", "sign_in_test", "visibility_test", "framework_test", "operation_test"],
        functions: &[
            ("apply/accept.rs", "check_team_share"),
            ("apply/attach.rs", "reserves_more_for_teams"),
            ("apply/audit.rs", "replaced_by oldest_of_busiest"),
            ("apply/framework.rs", "check_principal"),
            ("apply/framework_removal.rs", "surplus_record"),
            ("apply/inventory.rs", "reject_invented_work"),
            ("apply/operation.rs", "fits_share"),
            (
                "apply/security.rs",
                "join revoke_key revoke_unused_key admit_master use_join_token check_teams add_team \
                 check_user_inherits_nothing check_team_inherits_nothing",
            ),
            ("apply/sign_in.rs", "remove_issuer remove_rule remove_rules_of_team user_with_rights"),
            ("model/security.rs", "is_retired admitting_token is_or_was_team"),
            ("queries.rs", "has_too_many_unread"),
            ("visibility.rs", "sees_all sees_all_details sees_role sees_framework sees_task sees framework"),
        ],
        accepted: &[
            (
                "replace > with == in ApplyContext<'_>::join",
                "removes revoked keys earlier or never; a removed key is refused as well",
            ),
            (
                "replace > with < in ApplyContext<'_>::join",
                "removes revoked keys earlier or never; a removed key is refused as well",
            ),
            (
                "replace > with >= in ApplyContext<'_>::join",
                "removes revoked keys earlier or never; a removed key is refused as well",
            ),
        ],
    },
    Target {
        group: "core",
        name: "routes",
        programs: &["--lib"],
        tests: &[],
        functions: &[(
            "lib.rs",
            "may_reach shares_network is_local service_of reaches resolve lookup services_at admits",
        )],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "consensus",
        programs: &["--lib"],
        tests: &["peer_verifier"],
        functions: &[(
            "network/peer_verifier.rs",
            "check_target check_cluster check_member check_own_disk check_disk check_reply",
        )],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "forwarder",
        programs: &["--lib"],
        tests: &["containers::"],
        functions: &[("containers.rs", "source_for")],
        accepted: &[(
            "replace | with ^ in Registration::source_for",
            "the two operands have no bit in common",
        )],
    },
    Target {
        group: "protocol",
        name: "compose",
        programs: &["--test=integration"],
        tests: &["deployer::"],
        functions: &[("deployer.rs", "check_location check_content check_variable")],
        accepted: &[],
    },
    Target {
        group: "protocol",
        name: "client",
        programs: &["--lib"],
        tests: &["config::"],
        functions: &[("config.rs", "access")],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "agent",
        programs: &["--lib"],
        tests: &[
            "executor_tokens",
            "api::auth",
            "api::permissions",
            "api::files::tree",
            "roles_leave",
            "packet_rules",
        ],
        functions: &[
            ("executors/executor_tokens.rs", "tag authenticate admits verify process_id verify_process_id"),
            ("executors/packet_rules/mod.rs", "install"),
            (
                "executors/packet_rules/table.rs",
                "rules team_users access_rules socket_sets owner_rules cluster_rules",
            ),
            ("executors/sessions/mod.rs", "check_room"),
            ("api/authenticator.rs", "only_sandboxes_of user_of_password anonymous caller"),
            (
                "api/authorization.rs",
                "root_of named_user owner executor_owner task_owner action sees_all sees_role sees_framework \
                 sees_executor sees_task",
            ),
            ("api/files/tree.rs", "may_be_of"),
            (
                "api/permissions.rs",
                "requirement check_not_executor is_own_container check_owners check_launch check_attach check_privileges",
            ),
        ],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "containers",
        programs: &["--lib"],
        tests: &["docker::confinement", "docker::images::access", "images::store", "logins::"],
        functions: &[
            ("docker/confinement.rs", "choose apply remapped_root kept_capabilities"),
            ("docker/images/access.rs", "needed_proof is_reader is_insecure"),
            ("images/store.rs", "of_owner"),
            ("logins.rs", "find helper"),
        ],
        accepted: &[],
    },
    Target {
        group: "node",
        name: "master",
        programs: &["--lib"],
        tests: &["security::", "stream_id", "operator_streams", "agent_resource_limits", "operator::stacks"],
        functions: &[
            (
                "security/authenticator.rs",
                "authenticate is_master is_key_of_member refresh is_agent verify failed check_failures verify_password anonymous update renew_users insert may_report_refusal",
            ),
            (
                "security/authorization.rs",
                "check_not_revoked require_admin forwarded_credential client_address check_may_explain check_may_stop check_command check_roles \
                 check_framework check_subscription check_conversion changed_reservations creator \
                 check_owner check_secret roles_in_use check_work_of_teams check_first_principal check_new_principals check_task has_compose_label images check_all",
            ),
            ("security/cluster_keys.rs", "ring from_message"),
            (
                "security/machines.rs",
                "valid_agent_key agent_of_call has_joined check_join check_admitted_master may_open_link",
            ),
            ("security/mod.rs", "has_certified"),
            ("security/secrets.rs", "registry_login"),
            (
                "security/stacks.rs",
                "check_may_manage check_stack_change check_network check_link may_discover check_template check_volume \
                 check_may_delete check_may_enter publications",
            ),
            (
                "operator/stacks/inputs.rs",
                "inputs refusals team_volume_of_privileged_writer changes_users_of_anonymous_volumes",
            ),
            ("operator/stacks/request.rs", "owner"),
            ("leader/operator_streams.rs", "check_share"),
            ("scheduler/agent_resource_limits.rs", "for_caller"),
            ("scheduler/mod.rs", "check_stream_id"),
        ],
        accepted: &[(
            "replace match guard user == known.user && !is_due(&known) with false in Cache::renew_users",
            "only costs time; renewing an unchanged user keeps its callers and its cached password",
        )],
    },
];

/// Tests the mutants of the crates in `only`, or of all targets if `only` is empty.
pub(crate) fn mutants(only: &[String]) -> Result<ExitCode> {
    let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    for name in only {
        ensure!(names.contains(&name.as_str()), "{name} has no mutants; choose from {}", names.join(", "));
    }
    let program = install()?;
    let mut problems = Vec::new();
    for target in
        TARGETS.iter().filter(|target| only.is_empty() || only.iter().any(|name| name == target.name))
    {
        say(&format!("mutants: {}", target.name))?;
        problems.extend(review(target, &survivors(&program, target)?));
    }
    if problems.is_empty() {
        return say("mutants: no mutant survives without a reason").map(|()| ExitCode::SUCCESS);
    }
    say(&format!("{}\nmutants: FAILED; target/mutants has the changes and the logs", problems.join("\n")))?;
    Ok(ExitCode::FAILURE)
}

/// Tests the mutants of one crate, and returns the names of the survivors, one per line.
fn survivors(program: &Path, target: &Target) -> Result<String> {
    let output = root()?.join("target/mutants").join(target.name);
    std::fs::create_dir_all(&output)?;
    let status = command(program, target, &output)?.status().context("cannot start cargo-mutants")?;
    // The code 2 reports survivors, and 3 reports tests that hang. A test that hangs has noticed its mutant.
    ensure!(matches!(status.code(), Some(0 | 2 | 3)), "cargo-mutants failed in {} ({status})", target.name);
    std::fs::read_to_string(output.join("mutants.out/missed.txt")).context("cannot read the survivors")
}

/// Returns a message for each survivor without a reason, and for each reason without a survivor.
fn review(target: &Target, survivors: &str) -> Vec<String> {
    let mut unused = target.accepted.to_vec();
    let mut problems = Vec::new();
    for survivor in survivors.lines().filter(|survivor| target.is_decision(survivor)) {
        match unused.iter().position(|(change, _reason)| survivor.ends_with(change)) {
            Some(position) => drop(unused.remove(position)),
            None => problems.push(format!("survives without a reason: {survivor}")),
        }
    }
    problems.extend(
        unused.iter().map(|(change, _reason)| format!("is accepted, but does not survive: {change}")),
    );
    problems
}

impl Target {
    /// Returns true if the mutant is in a listed function. `cargo-mutants` deletes fields also in the other functions of a
    /// file, because it does not apply `--re` to these mutants.
    fn is_decision(&self, mutant: &str) -> bool {
        let function = mutant.rsplit([' ', ':']).next().unwrap_or_default();
        let is_listed = |(file, functions): &(&str, &str)| {
            mutant.contains(&format!("/src/{file}:")) && functions.split(' ').any(|name| name == function)
        };
        !mutant.contains(": delete field ") || self.functions.iter().any(is_listed)
    }
}

/// Installs `cargo-mutants` below `target/` if it is missing, and returns the path of the program.
fn install() -> Result<PathBuf> {
    let folder = root()?.join(format!("target/tools/cargo-mutants-{VERSION}"));
    let program = folder.join("bin/cargo-mutants");
    if !program.exists() {
        // The program mostly waits for cargo, so optimizing it would only cost time.
        let mut install = cargo(&["install", "cargo-mutants", "--locked", "--debug", "--version", VERSION])?;
        install.arg("--root").arg(folder);
        ensure!(finish(install)? == ExitCode::SUCCESS, "cannot install cargo-mutants {VERSION}");
    }
    Ok(program)
}

fn command(program: &Path, target: &Target, output: &Path) -> Result<Command> {
    let mut command = Command::new(program);
    // In a copy of the source tree, cargo would build all dependencies again.
    command.current_dir(root()?).args(["mutants", "--in-place", "--timeout", TEST_SECONDS_MAX]);
    hide_package_variables(&mut command);
    // A property test that fails would leave a file in the source tree.
    command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
    command.arg("--output").arg(output).arg(format!("--package=mesarch-{}", target.name));
    for (file, functions) in target.functions {
        let path = format!("crates/{}/{}/src/{file}", target.group, target.name);
        command.arg(format!("--file={path}")).arg(format!("--re={}", pattern(&path, functions)));
    }
    command.args(target.programs.iter().map(|program| format!("--cargo-arg={program}")));
    command.args(["--", "--"]).args(target.tests);
    Ok(command)
}

/// Returns a regular expression for the mutants of these functions. Their names have the forms `FILE:1:2: replace TYPE::FUNCTION
/// -> RESULT with VALUE` and `FILE:1:2: CHANGE in TYPE::FUNCTION`.
fn pattern(path: &str, functions: &str) -> String {
    let function = format!("(.*::)?({})", functions.replace(' ', "|"));
    format!("^{path}:[0-9:]+ (replace {function} (->|with) .*|.* in {function})$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_survivor_in_a_listed_function_needs_its_own_reason() {
        let target = Target {
            functions: &[("a.rs", "check")],
            accepted: &[("delete ! in A::check", "a reason")],
            ..TARGETS[0]
        };
        let accepted = "crates/x/src/a.rs:1:2: delete ! in A::check\n";
        let field = |function| {
            format!(
                "{accepted}crates/x/src/a.rs:3:4: delete field f from struct A expression in A::{function}"
            )
        };
        for (survivors, problems) in [
            (accepted.to_owned(), 0),
            (accepted.repeat(2), 1),
            (String::new(), 1),
            (field("check"), 1),
            (field("other"), 0),
        ] {
            assert_eq!(review(&target, &survivors).len(), problems, "{survivors}");
        }
    }

    /// A function that was renamed or moved would silently have no mutants.
    #[test]
    fn all_listed_functions_exist() {
        for target in TARGETS {
            for (file, functions) in target.functions {
                let path =
                    root().unwrap().join(format!("crates/{}/{}/src/{file}", target.group, target.name));
                let source = std::fs::read_to_string(&path).unwrap_or_default();
                for function in functions.split(' ') {
                    let exists =
                        ['(', '<'].iter().any(|next| source.contains(&format!("fn {function}{next}")));
                    assert!(exists, "{} has no function {function}; update TARGETS", path.display());
                }
            }
        }
    }
}
