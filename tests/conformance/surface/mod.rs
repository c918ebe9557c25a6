//! Coverage of the whole HTTP API, tested with curl.
//!
//! `surface/endpoints.tsv` lists all endpoints that Mesos has without a version, and `surface/calls.tsv` all
//! calls of the v1 APIs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use mesarch_proto::mesos::v1::{agent, executor, master, resource_provider, scheduler};
use mesarch_testkit::{Cluster, Settings};
use tokio::process::Command;

use crate::support::long_running_task::LongRunningTask;
use crate::support::script::Script;

/// Upper bound for the numbers of call types.
const NUMBERS_END: i32 = 1000;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance/surface")
}

/// The names of all values of an enum.
fn names<T: TryFrom<i32>>(name: fn(&T) -> &'static str) -> BTreeSet<String> {
    (0..NUMBERS_END)
        .filter_map(|number| T::try_from(number).ok())
        .map(|value| name(&value).to_owned())
        .collect()
}

/// All calls of the schema, by API.
fn calls() -> BTreeMap<String, BTreeSet<String>> {
    let apis = [
        ("master", names::<master::call::Type>(master::call::Type::as_str_name)),
        ("agent", names::<agent::call::Type>(agent::call::Type::as_str_name)),
        ("scheduler", names::<scheduler::call::Type>(scheduler::call::Type::as_str_name)),
        ("executor", names::<executor::call::Type>(executor::call::Type::as_str_name)),
        (
            "resource_provider",
            names::<resource_provider::call::Type>(resource_provider::call::Type::as_str_name),
        ),
    ];
    apis.into_iter().map(|(api, calls)| (api.to_owned(), calls)).collect()
}

/// Rows of a table as maps from column to cell.
pub(crate) fn rows(table: &str) -> Vec<BTreeMap<String, String>> {
    let text = std::fs::read_to_string(folder().join(table)).expect("the tables lie beside the tests");
    let mut lines = text.lines().map(|line| line.split('\t').map(str::to_owned));
    let columns: Vec<String> = lines.next().into_iter().flatten().collect();
    lines.map(|cells| columns.iter().cloned().zip(cells).collect()).collect()
}

#[test]
fn the_call_table_matches_the_schema() {
    let mut listed: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for row in rows("calls.tsv") {
        listed.entry(row["api"].clone()).or_default().insert(row["call"].clone());
    }
    let calls = calls();
    assert!(calls.values().map(BTreeSet::len).sum::<usize>() > 100, "{calls:?}");
    assert_eq!(listed, calls);
}

/// Checks that the documentation names everything in the tables.
#[test]
fn all_calls_and_endpoints_are_documented() {
    let page =
        std::fs::read_to_string(folder().join("../../../ops/docs/reference/compatibility.md")).unwrap();
    let names: BTreeSet<&str> =
        page.split(|c: char| !(c.is_ascii_alphanumeric() || "/_-().".contains(c))).collect();
    let calls =
        rows("calls.tsv").into_iter().filter(|row| ["master", "scheduler"].contains(&row["api"].as_str()));
    let calls = calls.map(|row| row["call"].clone()).filter(|call| call != "UNKNOWN");
    let paths = rows("endpoints.tsv").into_iter().map(|row| row["path"].clone());
    let paths = paths.map(|path| {
        ["/master", "/slave(1)"].iter().find_map(|name| path.strip_prefix(name)).unwrap_or(&path).to_owned()
    });
    // The documentation names some endpoints only as a group: endpoints that end with a role, and profilers.
    let named = |name: &str| {
        let family = name.rsplit_once('/').map_or("", |(family, _)| family);
        let by_family = |written: &str| !family.is_empty() && names.contains(written);
        names.contains(name) || by_family(family) || by_family(&format!("{family}/"))
    };
    let missing: BTreeSet<_> = calls.chain(paths).filter(|name| name != "/nothing" && !named(name)).collect();
    assert!(missing.is_empty(), "not in the documentation: {missing:?}");
}

async fn everything_is_answered_as_listed() -> Result<()> {
    let master_flags = vec!["--allow-jsonp".to_owned()];
    let agent_flags = vec!["--allow-jsonp".to_owned(), "--executor-auth=optional".to_owned()];
    let cluster = Cluster::start(3, 2, Settings { master_flags, agent_flags, ..Settings::default() }).await?;
    let long_task = LongRunningTask::start(cluster.addresses(), "surface", 60.0, cluster.dir()).await?;
    let agents: Vec<_> = cluster.agents.iter().map(|agent| agent.address.to_string()).collect();
    let mut command = Command::new("python3");
    command.arg(folder().join("surface.py")).args([
        cluster.addresses().join(","),
        agents.join(","),
        long_task.id.clone(),
    ]);
    Script::start(&mut command)?.finish(&["COMPLETE", "CALLS", "ENDPOINTS"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn endpoints_and_calls_respond_as_listed_in_the_tables() {
    everything_is_answered_as_listed().await.unwrap();
}
