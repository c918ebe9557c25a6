//! The control group in which the files of tasks are fetched.

use std::{
    env,
    fs::File,
    io::{self, Write},
};

use super::{CGROUP, Cgroup, Limits, TASKS, about};

/// Child of a run's group for the programs that fetch files. The limits of the tasks do not apply to it,
/// because unpacking a small archive can need more memory than the task.
const FETCHING: &str = "fetching";
/// Maximum memory for these programs, in megabytes.
const MEMORY_MB: f64 = 1024.0;

/// The group in which this process was before it began to fetch files. The process can return to it without
/// privileges.
#[derive(Debug, Default)]
pub(crate) struct PreviousGroup(Vec<File>);

impl PreviousGroup {
    /// Moves this process into its old group.
    pub(crate) fn enter(self) -> io::Result<()> {
        self.0.into_iter().try_for_each(|mut member_file| member_file.write_all(b"0"))
    }
}

/// Moves this process from the group of a task into the one for fetching files. Without control groups, this
/// does nothing.
pub(crate) fn begin_fetching() -> io::Result<PreviousGroup> {
    let own = env::var_os(CGROUP).map(|group| Cgroup::from_variable(&group));
    let Some((own, fetching)) = own.and_then(|own| Some((own.clone(), own.fetching()?))) else {
        return Ok(PreviousGroup::default());
    };
    let open = |path: std::path::PathBuf| {
        File::options().write(true).open(&path).map_err(|error| about(&path, error))
    };
    let previous = own.member_files().map(open).collect::<io::Result<_>>()?;
    fetching.create()?;
    fetching.limit(&Limits { memory_mb: Some(MEMORY_MB), ..Limits::default() })?;
    fetching.enter()?;
    Ok(PreviousGroup(previous))
}

impl Cgroup {
    /// The group for fetching the files of a task whose processes are in this group. `None` if this is not
    /// the group of a task.
    fn fetching(&self) -> Option<Self> {
        let run = |tasks: &std::path::Path| Some(tasks.parent()?.join(FETCHING));
        let dirs = self.0.iter().map(|dir| run(dir.ancestors().find(|dir| dir.ends_with(TASKS))?));
        dirs.collect::<Option<_>>().map(Self)
    }
}
