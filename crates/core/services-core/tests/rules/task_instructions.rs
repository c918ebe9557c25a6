//! The way of instructions from a definition to the task of an instance.

use mesarch_proto::{
    instructions::{FileOptions, MountOption, MountOptions, TaskKind},
    stack as pb,
};
use mesarch_services_core::{compile, decompile};
use mesarch_types::Role;

use crate::cluster::*;

fn with_option(path: &str, option: i32) -> pb::Service {
    let mount_options = [(path.to_owned(), MountOptions { options: vec![option] })].into();
    pb::Service { mount_options, ..with_volume(service("db", "v1", 1)) }
}

#[test]
fn an_instance_gets_its_kind_and_its_options_without_labels() {
    let db = with_option("/data", MountOption::Nocopy.into());
    let cluster = Cluster::with(&[db.clone(), job("report", "run", pb::Job::default())]);

    let task = cluster.task("db");
    assert_eq!(info(&task).labels, None);
    assert_eq!(instructions(&task).mount_options, db.mount_options);
    assert_eq!(instructions(&task).kind(), TaskKind::Service);
    assert_eq!(instructions(&cluster.task("report")).kind(), TaskKind::Job);
}

#[test]
fn each_option_changes_the_fingerprint_and_is_decompiled() {
    let spec_of = |service: pb::Service| compile(&[service], |_, _| Ok(())).unwrap()["db"].clone();
    let plain = || with_volume(service("db", "v1", 1));
    for changed in [
        with_option("/data", MountOption::Nocopy.into()),
        pb::Service { anonymous_volumes: vec!["/cache".into()], ..plain() },
        pb::Service { entrypoint_words: 1, ..plain() },
        pb::Service { start_interval_ms: Some(77), ..plain() },
    ] {
        let spec = spec_of(changed);
        assert_ne!(spec.template.fingerprint, spec_of(plain()).template.fingerprint);
        assert_eq!(spec_of(decompile("db", &spec, &Role::any())).template, spec.template);
    }
}

#[test]
fn invalid_options_and_reserved_labels_are_refused() {
    let file_options = [("/a".to_owned(), FileOptions::default())].into();
    let labels = [("mesarch.ports".to_owned(), String::new())].into();
    for (invalid, expected) in [
        (with_option("/other", 0), "no volume of the task"),
        (with_option("/data", 99), "empty or unknown"),
        (pb::Service { file_options, ..web("v1") }, "no file of the task"),
        (pb::Service { anonymous_volumes: vec!["cache".into()], ..web("v1") }, "absolute path"),
        (pb::Service { entrypoint_words: 9, ..web("v1") }, "entrypoint_words"),
        (pb::Service { labels, ..web("v1") }, "reserved prefix"),
    ] {
        let errors = compile(&[invalid], |_, _| Ok(())).unwrap_err();
        assert!(errors[0].contains(expected), "{errors:?}");
    }
}
