//! Tests of pages and forms with states that are built in memory.

mod cluster;
mod model;
mod queue;
mod stack_pages;
mod stacks;

use std::time::Instant;

use cluster::{Cluster, resources};
use mesarch_proto::{api::ContainerUsage, mesos::v1};
use mesarch_state::{Command, command::*, model::MachineId};
use mesarch_types::{
    Conversion, Quota, TaskState, Unavailability,
    acl::{Acls, Action, Entity, Permissions, Rule},
    team::{Rights, Team},
};
use mesarch_web_ui::{ActionKind, Operation, Parameters, ProblemKind, Section, TaskAddress, TaskSandbox};

/// Returns a cluster in which `text` is part of every name that a user, a framework or an agent chooses.
fn cluster_named(text: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let agents = [1, 2, 3]
        .map(|number| cluster.agent(&format!("host{number}{text}"), &format!("z{text}"), "cpus:16;mem:4096"));
    let role = format!("role{text}");
    let framework = cluster.framework(&format!("framework{text}"), &format!("user{text}"), &role);
    let ids: Vec<_> = (0..9).map(|number| format!("task{number}{text}")).collect();
    cluster.launch(&framework, &agents[0], &ids[..8], None);
    cluster.launch(&framework, &agents[1], &ids[8..], None);
    for id in &ids[..7] {
        cluster.fail(&framework, id, &format!("message{text}"));
    }
    cluster.lose(&agents[1]);
    let quota = Quota::new(role.as_str().into(), Default::default(), "cpus:8".parse().expect("valid"))
        .expect("valid");
    let machines = vec![MachineId { hostname: format!("host1{text}").into(), ip: "".into() }];
    let window = Window {
        machines,
        unavailability: Unavailability { start_ns: i64::MAX, duration_ns: Some(i64::MAX) },
    };
    let conversion = Conversion::Reserve(resources(&format!("cpus({role},ann):1")));
    for command in [
        Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }),
        Command::SetSchedule(SetSchedule { windows: vec![window] }),
        Command::ConvertResources(ConvertResources { agent: agents[0].clone(), conversion }),
        Command::DeactivateAgent(DeactivateAgent { agent: agents[2].clone() }),
    ] {
        cluster.operate(&format!("operator{text}"), command);
    }
    cluster
}

/// Returns permissions that allow the objects of each list, and nothing else.
fn allowing(lists: &[(&str, &str)]) -> Permissions {
    let rule =
        |object: &str| Rule { principals: Entity::Any, objects: Entity::Some([object.to_owned()].into()) };
    let lists = lists.iter().map(|(list, object)| (list.to_string(), vec![rule(object)])).collect();
    Acls { permissive: false, lists }.permissions_of(None)
}

#[test]
fn every_link_leads_to_a_page_and_no_name_can_add_html() {
    const ATTACK: &str = "\"><xss>'&?#%ü";
    let mut browser = cluster_named(ATTACK).browser(None);
    browser.file_text = ATTACK.to_owned();
    let pages = browser.crawl();
    assert!(pages.len() > 60, "{} pages", pages.len());
    for (url, page) in pages {
        assert_eq!(page.problem, None, "{url}");
        assert!(!page.html.contains("<xss") && !page.html.contains("javascript:"), "{url}");
    }
}

#[test]
fn no_name_can_reverse_the_text_after_it() {
    for (url, page) in cluster_named("\u{202e}").browser(None).crawl() {
        let mut texts = page.html.split('<').filter_map(|element| Some(element.split_once('>')?.1));
        assert!(texts.all(|text| !text.contains('\u{202e}')), "{url}");
    }
}

#[test]
fn a_short_or_wrong_host_name_does_not_pass_for_an_empty_machine() {
    let mut cluster = Cluster::new();
    for host in ["web.fra1.example.com", "web.ams1.example.com"] {
        cluster.agent(host, "a", "cpus:4;mem:1024");
    }
    let browser = cluster.browser(None);
    let plan = |machines: &str| {
        let form = format!("machines={machines}&start=2100-01-01T00:00:00Z&duration=1h");
        ActionKind::PlanWindow.on("").operation(&browser.context.view, &Parameters::parse(form.as_bytes()))
    };
    assert!(plan("web").unwrap_err().to_string().contains("matches several hosts"));
    assert!(browser.open("/ui/agents/web").html.contains("matches 2 agents"));
    let Ok(Operation::AddWindow(window)) = plan("web.fra1%0Awbe") else { panic!("the form is valid") };
    assert_eq!(
        window.machines.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["web.fra1.example.com", "wbe"]
    );
    cluster.operate("ann", Command::SetSchedule(SetSchedule { windows: vec![window] }));
    let question = cluster.browser(None).open("/ui/maintenance/wbe/down").html;
    assert!(question.contains("No agent has the host name wbe<"), "{question}");
}

#[test]
fn the_notice_about_an_old_page_shows_the_addresses_of_the_other_masters() {
    let mut browser = Cluster::new().browser(None);
    browser.context.own_node = 9;
    let address = browser.context.masters.members[0].client.clone();
    assert!(browser.open("/").html.contains(&format!("href=\"//{address}/\">{address}</a>")));
}

#[test]
fn the_overview_names_the_problems() {
    let html = cluster_named("").browser(None).open("/").html;
    for expect in [
        "Two things need attention",
        "Agent host2 (1-S1) is unreachable",
        "1 task may still run there",
        "7 tasks failed in 10 minutes, usually 0",
        "100% are from the framework framework: message",
        "Deactivate agent: host3, by operator",
    ] {
        assert!(html.contains(expect), "{expect} is not in {html}");
    }
}

#[test]
fn an_empty_cluster_names_the_first_steps() {
    let browser = Cluster::new().browser(None);
    assert!(browser.crawl().iter().all(|(_, page)| page.problem.is_none()));
    assert!(browser.open("/").html.contains("No agents yet"));
    assert!(browser.open("/ui/tasks").html.contains("mesarch run"));
}

#[test]
fn no_page_shows_what_the_acls_hide() {
    let mut cluster = cluster_named("");
    let agent = cluster.state.agents().next().expect("registered").id.clone();
    let own = cluster.framework("mine", "ann", "open");
    let other = cluster.framework("hidden", "hidden", "hidden");
    cluster.launch(&own, &agent, &["visible".into()], None);
    cluster.launch(&own, &agent, &["hidden-1".into()], Some("hidden"));
    cluster.launch(&other, &agent, &["hidden-2".into(), "hidden-3".into()], None);
    cluster.fail(&other, "hidden-3", "hidden");
    let lists = [("view_frameworks", "ann"), ("view_tasks", "ann"), ("view_roles", "open")];
    let browser = cluster.browser(Some(allowing(&lists)));
    let pages = browser.crawl();
    assert!(pages.iter().any(|(url, _)| url == "/ui/tasks/1-0001/visible"));
    for (url, page) in pages {
        // The pages also have the HTML attribute and the input type `hidden`.
        let text =
            page.html.replace(" hidden>", "").replace("type=\"hidden\"", "").replace("aria-hidden", "");
        for secret in ["hidden", "task0", "operator,", "10.0.0.1", "1-0000", "1-0002", "cpus:8"] {
            assert!(!text.contains(secret), "{url} shows {secret}: {text}");
        }
    }
    for url in [
        "/ui/frameworks/1-0002",
        "/ui/frameworks/1-0002/teardown",
        "/ui/tasks/1-0001/hidden-1",
        "/ui/tasks/1-0001/hidden-1/stop",
        "/ui/tasks/1-0002/hidden-3",
    ] {
        assert_eq!(browser.open(url).problem, Some(ProblemKind::NotFound), "{url}");
    }
    for url in ["/ui/audit", "/ui/maintenance", "/ui/maintenance/host1/down"] {
        assert_eq!(browser.open(url).problem, Some(ProblemKind::NotAllowed), "{url}");
    }
    assert!(!browser.open("/ui/roles/role/quota").html.contains("cpus:8"));
    let drain = browser.open("/ui/agents/host1/drain").html;
    assert!(drain.contains("drain_agents") && !drain.contains("Drain agent</button>"), "{drain}");
}

#[test]
fn a_restricted_user_is_not_told_that_all_is_well() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "a", "cpus:4;mem:1024");
    let framework = cluster.framework("f", "bob", "web");
    cluster.launch(&framework, &agent, &["task".into()], None);
    let open = |lists, url| cluster.browser(Some(allowing(lists))).open(url).html;
    let overview = open(&[], "/");
    assert!(overview.contains("No work is visible to you") && !overview.contains("Capacity"), "{overview}");
    let tasks = open(&[], "/ui/tasks");
    assert!(tasks.contains("You are in no team") && !tasks.contains("mesarch run"), "{tasks}");
    assert!(open(&[("view_frameworks", "bob")], "/ui/tasks").contains("No tasks are visible to you"));
    assert!(open(&[("view_frameworks", "bob")], "/").contains("Nothing that you may see needs attention"));
    assert!(cluster.browser(None).open("/").html.contains("Nothing needs attention"));
}

#[test]
fn the_owner_and_users_who_may_tear_down_can_stop_a_task() {
    for (owner, teardown_of, may_stop) in [("ann", "eve", true), ("bob", "bob", true), ("bob", "eve", false)]
    {
        let mut cluster = Cluster::new();
        let agent = cluster.agent("host", "a", "cpus:4;mem:1024");
        let framework = cluster.framework(owner, "u", "web");
        cluster.launch(&framework, &agent, &["task".into()], None);
        let lists = [("view_frameworks", "u"), ("view_tasks", "u"), ("teardown_frameworks", teardown_of)];
        let html = cluster.browser(Some(allowing(&lists))).open("/ui/tasks/1-0000/task/stop").html;
        assert_eq!(html.contains("Stop task</button>"), may_stop, "{html}");
    }
}

#[test]
fn members_of_a_team_can_tear_down_its_frameworks() {
    let team = Team {
        name: "web".into(),
        unix_user: "u".into(),
        may_publish: false,
        may_use_agent_network: false,
        may_borrow: false,
    };
    let rights = Rights { teams: vec![team], read_access: None, unix_user: None };
    for (role, may_tear_down) in [("web", true), ("batch", false)] {
        let mut cluster = Cluster::new();
        cluster.framework("bob", "u", role);
        let sees_all = vec![Rule { principals: Entity::Any, objects: Entity::Any }];
        let acls = Acls { permissive: false, lists: [("view_frameworks".to_owned(), sees_all)].into() };
        let browser = cluster.browser(Some(acls.permissions_with(Some("ann"), rights.clone())));
        let page = browser.open("/ui/frameworks/1-0000").html;
        assert!(page.contains("Tear down…") && page.contains("denied") != may_tear_down, "{page}");
        let question = browser.open("/ui/frameworks/1-0000/teardown").html;
        assert_eq!(question.contains("Tear down</button>"), may_tear_down, "{question}");
    }
}

#[test]
fn a_framework_cannot_choose_the_address_of_another_one() {
    let mut cluster = Cluster::new();
    let first = cluster.framework("first", "ann", "web");
    let spec =
        FrameworkSpec { name: "second".into(), ..(*cluster.state.framework(&first).unwrap().spec).clone() };
    let framework = Some("1-0000".into());
    let suppressed = Default::default();
    let stream = "other".into();
    cluster.apply(Command::Subscribe(Subscribe { framework, spec, suppressed, stream, resume: None }));
    let pages = cluster.browser(None).crawl();
    for name in ["first", "second"] {
        assert!(pages.iter().any(|(_, page)| page.html.contains(&format!("Tear down {name}?"))), "{name}");
    }
}

#[test]
fn a_master_that_lags_says_so() {
    let mut browser = Cluster::new().browser(None);
    assert!(!browser.open("/").html.contains("lags behind"));
    browser.context.staleness_ms = Some(60_000);
    assert!(browser.open("/").html.contains("lags behind"));
}

#[test]
fn no_parameter_breaks_a_page() {
    let browser = cluster_named("").browser(None);
    let long = "ü".repeat(5000);
    for path in
        Section::ALL.map(Section::path).into_iter().chain(["/ui/agents/1-S0", "/ui/tasks/1-0000/task7/log"])
    {
        for name in [
            "q", "state", "zone", "role", "fw", "agent", "who", "kind", "sort", "page", "at", "dir", "file",
            "offset",
        ] {
            for value in
                ["", "0", "-1", "-", "18446744073709551615", "1e99", "%00%ff", "%22%3E%3Cxss%3E", &long]
            {
                let page = browser.open(&format!("{path}?{name}={value}"));
                assert!(page.problem.is_none() && !page.html.contains("<xss"), "{path}?{name}={value}");
            }
        }
    }
}

#[test]
fn forms_are_checked() {
    let view = cluster_named("").browser(None).context.view;
    let submit = |kind: ActionKind, object, form: &str| {
        kind.on(object).operation(&view, &Parameters::parse(form.as_bytes()))
    };
    assert!(matches!(submit(ActionKind::MarkGone, "1-S0", "confirm=host1"), Ok(Operation::MarkAgentGone(_))));
    let drain = submit(ActionKind::Drain, "host3", "grace=5m");
    assert!(matches!(
        drain,
        Ok(Operation::DrainAgent(DrainAgent { max_grace_ns: Some(300_000_000_000), .. }))
    ));
    let stop = submit(ActionKind::StopTask, "1-0000/task7", "launch=3.0");
    assert!(matches!(stop, Ok(Operation::KillTasks(kill)) if kill.tasks[0].launch == "3.0"));
    let weight = submit(ActionKind::SetWeight, "a\u{a0}", "role=a%C2%A0&weight=2");
    assert!(matches!(weight, Ok(Operation::SetWeight(role, _)) if role.as_str() == "a\u{a0}"));
    for (kind, object, form, expect) in [
        (ActionKind::MarkGone, "1-S0", "confirm=host2", "Type “host1”"),
        (ActionKind::Teardown, "1-0000", "", "Type “framework”"),
        (ActionKind::RemoveMaster, "2", "confirm=master+1", "Type “master 2”"),
        (ActionKind::TakeDown, "host1", "machines=host1", "Type “down”"),
        (ActionKind::TakeDown, "host1", "confirm=down&machines=host1%0Ahost3", "host3 is not in this window"),
        (
            ActionKind::SetQuota,
            "",
            "role=role&guarantee=cpus:1",
            "now has the guarantee “” and the limit “cpus:8”",
        ),
        (ActionKind::MarkGone, "1-S9", "", "There is no agent"),
        (ActionKind::StopTask, "1-0000/other", "", "There is no task"),
        (ActionKind::Drain, "1-S0", "grace=-1s", "Grace period"),
        (ActionKind::Reserve, "1-S0", "resources=cpus:1", "Resources"),
        (ActionKind::Reserve, "1-S0", "resources=", "Resources"),
        (ActionKind::Unreserve, "1-S0", "role=role&resources=cpus:1", "has changed"),
        (ActionKind::SetQuota, "", "role=a/b&limit=cpus:1", "Quota"),
        (ActionKind::SetQuota, "", "role=a&limit=cpus:-1", "Limit"),
        (ActionKind::SetWeight, "", "role=a&weight=NaN", "Weight"),
        (ActionKind::SetWeight, "", "role=&weight=1", "Role"),
        (ActionKind::PlanWindow, "", "machines=a&start=soon&duration=1h", "Start"),
        (ActionKind::TransferLeadership, "0", "", "There is no master"),
    ] {
        let error = submit(kind, object, form).expect_err(form).to_string();
        assert!(error.contains(expect), "{kind:?} {form}: {error}");
    }
}

#[test]
fn a_sandbox_needs_the_permission_for_its_user_and_has_no_way_out() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent("host", "a", "cpus:4;mem:1024");
    let framework = cluster.framework("f", "ann", "web");
    cluster.launch(&framework, &agent, &["own".into(), "forged".into()], None);
    cluster.launch(&framework, &agent, &["of-root".into()], Some("root"));
    for (task, container) in [("own", "c1"), ("forged", "../../x")] {
        let container_id = Some(v1::ContainerId { value: container.into(), parent: None });
        let container_status = Some(v1::ContainerStatus { container_id, ..Default::default() });
        cluster.update(
            &framework,
            task,
            TaskState::Running,
            &v1::TaskStatus { container_status, ..Default::default() },
        );
    }
    let find = |task: &str| {
        let address = TaskAddress { framework: "1-0000".into(), task: task.into() };
        TaskSandbox::find(&cluster.state, &Permissions::all(), &address, &Parameters::default())
            .expect("launched")
    };
    let of_ann = allowing(&[("access_sandboxes", "ann")]);
    let port = |task, action| {
        find(task).agent(&of_ann, action).map(|agent| agent.port).map_err(|problem| problem.kind)
    };
    assert_eq!(port("own", Action::AccessSandbox), Ok(5051));
    assert_eq!(port("of-root", Action::AccessSandbox), Err(ProblemKind::NotAllowed));
    assert_eq!(port("own", Action::ViewContainer), Err(ProblemKind::NotAllowed));
    let is_measured = |framework: &str, executor: &str, container: &str| {
        let container = ContainerUsage {
            framework_id: framework.into(),
            executor_id: executor.into(),
            container_id: container.into(),
            statistics: Some(Default::default()),
            ..Default::default()
        };
        find("own").usage(&[container]).is_ok()
    };
    let id = framework.as_str();
    assert!(is_measured(id, "own", "c1"));
    assert!(
        !is_measured("other", "own", "c1")
            && !is_measured(id, "other", "c1")
            && !is_measured(id, "own", "c2")
    );
    assert_eq!(find("own").path("a/b"), Ok(format!("/frameworks/{framework}/executors/own/runs/c1/a/b")));
    for (task, path) in [("own", ".."), ("own", "a/../../b"), ("own", "/etc/passwd"), ("forged", "stdout")] {
        assert!(find(task).path(path).is_err(), "{task}: {path}");
    }
}

/// Checks the size of all kinds of pages, and prints their times.
#[expect(clippy::print_stdout, reason = "only tests call this")]
fn check_size(agents: usize) {
    let mut cluster = Cluster::new();
    let frameworks: Vec<_> = (0..10)
        .map(|number| cluster.framework(&format!("f{number}"), "ann", &format!("r{number}")))
        .collect();
    for number in 0..agents {
        let total = format!("cpus:{};mem:65536", 10 + number % 50);
        let agent = cluster.agent(&format!("host-{number}"), &format!("z{}", number % 6), &total);
        let ids: Vec<_> = (0..10).map(|task| format!("task-{number}-{task}")).collect();
        cluster.launch(&frameworks[number % 10], &agent, &ids, None);
        cluster.fail(&frameworks[number % 10], &ids[0], "Command exited with status 1");
    }
    let started = Instant::now();
    let browser = cluster.browser(None);
    println!("{agents} agents: the view takes {:?}", started.elapsed());
    let lists = [
        "/ui/agents?sort=map",
        "/ui/tasks",
        "/ui/tasks?sort=-cpus&page=150",
        "/ui/tasks?state=failed",
        "/ui/search?q=1",
    ];
    for url in ["/", "/", "/ui/agents/1-S7", "/ui/frameworks", "/ui/frameworks/1-0003", "/ui/roles"]
        .into_iter()
        .chain(lists)
    {
        let started = Instant::now();
        let page = browser.open(url);
        println!("{url}: {} bytes in {:?}", page.html.len(), started.elapsed());
        assert!(
            page.problem.is_none() && page.html.len() < if url == "/" { 20_000 } else { 70_000 },
            "{url}"
        );
    }
}

#[test]
fn pages_of_1000_agents_are_small() {
    check_size(1000);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn pages_of_10000_agents_are_small() {
        check_size(10_000);
    }
}
