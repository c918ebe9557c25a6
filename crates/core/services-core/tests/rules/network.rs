//! The tables of the forwarders, published ports, and the document for Traefik.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::{
    forwarder::{Destination, instance::State as InstanceState},
    stack as pb,
};
use mesarch_routes::{Lookup, Table};
use mesarch_services_core::{
    Affected, RouteFeed, RouteIndex, StackRoutes, compile, discovery_advice, framework_spec, open_ports,
    plan, ready_instances, traefik,
};
use mesarch_state::{
    Command, Outcome,
    command::{MarkAgentGone, StackChange},
    model::stack::{Revision, WaitReason},
};
use mesarch_types::TaskState;
use serde_json::{Value, json};

use crate::{
    agents::{restore, restore_without_agents},
    cluster::{Cluster, SHOP, global, in_docker, info, instructions, job, program, service, web},
};

fn container(name: &str, replicas: u32) -> pb::Service {
    in_docker(service(name, "run", replicas), json!([]))
}

pub(crate) fn published(service: pb::Service, published: u32, target: u32) -> pb::Service {
    pb::Service { ports: vec![pb::Port { published, target, ..Default::default() }], ..service }
}

pub(crate) fn labelled(service: pb::Service, labels: &str) -> pb::Service {
    let pair = |line: &str| {
        line.split_once('=').map(|(key, value)| (format!("traefik.{}", key.trim()), value.to_owned()))
    };
    pb::Service { labels: labels.lines().filter_map(pair).collect(), ..service }
}

/// Creates another stack in the role of [`SHOP`], and rolls it out.
pub(crate) fn create(cluster: &mut Cluster, name: &str, services: &[pb::Service]) -> Outcome {
    let mut services = compile(services, |_, _| Ok(())).unwrap();
    for spec in services.values_mut() {
        for link in std::sync::Arc::make_mut(spec).template.links.values_mut() {
            link.role = SHOP.into();
        }
    }
    let revision = Revision { services, ..Revision::default() };
    let change = StackChange::Create {
        framework: framework_spec(name, &SHOP.into(), "nobody"),
        revision,
        is_detached_run: false,
    };
    let outcome = cluster.apply(Command::ChangeStack(cluster.command(name, change)));
    while cluster.simulation.step(name).1 || cluster.simulation.run_programs(name) {}
    outcome
}

/// The leader's index, with the table that each agent has got.
#[derive(Default)]
struct Router {
    index: RouteIndex,
    tables: BTreeMap<String, Table>,
}

impl Router {
    /// Sends the changes to the affected agents, and checks that no other one misses any. Returns the number
    /// of instances in each message.
    fn refresh(&mut self, cluster: &Cluster) -> Vec<usize> {
        let (mut affected, mut sent) = (Affected::default(), Vec::new());
        for name in [SHOP, "blog"] {
            let routes = StackRoutes::of(cluster.state(), name, &self.index.stack(name));
            self.index.set(&name.into(), routes, &mut affected);
        }
        self.index.set_gone_agents(cluster.state(), &mut affected);
        for agent in cluster.state().agents().map(|agent| agent.id.to_string()) {
            let (new, table) = (self.index.table(&agent), self.tables.entry(agent.clone()).or_default());
            if affected.is_everybody || affected.agents.contains(&agent) {
                let update = new.changes_since(table);
                sent.push(update.services.values().map(|it| it.instances.len() + it.removed.len()).sum());
                table.apply(update);
            }
            assert_eq!(format!("{:?}", table.services), format!("{:?}", new.services));
        }
        sent
    }

    /// The services in the table of each agent, sorted.
    fn services(&self) -> Vec<String> {
        let mut all: Vec<_> = self
            .tables
            .values()
            .map(|it| it.services.keys().cloned().collect::<Vec<_>>().join(" "))
            .collect();
        all.sort();
        all
    }
}

#[test]
fn a_plan_warns_of_udp_ports_that_are_not_published() {
    let tcp = pb::Port { target: 53, ..Default::default() };
    let udp = pb::Port { is_udp: true, ..tcp.clone() };
    let on_agent = |port: &pb::Port| pb::Port { host: 53, address: "0.0.0.0".to_owned(), ..port.clone() };
    let exposed = |last, is_udp| vec![pb::PortRange { first: 53, last, is_udp }];

    for (ports, exposed_ports, expected) in [
        (vec![tcp.clone()], exposed(53, false), None),
        (vec![udp.clone()], vec![], Some("UDP port 53 by")),
        (vec![udp.clone(), on_agent(&tcp)], exposed(53, true), Some("UDP port 53 by")),
        (vec![], exposed(60, true), Some("`53-60:53-60/udp`")),
        (vec![on_agent(&udp)], exposed(53, true), None),
    ] {
        let mut cluster = Cluster::with(&[container("dns", 1)]);
        let before = cluster.stack().clone();
        cluster.deploy(&[pb::Service { ports, exposed_ports, ..container("dns", 1) }]);

        let text = plan(Some(&before), cluster.simulation.clone(), SHOP).warnings.concat();
        let repeated = plan(Some(&**cluster.stack()), cluster.simulation.clone(), SHOP);
        assert!(repeated.warnings.is_empty() && repeated.known_warnings.concat() == text, "{repeated:?}");
        assert_eq!(text.is_empty(), expected.is_none(), "{text}");
        assert!(text.contains(expected.unwrap_or_default()), "{text}");
    }
}

#[test]
fn a_plan_warns_of_a_dependency_that_a_service_cannot_call_by_name() {
    for (mut caller, target, warns) in [
        (service("app", "run", 1), container("db", 1), true),
        (service("app", "run", 1), job("db", "exit", pb::Job::default()), false),
        (container("app", 1), service("db", "run", 1), false),
    ] {
        let condition = if target.job.is_some() { pb::Condition::Completed } else { pb::Condition::Started };
        caller.depends_on.insert("db".to_owned(), condition.into());
        let cluster = Cluster::with(&[caller, target]);

        let text = plan(None, cluster.simulation.clone(), SHOP).warnings.concat();
        assert_eq!(text.contains("app: does not reach db by name"), warns, "{text}");
    }
}

#[test]
fn an_agent_gets_only_the_routes_that_it_needs() {
    for (services, expected) in [
        (vec![web("run")], ["", "", ""]),
        (vec![global(container("logs", 1))], ["", "", ""]),
        (vec![container("web", 1)], ["", "", "shop/web"]),
        (vec![container("web", 1), service("db", "run", 0)], ["", "", "shop/db shop/web"]),
        (vec![published(service("web", "run", 1), 80, 3000), service("db", "run", 1)], ["shop/web"; 3]),
    ] {
        let mut router = Router::default();
        router.refresh(&Cluster::with(&services));
        assert_eq!(router.services(), expected);
    }
}

/// The masters' table for the first agent.
pub(crate) fn table(cluster: &Cluster) -> Table {
    let mut router = Router::default();
    router.refresh(cluster);
    router.tables.into_values().next().unwrap()
}

fn tasks_in(table: &Table, service: &str) -> BTreeSet<String> {
    table.route(service).iter().flat_map(|route| route.instances.keys()).map(ToString::to_string).collect()
}

#[test]
fn routes_stay_after_a_restore_until_their_instances_are_replaced() {
    let mut present = Cluster::new(3);
    let without_stack = present.clone();
    present.deploy(&[published(service("web", "v1", 2), 80, 3000)]).run(60);
    let with_v1 = present.clone();
    let newest = [published(service("web", "v2", 2), 80, 3000), published(service("db", "v1", 1), 81, 5432)];
    present.deploy(&newest).run(60);
    for backup in [without_stack, with_v1] {
        let mut cluster = restore_without_agents(backup, &present);
        let mut of_agent = table(&present);
        let (mut feed, first) = RouteFeed::start(cluster.state(), table(&cluster), of_agent.digests());
        of_agent.apply(first);
        // The masters learn of the newer instances only when their agents return.
        for agent in &present.agents {
            cluster.attach(agent, present.inventory(agent));
            of_agent.apply(feed.next(cluster.state(), table(&cluster)));
            assert_eq!(of_agent.services, table(&present).services);
        }
        assert!(feed.is_waiting());

        cluster.deploy(&newest[..1]).run(60);
        of_agent.apply(feed.next(cluster.state(), table(&cluster)));
        assert_eq!(of_agent.services, table(&cluster).services);
        assert_eq!(tasks_in(&of_agent, "shop/web"), tasks_in(&table(&cluster), "shop/web"));
        assert!(!feed.is_waiting());
    }
}

#[test]
fn successors_join_the_unknown_instances_until_one_is_ready() {
    let mut present = Cluster::new(3);
    let backup = present.clone();
    present.deploy(&[published(service("web", "v1", 1), 80, 3000)]).run(60);
    let mut cluster = restore(backup, &present);
    let mut of_agent = table(&present);
    let (mut feed, first) = RouteFeed::start(cluster.state(), table(&cluster), of_agent.digests());
    of_agent.apply(first);

    cluster.deploy(&[published(service("web", "hang", 1), 80, 3000)]).run(60);
    of_agent.apply(feed.next(cluster.state(), table(&cluster)));
    assert_eq!(tasks_in(&of_agent, "shop/web").len(), 2);

    let successor = cluster.tasks("web").into_iter().find(|task| program(task) == "hang").unwrap();
    cluster.report(&successor, TaskState::Running, Some(true));
    let (_, after_failover) = RouteFeed::start(cluster.state(), table(&cluster), of_agent.digests());
    for update in [after_failover, feed.next(cluster.state(), table(&cluster))] {
        let mut of_agent = of_agent.clone();
        of_agent.apply(update);
        assert_eq!(Vec::from_iter(tasks_in(&of_agent, "shop/web")), [successor.spec.id.to_string()]);
    }
}

#[test]
fn an_agent_without_a_route_gets_that_of_the_backup() {
    let present = Cluster::with(&[published(web("run"), 80, 3000)]);
    let cluster = restore(present.clone(), &present);
    let (feed, first) = RouteFeed::start(cluster.state(), table(&cluster), BTreeMap::new());
    assert_eq!(first.services["shop/web"].instances.len(), 3);
    assert!(!feed.is_waiting());
}

#[test]
fn held_routes_end_with_their_stack_although_an_agent_is_missing() {
    let mut present = Cluster::new(1);
    present.deploy(&[published(service("web", "v1", 2), 80, 3000)]).run(60);
    present.add_agent();
    let mut of_agent = table(&present);
    let mut cluster = restore_without_agents(present.clone(), &present);
    let (mut feed, first) = RouteFeed::start(cluster.state(), table(&cluster), of_agent.digests());
    of_agent.apply(first);
    let mut instances = |cluster: &Cluster| {
        of_agent.apply(feed.next(cluster.state(), table(cluster)));
        of_agent.route("shop/web").map(|route| route.instances.len())
    };
    cluster.attach(&present.agents[0], present.inventory(&present.agents[0]));
    assert_eq!(instances(cluster.crash("web.1")), Some(2));
    assert_eq!(instances(cluster.change(StackChange::Remove)), Some(1));
    cluster.run(60);
    assert_eq!(instances(&cluster), None);
}

#[test]
fn routes_end_with_the_last_instance_of_a_stack_that_the_backup_lacks() {
    let (mut present, mut router) = (Cluster::new(2), Router::default());
    let backup = present.clone();
    present.deploy(&[published(service("web", "v1", 2), 80, 3000)]).run(60);
    router.refresh(&present);
    let of_agent = router.tables.into_values().next().unwrap();
    let (mut cluster, empty) = (
        restore_without_agents(backup, &present),
        Table { agent: of_agent.agent.clone(), ..Table::default() },
    );
    let (mut feed, _) = RouteFeed::start(cluster.state(), empty.clone(), of_agent.digests());
    let removals = present.agents.iter().map(|agent| {
        cluster.attach(agent, present.inventory(agent));
        assert!(feed.next(cluster.state(), empty.clone()).removed.is_empty());
        let task = cluster.tasks("web").into_iter().find(|task| task.agent == *agent).unwrap();
        feed.next(cluster.report(&task, TaskState::Failed, None).state(), empty.clone()).removed.len()
    });
    assert_eq!(removals.collect::<Vec<_>>(), [0, 1]);
}

#[test]
fn an_instance_on_a_lost_agent_keeps_its_connections_until_its_successor_is_ready() {
    let mut cluster = Cluster::with(&[published(service("web", "run", 2), 80, 3000)]);
    let lost = cluster.task("web.1");
    let state_of_lost = |cluster: &Cluster| {
        table(cluster).route("shop/web").unwrap().instances[lost.spec.id.as_str()].state()
    };
    assert_eq!(state_of_lost(&cluster), InstanceState::Ready);
    cluster.lose(&lost.agent);
    assert_eq!(state_of_lost(&cluster), InstanceState::Silent, "the ready instance has another slot");
    cluster.run(60);
    assert_eq!(state_of_lost(&cluster), InstanceState::Replaced);
}

#[test]
fn the_routes_of_a_silent_agent_are_outdated_only_when_an_instance_has_moved() {
    let mut cluster = Cluster::with(&[published(service("web", "run", 1), 80, 3000)]);
    let before = table(&cluster);
    let agent = cluster.task("web.1").agent;
    cluster.silence(&agent, false);
    assert_ne!(table(&cluster).digests(), before.digests(), "the others learn of the silence");
    assert_eq!(table(&cluster).published_digest(), before.published_digest());
    cluster.run(60);
    assert_ne!(table(&cluster).published_digest(), before.published_digest());
}

#[test]
fn all_agents_learn_that_only_apis_and_published_ports_are_open() {
    let internal = pb::Port { target: 3000, ..Default::default() };
    let on_host = pb::Port { target: 4000, host: 53, ..Default::default() };
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[pb::Service { ports: vec![internal, on_host], ..container("web", 1) }]).run(60);

    let mut index = RouteIndex::default();
    for is_new in [true, false] {
        let mut affected = Affected::default();
        index.set_open_ports(&open_ports(cluster.state(), &[5050].into()), &mut affected);
        assert_eq!(affected.is_everybody, is_new);
    }

    let mut table = Table::default();
    table.apply(index.table("other").changes_since(&Table::default()));
    let ports: Vec<_> = table.open_ports.iter().map(|port| (port.address, port.number)).collect();
    let agent = Some(std::net::IpAddr::from([10, 0, 0, 0]));
    assert_eq!(ports, [(None, 5050), (agent, 53), (agent, 5051)]);
}

#[test]
fn all_agents_learn_of_the_newest_gone_agents() {
    let (mut cluster, mut router) = (Cluster::new(66), Router::default());
    let gone: Vec<_> = cluster.agents[1..].iter().map(ToString::to_string).collect();
    for agent in cluster.agents.split_off(1) {
        cluster.apply(Command::MarkAgentGone(MarkAgentGone::of(agent)));
        router.refresh(&cluster);
    }
    let table = router.tables.get_mut(cluster.agents[0].as_str()).unwrap();
    assert!(table.gone_agents.iter().eq(gone[1..].iter().rev()));

    // A restore can bring an agent back.
    table.apply(Table::default().changes_since_digests(&table.digests()));
    assert!(table.gone_agents.is_empty());
}

#[test]
fn a_change_of_one_instance_sends_only_that_instance() {
    let (mut cluster, mut router) =
        (Cluster::with(&[published(service("web", "run", 6), 80, 3000)]), Router::default());
    assert_eq!(router.refresh(&cluster), [6; 3]);
    assert_eq!(router.refresh(&cluster), [0; 0]);
    cluster.crash("web.1");
    assert_eq!(router.refresh(&cluster), [1; 3]);

    let mut cluster = Cluster::with(&[container("web", 1)]);
    let mut router = Router::default();
    router.refresh(&cluster);
    cluster.crash("web.1");
    assert_eq!(router.refresh(&cluster).len(), 1, "only its own agent is woken");
}

#[test]
fn both_ends_of_a_link_know_each_other_until_one_is_removed() {
    let (mut cluster, mut router) = (Cluster::with(&[global(service("db", "run", 1))]), Router::default());
    router.refresh(&cluster);
    let links = [("db".to_owned(), "shop/db".to_owned())].into();
    create(&mut cluster, "blog", &[pb::Service { links, ..container("site", 1) }]);
    router.refresh(&cluster);
    assert_eq!(router.services(), ["blog/site shop/db"; 3]);
    cluster.change(StackChange::Remove).run(60);
    router.refresh(&cluster);
    assert_eq!(router.services(), ["", "", "blog/site"]);
}

#[test]
fn an_external_network_links_a_stack_to_a_later_one_until_that_is_removed() {
    let joined = |service| pb::Service { networks: vec!["back".into()], ..service };
    let notes = |cluster: &Cluster| plan(None, cluster.simulation.clone(), SHOP).services.remove(0).notes;
    let has_note = |cluster: &Cluster, text: &str| notes(cluster).iter().any(|note| note.contains(text));
    let mut cluster = Cluster::with(&[joined(global(container("db", 1)))]);
    let mut router = Router::default();
    router.refresh(&cluster);
    assert!(has_note(&cluster, "network back links it to nothing yet"));

    create(&mut cluster, "blog", &[joined(container("site", 1))]);
    router.refresh(&cluster);
    assert_eq!(router.services(), ["blog/site shop/db"; 3]);
    assert!(router.tables.values().all(|table| table.lookup("shop/db", "site").is_some()));
    assert!(has_note(&cluster, "network back links it to services of blog"));

    cluster.change(StackChange::Remove).run(60);
    router.refresh(&cluster);
    assert_eq!(router.services(), ["", "", "blog/site"]);
}

#[test]
fn a_global_service_gets_names_with_the_first_service_that_it_can_call() {
    let logs = || global(container("logs", 1));
    let mut cluster = Cluster::with(&[logs()]);
    cluster.deploy(&[logs(), container("db", 1)]).run(300);
    assert_eq!(cluster.tasks("logs").iter().filter(|task| instructions(task).uses_service_dns).count(), 3);
}

#[test]
fn a_published_port_has_ready_instances_while_its_target_changes() {
    let (mut cluster, mut router) = (Cluster::with(&[published(web("run"), 80, 3000)]), Router::default());
    cluster.deploy(&[published(web("run"), 80, 4000)]);
    let mut targets = BTreeSet::new();
    for _ in 0..100 {
        cluster.run(1);
        router.refresh(&cluster);
        let route = router.tables.values().next().unwrap().route("shop/web").unwrap();
        let ready = route.instances.values().filter(|instance| instance.state() == InstanceState::Ready);
        let ready: Vec<_> = ready.filter(|it| it.host_ports.contains_key(&it.published[&80])).collect();
        assert!(ready.len() >= 3);
        targets.extend(ready.iter().map(|instance| instance.published[&80]));
    }
    assert_eq!(targets, [3000, 4000].into());
}

#[test]
fn an_instance_publishes_only_the_ports_and_addresses_of_its_file() {
    for (published, host, address, on_own_agent, on_every_agent) in [
        (0, 0, "", None, None),
        (0, 0, "0.0.0.0", Some("0.0.0.0"), None),
        (0, 31_009, "", Some("0.0.0.0"), None),
        (80, 0, "", None, None),
        (80, 0, "192.0.2.1", None, Some("192.0.2.1")),
        (80, 0, "127.0.0.1", Some("127.0.0.1"), Some("127.0.0.1")),
    ] {
        let port = pb::Port { target: 3000, published, host, address: address.into(), is_udp: false };
        let cluster = Cluster::with(&[pb::Service { ports: vec![port.clone()], ..service("web", "run", 1) }]);
        let ports = instructions(&cluster.task("web")).ports;
        assert_eq!(ports[0].address.as_deref(), on_own_agent, "{port:?}");
        let mut index = RouteIndex::default();
        let routes = StackRoutes::of(cluster.state(), SHOP, &StackRoutes::default());
        index.set(&SHOP.into(), routes, &mut Affected::default());
        let table = index.table("any");
        let address = table.route("shop/web").and_then(|route| route.service.published_addresses.get(&80));
        assert_eq!(address.map(String::as_str), on_every_agent, "{port:?}");
    }
}

#[test]
fn a_container_has_a_port_on_its_agent_only_if_its_file_asks_for_one() {
    let with_second_port = |published, address: &str| {
        let first = pb::Port { target: 9100, ..Default::default() };
        let second = pb::Port { target: 3000, published, address: address.into(), ..Default::default() };
        pb::Service { ports: vec![first, second], ..container("web", 1) }
    };
    let discoverable = |service: pb::Service| pb::Service { is_discoverable: true, ..service };
    let route = "http.services.a.loadbalancer.server.port=3000";
    for (service, expected) in [
        (with_second_port(0, ""), vec![]),
        (with_second_port(8080, ""), vec![]),
        (with_second_port(8080, "127.0.0.1"), vec![]),
        (with_second_port(0, "0.0.0.0"), vec![3000_u32]),
        (labelled(with_second_port(0, ""), route), vec![3000]),
        (discoverable(with_second_port(8080, "")), vec![9100, 3000]),
        (discoverable(with_second_port(8080, "127.0.0.1")), vec![9100]),
    ] {
        let cluster = Cluster::with(std::slice::from_ref(&service));
        let task = info(&cluster.task("web"));
        assert_eq!(instructions(&cluster.task("web")).ports.len(), expected.len(), "{service:?}");
        assert_eq!(task.resources.iter().all(|resource| resource.name != "ports"), expected.is_empty());

        let mappings = task.container.unwrap().docker.unwrap().port_mappings;
        let mapped: BTreeMap<_, _> =
            mappings.iter().map(|port| (port.container_port, port.host_port)).collect();
        assert_eq!(mappings.iter().map(|port| port.container_port).collect::<Vec<_>>(), expected);

        let variables = task.command.unwrap().environment.unwrap().variables;
        let second = variables.into_iter().find(|variable| variable.name == "PORT1");
        assert_eq!(second.and_then(|variable| variable.value), mapped.get(&3000).map(u32::to_string));

        let mut listed = BTreeMap::<u32, u32>::new();
        for endpoint in ready_instances(cluster.state(), cluster.stack(), "web") {
            listed.extend(endpoint.ports(false).map(|(target, host)| (u32::from(target), u32::from(host))));
        }
        assert_eq!(listed, mapped);
        let advice = discovery_advice(cluster.stack().current_spec("web").unwrap());
        assert_eq!(advice.is_none(), service.is_discoverable, "{service:?}");
    }
}

#[test]
fn a_new_published_port_leads_to_an_old_container_without_a_port_on_its_agent() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[published(container("web", 1), 0, 3000)]).run(60);
    let old = cluster.task("web").spec.id.clone();
    cluster.deploy(&[published(in_docker(service("web", "hang", 1), json!([])), 8080, 3000)]).run(1);

    let table = table(&cluster);
    let instance = table.route("shop/web").unwrap().instances.get(old.as_str()).unwrap();
    assert!(instance.has_own_network && instance.host_ports.is_empty());
    assert_eq!(instance.published.get(&8080), Some(&3000));
}

#[test]
fn an_alias_reaches_the_forwarders_without_a_new_instance() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[container("web", 1), container("db", 2)]).run(60);
    let aliased = pb::Service { aliases: vec!["Store".into()], ..container("db", 2) };
    assert!(cluster.deploy(&[container("web", 1), aliased]).run(60).is_empty());
    let table = table(&cluster);
    let slots = [1, 2].map(|slot| Destination { slot, name: "shop/db".into() });
    assert_eq!(table.lookup("shop/web", "tasks.store"), Some(Lookup::Destinations(slots.into())));
    assert_eq!(table.lookup("shop/web", "web"), Some(Lookup::Caller));
    assert_ne!(table.lookup("shop/db", "db"), Some(Lookup::Caller));
}

/// One instance with fixed ports, each with `is_udp`.
fn fixed(name: &str, ports: impl IntoIterator<Item = (u32, bool)>) -> pb::Service {
    let ports = ports.into_iter().map(|(host, is_udp)| pb::Port { host, is_udp, ..Default::default() });
    pb::Service { ports: ports.collect(), ..service(name, "run", 1) }
}

#[test]
fn a_fixed_port_needs_no_offer_and_has_one_user_for_each_protocol() {
    let mut cluster = Cluster::new(1);
    let range = (10_000..=10_100).map(|port| (port, true));
    let dns = fixed("a", range.chain([(53, false), (53, true)]));
    cluster.deploy(&[dns, fixed("b", [(10_050, true)]), fixed("c", [(10_050, false)])]).run(60);
    assert_eq!(instructions(&cluster.task("a")).ports.len(), 103);
    assert_eq!(cluster.waits("b"), [WaitReason::Ports]);
    assert_eq!(cluster.tasks("c").len(), 1);

    // The slot keeps its ports between two instances.
    create(cluster.crash("a"), "blog", &[fixed("dns", [(53, true)])]);
    cluster.run(60);
    assert!(cluster.state().stack("blog").unwrap().services["dns"].instances.is_empty());
    assert_eq!(cluster.tasks("a").len(), 1);
}

#[test]
fn a_port_on_every_agent_is_no_fixed_tcp_port() {
    let on_every_agent = || published(service("site", "run", 0), 53, 1);
    let errors = compile(&[on_every_agent(), fixed("dns", [(53, false)])], |_, _| Ok(())).unwrap_err();
    assert!(errors[0].contains("site publishes 53 on every agent"), "{errors:?}");
    for is_udp in [false, true] {
        let dns = || fixed("dns", [(53, is_udp)]);
        for [first, second] in [[on_every_agent(), dns()], [dns(), on_every_agent()]] {
            let outcome = create(&mut Cluster::with(&[first]), "blog", &[second]);
            assert_eq!(matches!(outcome, Outcome::StackChanged(_)), is_udp, "{outcome:?}");
        }
    }
}

#[test]
fn only_a_container_asks_for_names() {
    let report = job("report", "exit", pb::Job { schedule: "@daily".into(), ..Default::default() });
    let cluster = Cluster::with(&[container("web", 1), service("db", "run", 1), report]);
    for (name, expected) in [("web", true), ("db", false)] {
        let sent = instructions(&cluster.task(name));
        assert_eq!(
            (sent.service.as_str(), sent.has_own_network, sent.uses_service_dns),
            (name, expected, expected)
        );
    }
}

#[test]
fn a_port_belongs_to_one_stack_until_that_has_left_it() {
    let mut cluster = Cluster::with(&[published(web("run"), 80, 3000)]);
    let other = [published(service("site", "run", 0), 80, 1)];
    assert!(matches!(create(&mut cluster, "blog", &other), Outcome::Denied(_)));
    let before = cluster.tasks("");
    cluster.deploy(&[published(web("run"), 81, 3000)]).run(60);
    assert_eq!(cluster.tasks("").len(), 3);
    assert!(cluster.tasks("").iter().zip(before).all(|(now, before)| now.spec.id == before.spec.id));
    assert!(matches!(create(&mut cluster, "blog", &other), Outcome::StackChanged(_)));
}

#[test]
fn invalid_ports_links_and_labels_are_refused() {
    let with_port = |port| pb::Service { ports: vec![port], ..web("run") };
    let with_link =
        |base, alias: &str, to: &str| pb::Service { links: [(alias.into(), to.into())].into(), ..base };
    let many: String =
        (0..1001).map(|number| format!("http.middlewares.m{number}.compress=true\n")).collect();
    let with_labels = |labels| vec![labelled(published(web("run"), 0, 3000), labels)];
    let router = |name| labelled(published(service(name, "run", 1), 0, 1), "http.routers.a.rule=x");
    for (services, expected) in [
        (vec![published(web("run"), 80, 1), published(service("db", "run", 1), 80, 1)], "publishes 80 too"),
        (vec![published(web("run"), 80, 0)], "from 1 to 65535"),
        (vec![published(web("run"), 70_000, 1)], "from 1 to 65535"),
        (vec![published(job("a", "exit", Default::default()), 80, 1)], "in a job"),
        (
            vec![with_port(pb::Port { published: 53, target: 53, is_udp: true, ..Default::default() })],
            "only with TCP",
        ),
        (vec![with_link(web("run"), "db", "a/db")], "only Docker containers"),
        (vec![with_link(container("web", 1), "d b", "a/db")], "STACK/SERVICE"),
        (vec![with_link(container("web", 1), "db", "a")], "STACK/SERVICE"),
        (vec![service("web", "run", 1), service("Web", "run", 1)], "used twice"),
        (with_labels(&many), "1001 labels"),
        (vec![router("a"), router("b")], "a defines traefik.http.routers.a too"),
    ] {
        let errors = compile(&services, |_, _| Ok(())).err().unwrap_or_default();
        assert!(matches!(&errors[..], [error] if error.contains(expected)), "{expected}: {errors:?}");
    }
}

fn document(cluster: &Cluster) -> Value {
    traefik::document(cluster.state(), cluster.state().stacks().map(|stack| &**stack))
}

#[test]
fn an_invalid_label_causes_a_warning_and_leaves_out_all_objects_of_its_service() {
    let repeated = format!("http.routers.a.middlewares={}", "a,".repeat(17));
    let with_labels = |labels: &str| {
        vec![labelled(published(web("run"), 0, 3000), &format!("http.routers.valid.rule=x\n{labels}"))]
    };
    let nightly = job("a", "exit", Default::default());
    for (services, expected) in [
        (with_labels("http.routers.a.rules=x"), "traefik.http.routers.a.rules: unknown"),
        (with_labels("http.routers.a.entrypoints=web"), "traefik.http.routers.a.rule: is missing"),
        (with_labels("http.middlewares.a.basicauth.realm=x"), "basicauth.users: is missing"),
        (with_labels("enable=0"), "traefik.enable: expected true or false"),
        (with_labels("http.middlewares.a.chain.middlewares=a"), "unknown"),
        (with_labels("http.services.a.loadbalancer.server.scheme=http://other/#"), "http, https or h2c"),
        (with_labels(&repeated), "at most 16 names"),
        (with_labels("http.routers.a.priority=high"), "expected a number"),
        (with_labels("http.routers.a.tls=yes"), "true or false"),
        (with_labels("http.routers.a.rule=\u{1}"), "one line"),
        (with_labels("http.routers.a.tls.domains[99].main=x"), "unknown"),
        (with_labels("http.middlewares.a.ratelimit.period=soon"), "a time"),
        (with_labels("http.services.a.loadbalancer.server.port=0"), "from 1 to 65535"),
        (vec![labelled(web("run"), "http.routers.a.rule=x")], "needs a port"),
        (vec![labelled(nightly, "http.services.a.loadbalancer.server.port=1")], "to a job"),
    ] {
        let mut cluster = Cluster::new(1);
        let notes = plan(None, cluster.deploy(&services).simulation.clone(), SHOP).services.remove(0).notes;
        assert!(notes.iter().any(|note| note.contains(expected)), "{expected}: {notes:?}");
        assert_eq!(document(&cluster), document(&Cluster::new(0)), "{expected}");
    }
}

#[test]
fn a_service_with_dots_rolls_out_and_has_none_in_traefik() {
    let php = published(service("php8.1", "run", 1), 0, 3000);
    let cluster = Cluster::with(&[labelled(php, "http.routers.a.rule=x")]);
    assert_eq!(cluster.stack().services["php8.1"].ready(), 1);
    assert_eq!(document(&cluster)["http"]["routers"]["shop_a"]["service"], "shop_php8-1");
}

#[test]
fn labels_become_the_document_for_traefik() {
    let labels = "enable=true
        docker.network=proxy
        http.routers.Web.rule=Host(`a`)
        http.routers.Web.entryPoints=web, secure
        http.routers.Web.middlewares=zip@docker,auth@file
        http.routers.Web.tls=true
        http.routers.Web.tls.domains[0].main=a
        http.middlewares.zip.compress=true
        http.services.app.loadbalancer.server.port=3000";
    let cluster = Cluster::with(&[labelled(service("web", "run", 1), labels)]);
    let (document, instance) =
        (document(&cluster), cluster.stack().services["web"].instances.values().next().unwrap());
    let url = format!("http://{}:{}", cluster.state().host_of(&instance.agent), instance.ports[0]);
    assert_eq!(
        document["http"]["services"],
        json!({"shop_app": {"loadbalancer": {"servers": [{"url": url}]}}})
    );
    let router = json!({
        "rule": "Host(`a`)", "entrypoints": ["web", "secure"], "middlewares": ["shop_zip", "auth@file"],
        "service": "shop_app", "tls": {"domains": [{"main": "a"}]},
    });
    assert_eq!(document["http"]["routers"], json!({"shop_Web": router}));
    assert_eq!(document["http"]["middlewares"]["shop_zip"], json!({"compress": {}}));

    let disabled = Cluster::with(&[labelled(web("run"), "enable=false\nhttp.routers.a.rule=x")]);
    assert_eq!(self::document(&disabled)["http"]["routers"], Value::Null);
}

#[test]
fn traefik_gets_only_ready_instances_also_while_the_port_changes() {
    let version = |port| labelled(web("run"), &format!("http.services.a.loadbalancer.server.port={port}"));
    let mut cluster = Cluster::with(&[version(3000)]);
    cluster.deploy(&[version(4000)]);
    for _ in 0..100 {
        cluster.run(1);
        let servers = document(&cluster)["http"]["services"]["shop_a"]["loadbalancer"]["servers"].take();
        assert_eq!(servers.as_array().unwrap().len(), cluster.stack().services["web"].ready());
    }
}

#[test]
fn traefik_gets_the_new_instances_while_a_service_is_renamed() {
    let version = |name| labelled(service(name, "run", 2), "http.services.a.loadbalancer.server.port=3000");
    for [old, new] in [["web", "app"], ["app", "web"]] {
        let mut cluster = Cluster::with(&[version(old)]);
        cluster.deploy(&[version(new)]);
        for _ in 0..30 {
            cluster.run(1);
            let servers = document(&cluster)["http"]["services"]["shop_a"]["loadbalancer"]["servers"].take();
            let ready: usize = cluster.stack().services.values().map(|service| service.ready()).sum();
            assert_eq!(servers.as_array().unwrap().len(), ready);
        }
    }
}
