//! Tests of the checkpoint after clean and unclean shutdowns.

use std::{cell::RefCell, os::fd::OwnedFd};

use bytes::Bytes;
use mesarch_agent_core::{Body, ExecutorSpec, FrameworkSpec, Run, TaskRecord, Update};
use mesarch_types::{
    ClusterId, FencingToken, LaunchId, Millis, Reason, TaskKey, TaskState, UpdateUuid, WallMillis,
};

use super::*;

impl Checkpoint {
    /// Replaces the log by a device that accepts every write and fails every sync.
    pub(crate) fn fail_syncs(&mut self) {
        self.log = OpenOptions::new().append(true).open("/dev/null").unwrap();
    }

    /// Replaces the log by a full pipe. Writes wait until the other end is dropped.
    pub(crate) fn hang(&mut self) -> io::PipeReader {
        let (reader, writer) = io::pipe().unwrap();
        self.log = File::from(OwnedFd::from(writer));
        rustix::io::ioctl_fionbio(&self.log, true).unwrap();
        while self.log.write(&[0; 4096]).is_ok() {}
        rustix::io::ioctl_fionbio(&self.log, false).unwrap();
        reader
    }
}

fn key() -> TaskKey {
    TaskKey { framework: "F".into(), task: "t".into(), launch: LaunchId { index: 7, position: 3 } }
}

fn update(body: Body) -> Record {
    let wall = WallMillis(123);
    Record::Update(key(), Update { uuid: UpdateUuid([5; 16]), state: TaskState::Failed, wall, body })
}

/// One record of each kind, with all fields set.
fn all() -> Vec<Record> {
    let run = Run { framework: "F".into(), executor: "e".into(), container: "c".into() };
    let executor = ExecutorSpec {
        id: "e".into(),
        info: Bytes::from_static(b"executor"),
        command: true,
        shutdown_grace: Millis(5_000),
        resources: Default::default(),
        is_preemptible: false,
    };
    let framework =
        FrameworkSpec { id: "F".into(), info: Bytes::from_static(b"framework"), checkpoint: true };
    let task = TaskRecord {
        key: key(),
        info: Bytes::from_static(b"task"),
        executor: executor.clone(),
        container: Some("c".into()),
        state: TaskState::Running,
        acknowledged: Some(UpdateUuid([4; 16])),
        recent: vec![UpdateUuid([3; 16]), UpdateUuid([4; 16])],
        group: Some(LaunchId { index: 6, position: 1 }),
        resources: Default::default(),
        awaits_room: false,
    };
    vec![
        Record::Identity("S1".into()),
        Record::Fence(FencingToken { cluster: ClusterId([9; 16]), incarnation: 2, term: 3 }),
        Record::Framework(framework),
        Record::Executor(run.clone(), executor),
        Record::Task(TaskRecord { container: None, acknowledged: None, ..task.clone() }),
        Record::Task(task),
        Record::Bound(key(), "c".into()),
        update(Body::Executor(Bytes::from_static(b"status"))),
        update(Body::Agent { reason: Some(Reason::ExecutorTerminated), message: "it ended".into() }),
        Record::Acknowledged(key(), UpdateUuid([5; 16])),
        Record::Preempted(
            run.clone(),
            mesarch_agent_core::Preemption { message: "why".into(), since: WallMillis(7) },
        ),
        Record::ExecutorEnded(run),
        Record::FrameworkEnding("F".into()),
        Record::FrameworkEnded("F".into()),
        Record::Finished(key(), UpdateUuid([5; 16])),
        Record::Watermark(LaunchId { index: 6, position: 0 }),
    ]
}

fn reopen(dir: &Path) -> Vec<Record> {
    Checkpoint::open(dir).expect("opens").1
}

#[test]
fn every_record_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, records) = Checkpoint::open(dir.path()).unwrap();
    assert_eq!(records, []);
    checkpoint.append(&all()[..3]).unwrap();
    checkpoint.append(&all()[3..]).unwrap();
    let nonce = checkpoint.nonce();
    drop(checkpoint);
    let (checkpoint, records) = Checkpoint::open(dir.path()).unwrap();
    assert_eq!((records, checkpoint.nonce()), (all(), nonce));
}

#[test]
fn records_that_are_written_and_not_synced_are_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    checkpoint.fail_syncs();
    let error = checkpoint.append(&all()).unwrap_err().to_string();
    assert!(error.ends_with("agent.log: syncing failed"), "{error}");
}

#[test]
fn a_compacted_log_accepts_new_records() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    let nonce = checkpoint.nonce();
    checkpoint.append(&all()).unwrap();
    checkpoint.compact(&all()).unwrap();
    // This one overwrites a longer log.
    checkpoint.compact(&all()[..2]).unwrap();
    checkpoint.append(&all()[2..3]).unwrap();
    drop(checkpoint);
    assert_eq!(reopen(dir.path()), &all()[..3]);
    assert_eq!(Checkpoint::open(dir.path()).unwrap().0.nonce(), nonce);
}

#[test]
fn a_restart_does_not_change_when_the_log_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Checkpoint::open(dir.path()).unwrap().0;
    let large = [update(Body::Executor(vec![0; COMPACT_BYTES_MIN as usize].into()))];
    open().append(&large).unwrap();
    assert!(open().wants_compaction());
    open().compact(&large).unwrap();
    open().append(&all()).unwrap();
    assert!(!open().wants_compaction(), "a rewritten log would be as large");
}

/// Otherwise, a task that fills the disk could take the space of the old log.
#[test]
fn a_compacted_log_keeps_the_disk_space_of_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    let old = checkpoint.log.try_clone().unwrap();
    checkpoint.compact(&all()).unwrap();
    assert_eq!(old.metadata().unwrap().nlink(), 1, "it is not deleted");
}

/// After a crash at any time, the old log or the complete new one is there.
#[test]
fn a_new_log_is_synced_before_it_replaces_the_old_one_and_the_directory_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(LOG);
    fs::write(&path, "old").unwrap();
    let synced = RefCell::new(Vec::new());
    let sync = |file: &File| {
        let found = file.metadata()?;
        let bytes = found.is_file().then_some(found.len());
        synced.borrow_mut().push((bytes, fs::read(&path)? == b"old"));
        Ok(())
    };
    let (_, _, bytes) = replace(&path, [1; 16], &all(), sync).unwrap();
    assert_eq!(synced.into_inner(), [(Some(bytes), true), (None, false)]);
}

/// Wherever a crash truncates the last batch, the earlier batches are intact and the log accepts new records.
#[test]
fn a_torn_tail_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    checkpoint.append(&all()[..1]).unwrap();
    let path = checkpoint.path.clone();
    let good = fs::read(&path).unwrap().len();
    checkpoint.append(&all()[1..]).unwrap();
    drop(checkpoint);
    let whole = fs::read(&path).unwrap();
    for cut in good..whole.len() {
        fs::write(&path, &whole[..cut]).unwrap();
        assert_eq!(reopen(dir.path()), &all()[..1], "cut at {cut}");
    }
    let zeros = [&whole[..good], &[0; 4096]].concat();
    for torn in [&zeros[..], &whole[..whole.len() - 1]] {
        fs::write(&path, torn).unwrap();
        let (mut checkpoint, records) = Checkpoint::open(dir.path()).unwrap();
        assert_eq!(records, &all()[..1]);
        checkpoint.append(&all()[1..3]).unwrap();
        drop(checkpoint);
        assert_eq!(reopen(dir.path()), &all()[..3]);
    }
}

/// Frameworks choose most bytes of a batch. The bytes here begin with a frame that would be intact without a
/// marker, and continue with the length of a large frame at every fourth offset.
#[test]
fn no_data_of_frameworks_in_a_torn_tail_looks_like_a_frame() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    let frame = frames::frame(&[0; 16], b"batch")[16..].to_vec();
    let data = [frame, [0, 0, 16, 0].repeat(2 << 20)].concat();
    checkpoint.append(&[update(Body::Executor(data.into()))]).unwrap();
    let path = checkpoint.path.clone();
    let bytes = checkpoint.bytes;
    drop(checkpoint);
    OpenOptions::new().write(true).open(path).unwrap().set_len(bytes - 1).unwrap();
    assert_eq!(reopen(dir.path()), []);
}

#[test]
fn damage_before_the_end_is_an_error_with_its_offset() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    checkpoint.append(&all()).unwrap();
    checkpoint.append(&all()).unwrap();
    let path = checkpoint.path.clone();
    drop(checkpoint);
    let mut content = fs::read(&path).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(&path, content).unwrap();
    let error = Checkpoint::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("agent.log") && error.contains("corrupt at byte"), "{error}");
}

/// A damaged length that points beyond the end of the file must not be mistaken for an unfinished write.
#[test]
fn a_damaged_length_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let (mut checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    let path = checkpoint.path.clone();
    let marker = checkpoint.marker;
    let second = fs::read(&path).unwrap().len();
    checkpoint.append(&all()).unwrap();
    checkpoint.append(&all()).unwrap();
    drop(checkpoint);
    let whole = fs::read(&path).unwrap();
    for bit in 0..32 {
        for frame in [frames::header(&marker).len(), second] {
            let mut content = whole.clone();
            content[frame + marker.len() + bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &content).unwrap();
            let refused = matches!(Checkpoint::open(dir.path()), Err(CheckpointError::Corrupt { .. }));
            assert!(refused, "bit {bit} of the length at {frame}");
        }
    }
}

#[test]
fn foreign_newer_and_locked_directories_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (checkpoint, _) = Checkpoint::open(dir.path()).unwrap();
    assert!(matches!(Checkpoint::open(dir.path()), Err(CheckpointError::InUse(_))));
    let path = checkpoint.path.clone();
    drop(checkpoint);
    fs::write(&path, b"something else entirely").unwrap();
    assert!(matches!(Checkpoint::open(dir.path()), Err(CheckpointError::Foreign(_))));
    fs::write(&path, b"MESAGENT\x63\0\0\0").unwrap();
    assert!(matches!(Checkpoint::open(dir.path()), Err(CheckpointError::Version { found: 99, .. })));
    let mesos = tempfile::tempdir().unwrap();
    fs::create_dir_all(mesos.path().join("meta/slaves/latest")).unwrap();
    assert!(matches!(Checkpoint::open(mesos.path()), Err(CheckpointError::Foreign(_))));
}

#[test]
fn directories_with_other_files_are_rejected_and_not_changed() {
    let place = tempfile::tempdir().unwrap();
    let refusal = |path: &Path| Checkpoint::open(path).expect_err("refused").to_string();
    fs::write(place.path().join("letter"), "text").unwrap();
    let occupied = refusal(place.path());
    assert!(occupied.contains("(letter)") && occupied.ends_with("choose an empty directory"), "{occupied}");
    assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1, "nothing is added");
    for file in ["letter", "letter/below"] {
        let text = refusal(&place.path().join(file));
        assert!(text.contains(file) && text.ends_with("is a file; choose a directory"), "{text}");
    }
}

#[test]
fn new_file_systems_and_interrupted_first_starts_are_accepted() {
    let place = tempfile::tempdir().unwrap();
    fs::create_dir(place.path().join("lost+found")).unwrap();
    fs::create_dir(place.path().join("meta")).unwrap();
    fs::write(place.path().join("meta/agent.new"), "half a log").unwrap();
    assert_eq!(reopen(place.path()), []);
}

#[test]
fn a_read_only_file_system_has_its_own_error() {
    let error = |kind: io::ErrorKind| failed(Path::new("/d"), "opening", kind.into()).to_string();
    assert!(error(io::ErrorKind::ReadOnlyFilesystem).starts_with("/d: the file system is read-only"));
    assert_eq!(error(io::ErrorKind::PermissionDenied), "/d: opening failed");
}
