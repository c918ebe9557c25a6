//! Keeps a copy of the routes, so that an agent that restarts while no master leads can still start a
//! forwarder, and keep its packet rules.
//!
//! The file is a cache, and is not synced. The digests of its services tell the next leader what to correct.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use mesarch_containers::users::create_private;
use mesarch_proto::forwarder::TableUpdate;
use mesarch_routes::Table;
use prost::Message;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// File in the work directory with the table, as the update of an empty one. It exists only while there are
/// routes or addresses of agents.
const FILE: &str = "meta/routes";
/// The least pause between two writes.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause after a write is at least this many times as long as the write.
const TIME_SHARE_DIVISOR: u32 = 10;

/// Returns the stored table, unless it is missing or damaged. Blocking.
pub(crate) fn load(work_dir: &Path) -> Option<Table> {
    let bytes = fs::read(work_dir.join(FILE)).ok()?;
    let mut table = Table::default();
    table.apply(TableUpdate::decode(&bytes[..]).ok()?);
    // A loss of power can leave an empty file.
    if is_empty(&table) { None } else { Some(table) }
}

fn is_empty(table: &Table) -> bool {
    table.services.is_empty() && table.open_ports.agent_addresses().next().is_none()
}

/// Deletes the stored table, if there is one. Blocking.
pub(crate) fn delete(work_dir: &Path) {
    let _ = fs::remove_file(work_dir.join(FILE));
}

fn store(work_dir: &Path, table: &Table) -> io::Result<()> {
    if is_empty(table) {
        delete(work_dir);
        return Ok(());
    }

    let path = work_dir.join(FILE);
    let fresh = path.with_extension("new");
    let bytes = table.changes_since(&Table::default()).encode_to_vec();
    let stored = create_private(&fresh).and_then(|mut file| file.write_all(&bytes));
    // After a failure, the old file must not stay: the next agent process would replace the routes of a
    // running forwarder by older ones.
    stored.and_then(|()| fs::rename(&fresh, &path)).inspect_err(|_| delete(work_dir))
}

/// Stores the table after each change.
pub(crate) async fn keep(work_dir: PathBuf, mut tables: watch::Receiver<Option<Table>>) {
    let mut has_failed = false;
    while tables.changed().await.is_ok() {
        let began = Instant::now();
        let table = tables.borrow_and_update().clone().unwrap_or_default();
        let work_dir = work_dir.clone();
        let stored =
            spawn_blocking(move || store(&work_dir, &table)).await.map_err(io::Error::other).flatten();

        if let Err(error) = &stored
            && !has_failed
        {
            tracing::warn!(%error, "cannot store the routes; after a restart, the agent needs a leader to get them");
        }
        has_failed = stored.is_err();
        sleep(PAUSE_MIN.max(began.elapsed() * TIME_SHARE_DIVISOR)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_routes::Route;

    use super::*;

    #[test]
    fn only_the_newest_table_is_loaded_and_only_if_it_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        fs::create_dir(dir.path().join("meta")).unwrap();
        let mut route = Route::default();
        route.service.digest = 7;
        let mut table = Table { agent: "a".into(), ..Table::default() };
        table.services.insert("shop/web".into(), Arc::new(route));
        let stored = |table: &Table| {
            let _ = store(dir.path(), table);
            load(dir.path())
        };
        assert_eq!(stored(&table).as_ref(), Some(&table));
        assert_eq!(stored(&Table::default()), None);

        for length in [0, 10] {
            assert!(stored(&table).is_some());
            fs::File::options().write(true).open(&path).unwrap().set_len(length).unwrap();
            assert_eq!(load(dir.path()), None);
        }

        assert!(stored(&table).is_some());
        fs::create_dir(path.with_extension("new")).unwrap();
        assert_eq!(stored(&table), None, "a failed write leaves no older table");
    }
}
