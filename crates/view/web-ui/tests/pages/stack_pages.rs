//! Tests of the revisions of stacks, of the output of their services, and of their actions.

use mesarch_cluster_view::QueryError;
use mesarch_proto::{
    cluster::{Consent, RevisionRequest, ServicePlan, StackPlan},
    mesos::v1,
    stack::{Run, Scale, change_request::Change},
};
use mesarch_state::{
    command::{ServiceAction, StackChange},
    model::stack::{Pause, ServiceSpec},
};
use mesarch_types::{
    acl::Acls,
    team::{ReadAccess, Rights},
};
use mesarch_web_ui::{Operation, Parameters, Problem, ProblemKind, Route};
use prost::Message;

use crate::{
    allowing,
    cluster::Browser,
    stacks::{Shop, assert_contains, job, revision, service},
};

const SEES_ALL_OF_ANN: [(&str, &str); 2] = [("view_frameworks", "ann"), ("view_tasks", "ann")];

/// Returns a service with a plain variable and a sealed one.
fn with_variables(plain: &str, sealed: &'static str) -> ServiceSpec {
    let value = Some(v1::secret::Value { data: sealed.into() });
    let variables = vec![
        v1::environment::Variable { name: "PLAIN".into(), value: Some(plain.into()), ..Default::default() },
        v1::environment::Variable {
            name: "TOKEN".into(),
            secret: Some(v1::Secret { value, ..Default::default() }),
            ..Default::default()
        },
    ];
    let command = v1::CommandInfo { environment: Some(v1::Environment { variables }), ..Default::default() };
    let mut spec = service(1);
    spec.template.task = v1::TaskInfo { command: Some(command), ..Default::default() }.encode_to_vec().into();
    spec.template.update_fingerprint();
    spec
}

fn three_revisions() -> Shop {
    let mut shop = Shop::new(with_variables("one", "ciphertext1"), false);
    shop.change(StackChange::Deploy(revision(with_variables("<xss>", "ciphertext1"))));
    shop.change(StackChange::Deploy(revision(with_variables("<xss>", "ciphertext2"))));
    shop
}

fn text(browser: &Browser, revision: u32, base: Option<u32>) -> Result<String, QueryError> {
    let request = RevisionRequest { freshness: None, stack: "shop".into(), revision, base };
    browser.context.view.revision_text(&request).map(|found| found.text)
}

/// Checks all boxes of a confirmation, and submits it to a master with the view of `later`.
fn confirm(browser: &Browser, url: &str, later: &Browser) -> Result<Operation, String> {
    let html = browser.open(url).html.replace("type=\"checkbox\"", "type=\"hidden\"");
    let fields = html.split("<input type=\"hidden\" name=\"").skip(1).map(|rest| {
        let (name, rest) = rest.split_once("\" value=\"").expect("a value");
        format!("{name}={}", rest.split('"').next().unwrap_or_default())
    });
    let form = Parameters::parse(fields.collect::<Vec<_>>().join("&").as_bytes());
    let Route::Action(action) = Route::parse(url.split('?').next().unwrap_or(url)) else {
        panic!("{url} is no action")
    };
    action.operation(&later.context.view, &form).map_err(|error| error.to_string())
}

#[test]
fn a_difference_says_that_a_sealed_value_has_changed_and_does_not_show_it() {
    let browser = three_revisions().cluster.browser(None);
    let changed_lines = |revision, base| {
        let difference = text(&browser, revision, Some(base)).unwrap();
        let lines = difference.lines().skip(2).filter(|line| line.starts_with(['+', '-']));
        lines.map(|line| line[1..].trim().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(changed_lines(2, 0), ["PLAIN: one", "PLAIN: \"<xss>\""]);
    assert_eq!(
        changed_lines(0, 0),
        [1, 3].map(|origin| format!("TOKEN: \"${{WEB_TOKEN:?sealed in revision {origin}}}\""))
    );
    assert_eq!(changed_lines(3, 1).len(), 4);
    assert_eq!(text(&browser, 3, Some(3)), Ok(String::new()));
    for (revision, base) in [(4, None), (1, Some(0)), (3, Some(4))] {
        assert_eq!(text(&browser, revision, base), Err(QueryError::UnknownRevision("1, 2, 3".into())));
    }
    for (url, page) in browser.crawl() {
        assert_eq!(page.problem, None, "{url}");
        assert!(!page.html.contains("ciphertext") && !page.html.contains("<xss"), "{url}");
    }
    assert_contains(&browser.open("/ui/stacks/shop/2/definition").html, "<del>-      PLAIN: one</del>");
}

#[test]
fn the_default_file_has_the_definition_that_runs_after_a_rollback() {
    let (mut shop, _) = Shop::running();
    shop.change(StackChange::Deploy(revision(service(2))));
    shop.act([ServiceAction::BeginRollout, ServiceAction::RollBack("boom".into())]);

    let browser = shop.cluster.browser(None);
    for part in ["swordfish1", "# web was rolled back"] {
        assert_contains(&text(&browser, 0, None).unwrap(), part);
    }
    assert_contains(&text(&browser, 2, None).unwrap(), "swordfish2");
}

#[test]
fn very_long_revisions_are_printed_but_not_compared() {
    let mut shop = Shop::new(service(1), false);
    let labels = (0..5001).map(|number| (format!("l{number}"), String::new())).collect();
    shop.change(StackChange::Deploy(revision(ServiceSpec { labels, ..service(1) })));
    let browser = shop.cluster.browser(None);
    assert!(text(&browser, 2, None).is_ok());
    assert_contains(&text(&browser, 2, Some(1)).unwrap_err().to_string(), "mesarch stack config");
}

#[test]
fn only_users_who_see_the_variables_of_tasks_read_definitions() {
    let shop = three_revisions();
    let read_only = Rights { teams: Vec::new(), read_access: Some(ReadAccess::Cluster), unix_user: None };
    let read_only =
        Acls { permissive: false, lists: Default::default() }.permissions_with(Some("eve"), read_only);
    for (permissions, may_read) in [
        (allowing(&SEES_ALL_OF_ANN), true),
        (allowing(&[("view_frameworks", "ann"), ("view_tasks", "bob")]), false),
        (read_only, false),
    ] {
        let browser = shop.cluster.browser(Some(permissions));
        assert_eq!(text(&browser, 1, None).err(), (!may_read).then_some(QueryError::HiddenDefinition));
        assert_eq!(browser.open("/ui/stacks/shop").html.contains("/definition"), may_read);
        let page = browser.open("/ui/stacks/shop/2/definition");
        assert_eq!((page.problem.is_none(), page.html.contains("PLAIN")), (may_read, may_read));
    }
}

#[test]
fn each_confirmation_submits_its_change() {
    let mut shop = three_revisions();
    shop.change(StackChange::Pause(Pause::User));
    let browser = shop.cluster.browser(None);
    for (path, expected) in [
        ("web/scale?replicas=0", Change::Scale(Scale { service: "web".into(), replicas: Some(0) })),
        ("web/restart", Change::Restart("web".into())),
        ("web/run", Change::RunJob(Run { service: "web".into(), ..Run::default() })),
        ("rollback", Change::Rollback(0)),
        ("1/rollback", Change::Rollback(1)),
        ("pause", Change::SetPaused(true)),
        ("resume", Change::SetPaused(false)),
    ] {
        let operation = confirm(&browser, &format!("/ui/stacks/shop/{path}"), &browser);
        let Ok(Operation::ChangeStack(request)) = operation else { panic!("{path}: {operation:?}") };
        assert_eq!((&*request.stack, request.change), ("shop", Some(expected)));
        assert!(!request.idempotency_key.is_empty(), "a repeated form would start a second run");
    }
    assert_contains(&browser.open("/ui/stacks/shop").html, "/ui/stacks/shop/resume");
    assert_contains(
        &Shop::new(job(None), false).cluster.browser(None).open("/ui/stacks/shop").html,
        "/web/run",
    );
    for url in ["/ui/stacks/shop/web/scale", "/ui/stacks/shop/web/scale?replicas=1001"] {
        assert_contains(&browser.open(url).html, "method=\"get\"");
        assert_contains(&confirm(&browser, url, &browser).unwrap_err(), "Instances:");
    }
}

#[test]
fn a_confirmation_asks_for_each_consent() {
    let mut browser = three_revisions().cluster.browser(None);
    let names = ["data:a", "data:b"];
    let consents = names.map(|name| Consent { name: name.into(), reason: "at risk".into() }).into();
    browser.plan = Ok(StackPlan { consents, ..Default::default() });
    let url = "/ui/stacks/shop/rollback";
    assert_contains(&browser.open(url).html, "type=\"checkbox\" name=\"allow-0\" value=\"data:a\" required>");

    let Ok(Operation::ChangeStack(request)) = confirm(&browser, url, &browser) else { panic!("no change") };
    assert_eq!(request.allow, names);
}

#[test]
fn a_confirmation_ends_with_the_next_revision() {
    let mut shop = three_revisions();
    let before = shop.cluster.browser(None);
    shop.change(StackChange::Deploy(revision(service(4))));
    let error = confirm(&before, "/ui/stacks/shop/rollback", &shop.cluster.browser(None)).unwrap_err();
    assert_contains(&error, "new revision");
}

#[test]
fn a_refused_plan_prevents_its_action_and_a_missing_one_does_not() {
    let mut browser = three_revisions().cluster.browser(None);
    let web = ServicePlan {
        name: "web".into(),
        starts: 2,
        obstacles: vec!["<xss> full".into()],
        ..Default::default()
    };
    for (plan, text, has_button) in [
        (Ok(StackPlan { services: vec![web], ..Default::default() }), "Warning: </b>&lt;xss&gt; full", true),
        (Err(Problem::new(ProblemKind::Unavailable, "busy")), "There is no plan. </b>busy", true),
        (Err(Problem::new(ProblemKind::Invalid, "paused")), "You cannot do this now. </b>paused", false),
    ] {
        browser.plan = plan;
        let html = browser.open("/ui/stacks/shop/rollback").html;
        assert_contains(&html, text);
        assert_eq!(html.contains("Roll back</button>"), has_button, "{html}");
    }
}

#[test]
fn actions_and_measurements_need_their_permissions() {
    let (shop, _) = Shop::running();
    let with = |list, object| allowing(&[SEES_ALL_OF_ANN[0], SEES_ALL_OF_ANN[1], (list, object)]);
    for (permissions, may_change, may_measure) in
        [(with("manage_stacks", "*"), true, false), (with("view_containers", "ann"), false, true)]
    {
        let browser = shop.cluster.browser(Some(permissions));
        assert_eq!(browser.open("/ui/stacks/shop/pause").html.contains("Pause</button>"), may_change);
        let measured = browser.context.view.measured_instances("shop", &browser.context.visitor.permissions);
        assert_eq!(measured.ok().map(|agents| agents.len()), may_measure.then_some(1));
    }
}

#[test]
fn only_ports_that_a_browser_can_reach_are_links() {
    let mut spec = service(1);
    spec.published = [(443, 1), (8080, 1), (9090, 1)].into();
    spec.published_addresses =
        [(443, "fd00::1".parse().unwrap()), (9090, "127.0.0.1".parse().unwrap())].into();
    let mut shop = Shop::new(spec, false);
    shop.launch(Some(true));
    let html = shop.cluster.browser(None).open("/ui/stacks/shop").html;
    let links = html.split("href=\"http").skip(1).filter_map(|rest| rest.split('"').next());
    assert_eq!(links.collect::<Vec<_>>(), ["s://[fd00::1]:443/", "://node1:8080/"]);
    assert_contains(&html, ", 127.0.0.1:9090");

    // The browser would send its session cookie to the hosts of masters.
    let mut browser = shop.cluster.browser(None);
    browser.context.own_addresses = vec!["Node1:5050".into()];
    std::sync::Arc::get_mut(&mut browser.context.masters).unwrap().members[1].client =
        "[fd00::1]:5050".into();
    let html = browser.open("/ui/stacks/shop").html;
    assert!(!html.contains("href=\"http"), "{html}");
    assert_contains(&html, "443, 8080");
}

#[test]
fn the_output_of_a_service_has_its_crashed_instances_newest_first() {
    let (mut shop, first) = Shop::running();
    let mut tasks = vec![first];
    for number in 0..4 {
        shop.crash(&tasks[number]);
        tasks.push(shop.launch(None));
    }
    let browser = shop.cluster.browser(None);
    let positions = |url: &str| {
        let html = browser.open(url).html;
        tasks.iter().map(|task| html.find(&format!("stdout of {task}"))).collect::<Vec<_>>()
    };
    let newest = positions("/ui/stacks/shop/web/output");
    assert!(
        newest[0].is_none() && newest[4].is_some() && newest[1..].is_sorted_by(|old, new| old > new),
        "{newest:?}"
    );
    let oldest = positions("/ui/stacks/shop/web/output?skip=4");
    assert!(oldest[0].is_some() && oldest[1].is_none(), "{oldest:?}");
    assert_eq!(browser.open("/ui/stacks/shop/db/output").problem, Some(ProblemKind::NotFound));
}

#[test]
fn the_overview_lists_stacks_but_no_detached_runs() {
    for is_detached_run in [false, true] {
        let html = Shop::new(job(None), is_detached_run).cluster.browser(None).open("/").html;
        assert_eq!(html.contains("<h2>Stacks</h2>"), !is_detached_run);
        assert_eq!(html.contains("<h2>Queue</h2>"), is_detached_run);
        assert_eq!(html.contains("Job shop was submitted"), is_detached_run);
    }
}

#[test]
fn a_job_has_its_own_list_and_page_with_stop_and_retry() {
    let mut shop = Shop::new(job(None), true);
    let open = |shop: &Shop, path| shop.cluster.browser(None).open(path).html;
    assert!(open(&shop, "/ui/jobs").contains("href=\"/ui/jobs/shop\""));
    assert!(!open(&shop, "/ui/stacks").contains("href=\"/ui/stacks/shop\""));

    let page = open(&shop, "/ui/jobs/shop");
    for text in ["0 of 1 finished", "waits for an offer", "/ui/jobs/shop/web/stop"] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("Revision") && !page.contains("/retry"));

    shop.change(StackChange::StopRuns("web".into(), None));
    assert!(open(&shop, "/ui/jobs/shop").contains("/ui/jobs/shop/web/retry"));
}

#[test]
fn one_table_has_a_service_its_use_and_its_instances() {
    let html = Shop::running().0.cluster.browser(None).open("/ui/stacks/shop").html;
    let table = html.split("</table>").next().unwrap();
    for part in ["data-service=\"web\"", "data-use=\"mem\"", ">web.1<"] {
        assert_contains(table, part);
    }
}

#[test]
fn only_a_healthy_follower_is_offered_as_the_leader() {
    for is_healthy in [true, false] {
        let mut browser = Shop::running().0.cluster.browser(None);
        for member in &mut std::sync::Arc::get_mut(&mut browser.context.masters).unwrap().members {
            member.is_healthy = Some(is_healthy);
        }
        assert_eq!(browser.open("/ui/masters").html.contains("Make leader"), is_healthy);
    }
}
