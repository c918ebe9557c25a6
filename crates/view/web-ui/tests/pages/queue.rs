//! Tests of the list of the work that waits.

use std::sync::Arc;

use mesarch_allocator::QueuedClient;
use mesarch_cluster_view::OfferOrder;
use mesarch_proto::cluster::{QueueEntry, problem::Code};
use mesarch_state::{
    Command,
    command::{OfferRequest, RecordWaits, ServiceAction, SetQuota, SlotDemand, StepStack},
    model::stack::{ServiceSpec, SlotId, WaitReason},
};
use mesarch_types::{
    AgentId, ClaimId, Demand, Hold, HoldPrecedence, Millis, Quota, Wait, WallMillis,
    acl::{Acls, Permissions},
    team::{Rights, Team},
};

use crate::{
    cluster::{Browser, Cluster},
    model::{codes, healthy, view_at},
    stacks::{Shop, job},
};

/// The report of a leader at which the frameworks with these names starve.
pub(crate) fn order(cluster: &Cluster, names: &[&str]) -> OfferOrder {
    OfferOrder::new(names.iter().map(|name| {
        let framework =
            cluster.state.frameworks().find(|framework| *framework.spec.name == **name).expect("known");
        let role = framework.spec.roles.first().expect("it has a role").clone();
        QueuedClient {
            framework: framework.id.clone(),
            role,
            since: Millis::ZERO,
            is_starving: true,
            expected_start: None,
        }
    }))
}

fn browser(cluster: &Cluster, permissions: Option<Permissions>, names: &[&str]) -> Browser {
    let mut browser = cluster.browser(permissions);
    Arc::make_mut(&mut browser.context.masters).allocation.order = Some(order(cluster, names));
    browser
}

fn entries(browser: &Browser) -> Vec<QueueEntry> {
    browser.context.view.queue_entries(&browser.context.masters)
}

fn lines(browser: &Browser) -> Vec<String> {
    let line = |entry: &QueueEntry| {
        format!("{} {} {}: {}", entry.position.unwrap_or(0), entry.name, entry.cause(), entry.behind)
    };
    entries(browser).iter().map(line).collect()
}

/// A cluster that the role `secret` fills, with further frameworks as pairs of name and role.
fn full_cluster(frameworks: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("node1", "z", "cpus:1;mem:1024");
    let running = cluster.framework("secret-etl", "u", "secret");
    cluster.launch(&running, &agent, &["task".into()], None);
    for (name, role) in frameworks {
        cluster.framework(name, "u", role);
    }
    cluster
}

#[test]
fn an_entry_is_behind_the_work_with_which_it_competes() {
    let mut cluster = full_cluster(&[("a", "web"), ("b", "secret"), ("c", "ops"), ("d", "ops/preemptible")]);
    let quota = Quota::new("secret".into(), Default::default(), "cpus:1".parse().unwrap()).unwrap();
    cluster
        .operate("ann", Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));

    let expected = [
        "1 a room: tasks of secret-etl",
        "2 b quota: tasks of secret-etl",
        "3 c room: a",
        "4 d room: tasks of secret-etl",
    ];
    assert_eq!(lines(&browser(&cluster, None, &["a", "b", "c", "d"])), expected);
}

#[test]
fn a_job_is_behind_the_tasks_on_its_agents() {
    let mut shop = Shop::new(job(None), false);
    let [near, far] = ["node2", "node3"].map(|host| shop.cluster.agent(host, "z", "cpus:2;mem:1024"));
    let [small, large] = ["small", "large"].map(|name| shop.cluster.framework(name, "u", "web"));
    shop.cluster.launch(&small, &near, &["a".into()], None);
    shop.cluster.launch(&large, &far, &["b".into(), "c".into()], None);

    shop.act([ServiceAction::StartRun(None)]);
    let demand = Demand { agents: Some([near].into()), ..Demand::one_task("cpus:2".parse().unwrap()) };
    let declared = SlotDemand { service: "web".into(), slot: SlotId::of_task(1, 0), demand };
    let offers = Some(OfferRequest::Revive(1, Default::default(), Some(Box::new(declared)), None));
    shop.step(StepStack { offers, ..Default::default() });

    assert_eq!(lines(&browser(&shop.cluster, None, &["shop"])), ["1 shop/web room: tasks of small"]);
}

fn wait_with_hold(role: &str, places: Vec<AgentId>) -> Wait {
    Wait {
        role: role.into(),
        claim: ClaimId { service: "web".into(), ..ClaimId::default() },
        size: Default::default(),
        since: Millis::ZERO,
        hold: Some(Hold { precedence: HoldPrecedence::Ordinary, places, since: Millis::ZERO }),
    }
}

pub(crate) fn guarantee(cluster: &mut Cluster, role: &str, amounts: &str) {
    let amounts = amounts.parse().expect("well-formed");
    let quota = Quota::new(role.into(), amounts, Default::default()).expect("a valid quota");
    cluster
        .operate("ann", Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
}

#[test]
fn a_job_says_when_the_free_resources_are_kept_for_guarantees() {
    for (amounts, is_kept) in [("cpus:7", false), ("cpus:8", true)] {
        // Only the 8 CPUs of `node1` can meet the guarantee.
        let mut shop = Shop::new(job(None), false);
        shop.cluster.agent("reserved", "z", "cpus(third):4");
        let silent = shop.cluster.agent("silent", "z", "cpus:4");
        shop.cluster.silence(&silent);
        guarantee(&mut shop.cluster, "ops", amounts);

        let slot = SlotId::of_task(1, 0);
        shop.act([ServiceAction::StartRun(None), ServiceAction::SetWait(slot, Some(WaitReason::Offer))]);
        let demand = Demand::one_task("cpus:1".parse().unwrap());
        let declared = SlotDemand { service: "web".into(), slot, demand };
        let offers = Some(OfferRequest::Revive(1, Default::default(), Some(Box::new(declared)), None));
        shop.step(StepStack { offers, ..Default::default() });

        let entry = entries(&browser(&shop.cluster, None, &["shop"])).remove(0);
        let slot = shop.web().slots.remove(0);
        assert_eq!(slot.is_unplaceable, is_kept);
        for reason in [entry.reason, slot.reason] {
            assert_eq!(reason.contains("guarantees of other roles"), is_kept, "{reason}");
        }

        let stack = shop.cluster.state.stacks().next().unwrap();
        let waits = vec![(stack.framework.clone(), vec![wait_with_hold(stack.role.as_str(), Vec::new())])];
        shop.cluster.apply(Command::RecordWaits(RecordWaits { waits }));
        let reason = shop.web().slots.remove(0).reason;
        assert!(!reason.contains("guarantees"), "{reason}");
    }
}

#[test]
fn a_job_says_when_the_free_room_is_held_for_other_work() {
    for is_held in [false, true] {
        let mut shop = Shop::new(job(None), false);
        let [near, far] = ["node2", "node3"].map(|host| shop.cluster.agent(host, "z", "cpus:2;mem:1024"));
        let large = shop.cluster.framework("large", "u", "ops");
        let place = if is_held { near.clone() } else { far };
        let waits = vec![(large, vec![wait_with_hold("ops", vec![place])])];
        shop.cluster.apply(Command::RecordWaits(RecordWaits { waits }));

        let slot = SlotId::of_task(1, 0);
        shop.act([ServiceAction::StartRun(None), ServiceAction::SetWait(slot, Some(WaitReason::Offer))]);
        let demand = Demand { agents: Some([near].into()), ..Demand::one_task("cpus:1".parse().unwrap()) };
        let declared = SlotDemand { service: "web".into(), slot, demand };
        let offers = Some(OfferRequest::Revive(1, Default::default(), Some(Box::new(declared)), None));
        shop.step(StepStack { offers, ..Default::default() });

        let entry = entries(&browser(&shop.cluster, None, &["shop"])).remove(0);
        for reason in [entry.reason, shop.web().slots.remove(0).reason] {
            assert_eq!(reason.contains("held for large"), is_held, "{reason}");
        }
    }
}

#[test]
fn a_growing_slot_needs_quota_only_for_its_growth() {
    for (granted, expected) in [("cpus:0.5", "room"), ("cpus:0.4", "quota")] {
        let mut shop = Shop::new(job(None), false);
        let role = shop.cluster.state.stacks().next().unwrap().role.clone();
        let agent = shop.cluster.agent("node2", "z", "cpus:2;mem:1024");
        let user = shop.cluster.framework("user", "u", role.as_str());
        shop.cluster.launch(&user, &agent, &["task".into()], None);

        // The task of the other framework leaves half of what the slot needs.
        let limit = "cpus:1.5".parse().unwrap();
        let quotas = vec![Quota::new(role, Default::default(), limit).unwrap()];
        shop.cluster.operate("ann", Command::SetQuota(SetQuota { quotas, force: true, must_exist: None }));

        let slot = SlotId::of_task(1, 0);
        shop.act([ServiceAction::StartRun(None), ServiceAction::SetWait(slot, Some(WaitReason::Resources))]);
        let demand =
            Demand { granted: granted.parse().unwrap(), ..Demand::one_task("cpus:1".parse().unwrap()) };
        let declared = SlotDemand { service: "web".into(), slot, demand };
        let offers = Some(OfferRequest::Revive(1, Default::default(), Some(Box::new(declared)), None));
        shop.step(StepStack { offers, ..Default::default() });

        let entry = entries(&browser(&shop.cluster, None, &["shop"])).remove(0);
        assert_eq!(entry.cause().to_string(), expected, "{granted}: {}", entry.reason);
    }
}

#[test]
fn work_that_fills_the_cluster_is_behind_its_own_tasks() {
    let browser = browser(&full_cluster(&[]), None, &["secret-etl"]);
    assert_eq!(lines(&browser), ["1 secret-etl room: its own tasks"]);
}

#[test]
fn a_team_learns_its_positions_but_no_hidden_names() {
    let cluster = full_cluster(&[("a", "web"), ("secret-job", "secret"), ("c", "web")]);
    let team = Team {
        name: "web".into(),
        unix_user: "u".into(),
        may_publish: false,
        may_use_agent_network: false,
        may_borrow: false,
    };
    let acls = Acls { permissive: false, lists: Default::default() };
    let permissions =
        acls.permissions_with(Some("ann"), Rights { teams: vec![team], read_access: None, unix_user: None });
    let browser = browser(&cluster, Some(permissions), &["a", "secret-job", "c"]);

    assert_eq!(lines(&browser), ["1 a room: tasks of other teams", "3 c room: another team"]);
    assert!(entries(&browser).iter().all(|entry| entry.behind_framework_id.is_empty()));
    let html = browser.open("/ui/queue").html;
    assert!(html.contains("another team") && !html.contains("secret"), "{html}");
}

#[test]
fn a_job_that_can_never_start_is_listed_without_a_position() {
    for (reason, expected) in [
        (WaitReason::Offer, "1 shop/web room: "),
        (WaitReason::Constraints, "0 shop/web blocked: "),
        // The stack has declared no demand.
        (WaitReason::Resources, "0 shop/web blocked: "),
    ] {
        let mut shop = Shop::new(ServiceSpec { replicas: Some(20), ..job(None) }, false);
        shop.act([
            ServiceAction::StartRun(None),
            ServiceAction::SetWait(SlotId::of_task(1, 0), Some(reason)),
        ]);
        let browser = browser(&shop.cluster, None, &["shop"]);
        assert_eq!(lines(&browser), [expected]);
        assert_eq!(entries(&browser)[0].tasks, Some(20));
    }
}

#[test]
fn a_gang_waits_for_room_for_all_its_tasks() {
    for (reason, line, text) in [
        (WaitReason::Resources, "1 shop/web room: ", "all its tasks have room"),
        (WaitReason::GangTooLarge, "0 shop/web blocked: ", "the gang is larger"),
    ] {
        let mut spec = ServiceSpec { replicas: Some(3), ..job(None) };
        spec.job.as_mut().unwrap().is_gang = true;
        let mut shop = Shop::new(spec, false);
        shop.act([
            ServiceAction::StartRun(None),
            ServiceAction::SetWait(SlotId::of_task(1, 0), Some(reason)),
        ]);

        let browser = browser(&shop.cluster, None, &["shop"]);
        assert_eq!(lines(&browser), [line]);
        assert!(entries(&browser)[0].reason.contains(text), "{reason}");
    }
}

#[test]
fn a_recorded_wait_needs_no_report_and_an_old_hold_on_idle_room_is_a_problem() {
    let mut cluster = full_cluster(&[]);
    let idle = cluster.agent("idle", "z", "cpus:1;mem:1024");
    let large = cluster.framework("large", "u", "web");
    let waits = vec![(large, vec![wait_with_hold("web", vec![idle])])];
    cluster.apply(Command::RecordWaits(RecordWaits { waits }));

    let since = cluster.state.wall_time(Millis::ZERO).0;
    for (minutes, problems) in [(59, vec![]), (60, vec![Code::HoldLasting])] {
        let view = view_at(&cluster, WallMillis(since + minutes * 60_000), &Default::default());
        assert_eq!(view.queue_entries(&healthy()).len(), 1);
        assert_eq!(codes(&view, &healthy()), problems);
    }
}
