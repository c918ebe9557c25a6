//! The description of a user's own rights, for `GetCaller` and `/v1/caller`.

use mesarch_http_server::Caller;
use mesarch_proto::security as pb;
use mesarch_types::{acl::Action, team::ReadAccess};
use serde_json::{Value, json};

pub(super) fn describe_caller(caller: &Caller) -> pb::Caller {
    let permissions = &caller.permissions;
    let rights = caller.permissions.rights();
    let teams = rights.teams.iter().cloned().map(|team| pb::Team {
        name: team.name,
        unix_user: team.unix_user,
        may_publish: Some(team.may_publish),
        may_use_agent_network: Some(team.may_use_agent_network),
        may_borrow: Some(team.may_borrow),
        ..pb::Team::default()
    });

    pb::Caller {
        name: caller.name().to_owned(),
        is_admin: caller.is_admin,
        read_access: read_access(rights.read_access).into(),
        teams: teams.collect(),
        is_permissive: permissions.is_permissive(),
        rules: permissions.describe_rules(),
        may_run_privileged: permissions.allows(Action::RunPrivileged, None),
        unix_user: rights.unix_user.clone().unwrap_or_default(),
    }
}

/// Returns the part of the description that a framework needs to choose its role and its network.
pub(super) fn caller_json(caller: &Caller) -> Value {
    let caller = describe_caller(caller);
    let teams: Vec<Value> =
        caller.teams.iter().map(|team| json!({ "name": team.name, "unix_user": team.unix_user })).collect();
    json!({ "name": caller.name, "unix_user": caller.unix_user, "teams": teams, "may_run_privileged": caller.may_run_privileged })
}

pub(super) fn read_access(access: Option<ReadAccess>) -> pb::ReadAccess {
    match access {
        None => pb::ReadAccess::None,
        Some(ReadAccess::Metrics) => pb::ReadAccess::Metrics,
        Some(ReadAccess::Cluster) => pb::ReadAccess::Cluster,
    }
}
