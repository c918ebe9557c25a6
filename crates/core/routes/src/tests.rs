use mesarch_proto::forwarder::Link;
use proptest::prelude::*;

use super::*;

/// Has the stacks `shop`, `blog` and `data`, each with an instance `t` of `web` on the agent `a`. Only `shop`
/// links to `data`.
fn table() -> Table {
    let route = |stack: &str| {
        let link = ("db".to_owned(), Link { service: "data/web".into(), role: "data".into() });
        let service = Service {
            framework: format!("f-{stack}"),
            role: stack.into(),
            links: (stack == "shop").then_some(link).into_iter().collect(),
            is_caller: true,
            ..Service::default()
        };
        let instance = Instance { agent: "a".into(), key: "key".into(), ..Instance::default() };
        let instances = OrdMap::unit("t".into(), Arc::new(instance));
        (Arc::<str>::from(format!("{stack}/web")), Arc::new(Route { service, instances }))
    };
    Table {
        agent: "a".into(),
        services: ["shop", "blog", "data"].into_iter().map(route).collect(),
        ..Table::default()
    }
}

fn changed(service: &str, change: impl FnOnce(&mut Route)) -> Table {
    let mut table = table();
    change(Arc::make_mut(table.services.get_mut(service).unwrap()));
    table
}

fn name(service: &str, task: &str) -> InstanceName {
    InstanceName { service: service.into(), task: task.into() }
}

#[test]
fn a_host_name_means_a_service_of_the_own_stack_or_a_link() {
    assert_eq!(table().resolve("shop/web", "Web"), ["shop/web"]);
    assert_eq!(table().resolve("shop/web", "DB"), ["data/web"]);
    assert!(table().resolve("blog/web", "db").is_empty());
    assert_eq!(table().resolve("shop/web", "Shop_Web"), ["shop/web"]);
    assert!(table().resolve("shop/web", "blog_web").is_empty());
    assert!(
        changed("shop/web", |route| route.service.is_caller = false).resolve("shop/web", "web").is_empty()
    );
}

#[test]
fn an_alias_means_all_services_of_the_own_stack_that_have_it() {
    let mut table = changed("blog/web", |route| route.service.aliases = vec!["www.Example".into()]);
    table.services.insert("blog/cache".into(), table.services["blog/web"].clone());
    assert_eq!(table.resolve("blog/web", "www.example"), ["blog/cache", "blog/web"]);
    assert_eq!(table.lookup("shop/web", "www.example"), None);
    assert_eq!(table.lookup("shop/web", "tasks.cache"), None);
}

#[test]
fn an_external_network_links_the_services_of_one_role() {
    let joined = |role: &str, network: &str| {
        let mut table = changed("blog/web", |route| route.service.networks = vec!["a".into(), "b".into()]);
        let mut other = Route::clone(&table.services["data/web"]);
        other.service.role = role.into();
        other.service.networks = vec![network.into()];
        other.service.aliases = vec!["store".into(), "web".into()];
        table.services.insert("data/db".into(), Arc::new(other));
        table
    };
    for (role, network, is_linked) in [("blog", "b", true), ("blog", "c", false), ("blog/x", "b", false)] {
        let table = joined(role, network);
        let expected = if is_linked { vec!["data/db"] } else { Vec::new() };
        assert_eq!(table.resolve("blog/web", "DB"), expected);
        assert_eq!(table.resolve("blog/web", "store"), expected);
        assert_eq!(table.resolve("blog/web", "data_db"), expected);
        assert_eq!(table.admits(&name("blog/web", "t"), Some(b"key"), "data/db", true).is_some(), is_linked);
        assert_eq!(table.resolve("blog/web", "web"), ["blog/web"], "the own stack wins");
        assert!(!table.reaches("blog/web", "data/web"));
    }
}

#[test]
fn a_link_does_not_follow_its_name_to_another_team() {
    let moved = changed("data/web", |route| route.service.role = "eve".into());
    for (slot, name) in [(0, "db"), (1, "data/web")] {
        let destination = Destination { slot, name: name.into() };
        assert_eq!(table().services_at("shop/web", &destination), ["data/web"]);
        assert!(moved.services_at("shop/web", &destination).is_empty());
    }
}

#[test]
fn only_a_single_instance_gets_its_own_address_and_only_for_its_own_names() {
    let any = |name: &str| Some(Lookup::Destinations(vec![Destination { slot: 0, name: name.into() }]));
    let single = changed("shop/web", |route| route.service.is_single = true);
    assert_eq!(single.lookup("shop/web", "web"), Some(Lookup::Caller));
    assert_eq!(single.lookup("shop/web", "db"), any("db"));
    assert_eq!(table().lookup("shop/web", "web"), any("web"));
}

#[test]
fn tasks_has_each_slot_with_a_ready_instance() {
    let with_instances = changed("data/web", |route| {
        for (task, slot, state) in
            [("a", 1, State::Ready), ("b", 1, State::Ready), ("c", 2, State::Running), ("d", 3, State::Ready)]
        {
            route
                .instances
                .insert(task.into(), Arc::new(Instance { slot, state: state.into(), ..Instance::default() }));
        }
    });
    let slots = [1, 3].map(|slot| Destination { slot, name: "data/web".into() });
    assert_eq!(with_instances.lookup("shop/web", "tasks.db"), Some(Lookup::Destinations(slots.into())));
    assert_eq!(table().lookup("shop/web", "tasks.db"), Some(Lookup::Destinations(Vec::new())));
}

#[test]
fn only_the_framework_of_a_stack_has_its_instances() {
    let instance = name("shop/web", "t");
    assert!(table().service_of("f-shop", &instance).is_some());
    assert!(table().service_of("f-blog", &instance).is_none());
    assert!(table().service_of("f-shop", &name("shop/web", "other")).is_none());
    assert!(Table { agent: "b".into(), ..table() }.service_of("f-shop", &instance).is_none());
}

#[test]
fn an_agent_connects_only_its_own_instances_to_what_they_may_reach() {
    let admits = |caller, key: Option<&str>, target| {
        table().admits(&caller, key.map(str::as_bytes), target, true).is_some()
    };
    assert!(admits(name("shop/web", "t"), Some("key"), "shop/web"));
    assert!(admits(name("shop/web", "t"), Some("key"), "data/web"));
    assert!(!admits(name("shop/web", "t"), Some("key"), "blog/web"));
    assert!(!admits(name("data/web", "t"), Some("key"), "shop/web"));
    assert!(admits(name("shop/web", "successor"), Some("key"), "shop/web"));
    assert!(!admits(name("shop/web", "successor"), Some("other"), "shop/web"));
    assert!(!admits(name("shop/web", "t"), Some("other"), "shop/web"));
    assert!(!admits(name("shop/web", "t"), None, "shop/web"));
}

#[test]
fn an_agent_without_a_valid_key_is_admitted_only_while_security_is_not_required() {
    let keyless = changed("shop/web", |route| drop(route.instances.insert("t".into(), Arc::default())));
    let admits =
        |requires_key| keyless.admits(&name("shop/web", "t"), Some(b"old"), "shop/web", requires_key);
    assert!(admits(false).is_some() && admits(true).is_none());
}

#[test]
fn a_forwarder_has_the_local_instances_that_run_and_all_others() {
    let table = changed("shop/web", |route| {
        route.instances.insert("u".into(), route.instances["t"].clone());
        route.instances.insert("remote".into(), Arc::default());
    });
    let mut sent = Table::default();
    let mut of_forwarder = Table::default();
    for running in [&["t", "u"][..], &["t"], &["u"], &[], &["t", "u"]] {
        let next = table.without_ended(|framework, task| framework == "f-shop" && running.contains(&task));
        of_forwarder.apply(next.changes_since(&sent));
        sent = next;
        let tasks = of_forwarder.route("shop/web").unwrap().instances.keys().map(|task| &**task);
        assert_eq!(tasks.collect::<Vec<_>>(), [&["remote"][..], running].concat());
        assert!(of_forwarder.route("blog/web").unwrap().instances.is_empty());
    }
}

#[test]
fn only_published_services_count_for_the_digest_that_agents_compare() {
    let digest = |published: Vec<u32>, location_digest| {
        let table = changed("shop/web", |route| {
            route.service = Service { published, location_digest, ..Service::default() }
        });
        table.published_digest()
    };
    assert_eq!(digest(vec![], 1), digest(vec![], 2));
    assert_ne!(digest(vec![80], 1), digest(vec![80], 2));
}

/// Sets or removes an instance, or removes its service.
fn edit(table: &mut Table, (service, task, state): (u8, u16, i32)) {
    let name = Arc::<str>::from(service.to_string());
    let task = Arc::<str>::from(task.to_string());
    let mut route = table.route(&name).cloned().unwrap_or_default();
    match state {
        0 => return drop(table.services.remove(&name)),
        1..100 => route.instances.remove(&task),
        _ => route.instances.insert(task, Arc::new(Instance { state, ..Instance::default() })),
    };
    let mut hasher = DefaultHasher::new();
    for (task, instance) in &route.instances {
        (task, instance.state).hash(&mut hasher);
    }
    route.service.digest = hasher.finish();
    table.services.insert(name, Arc::new(route));
}

/// The two tables share most nodes of their trees. The comparison skips these, and must not skip the entry
/// after them.
#[test]
fn an_update_has_the_changed_instance_at_every_position_of_a_large_service() {
    let mut old = Table::default();
    for task in 0..300 {
        edit(&mut old, (0, task, 100));
    }
    for task in 0..300 {
        let mut new = old.clone();
        edit(&mut new, (0, task, 101));
        let update = new.changes_since(&old);
        assert_eq!(update.services["0"].instances.keys().collect::<Vec<_>>(), [&task.to_string()]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn updates_keep_a_copy_equal(
        batches in prop::collection::vec(prop::collection::vec((0..3_u8, 0..300_u16, 0..400_i32), 0..80), 1..20),
    ) {
        let mut original = Table::default();
        let mut copy = Table::default();
        for (number, batch) in batches.into_iter().enumerate() {
            let old = original.clone();
            for change in batch {
                edit(&mut original, change);
            }
            let is_new_leader = number % 5 == 4;
            let update = if is_new_leader {
                original.changes_since_digests(&copy.digests())
            } else {
                original.changes_since(&old)
            };
            copy.apply(update);
            prop_assert_eq!(format!("{copy:?}"), format!("{original:?}"));
        }
    }
}
