//! The files for Prometheus and Grafana. Each alert fires in a real Prometheus for its real cause: `work.rs`
//! has those about the cluster's work and its failovers, `stacks.rs` those about stacks, and `machines.rs`
//! those about disks, clocks and limits. `dashboards.rs` checks the dashboards, and `incidents.rs` compares
//! their values with measurements. `notifications.rs` checks what Alertmanager sends.

mod alertmanager;
mod dashboards;
mod incidents;
mod machines;
mod notifications;
mod prometheus;
mod stacks;
mod work;

use std::path::Path;

use anyhow::{Result, ensure};
use tokio::process::Command;

use prometheus::{RULES, program};

async fn promtool_accepts_the_rules() -> Result<()> {
    let mut promtool = Command::new(program("promtool").await?);
    promtool.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/prometheus"));
    let output = promtool.args(["test", "rules", "alerts_test.yml"]).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(())
}

#[tokio::test]
#[ignore = "system: needs Prometheus"]
async fn each_rule_fires_for_its_samples_and_not_before() {
    promtool_accepts_the_rules().await.unwrap();
}

#[test]
fn each_alert_has_a_severity_a_summary_a_runbook_and_both_tests() {
    let runbook = include_str!("../../../ops/docs/reference/alerts.md");
    let cases = include_str!("../../../ops/prometheus/alerts_test.yml");
    let causes = concat!(
        include_str!("incidents.rs"),
        include_str!("machines.rs"),
        include_str!("notifications.rs"),
        include_str!("stacks.rs"),
        include_str!("work.rs")
    );
    let rules: Vec<&str> = RULES.split("- alert: ").skip(1).collect();
    assert_eq!(rules.len(), runbook.matches("\n## ").count());
    for rule in rules {
        let name = rule.lines().next().unwrap();
        let section =
            runbook.split(&format!("\n## {name}\n")).nth(1).expect(name).split("\n## ").next().unwrap();
        let severity = section.split("**").nth(1).expect(name).trim_end_matches('.').to_lowercase();
        let link = format!(
            "runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#{}\n",
            name.to_lowercase()
        );
        for (text, part) in [
            (rule, &*format!("severity: {severity}}}")),
            (rule, "summary: "),
            (rule, &link),
            (section, "```sh\n"),
            (cases, &format!("alertname: {name},")),
            (cases, &format!("alertname=\"{name}\"")),
            (causes, &format!("\"{name}")),
        ] {
            assert!(text.contains(part), "{name} lacks {part}");
        }
    }
}

#[test]
fn each_problem_that_the_general_alert_omits_has_its_own() {
    let lists: Vec<&str> =
        RULES.split("code!~\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(!lists.is_empty());

    for code in lists.iter().flat_map(|list| list.split('|')) {
        let selector = format!("code=\"{code}\"");
        let part_of_rule = match code {
            // These rules use a metric that names the object.
            "master_unreachable" => "alert: MesarchMasterUnhealthy",
            "master_full" => "alert: MesarchMasterFull",
            "agents_unreachable" | "agents_disconnected" | "agents_unresponsive" => {
                "alert: MesarchAgentMissing"
            }
            "engine_fault" => "alert: MesarchEngineFault",
            "framework_disconnected" => "alert: MesarchFrameworkMissing",
            "service_down" => "alert: MesarchServiceDown",
            _ => selector.as_str(),
        };
        assert!(RULES.contains(part_of_rule), "{code} raises no alert");
    }
}
