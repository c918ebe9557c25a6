//! Tests of the model of the cluster, and that pages show what the API answers.

use mesarch_allocator::{Reason, Why};
use mesarch_cluster_view::{
    AgentHealth, AgentState, BlockedPath, Health, Member, MemberVitals, QueryError, TaskRow, View,
    explanation,
};
use mesarch_proto::cluster::{EventsRequest, Kind, ListRequest, NameRequest, problem::Code};
use mesarch_proto::mesos::v1;
use mesarch_state::{Command, Outcome, Published, command::*, model::Election};
use mesarch_types::{AgentCondition, Quota, Source, TaskState, UpdateUuid, WallMillis, acl::Permissions};

use crate::cluster::{Cluster, NOW};

pub(crate) fn view_at(cluster: &Cluster, now: WallMillis, agent_health: &AgentHealth) -> View {
    View::new(&Published { state: cluster.state.clone(), index: 1 }, &Permissions::all(), agent_health, now)
}

fn view(cluster: &Cluster) -> View {
    view_at(cluster, NOW, &AgentHealth::default())
}

pub(crate) fn healthy() -> Health {
    Health { now_ms: NOW.0, leader: Some(1), failures_tolerated: Some(1), ..Health::default() }
}

pub(crate) fn codes(view: &View, health: &Health) -> Vec<Code> {
    view.problems(health).iter().map(|problem| problem.code()).collect()
}

pub(crate) fn named(kind: Kind, name: &str) -> NameRequest {
    NameRequest { kind: kind.into(), name: name.to_owned(), ..NameRequest::default() }
}

fn attach_again(cluster: &mut Cluster, agent: mesarch_types::AgentId) {
    cluster.at.wall.0 += 1;
    let link = Link { term: cluster.at.term, serial: 99 };
    let stored = Default::default();
    cluster.apply(Command::AttachAgent(AttachAgent {
        agent,
        link,
        spec: None,
        inventory: None,
        stored,
        nonce: None,
    }));
}

fn detach(cluster: &mut Cluster, agent: mesarch_types::AgentId, has_left: bool) {
    let link = cluster.state.agent(&agent).expect("the agent is registered").link;
    cluster.apply(Command::DetachAgent(DetachAgent { agent, link, has_left }));
}

fn ids(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn a_host_is_found_without_its_domain_and_a_near_miss_gets_a_suggestion() {
    let mut cluster = Cluster::new();
    for host in
        ["worker-02.example.com", "db.fra1.example.com", "db.ams1.example.com", "web.example.com", "web"]
    {
        cluster.agent(host, "z", "cpus:1");
    }
    let view = view(&cluster);
    let find = |name| {
        view.find_agent(name)
            .map_or_else(|error| error.to_string(), |row| row.agent.spec.hostname.to_string())
    };
    assert_eq!(
        ["worker-02", "db.ams1", "web"].map(find),
        ["worker-02.example.com", "db.ams1.example.com", "web"]
    );
    assert!(find("db").contains("matches 2 agents") && find("db").contains("db.fra1.example.com"));
    assert_eq!(find("worker-2"), r#"there is no agent "worker-2"; did you mean "worker-02"?"#);
    assert!(find("printer").contains("`mesarch get agents --all`"));
}

#[test]
fn a_reinstalled_machine_is_found_and_is_no_problem_but_a_full_or_unresponsive_one_is() {
    let mut cluster = Cluster::new();
    let old = cluster.agent("host", "z", "cpus:1");
    cluster.lose(&old);
    cluster.at.wall.0 += 1;
    let new = cluster.agent("host", "z", "cpus:1");
    let view = view(&cluster);
    assert_eq!(view.find_agent("HOST").unwrap().agent.id, new);
    assert_eq!(view.find_agent("1-S0").unwrap().state, AgentState::Replaced);
    assert!(matches!(view.find_agent("1-S"), Err(QueryError::NotFound(..))));
    assert_eq!(codes(&view, &healthy()), []);
    let health = with_condition(&new, AgentCondition::WorkDiskFull);
    assert_eq!(codes(&view_at(&cluster, NOW, &health), &healthy()), [Code::AgentsFull]);
    cluster.silence(&new);
    assert_eq!(codes(&view_at(&cluster, NOW, &health), &healthy()), [Code::AgentsUnresponsive]);
}

pub(crate) fn with_condition(agent: &mesarch_types::AgentId, condition: AgentCondition) -> AgentHealth {
    AgentHealth { conditions: [(agent.to_string(), condition.into())].into(), ..AgentHealth::default() }
}

#[test]
fn each_fault_of_an_engine_is_named_but_an_agent_may_have_none() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("sick", "z", "cpus:1");
    cluster.agent("healthy", "z", "cpus:1");
    let problems = |cluster: &Cluster, condition| {
        view_at(cluster, NOW, &with_condition(&agent, condition)).problems(&healthy())
    };
    assert_eq!(problems(&cluster, AgentCondition::NoEngine), []);
    for (condition, end) in [
        (AgentCondition::EngineStopped, "is stopped"),
        (AgentCondition::EngineHangs, "does not answer"),
        (AgentCondition::EngineDiskFull, "is full"),
        (AgentCondition::PacketRulesMissing, "cannot be installed"),
        (AgentCondition::VictimsStuck, "they were killed"),
    ] {
        let found = problems(&cluster, condition);
        let [problem] = &found[..] else { panic!("{found:?}") };
        assert!(problem.cause.contains("sick") && problem.cause.ends_with(end), "{problem:?}");
        assert_eq!(problem.ids, [agent.to_string()]);
    }
    cluster.lose(&agent);
    let found = problems(&cluster, AgentCondition::EngineHangs);
    assert!(found.iter().all(|problem| problem.code() != Code::EngineFault), "{found:?}");
}

/// Agents pause between their attempts to reach a master, so each longer restart causes this problem.
#[test]
fn a_master_that_agents_miss_may_only_have_restarted() {
    let vitals = Some(MemberVitals { is_cut_off: true, ..MemberVitals::default() });
    let member = Member { node: 2, is_healthy: Some(true), vitals, ..Member::default() };

    let problem = view(&Cluster::new()).problems(&Health { members: vec![member], ..healthy() }).remove(0);
    assert!(problem.remedy.contains("restarted") && problem.remedy.contains("firewalls"), "{problem:?}");
}

#[test]
fn each_sickness_of_a_master_is_named() {
    let mut cluster = Cluster::new();
    let fine = MemberVitals::default();
    for (is_healthy, vitals, expect) in [
        (true, Some(fine), None),
        (false, None, Some(Code::MasterUnreachable)),
        (false, Some(fine), Some(Code::MasterBehind)),
        (true, Some(MemberVitals { slow_write_ms: Some(600), ..fine }), Some(Code::MasterSlow)),
        (true, Some(MemberVitals { lacks_resources: true, ..fine }), Some(Code::MasterFull)),
        (true, Some(MemberVitals { is_cut_off: true, ..fine }), Some(Code::MasterCutOff)),
        (true, Some(MemberVitals { is_misplaced: true, ..fine }), Some(Code::MasterMisplaced)),
    ] {
        let member = Member { node: 2, is_healthy: Some(is_healthy), vitals, ..Member::default() };
        assert_eq!(
            codes(&view(&cluster), &Health { members: vec![member], ..healthy() }),
            Vec::from_iter(expect)
        );
    }
    let stalled =
        Member { node: 1, vitals: Some(MemberVitals { stall_ms: Some(9000), ..fine }), ..Member::default() };
    assert_eq!(
        codes(&view(&cluster), &Health { members: vec![stalled.clone()], ..healthy() }),
        [Code::CommitsStalled]
    );
    assert_eq!(
        codes(&view(&cluster), &Health { members: vec![stalled], ..Health::default() }),
        [Code::NoLeader]
    );
    for expect in [None, Some(Code::FrequentElections)] {
        let id = cluster.state.cluster().unwrap();
        let level = cluster.state.level();
        cluster.at.term += 1;
        cluster.apply(Command::BeginTerm(BeginTerm {
            cluster: id,
            incarnation: 1,
            level,
            policy: None,
            election: None,
        }));
        assert_eq!(codes(&view(&cluster), &healthy()), Vec::from_iter(expect));
    }
    assert_eq!(codes(&view(&cluster), &Health { now_ms: NOW.0 + 15_000, ..healthy() }), []);
}

fn running_master(node: u64) -> Member {
    let raft = format!("m{node}:5052");
    Member {
        node,
        raft,
        is_voter: true,
        is_healthy: Some(true),
        vitals: Some(MemberVitals::default()),
        ..Member::default()
    }
}

#[test]
fn without_a_quorum_the_page_tells_running_masters_from_lost_ones() {
    let running = |node| Member { is_healthy: None, ..running_master(node) };
    let lost = |node| Member { vitals: None, ..running(node) };
    let members = vec![running(1), running(2), lost(3), lost(4), lost(5)];
    let mut browser = Cluster::new().browser(None);
    browser.context.masters = Health { members, ..Health::default() }.into();

    let html = browser.open("/ui/masters").html;
    assert_eq!(html.matches(">Runs, without a leader<").count(), 2, "{html}");
    assert_eq!(html.matches(">Unreachable<").count(), 3, "{html}");
}

#[test]
fn a_blocked_path_is_named_with_both_ends_instead_of_an_unreachable_master() {
    let cluster = Cluster::new();
    let path = BlockedPath { from: 1, to: 2, loses_only_large_packets: false };
    for vitals in [None, Some(MemberVitals::default())] {
        let members =
            vec![running_master(1), Member { is_healthy: Some(false), vitals, ..running_master(2) }];
        let health = Health { members, blocked_paths: vec![path], failures_tolerated: Some(0), ..healthy() };
        assert_eq!(codes(&view(&cluster), &health), [Code::MasterPathBlocked]);
        let problem = view(&cluster).problems(&health).remove(0);
        assert_eq!(problem.cause, "Master 1 (m1:5052) does not reach master 2 (m2:5052), although both run");
        assert_eq!(problem.ids, ["1", "2"]);
        assert!(problem.is_critical);
    }
}

#[test]
fn lost_history_comes_first_and_its_keepers_are_not_blamed() {
    let unhealthy = |node| Member { is_healthy: Some(false), ..running_master(node) };
    let running = Member { kept_history: Some(30), ..unhealthy(2) };
    let stopped = Member { kept_history: Some(28), vitals: None, ..unhealthy(3) };
    let health = Health { members: vec![running_master(1), running, stopped, unhealthy(4)], ..healthy() };

    let view = view(&Cluster::new());
    assert_eq!(codes(&view, &health), [Code::HistoryLost, Code::MasterBehind]);
    let problem = view.problems(&health).remove(0);
    assert!(problem.cause.ends_with("master 2 (up to entry 30), master 3 (up to entry 28)"), "{problem:?}");
    assert_eq!(problem.ids, ["2", "3"]);
    assert!(problem.is_critical);
}

#[test]
fn an_absent_agent_that_reaches_another_master_is_not_blamed() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:1;mem:64");
    cluster.lose(&agent);
    let names_leader = |missing_agents: u32| {
        let vitals = Some(MemberVitals { missing_agents, ..MemberVitals::default() });
        let health = Health { members: vec![Member { vitals, ..running_master(1) }], ..healthy() };
        let problem = view(&cluster).problems(&health).remove(0);
        problem.remedy.starts_with("1 agent reaches another master, but not the leader, master 1")
    };
    assert_eq!([0, 1].map(names_leader), [false, true]);
}

#[test]
fn an_election_is_an_event_with_both_leaders_and_its_cause() {
    let mut cluster = Cluster::new();
    let id = cluster.state.cluster().unwrap();
    let level = cluster.state.level();
    for leader in [Some(1), None, Some(3)] {
        let election = leader.map(|leader| Election { leader, cause: "it crashed".to_owned() });
        cluster.at.term += u64::from(election.is_some());
        cluster.apply(Command::BeginTerm(BeginTerm {
            cluster: id,
            incarnation: 1,
            level,
            policy: None,
            election,
        }));
    }
    let request = EventsRequest { search: "elected".to_owned(), ..EventsRequest::default() };
    let events = view(&cluster).events(&request, true).unwrap().events;
    let lines: Vec<_> = events.iter().map(|event| format!("{} {}", event.object, event.detail)).collect();
    assert_eq!(lines, ["1 as the first leader", "3 after master 1: it crashed"]);

    // The page of the masters lists the election with its time without a leader.
    let leaderless = RecordLeaderless { term_index: cluster.at.index, time: mesarch_types::Millis(1250) };
    cluster.apply(Command::RecordLeaderless(leaderless));
    let html = cluster.browser(None).open("/ui/masters").html;
    let (_, elections) = html.split_once("id=\"elections\"").unwrap();
    let row = elections.split("</tr>").find(|row| row.contains("Master 3")).unwrap();
    assert!(row.contains("after master 1: it crashed") && row.contains("1.250 s"), "{row}");
}

#[test]
fn the_events_of_an_agent_outlast_its_faults() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:1");
    for conditions in [mesarch_types::AgentConditions::from(AgentCondition::EngineHangs).0, 0] {
        cluster.apply(Command::RecordConditions(RecordConditions { agent: agent.clone(), conditions }));
    }
    cluster.silence(&agent);
    cluster.lose(&agent);
    cluster.apply(Command::AttachAgent(AttachAgent {
        agent: agent.clone(),
        link: Link { term: 2, serial: 0 },
        spec: None,
        inventory: Some(Inventory::default()),
        stored: Default::default(),
        nonce: None,
    }));
    let request = EventsRequest { kind: Kind::Agent.into(), id: agent.to_string(), ..Default::default() };
    let events = view(&cluster).events(&request, false).unwrap().events;
    let of_health = events.iter().filter(|event| !event.event.ends_with("registered"));
    let lines: Vec<_> = of_health.map(|event| format!("{}:{}", event.event, event.detail)).collect();
    assert_eq!(lines, ["conditions:engine_hangs", "conditions:none", "silent:", "unreachable:", "returned:"]);

    let html = cluster.browser(None).open("/").html;
    for text in ["host stopped responding", "host became unreachable", "host returned"] {
        assert!(html.contains(text), "{text} is not in {html}");
    }
}

#[test]
fn a_missing_majority_of_agents_points_to_the_network_of_the_masters() {
    let mut cluster = Cluster::new();
    let agents = ["one", "two", "three"].map(|host| cluster.agent(host, "z", "cpus:1"));
    let names_masters = |cluster: &Cluster| {
        view(cluster)
            .problems(&healthy())
            .iter()
            .any(|problem| problem.remedy.contains("network of the masters"))
    };
    cluster.lose(&agents[0]);
    assert!(!names_masters(&cluster));
    cluster.silence(&agents[1]);
    assert!(names_masters(&cluster));
}

#[test]
fn a_drain_that_waits_for_a_framework_is_a_problem_and_can_be_taken_back() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:1;mem:64");
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &agent, &ids(&["t"]), None);
    cluster.operate(
        "",
        Command::DrainAgent(DrainAgent {
            agent: agent.clone(),
            max_grace_ns: None,
            mark_gone: false,
            deadline: None,
        }),
    );
    let reactivate = Command::ReactivateAgent(ReactivateAgent { agent: agent.clone() });
    assert!(matches!(cluster.apply(reactivate.clone()), Outcome::Denied(_)));
    let update = StatusUpdate {
        launch: cluster.state.task(&framework, &"t".into()).unwrap().launch,
        framework,
        task: "t".into(),
        status: Default::default(),
        state: TaskState::Killed,
        latest: TaskState::Killed,
        uuid: UpdateUuid([1; 16]),
        source: Source::Executor,
        reason: None,
    };
    cluster.apply(Command::RecordUpdates(RecordUpdates { agent, updates: vec![update] }));
    let later = |cluster: &Cluster| {
        codes(&view_at(cluster, WallMillis(NOW.0 + 11_000), &AgentHealth::default()), &healthy())
    };
    assert_eq!((codes(&view(&cluster), &healthy()), later(&cluster)), (vec![], vec![Code::DrainStuck]));
    cluster.operate("", reactivate);
    assert_eq!(later(&cluster), []);
}

#[test]
fn pages_have_each_task_once_and_names_mean_the_live_task() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &agent, &ids(&["a1", "a2", "b", "c", "d"]), None);
    let mut request = ListRequest { kind: Kind::Task.into(), limit: 2, ..ListRequest::default() };
    let mut next = |cluster: &Cluster| {
        let page = view(cluster).list(&request, &healthy()).unwrap();
        request.page = page.next_page;
        (page.tasks.into_iter().map(|task| task.id).collect::<Vec<_>>(), request.page.is_empty())
    };
    assert_eq!(next(&cluster), (ids(&["a1", "a2"]), false));
    cluster.fail(&framework, "a1", "");
    assert_eq!([next(&cluster), next(&cluster)], [(ids(&["b", "c"]), false), (ids(&["d"]), true)]);
    cluster.launch(&framework, &agent, &ids(&["a1"]), None);
    let get =
        |name| view(&cluster).get(&named(Kind::Task, name), &healthy()).map(|found| found.tasks[0].state());
    assert_eq!(get("name of a1").map(<&str>::from), Ok("staging"));
    assert!(matches!((get("a"), get("")), (Err(QueryError::Ambiguous(_)), Err(QueryError::NotFound(..)))));
    for wrong in
        [ListRequest { page: "x".into(), ..request.clone() }, ListRequest { limit: 10_001, ..request }]
    {
        assert!(matches!(view(&cluster).list(&wrong, &healthy()), Err(QueryError::Invalid(_))));
    }
}

/// Returns a cluster with two teams, whose tasks run, have failed and are unreachable.
fn cluster_with_tasks_in_every_state() -> Cluster {
    let mut cluster = Cluster::new();
    let [lost, present] = ["a", "b"].map(|host| cluster.agent(host, "z", "cpus:9;mem:999"));
    for team in ["red", "blue"] {
        let framework = cluster.framework(team, team, team);
        let long_id = format!("{team}-with-an-id-that-tables-shorten");
        cluster.launch(&framework, &lost, &ids(&["away"]), None);
        cluster.launch(&framework, &present, &ids(&[&long_id, "failed"]), None);
        cluster.fail(&framework, "failed", "");
    }
    cluster.lose(&lost);
    cluster
}

#[test]
fn the_numbers_of_tasks_match_their_lists() {
    let published = Published { state: cluster_with_tasks_in_every_state().state, index: 1 };
    let of_red = crate::allowing(&[("view_frameworks", "red"), ("view_tasks", "red"), ("view_roles", "red")]);
    for (permissions, teams) in [(Permissions::all(), 2), (of_red.into(), 1)] {
        let view = View::new(&published, &permissions, &AgentHealth::default(), NOW);
        let is_live = |row: &&TaskRow| !row.state.is_terminal();
        assert_eq!(view.tasks().count(), 3 * teams);
        assert_eq!(view.totals().live_tasks.values().sum::<usize>(), 2 * teams);
        for row in &view.agents {
            assert_eq!((row.tasks, view.tasks_on(row).filter(is_live).count()), (teams, teams));
        }
        for row in &view.frameworks {
            assert_eq!((row.live_tasks, view.tasks_of(row).iter().filter(is_live).count()), (2, 2));
        }

        let names = view.complete(&named(Kind::Task, "blue")).unwrap().names;
        assert_eq!(names.is_empty(), teams == 1, "{names:?}");
    }
}

#[test]
fn the_summary_and_single_objects_need_no_list_of_tasks() {
    let view = view(&cluster_with_tasks_in_every_state());
    view.summary(&healthy());
    view.get(&named(Kind::Agent, "b"), &healthy()).unwrap();
    view.get(&named(Kind::Task, "red-with"), &healthy()).unwrap();
    view.get(&named(Kind::Task, "unknown"), &healthy()).unwrap_err();
    view.complete(&named(Kind::Task, "")).unwrap();
    assert_eq!(view.listed_tasks(), 0);

    view.list(&ListRequest { kind: Kind::Task.into(), ..ListRequest::default() }, &healthy()).unwrap();
    assert_eq!(view.listed_tasks(), 6);
}

#[test]
fn one_task_id_in_two_frameworks_needs_the_framework() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let frameworks = ["f", "g"].map(|name| cluster.framework(name, "u", "r"));
    for framework in &frameworks {
        cluster.launch(framework, &agent, &ids(&["t"]), None);
    }
    // The live task of another principal does not take the id over.
    cluster.fail(&frameworks[0], "t", "");
    let get = |framework: Option<&str>| {
        let request = NameRequest { framework: framework.map(str::to_owned), ..named(Kind::Task, "t") };
        view(&cluster).get(&request, &healthy()).map(|found| found.tasks[0].framework_name.clone())
    };
    assert!(matches!(get(None), Err(QueryError::Ambiguous(text)) if text.contains("--framework")));
    assert_eq!(get(Some("g")).unwrap(), "g");
}

#[test]
fn a_kill_spares_a_later_launch_and_only_administrators_see_who_sent_it() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &agent, &ids(&["t"]), None);
    let task = |cluster: &Cluster| cluster.state.task(&framework, &"t".into()).unwrap().clone();
    let launch = task(&cluster).launch;
    for (named, is_killed) in [(Default::default(), false), (launch, true)] {
        let tasks = vec![("t".into(), Some(named))];
        cluster.operate(
            "ann",
            Command::KillTasks(KillTasks { framework: framework.clone(), tasks, policy: None }),
        );
        assert_eq!(task(&cluster).kill.is_some(), is_killed);
    }
    let request = EventsRequest {
        kind: Kind::Task.into(),
        id: "t".into(),
        launch: launch.to_string(),
        search: "by ann".into(),
        ..Default::default()
    };
    assert_eq!(
        [true, false].map(|is_admin| view(&cluster).events(&request, is_admin).unwrap().events.len()),
        [2, 0]
    );
    for wrong in [
        EventsRequest { since: f64::NAN, ..request.clone() },
        EventsRequest { launch: String::new(), ..request.clone() },
        EventsRequest { id: String::new(), ..request.clone() },
        EventsRequest { kind: Kind::Offer.into(), launch: String::new(), ..request },
    ] {
        assert!(matches!(view(&cluster).events(&wrong, true), Err(QueryError::Invalid(_))), "{wrong:?}");
    }
}

#[test]
fn the_quota_comes_before_the_filter_that_it_causes() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let framework = cluster.framework("f", "u", "r");
    let quota = Quota::new("r".into(), Default::default(), "cpus:1".parse().unwrap()).unwrap();
    cluster.operate("", Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
    let why = Why {
        role: Some("r".into()),
        agent: Some(agent.clone()),
        agents: 1,
        reason: Reason::Refused { until_ms: 5000 },
    };
    let lines = |cluster: &Cluster| {
        let reasons = explanation::ranked(&cluster.state, vec![why.clone()]);
        reasons.iter().map(|why| explanation::sentence(&cluster.state, why)).collect::<Vec<_>>()
    };
    let filter = "role r, agent host: the framework has declined these resources until 2027-01-15T08:00:05Z";
    assert_eq!(lines(&cluster), [filter]);
    cluster.launch(&framework, &agent, &ids(&["t"]), None);
    let limit = "role r: the quota limit of the role leaves too little, cpus 1 of 1; an administrator changes it with `mesarch quota set`";
    assert_eq!(lines(&cluster), [limit, filter]);
}

#[test]
fn an_id_and_a_name_in_another_framework_do_not_hide_each_other() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let [own, other] = ["f", "g"].map(|name| cluster.framework(name, "u", "r"));
    cluster.launch(&own, &agent, &ids(&["t"]), None);
    cluster.launch(&other, &agent, &ids(&["name of t"]), None);
    let get = |cluster: &Cluster| view(cluster).get(&named(Kind::Task, "name of t"), &healthy());
    assert!(matches!(get(&cluster), Err(QueryError::Ambiguous(_))));
    cluster.fail(&other, "name of t", "");
    assert!(matches!(get(&cluster), Err(QueryError::Ambiguous(text)) if text.contains("--framework")));
    cluster.lose(&agent);
    cluster.at.wall.0 += 1;
    cluster.agent("host", "z", "cpus:1");
    assert_eq!(codes(&view(&cluster), &healthy()), [Code::AgentsReplaced]);
}

#[test]
fn the_name_of_a_task_does_not_take_over_a_short_id_in_another_framework() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let [own, other] = ["f", "g"].map(|name| cluster.framework(name, "u", "r"));
    let id = "name of 0123456789abcdefghijk";
    cluster.launch(&own, &agent, &ids(&[id]), None);
    let get = |cluster: &Cluster, name| {
        view(cluster).get(&named(Kind::Task, name), &healthy()).map(|found| found.tasks[0].short_id.clone())
    };
    assert_eq!(get(&cluster, id).unwrap(), id[..24]);
    cluster.launch(&other, &agent, &ids(&[&id[8..24]]), None);
    assert!(matches!(get(&cluster, &id[..24]), Err(QueryError::Ambiguous(_))));
    assert_eq!(get(&cluster, &id[..25]).unwrap(), id[..25]);
}

#[test]
fn an_agent_is_suspected_only_if_the_same_framework_has_success_elsewhere() {
    let mut cluster = Cluster::new();
    let [sick, well] = ["sick", "well"].map(|host| cluster.agent(host, "z", "cpus:9;mem:999"));
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &sick, &ids(&["a", "b", "c"]), None);
    for id in ["a", "b", "c"] {
        cluster.fail(&framework, id, "no disk");
    }
    assert_eq!(codes(&view(&cluster), &healthy()), []);
    for (agent, id, expect) in [(&well, "good", vec![Code::AgentFailing]), (&sick, "healed", vec![])] {
        cluster.launch(&framework, agent, &ids(&[id]), None);
        cluster.update(&framework, id, TaskState::Finished, &Default::default());
        assert_eq!(codes(&view(&cluster), &healthy()), expect);
    }
}

#[test]
fn wrong_programs_do_not_blame_an_agent_and_the_only_agent_is_not_to_be_deactivated() {
    use v1::task_status::{Reason, Source};
    let remedies = |source: Source, agents: usize| {
        let mut cluster = Cluster::new();
        let agents: Vec<_> =
            (0..agents).map(|number| cluster.agent(&format!("h{number}"), "z", "cpus:9;mem:999")).collect();
        let framework = cluster.framework("f", "u", "r");
        cluster.launch(&framework, &agents[0], &ids(&["a", "b", "c"]), None);
        let source = Some(source.into());
        let reason = Some(Reason::ContainerLaunchFailed.into());
        let status = v1::TaskStatus { source, reason, ..Default::default() };
        for id in ["a", "b", "c"] {
            cluster.update(&framework, id, TaskState::Failed, &status);
        }
        view(&cluster).problems(&healthy()).into_iter().map(|problem| problem.remedy).collect::<Vec<_>>()
    };
    assert_eq!(remedies(Source::Executor, 2), [""; 0]);
    assert_eq!(remedies(Source::Agent, 1), ["Read the log of the agent"]);
    assert!(remedies(Source::Agent, 2)[0].contains("mesarch deactivate"));
}

#[test]
fn executors_that_end_at_once_make_an_agent_suspect_until_it_is_out_of_service() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "z", "cpus:9;mem:999");
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &agent, &ids(&["a", "b", "c"]), None);
    let status = v1::TaskStatus {
        reason: Some(v1::task_status::Reason::ExecutorTerminated.into()),
        ..Default::default()
    };
    for id in ["a", "b", "c"] {
        cluster.update(&framework, id, TaskState::Failed, &status);
    }
    // A new link, as after an election, does not repair the agent.
    attach_again(&mut cluster, agent.clone());
    assert_eq!(codes(&view(&cluster), &healthy()), [Code::AgentFailing]);
    cluster.operate("", Command::DeactivateAgent(DeactivateAgent { agent }));
    assert_eq!(codes(&view(&cluster), &healthy()), []);
}

#[test]
fn an_agent_that_has_left_is_not_in_the_total_of_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.agent("stays", "z", "cpus:1");
    let before = view(&cluster).total;

    let agent = cluster.agent("leaves", "z", "cpus:8");
    detach(&mut cluster, agent, true);

    assert_eq!(view(&cluster).total, before);
}

#[test]
fn a_lost_zone_is_named_whatever_its_size() {
    let remedy = |missing: &[&str], answering: &[&str]| {
        let mut cluster = Cluster::new();
        for (number, zone) in missing.iter().chain(answering).enumerate() {
            let agent = cluster.agent(&format!("host-{number}"), zone, "cpus:1");
            if number < missing.len() {
                detach(&mut cluster, agent, false);
            }
        }
        view(&cluster).problems(&healthy()).remove(0).remedy
    };

    assert!(remedy(&["a", "a"], &["b"]).contains("/a answers"));
    assert!(remedy(&["a", "a"], &["b", "b", "b"]).contains("/a answers"));
    assert!(remedy(&["a", "a"], &["a"]).starts_with("Most agents are missing"));
    assert!(remedy(&["a", "b"], &[]).starts_with("Most agents are missing"));
    assert!(remedy(&["a", "a"], &["a", "b"]).starts_with("Check the machine"));
}

#[test]
fn held_removals_leave_the_cause_to_the_problem_of_the_agents() {
    let mut health = healthy();
    health.allocation.removals_held = 11;
    let found = view(&Cluster::new()).problems(&health).remove(0);
    assert_eq!(found.code(), Code::RemovalsHeld);
    assert!(!found.remedy.contains("masters"), "{}", found.remedy);
}

#[test]
fn tasks_that_a_reboot_has_ended_do_not_make_an_agent_suspect() {
    let mut cluster = Cluster::new();
    let [agent, other] = ["a", "b"].map(|host| cluster.agent(host, "z", "cpus:9;mem:999"));
    let framework = cluster.framework("f", "u", "r");
    cluster.launch(&framework, &agent, &ids(&["a", "b", "c"]), None);
    cluster.launch(&framework, &other, &ids(&["d"]), None);
    for id in ["a", "b", "c", "d"] {
        cluster.update(&framework, id, TaskState::Running, &Default::default());
    }
    attach_again(&mut cluster, agent);
    for id in ["a", "b", "c"] {
        cluster.fail(&framework, id, "rebooted");
    }
    assert_eq!(codes(&view(&cluster), &healthy()), []);
}

#[test]
fn a_name_means_the_new_agent_while_the_link_of_the_old_one_is_open() {
    let mut cluster = Cluster::new();
    let old = cluster.agent("host", "z", "cpus:1");
    cluster.at.wall.0 += 1;
    let new = cluster.agent("host", "z", "cpus:1");
    let framework = cluster.framework("f", "u", "r");
    cluster.silence(&old);
    let view = view(&cluster);
    assert_eq!(view.find_agent("host").unwrap().agent.id, new);
    assert_eq!(view.present_framework("f").unwrap().id, framework);
}
