//! Prefetches tasks into the CPU cache before they are written.
//!
//! A large response reads hundreds of thousands of tasks from scattered memory. Each task consists of several
//! objects that point to each other, so the processor would wait for each of them in turn. This module reads
//! the same object of several tasks in one pass, so that the cache misses overlap. This halves the time of
//! such a response.

use std::{hint::black_box, sync::Arc};

use mesarch_state::model::Task;
use mesarch_types::Resource;

/// Number of tasks that are prefetched together. Enough to keep the memory busy, and few enough to stay in
/// the cache until they are written.
pub(crate) const TOGETHER: usize = 32;

/// Returns an iterator over the same items, whose tasks are prefetched.
pub(crate) fn ahead<'a, T>(
    items: impl Iterator<Item = T>,
    task: impl Fn(&T) -> &'a Task,
) -> impl Iterator<Item = T> {
    let mut items = items.fuse();
    let mut fetched = Vec::new().into_iter();
    std::iter::from_fn(move || {
        if let Some(item) = fetched.next() {
            return Some(item);
        }
        let group: Vec<T> = items.by_ref().take(TOGETHER).collect();
        fetch(group.iter().map(&task));
        fetched = group.into_iter();
        fetched.next()
    })
}

/// Prefetches everything that is written of the tasks. Each pass reads one object per task, so that no read
/// within a pass depends on another one.
pub(crate) fn fetch<'a>(group: impl Iterator<Item = &'a Task> + Clone) {
    let tasks = || group.clone();
    let reports = || tasks().flat_map(|task| &task.statuses);
    let first = |bytes: &[u8]| bytes.first().copied().map_or(0, usize::from);
    let mut read = 0;
    for task in tasks() {
        read ^= task.spec.info.len() ^ task.statuses.len() ^ task.state as usize;
    }
    for task in tasks() {
        let middle = task.spec.info.len() / 2;
        let last = task.spec.info.last();
        read ^=
            first(&task.spec.info) ^ first(&task.spec.info[middle..]) ^ last.copied().map_or(0, usize::from);
        read ^= first(task.spec.id.as_str().as_bytes());
        read ^= task.spec.resources.iter_counted().fold(0, |sum, (resource, _)| sum ^ resource.name.len());
        read ^= task.spec.resources.iter_counted().fold(0, |sum, (_, copies)| sum ^ copies as usize);
        // Read only the pointers to the reports here. The next pass reads the reports.
        read ^= task.statuses.iter().fold(0, |sum, report| sum ^ Arc::as_ptr(report).addr());
    }
    for task in tasks() {
        let name =
            |resource: &Resource| first(resource.name.as_bytes()) ^ usize::from(resource.value.is_empty());
        read ^= task.spec.resources.iter_counted().fold(0, |sum, (resource, _)| sum ^ name(resource));
    }
    for report in reports() {
        read ^= report.status.len() ^ usize::from(report.uuid.is_some());
    }
    for report in reports() {
        read ^= first(&report.status) ^ first(&report.status[report.status.len() / 2..]);
    }
    black_box(read);
}

#[cfg(test)]
mod tests {
    use mesarch_state::{command::TaskSpec, model::Report};
    use mesarch_types::{LaunchId, Role, Source, TaskState, WallMillis};

    use super::*;

    fn task(number: usize) -> Task {
        let report = Report {
            state: TaskState::Running,
            source: Source::Agent,
            reason: None,
            message: "".into(),
            uuid: None,
            // Include empty values.
            status: vec![1; number % 3].into(),
            at: WallMillis(0),
        };
        Task {
            framework: "f".into(),
            spec: TaskSpec {
                id: format!("t{number}").into(),
                info: vec![1; number % 4].into(),
                resources: Default::default(),
                executor: None,
            },
            launch: LaunchId::default(),
            agent: "a".into(),
            role: Role::any(),
            state: TaskState::Running,
            statuses: (0..number % 2).map(|_| Arc::new(report.clone())).collect(),
            unacknowledged: false,
            reported: true,
            acknowledged: None,
            is_ack_unconfirmed: false,
            oom_events: Vec::new(),
            launched_at: None,
            kill: None,
            preemption: None,
        }
    }

    #[test]
    fn prefetched_items_keep_their_order() {
        for count in [0, 1, TOGETHER - 1, TOGETHER, 3 * TOGETHER + 5] {
            let tasks: Vec<Task> = (0..count).map(task).collect();
            let passed: Vec<&Task> = ahead(tasks.iter(), |task| task).collect();
            assert_eq!(passed, tasks.iter().collect::<Vec<_>>());
        }
    }
}
