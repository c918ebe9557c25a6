//! The decisions about identity or permission.

use super::Target;

pub(super) const TARGETS: &[Target] = &[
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
            ("signature.rs", "is_valid rsa curve"),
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
             hides_variables at_agent extends only_diagnosis effective_user is_borrowing",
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
            ("registry.rs", "named_registry"),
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
        tests: &[
            "security::tests",
            "sign_in::tests",
            "visibility::tests",
            "framework::tests",
            "operation::tests",
            "victims::tests",
        ],
        functions: &[
            ("apply/accept.rs", "check_team_share"),
            ("apply/attach.rs", "reserves_more_for_teams"),
            (
                "apply/audit.rs",
                "replaced_by replaced_user_record replaced_exec_record oldest_at_limit oldest_of_busiest",
            ),
            ("apply/framework.rs", "check_principal"),
            ("apply/framework_removal.rs", "surplus_record"),
            ("apply/inventory.rs", "reject_invented_work"),
            ("apply/operation.rs", "fits_share"),
            (
                "apply/security.rs",
                "change_security join revoke_key revoke_unused_key admit_master use_join_token \
                 check_teams add_team check_user_inherits_nothing check_team_inherits_nothing",
            ),
            ("apply/sign_in.rs", "remove_issuer remove_rule remove_rules_of_team user_with_rights"),
            ("apply/victims.rs", "preemption_message"),
            ("model/security.rs", "is_retired admitting_token is_or_was_team"),
            ("queries.rs", "has_too_many_unread"),
            (
                "visibility.rs",
                "sees_all sees_all_details sees_role sees_framework sees_task sees restrict framework",
            ),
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
        name: "state",
        programs: &["--package=mesarch-services-core", "--test=rules"],
        tests: &["preemption::"],
        functions: &[("model/security.rs", "forbids_borrowing")],
        accepted: &[],
    },
    Target {
        group: "core",
        name: "routes",
        programs: &["--lib"],
        tests: &[],
        functions: &[(
            "lib.rs",
            "may_reach shares_network is_local service_of reaches resolve has_host_name lookup services_at admits",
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
                "rules team_users access_rules container_rules agent_elements socket_elements cluster_rules",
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
            ("docker/confinement.rs", "choose choose_unconfined apply remapped_root kept_capabilities"),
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
        tests: &[
            "security::",
            "stream_id",
            "operator_streams",
            "agent_resource_limits",
            "operator::stacks",
            "web_ui::sandboxes",
        ],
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
            ("operator/stacks/inputs.rs", "inputs consents is_equal_except_scale"),
            ("operator/stacks/request.rs", "owner has_default_owner"),
            ("leader/operator_streams.rs", "check_share"),
            ("scheduler/agent_resource_limits.rs", "for_caller"),
            ("scheduler/mod.rs", "check_stream_id"),
            ("transport/web_ui/sandboxes.rs", "user_restriction"),
        ],
        accepted: &[(
            "replace match guard user == known.user && !is_due(&known) with false in Cache::renew_users",
            "only costs time; renewing an unchanged user keeps its callers and its cached password",
        )],
    },
];
