//! Shared code of the commands that change a cluster: they find the leader, send one request and print the
//! response.

use std::io::IsTerminal;
use std::path::Path;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::{StreamExt, stream::FuturesUnordered};
use mesarch_client::master_discovery::{self, Masters};
use mesarch_client::v1::master;
use mesarch_client::{Access, GrpcChannel};
use mesarch_client::{
    OperatorError,
    operator::{Delivery, Operator},
};
use mesarch_proto::admin::{Quantity, admin_client::AdminClient};
use mesarch_proto::api::operator_client::OperatorClient;
use mesarch_proto::security::security_client::SecurityClient;
use mesarch_types::{Quantities, Scalar};
use serde_json::Value;
use tonic::{Response, Status};

use crate::commands::completion;
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::table::{Screen, Style, render};

/// Maximum time to search for a leader, unless the command sets another one.
const LEADER_WITHIN: Duration = Duration::from_secs(10);
/// Time to search for a leader before the last known state is shown.
const ELECTION_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for a question to one master.
const CONNECTED_WITHIN: Duration = Duration::from_secs(3);
/// Flags that select the cluster.
#[derive(Clone, clap::Args)]
pub struct Target {
    /// Addresses of the masters, separated by commas
    #[arg(long, value_name = "ADDRESSES", global = true)]
    master: Option<String>,
    /// Cluster from `mesarch context list`
    #[arg(long, value_name = "NAME", global = true, add = completion::contexts())]
    pub(super) context: Option<String>,
    /// The configuration may change while a command runs, but the command must stay with its cluster.
    #[arg(skip)]
    resolved: OnceLock<Box<Masters>>,
}

/// Output format.
#[derive(Clone, Copy, Default, clap::ValueEnum)]
pub enum Output {
    /// Aligned columns
    #[default]
    Table,
    /// JSON
    Json,
}

impl Target {
    pub(super) fn new(master: Option<String>, context: Option<String>) -> Self {
        Self { master, context, resolved: OnceLock::new() }
    }

    /// Determines the masters' addresses at the first call.
    pub(super) fn masters(&self) -> Result<Masters> {
        let found = match (self.resolved.get(), &self.context) {
            (Some(known), _) => return Ok(Masters::clone(known)),
            (None, Some(name)) => master_discovery::resolve_context(name, self.master.as_deref())
                .map_err(|error| usage(error.to_string()))?,
            (None, None) => masters(self.master.as_deref())?,
        };
        Ok(Masters::clone(self.resolved.get_or_init(|| Box::new(found))))
    }

    /// Returns a client that accepts only answers of the leader.
    pub fn operator(&self) -> Result<Operator> {
        Ok(self.masters()?.operator().with_leader_timeout(LEADER_WITHIN))
    }

    /// Returns a client for commands that only show something. Without a leader, they show the last known
    /// state.
    pub(super) fn viewer(&self) -> Result<Operator> {
        Ok(self.masters()?.operator().with_leader_timeout(ELECTION_WITHIN).accepting_stale())
    }

    /// Prints which cluster is about to be changed.
    pub(super) fn announce_change(&self) -> Result<()> {
        eprint(&format!("changing the cluster at {}", self.masters()?.label()));
        Ok(())
    }
}

/// Determines the masters' addresses. `flag` is the value of `--master`.
pub fn masters(flag: Option<&str>) -> Result<Masters> {
    master_discovery::resolve(flag).map_err(|error| usage(error.to_string()))
}

/// Sends a request that changes the cluster to the leader. Prints first which cluster is changed.
pub(super) async fn change<T>(
    target: &Target,
    call: impl AsyncFn(AdminClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    target.announce_change()?;
    ask_leader(target, LEADER_WITHIN, Delivery::AtMostOnce, async |channel| {
        call(AdminClient::new(channel)).await
    })
    .await
}

/// Sends an idempotent request to the leader. If another master becomes the leader before the response, the
/// request goes there.
pub async fn ask<T>(
    target: &Target,
    call: impl AsyncFn(AdminClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    ask_within(target, LEADER_WITHIN, call).await
}

/// Like [`ask`], but searches for a leader for at most `leader_within`.
pub(super) async fn ask_within<T>(
    target: &Target,
    leader_within: Duration,
    call: impl AsyncFn(AdminClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    ask_leader(target, leader_within, Delivery::Repeatable, async |channel| {
        call(AdminClient::new(channel)).await
    })
    .await
}

/// Like [`change`], for users, ACLs, secrets and the CA.
pub(super) async fn change_security<T>(
    target: &Target,
    call: impl AsyncFn(SecurityClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    target.announce_change()?;
    ask_leader(target, LEADER_WITHIN, Delivery::AtMostOnce, async |channel| {
        call(SecurityClient::new(channel)).await
    })
    .await
}

/// Like [`ask`], for users, ACLs, secrets and the CA.
pub(super) async fn ask_security<T>(
    target: &Target,
    call: impl AsyncFn(SecurityClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    // The whole audit trail is larger than the default limit.
    let client = |channel| SecurityClient::new(channel).max_decoding_message_size(64 << 20);
    ask_leader(target, LEADER_WITHIN, Delivery::Repeatable, async |channel| call(client(channel)).await).await
}

/// Creates a call of Mesos' operator API without arguments.
pub(super) fn empty_call(kind: master::call::Type) -> master::Call {
    master::Call { r#type: Some(kind as i32), ..master::Call::default() }
}

/// Like [`ask`] or [`change`], for a call of Mesos' operator API.
pub(super) async fn call_operator(target: &Target, call: master::Call) -> Result<master::Response> {
    let is_read = call.r#type().as_str_name().starts_with("GET_");
    let delivery = if is_read { Delivery::Repeatable } else { Delivery::AtMostOnce };
    ask_leader(target, LEADER_WITHIN, delivery, async |channel| {
        OperatorClient::new(channel).submit(call.clone()).await
    })
    .await
}

async fn ask_leader<T>(
    target: &Target,
    leader_within: Duration,
    delivery: Delivery,
    call: impl AsyncFn(GrpcChannel) -> Result<Response<T>, Status>,
) -> Result<T> {
    Ok(target.operator()?.with_leader_timeout(leader_within).ask_leader(delivery, call).await?)
}

/// Sends a request to all masters at once and returns the first successful response. The caller limits the
/// time.
pub async fn ask_any_master<T>(
    target: &Target,
    call: impl AsyncFn(AdminClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    let masters = target.masters()?;
    let asked = masters.addresses.iter().map(async |master| {
        let client = AdminClient::new(masters.access.connect(master).await?);
        let answer = call(client).await;
        anyhow::Ok(answer.map_err(|status| OperatorError::of_status(master, &status))?.into_inner())
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    let mut last = anyhow!("no master addresses");
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(reply) => return Ok(reply),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Sends a request about users to all masters at once. Returns the first `wanted` answers, or those that
/// arrive in time, but at least one.
pub(super) async fn ask_each_master<T>(
    target: &Target,
    wanted: usize,
    call: impl AsyncFn(SecurityClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Result<Vec<T>> {
    let masters = target.masters()?;
    let ask = async |master: &String| {
        let answer = call(SecurityClient::new(masters.access.connect(master).await?)).await;
        anyhow::Ok(answer.map_err(|status| OperatorError::of_status(master, &status))?.into_inner())
    };
    let asked: FuturesUnordered<_> =
        masters.addresses.iter().map(|master| tokio::time::timeout(CONNECTED_WITHIN, ask(master))).collect();
    let answers: Vec<T> = asked.filter_map(async |answer| answer.ok()?.ok()).take(wanted).collect().await;
    if answers.is_empty() {
        // The search for the leader waits longer, and explains its failure.
        return Ok(vec![ask_security(target, &call).await?]);
    }
    Ok(answers)
}

/// Sends a request to one master, which need not lead. Returns `None` if it does not answer soon.
pub(super) async fn ask_master<T>(
    access: &Access,
    address: &str,
    call: impl AsyncFn(AdminClient<GrpcChannel>) -> Result<Response<T>, Status>,
) -> Option<T> {
    mesarch_client::resolve_ahead(&[address]).await;
    let asked = async { call(AdminClient::new(access.connect(address).await.ok()?)).await.ok() };
    let answer = tokio::time::timeout(CONNECTED_WITHIN, asked).await.ok()??;
    Some(answer.into_inner())
}

/// Parses amounts such as `cpus:4;mem:1024` or `mem:32G`. `field` is the flag's name for errors.
pub(super) fn amounts(field: &str, text: Option<&str>) -> Result<Vec<Quantity>> {
    let Some(text) = text else { return Ok(Vec::new()) };
    let quantities =
        Quantities::from_str(text).map_err(|error| usage(format!("{field}: {text:?}: {error}")))?;
    let amounts = quantities.iter();
    Ok(amounts.map(|(name, amount)| Quantity { name: name.to_string(), thousandths: amount.0 }).collect())
}

/// Formats amounts as `cpus:4;mem:1024`, or as a dash if there are none.
pub(super) fn show(amounts: &[Quantity]) -> String {
    match amounts {
        [] => "-".to_owned(),
        _ => {
            let pieces = amounts.iter();
            let pieces = pieces.map(|one| format!("{}:{}", one.name, Scalar(one.thousandths)));
            pieces.collect::<Vec<_>>().join(";")
        }
    }
}

/// Converts amounts to JSON.
pub(super) fn json(amounts: &[Quantity]) -> serde_json::Value {
    let amounts = amounts.iter();
    amounts.map(|one| (one.name.clone(), serde_json::json!(Scalar(one.thousandths).to_f64()))).collect()
}

/// Parses `NAME=VALUE`. `what` describes the text in errors.
pub(super) fn assignment<T: FromStr>(text: &str, what: &str) -> Result<(String, T)>
where
    T::Err: std::fmt::Display,
{
    let (name, value) =
        text.rsplit_once('=').ok_or_else(|| usage(format!("{what}: {text:?} is not NAME=VALUE")))?;
    if name.is_empty() {
        return Err(usage(format!("{what}: {text:?} has no name before the =")));
    }
    let value = value.parse().map_err(|error| usage(format!("{what}: {text:?}: {error}")))?;
    Ok((name.to_owned(), value))
}

/// Formats a table without lines. The columns in `numbers` are aligned to the right.
pub fn table(titles: &[&str], numbers: &[usize], rows: &[Vec<String>]) -> String {
    let style = |column| if numbers.contains(&column) { Style::Number } else { Style::Exact };
    let columns: Vec<_> = titles.iter().enumerate().map(|(column, &title)| (title, style(column))).collect();
    render(Screen::of_stdout(), &columns, rows)
}

/// Formats JSON objects as a list, or as a table with these fields.
pub(super) fn listing(output: Output, fields: &[&str], rows: impl Iterator<Item = Value>) -> Result<String> {
    let rows: Vec<Value> = rows.collect();
    if matches!(output, Output::Json) {
        return Ok(format!("{}\n", serde_json::to_string_pretty(&rows)?));
    }
    let cell = |value: &Value| match value.as_str() {
        Some("") => "-".to_owned(),
        Some(text) => text.to_owned(),
        None if value.is_null() => "-".to_owned(),
        None => value.to_string(),
    };
    let titles: Vec<String> = fields.iter().map(|field| field.replace('_', " ").to_uppercase()).collect();
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| fields.iter().map(|field| cell(&row[field])).collect()).collect();
    Ok(table(&titles.iter().map(String::as_str).collect::<Vec<_>>(), &[], &cells))
}

/// Reads a text file, or standard input if the path is `-`.
pub(super) fn read_input(path: &Path) -> Result<String> {
    let path = path.to_str().and_then(mesarch_security::flag_value::path_of).map_or(path, Path::new);
    if path != Path::new("-") {
        return std::fs::read_to_string(path).map_err(|error| usage(format!("{}: {error}", path.display())));
    }
    if std::io::stdin().is_terminal() {
        eprint("reading from the terminal; end with Ctrl-D");
    }
    std::io::read_to_string(std::io::stdin()).map_err(|error| usage(format!("standard input: {error}")))
}

/// Formats the number of rescinded offers.
pub(super) fn rescinded(offers: u32) -> String {
    match offers {
        0 => String::new(),
        1 => " (1 offer was rescinded)".to_owned(),
        more => format!(" ({more} offers were rescinded)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_parsed_and_formatted_alike() {
        let read = amounts("--limit", Some("mem:1024;cpus:0.5")).unwrap();
        assert_eq!(show(&read), "cpus:0.5;mem:1024");
        assert_eq!(show(&amounts("--limit", Some("mem:1.5G;disk:64MB")).unwrap()), "disk:64;mem:1536");
        assert!(amounts("--limit", Some("cpus:1G")).is_err());
        assert_eq!(json(&read), serde_json::json!({ "cpus": 0.5, "mem": 1024.0 }));
        assert_eq!(show(&amounts("--limit", None).unwrap()), "-");
        let error = amounts("--limit", Some("cpus=1")).unwrap_err().to_string();
        assert!(error.contains("--limit: \"cpus=1\""), "{error}");
    }

    #[test]
    fn invalid_assignments_are_shown_in_errors() {
        assert_eq!(assignment::<f64>("eng/web=2.5", "weight").unwrap(), ("eng/web".to_owned(), 2.5));
        for wrong in ["eng", "eng=x", "eng=", "=1"] {
            let error = assignment::<f64>(wrong, "weight").unwrap_err().to_string();
            assert!(error.contains(wrong) && error.contains("weight"), "{error}");
        }
    }

    #[test]
    fn tables_have_no_trailing_blanks() {
        let rows = [vec!["eng".to_owned(), "2".to_owned()]];
        assert_eq!(table(&["ROLE", "WEIGHT"], &[1], &rows), "ROLE  WEIGHT\neng        2\n");
    }
}
