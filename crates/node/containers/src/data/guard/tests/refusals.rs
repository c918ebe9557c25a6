//! Tests of the rules on plain facts.

use std::collections::HashMap;

use mesarch_proto::{instructions::data_volume::Scope, mesos::v1::volume::source::DockerVolume};
use mesarch_types::data::MountRefusal;

use crate::data::{
    MountError,
    guard::{
        facts::{Facts, SourceFacts},
        mounts::DataMount,
        rules::decide,
    },
    mark::Mark,
    source::{Content, Source, Store},
};

/// A plain Docker volume with files, before its first use.
fn volume(scope: Scope) -> SourceFacts {
    let mount = DataMount {
        id: "data".into(),
        scope,
        source: Source::Named(Store::Docker, "data".into()),
        declared: DockerVolume::default(),
        points: Vec::new(),
        was_used: false,
        is_unbound: false,
    };
    let content = Content { options: Some(HashMap::new()), ..Content::opaque() };
    SourceFacts { mount, mark: Mark::new("data".into()), content }
}

fn refusal(source: SourceFacts) -> Option<MountError> {
    decide(&Facts { sources: vec![source], ..Facts::default() }).err()
}

#[test]
fn a_volume_must_have_its_declared_driver_and_options_unless_it_is_external() {
    let tmpfs = |scope| {
        let mut source = volume(scope);
        source.content.options = Some([("type".into(), "tmpfs".into())].into());
        source
    };
    assert!(refusal(volume(Scope::Local)).is_none());
    assert!(refusal(tmpfs(Scope::External)).is_none());
    assert!(refusal(tmpfs(Scope::Local)).unwrap().message.contains("other `driver_opts`"));

    let mut of_plugin = volume(Scope::Shared);
    of_plugin.mount.declared.driver = Some("plugin".into());
    assert!(refusal(of_plugin).unwrap().message.contains("another `driver`"));
}

#[test]
fn a_missing_shared_volume_is_created_from_its_driver() {
    let mut source = SourceFacts { content: Content::default(), ..volume(Scope::Shared) };
    source.mount.declared.driver = Some("plugin".into());
    assert!(refusal(source).is_none());
}

#[test]
fn the_masters_learn_whether_another_agent_may_try() {
    for (scope, had_files, expected) in [
        (Scope::Shared, true, MountRefusal::NotOnAgent),
        (Scope::Local, true, MountRefusal::LostFolder),
        (Scope::External, true, MountRefusal::LostFolder),
        (Scope::External, false, MountRefusal::Mismatch),
    ] {
        let mut source = SourceFacts { content: Content::default(), ..volume(scope) };
        source.mark.entry(source.mount.source.clone()).had_files = had_files;
        assert_eq!(refusal(source).unwrap().refusal, expected, "{scope:?}");
    }
}

#[test]
fn another_agent_may_write_only_shared_data() {
    for (scope, starts) in [(Scope::Local, false), (Scope::External, false), (Scope::Shared, true)] {
        let other_writers = [("data".to_owned(), "old".to_owned())].into();
        let facts = Facts { sources: vec![volume(scope)], other_writers, ..Facts::default() };
        assert_eq!(decide(&facts).is_ok(), starts, "{scope:?}");
    }
}
