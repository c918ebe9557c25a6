use super::*;

const NODE: NodeId = NodeId(1);

fn open(path: &Path) -> Result<DataDir, DataDirError> {
    DataDir::open(path, NODE)
}

fn members() -> BTreeMap<u64, NodeInfo> {
    BTreeMap::from([(1, NodeInfo { raft: "a:1".into(), client: "a:2".into() })])
}

#[test]
fn a_data_directory_has_one_node_and_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path()).unwrap();
    assert!(matches!(open(dir.path()), Err(DataDirError::Locked { .. })));
    let disk = first.identity().disk;
    drop(first);
    let other = DataDir::open(dir.path(), NodeId(2)).unwrap_err();
    assert!(matches!(other, DataDirError::OtherNode { found: NODE, wanted: NodeId(2), .. }));
    assert!(other.to_string().starts_with(&dir.path().display().to_string()));
    assert_eq!(open(dir.path()).unwrap().identity().disk, disk);
}

#[test]
fn a_directory_with_other_files_is_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), b"").unwrap();
    assert!(matches!(open(dir.path()), Err(DataDirError::Foreign { .. })));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn the_root_of_a_new_file_system_becomes_a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    open(dir.path()).unwrap();
}

#[test]
fn an_interrupted_creation_is_finished_and_a_lost_log_detected() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("log")).unwrap();
    fs::write(dir.path().join("lock"), b"").unwrap();
    drop(open(dir.path()).unwrap());
    fs::remove_dir(dir.path().join("log")).unwrap();
    assert!(matches!(open(dir.path()), Err(DataDirError::Disk(DiskError::Corrupt { .. }))));
    let other = tempfile::tempdir().unwrap();
    fs::create_dir_all(other.path().join("log/theirs")).unwrap();
    assert!(matches!(open(other.path()), Err(DataDirError::Foreign { .. })));
}

#[test]
fn a_damaged_identity_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let path = dir.path().join("identity");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(matches!(open(dir.path()), Err(DataDirError::Disk(DiskError::Corrupt { .. }))));
}

#[test]
fn a_node_creates_at_most_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = open(dir.path()).unwrap().begin_bootstrap(&members()).unwrap();
    let reopened = open(dir.path()).unwrap();
    assert_eq!(reopened.identity().bootstrap, Some(members()));
    assert_eq!(reopened.begin_bootstrap(&members()).unwrap(), cluster);
    reopened.finish_bootstrap().unwrap();
    let others = BTreeMap::from([(2, NodeInfo::default())]);
    assert_eq!(reopened.begin_bootstrap(&others).unwrap(), cluster);
    assert_eq!(reopened.identity().bootstrap, None);
}

#[test]
fn a_new_node_joins_only_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let ours = ClusterId([1; 16]);
    let theirs = ClusterId([2; 16]);
    assert_eq!(open(dir.path()).unwrap().adopt(ours, 3).unwrap(), (ours, 3));
    let reopened = open(dir.path()).unwrap();
    assert_eq!(reopened.adopt(theirs, 9).unwrap(), (ours, 3));
    assert_eq!(reopened.begin_bootstrap(&members()).unwrap(), ours);
}

#[test]
fn the_first_disk_id_of_a_peer_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let first = DiskId::draw();
    let second = DiskId::draw();
    assert_eq!(open(dir.path()).unwrap().know_peer(NodeId(2), first).unwrap(), first);
    assert_eq!(open(dir.path()).unwrap().know_peer(NodeId(2), second).unwrap(), first);
}
