//! Checks the dashboards without Grafana: their form against its schema, and their queries in a real
//! Prometheus.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use super::prometheus::Prometheus;
use crate::support::script::{folder, installed};

const COMPOSE: &str = include_str!("../../../ops/docker/compose.yml");
/// The variables that select objects.
const FILTERS: [&str; 3] = ["$agent", "$role", "$stack"];
/// A panel that has values only after a minute of outage, which `notifications.rs` waits for.
pub(super) const SERVICES_DOWN: &str = "Services that are down";

fn dashboards() -> Result<Vec<Value>> {
    let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../grafana/dashboards"))?;
    files.map(|file| Ok(serde_json::from_slice(&fs::read(file?.path())?)?)).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The names of the series that have a fixed color in a panel, each with its color.
fn colors(panel: &Value) -> impl Iterator<Item = (&str, &str)> {
    items(&panel["fieldConfig"]["overrides"])
        .map(|rule| (text(&rule["matcher"]["options"]), text(&rule["properties"][0]["value"]["fixedColor"])))
}

#[tokio::test]
#[ignore = "system: needs npm"]
async fn dashboards_match_the_schema_of_grafana() -> Result<()> {
    let version = COMPOSE.lines().find_map(|line| line.trim().strip_prefix("image: grafana/grafana:"));
    let tools = installed("grafana", version.context("compose.yml has Grafana")?).await?;
    let dashboards = dashboards()?;
    let mut source = fs::read_to_string(folder("system/monitoring").join("schema.ts"))?;
    for dashboard in &dashboards {
        source += &format!("({dashboard:#}) satisfies Dashboard;\n");
    }
    for mistake in [json!({ "unit": 1 }), json!({ "units": "s" }), json!({ "color": { "mode": "red" } })] {
        let mut dashboard = dashboards[0].clone();
        dashboard["panels"][0]["fieldConfig"]["defaults"] = mistake;
        source += &format!("// @ts-expect-error\n({dashboard}) satisfies Dashboard;\n");
    }
    fs::write(tools.join("dashboards.ts"), source)?;

    let mut compiler = Command::new(tools.join("node_modules/.bin/tsc"));
    compiler.args(["--noEmit", "--strict", "--skipLibCheck", "--lib", "es2020", "--module", "preserve"]);
    let output = compiler.arg("dashboards.ts").current_dir(&tools).output().await?;
    let errors = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "in {}:\n{}", tools.display(), String::from_utf8_lossy(&errors));
    Ok(())
}

#[test]
fn each_panel_has_a_description_and_shows_no_trouble_in_green() -> Result<()> {
    for panel in dashboards()?.iter().flat_map(|dashboard| items(&dashboard["panels"])) {
        let title = &panel["title"];
        ensure!(text(&panel["description"]).ends_with('.'), "{title} has no description");
        for (series, color) in colors(panel) {
            let is_trouble = ["failed", "error", "lost", "unreachable", "disconnected", "degraded"]
                .iter()
                .any(|word| series.to_lowercase().ends_with(word));
            let is_warning = color.ends_with("red") || color.ends_with("orange");
            ensure!(is_warning || !is_trouble, "{title}: {series} is {color}");
        }
        if panel["type"] == "stat" {
            // Without this mapping, a missing value has the color of the lowest threshold.
            let missing = &panel["fieldConfig"]["defaults"]["mappings"][0]["options"];
            let color = missing["result"]["color"].as_str().unwrap_or("green");
            ensure!(missing["match"] == "null+nan" && color != "green", "{title} may be green without data");
        }
    }
    Ok(())
}

/// Replaces the variables of a query as Grafana does. `selected` is the value of all [`FILTERS`].
fn expand(query: &str, selected: &str) -> String {
    let query =
        query.replace("$job", "mesarch").replace("$__rate_interval", "1m").replace("$__interval", "1s");
    FILTERS.iter().fold(query, |query, variable| query.replace(variable, selected))
}

/// Returns the first query of the panel with this title, with all objects selected.
pub(super) fn panel_query(title: &str) -> Result<String> {
    let dashboards = dashboards()?;
    let mut panels = dashboards.iter().flat_map(|dashboard| items(&dashboard["panels"]));
    let panel = panels.find(|panel| panel["title"] == title).with_context(|| format!("no panel {title}"))?;
    Ok(expand(text(&panel["targets"][0]["expr"]), ".*"))
}

async fn check_panel(prometheus: &Prometheus, panel: &Value) -> Result<()> {
    for target in items(&panel["targets"]) {
        let query = text(&target["expr"]);
        ensure!(prometheus.has_had_values(&expand(query, ".*")).await?, "no values: {query}");
        if FILTERS.iter().any(|variable| query.contains(variable)) {
            ensure!(!prometheus.has_had_values(&expand(query, "unknown")).await?, "not filtered: {query}");
        }
        // Grafana's palette would give these series their colors by position.
        if let legend @ ("{{state}}" | "{{result}}") = text(&target["legendFormat"]) {
            let label = legend.trim_matches(['{', '}']);
            let colored = colors(panel).map(|(series, _)| series).collect::<Vec<_>>().join("|");
            let others =
                query.trim_end_matches(" > 0").replace("{job", &format!(r#"{{{label}!~"{colored}",job"#));
            ensure!(!prometheus.has_had_values(&expand(&others, ".*")).await?, "no color: {others}");
        }
    }
    Ok(())
}

async fn check_variable(prometheus: &Prometheus, variable: &Value) -> Result<()> {
    let arguments = text(&variable["query"]).trim_start_matches("label_values(").trim_end_matches(')');
    let (selector, label) = arguments.rsplit_once(", ").context("a selector and a label")?;
    // `vector(1)` matches only the group without the label.
    let with_label = format!("count by ({label}) ({selector}) unless vector(1)");
    ensure!(prometheus.has_had_values(&expand(&with_label, ".*")).await?, "no values: {variable}");
    Ok(())
}

/// Checks that an annotation has marked several leaders, and that the mark ends while a leader stays.
async fn check_leader_marks(prometheus: &Prometheus, annotation: &Value) -> Result<()> {
    let marks = expand(text(&annotation["expr"]), ".*");
    prometheus.shows(&format!("count(count_over_time(({marks})[1h:1s])) > bool 1"), 1.0).await?;
    prometheus.shows(&format!("absent({marks})"), 1.0).await
}

/// Runs each query over the time for which `prometheus` has watched a cluster with work and failovers.
pub(super) async fn check_queries(prometheus: &Prometheus) -> Result<()> {
    let mut panels = 0;
    for dashboard in dashboards()? {
        check_leader_marks(prometheus, &dashboard["annotations"]["list"][0]).await?;
        for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query")
        {
            check_variable(prometheus, variable).await?;
        }
        for panel in items(&dashboard["panels"]).filter(|panel| panel["title"] != SERVICES_DOWN) {
            let checked = check_panel(prometheus, panel).await;
            checked.with_context(|| format!("{} {}", dashboard["title"], panel["title"]))?;
            panels += 1;
        }
    }
    ensure!(panels > 50, "only {panels} panels");
    Ok(())
}
