//! Responses of the unversioned (v0) endpoints of Mesos that read the state. They have the same structure as
//! those of Mesos.

mod format;
mod frameworks;
mod json_writer;
mod lazy_seq;
mod quota_and_weights;
mod roles;
mod state;
mod summary;
mod tasks;

use std::io::{self, Write};

use mesarch_mesos_api::Query;
use mesarch_state::{State, Viewer};
use mesarch_types::acl::Permissions;
use serde::Serialize;

pub(crate) use roles::{RoleHoldings, role_holdings};

use crate::{
    maintenance,
    pool::{LeaderInfo, MasterView},
    response_writer::ResponseWriter,
    v1,
};
use json_writer::JsonWriter;

/// Query parameters that affect a response. All others, such as cache-busting parameters, are ignored.
pub const PARAMETERS: [&str; 7] =
    ["jsonp", "framework_id", "slave_id", "task_id", "limit", "offset", "order"];

/// Endpoints that read the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of the endpoints")]
pub enum Read {
    State,
    Summary,
    Frameworks,
    Slaves,
    Tasks,
    Roles,
    Quota,
    Weights,
    MaintenanceSchedule,
    MaintenanceStatus,
    Registry,
}

/// Writes the response to a read, as a function call if the query asks for JSONP.
pub(crate) fn write(
    read: Read,
    query: &Query,
    views: (&MasterView, Option<LeaderInfo>),
    state: &State,
    viewer: Viewer<'_>,
    out: &mut ResponseWriter,
) -> io::Result<()> {
    let Some(function) = query.jsonp() else { return write_json(read, query, views, state, viewer, out) };
    write!(out, "{function}(")?;
    write_json(read, query, views, state, viewer, out)?;
    out.write_all(b");")
}

fn write_json(
    read: Read,
    query: &Query,
    (master, leader): (&MasterView, Option<LeaderInfo>),
    state: &State,
    viewer: Viewer<'_>,
    out: &mut ResponseWriter,
) -> io::Result<()> {
    match read {
        Read::State => JsonWriter::pieces(out, |out| state::state(master, leader, state, out)),
        Read::Summary => write_value(&summary::summary(master, state), out),
        Read::Frameworks => {
            let only = query.get("framework_id");
            JsonWriter::pieces(out, |out| frameworks::frameworks(state, only, out))
        }
        Read::Slaves => JsonWriter::pieces(out, |out| state::slaves(state, query.get("slave_id"), out)),
        Read::Tasks => JsonWriter::pieces(out, |out| tasks::list(state, query, out)),
        Read::Roles => write_value(&roles::list(state, viewer), out),
        Read::Quota => write_value(&state::raw(&v1::quota_status(state)), out),
        Read::Weights => write_value(&quota_and_weights::weights(state), out),
        Read::Registry => write_value(&quota_and_weights::registry(master, state), out),
        Read::MaintenanceSchedule => write_value(&state::raw(&maintenance::present_schedule(state)), out),
        Read::MaintenanceStatus => write_value(&state::raw(&maintenance::cluster_status(state)), out),
    }
}

/// Returns the contents of `/frameworks`, `/slaves` and `/roles` for `state` as one JSON object. For states
/// that no running master serves, such as old snapshots.
///
/// # Errors
/// Returns an error if a value cannot be represented in JSON.
pub fn past(state: &State) -> serde_json::Result<serde_json::Value> {
    let parsed = |text: io::Result<Vec<u8>>| serde_json::from_slice(&text.map_err(serde_json::Error::io)?);

    let mut all = serde_json::Map::new();
    for part in [
        parsed(JsonWriter::whole(|out| frameworks::frameworks(state, None, out)))?,
        parsed(JsonWriter::whole(|out| state::slaves(state, None, out)))?,
        serde_json::to_value(roles::list(state, Viewer(&Permissions::all())))?,
    ] {
        if let serde_json::Value::Object(part) = part {
            all.extend(part);
        }
    }
    Ok(serde_json::Value::Object(all))
}

fn write_value(value: &impl Serialize, out: &mut ResponseWriter) -> io::Result<()> {
    serde_json::to_writer(out, value).map_err(io::Error::from)
}

#[cfg(test)]
mod tests;
