//! `mesarch drain`, `deactivate`, `reactivate` and `gone`: take an agent out of service, and back.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use mesarch_client::operator::Operator;
use mesarch_client::v1::AgentId;
use mesarch_client::v1::master::{Call, call, call::Type};
use mesarch_proto::cluster::{
    Agent, BlockedData, DrainAgentRequest, ErrorCode, Kind, ListRequest, MarkAgentGoneRequest, NameRequest,
    Objects, agent::State,
};
use mesarch_proto::security::ListAuditRequest;
use mesarch_types::text::{first_few, shell_word};
use tokio::time::sleep;

use crate::admin_request::{Target, ask_security, call_operator, empty_call};
use crate::commands::completion;
use crate::commands::stack::lookup::reasons_to_stay;
use crate::commands::status::sentence;
use crate::confirmation::Confirmation;
use crate::duration::Span;
use crate::exit_status::{code, usage};
use crate::format::{count, printable};
use crate::messages::eprint;
use crate::model::{self, agent_label, first, named, newer_than, not_older_than, without_cluster};
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch drain node7 --wait             move or kill its tasks, and wait until it is empty
  mesarch drain node7 --deadline 1h      more time for services to move, and for jobs to finish
  mesarch drain node7 --max-grace-period 2m --mark-gone --yes
  mesarch deactivate node7               no new tasks; the running ones stay
  mesarch reactivate node7               back to work
  mesarch gone 1-S204                    the machine is lost for good
  mesarch gone node7 --allow data:shop_db   it is also off, so its database may start elsewhere

Services of stacks move first: an instance stops when its replacement is ready. Jobs and `mesarch run --detach` may finish
until the deadline. All other tasks are killed, and most frameworks start them again elsewhere.
An agent is drained when the frameworks have acknowledged the end of all its tasks. It stays drained, also after a restart,
until `mesarch reactivate`. `mesarch describe agent` shows who has drained it.";

/// Minimum pause between two polls of a draining agent.
const PAUSE: Duration = Duration::from_millis(250);

/// Selects an agent.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AgentArguments {
    /// Host name or id of the agent
    #[arg(add = completion::agents())]
    agent: String,
    #[command(flatten)]
    target: Target,
}

/// Moves services off an agent, and kills its other tasks
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct DrainArguments {
    #[command(flatten)]
    selection: AgentArguments,
    /// Wait until the agent is drained
    #[arg(long, short)]
    wait: bool,
    /// Fail if the agent is not drained within this time. The drain continues [default: no limit]
    #[arg(long, value_name = "TIME", requires = "wait")]
    timeout: Option<Span>,
    /// Time after which services and jobs are killed, even without a replacement [default: 10m]
    #[arg(long, value_name = "TIME")]
    deadline: Option<Span>,
    /// Maximum time between SIGTERM and SIGKILL [default: the grace period of each task]
    #[arg(long, value_name = "TIME")]
    max_grace_period: Option<Span>,
    /// Remove the agent for good when it is drained
    #[arg(long)]
    mark_gone: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Removes an agent for good, and reports its tasks as gone
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct GoneArguments {
    #[command(flatten)]
    selection: AgentArguments,
    /// Let a successor write this shared data at once. Its writer on the agent must be off, or they destroy
    /// the data; may be repeated
    #[arg(long, value_name = "data:NAME")]
    allow: Vec<String>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Finds the agent and runs `action` with it. If `action` removes the agent, `removal` is its name in the
/// audit trail.
fn with_agent(
    selection: &AgentArguments,
    removal: Option<&str>,
    action: impl AsyncFnOnce(&Target, &Agent, AgentId) -> Result<String>,
) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        let operator = selection.target.operator()?;
        if removal.is_some() {
            check_unambiguous(&operator, &selection.agent).await?;
        }

        let agent = &match (model::agent(&operator, &selection.agent).await, removal) {
            (Err(error), Some(removal))
                if code(&error) == Some(ErrorCode::NotFound)
                    && is_in_audit_trail(selection, removal).await =>
            {
                return print(&format!("{} is gone\n", printable(&selection.agent)));
            }
            (found, _) => found?,
        };

        let result = action(&selection.target, agent, AgentId { value: agent.id.clone() }).await?;
        print(&format!("{} {result}\n", agent_label(agent)))
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if `name` matches several agents. The host name of a reinstalled machine selects its new agent, but
/// a removal is usually meant for the old agent.
async fn check_unambiguous(operator: &Operator, name: &str) -> Result<()> {
    let agents = operator.resolve(&named(Kind::Agent, name, None)).await?.agents;
    if agents.len() <= 1 {
        return Ok(());
    }

    let ids = first_few(
        agents.iter().map(|agent| format!("{} ({}, {})", agent.short_id, agent.hostname, agent.state())),
    );
    Err(usage(format!("{name:?} matches {} agents; use one of their ids: {ids}", agents.len())))
}

/// Distinguishes a repeated command from a typo. Returns false if the caller may not read the audit trail.
async fn is_in_audit_trail(selection: &AgentArguments, action: &str) -> bool {
    let request = ListAuditRequest { search: action.to_owned(), limit: 0 };
    let reply = ask_security(&selection.target, async |mut client| client.list_audit(request.clone()).await);
    let records = reply.await.unwrap_or_default().records;
    records.iter().any(|record| record.action == action && names_agent(&record.object, &selection.agent))
}

/// Returns true if `text` is the id, the short id or the host name in `object`, which has the form
/// `ID (HOST)`.
fn names_agent(object: &str, text: &str) -> bool {
    let Some((id, host)) = object.strip_suffix(')').and_then(|rest| rest.split_once(" (")) else {
        return false;
    };
    id == text || without_cluster(id) == text || host.eq_ignore_ascii_case(text)
}

pub(crate) fn deactivate(arguments: &AgentArguments) -> Result<ExitCode> {
    with_agent(arguments, None, async |target, agent, agent_id| {
        target.announce_change()?;
        let deactivate_agent = Some(call::DeactivateAgent { agent_id });
        call_operator(target, Call { deactivate_agent, ..empty_call(Type::DeactivateAgent) }).await?;
        Ok(format!("is deactivated, and keeps {}", count(agent.tasks as usize, "task")))
    })
}

pub(crate) fn reactivate(arguments: &AgentArguments) -> Result<ExitCode> {
    with_agent(arguments, None, async |target, _, agent_id| {
        target.announce_change()?;
        let reactivate_agent = Some(call::ReactivateAgent { agent_id });
        match call_operator(target, Call { reactivate_agent, ..empty_call(Type::ReactivateAgent) }).await {
            // Mesos' API treats a repetition as an error.
            Err(error) if code(&error) == Some(ErrorCode::NotDeactivated) => {
                Ok("is not deactivated".to_owned())
            }
            reply => reply.map(|_| "is reactivated".to_owned()),
        }
    })
}

pub(crate) fn gone(arguments: &GoneArguments) -> Result<ExitCode> {
    let mut was_present = false;
    let status = with_agent(
        &arguments.selection,
        Some("mark_agent_gone"),
        async |target, agent, agent_id| {
            was_present = true;
            let (freed, blocked) = split_blocked_data(agent, &arguments.allow)?;
            let label = agent_label(agent);
            let condition = agent.state();
            let tasks = agent.tasks;
            let consequence = format!(
                "removes the {condition} agent {label} for good, with its persistent volumes and all tasks (you see {tasks}){}{}",
                lost_data(agent),
                freed_data(&freed)
            );
            arguments.confirmation.ask(target, &consequence)?;

            if freed.is_empty() {
                // Masters of version 0.1 have only this call.
                let mark_agent_gone = Some(call::MarkAgentGone { agent_id });
                call_operator(target, Call { mark_agent_gone, ..empty_call(Type::MarkAgentGone) }).await?;
            } else {
                let request =
                    MarkAgentGoneRequest { agent: agent.id.clone(), allow: arguments.allow.clone() };
                target.operator()?.mark_agent_gone(&request).await?;
            }
            Ok(format!("is gone{}", blocked_data(agent, &blocked)))
        },
    )?;

    if !was_present && !arguments.allow.is_empty() {
        bail!(
            "--allow has freed nothing, because the agent was gone already; if the data is still blocked, \
             `mesarch status` shows the command that frees it"
        );
    }
    Ok(status)
}

fn consent_name(data: &BlockedData) -> String {
    format!("data:{}", data.volume)
}

/// Divides the shared data with a single writer on an agent into that which `allow` names, and the rest.
fn split_blocked_data<'a>(
    agent: &'a Agent,
    allow: &[String],
) -> Result<(Vec<&'a BlockedData>, Vec<&'a BlockedData>)> {
    let names: Vec<_> = agent.blocked_data.iter().map(consent_name).collect();
    if let Some(unknown) = allow.iter().find(|name| !names.contains(name)) {
        let possible = if names.is_empty() { "none".to_owned() } else { first_few(&names) };
        return Err(usage(format!(
            "--allow {unknown:?} names no shared data with a single writer on {}, which has {possible}",
            agent_label(agent)
        )));
    }

    Ok(agent.blocked_data.iter().partition(|data| allow.contains(&consent_name(data))))
}

/// Continues the question about a removal with the shared data that gets a new writer at once.
fn freed_data(freed: &[&BlockedData]) -> String {
    if freed.is_empty() {
        return String::new();
    }
    let volumes = first_few(freed.iter().map(|data| &data.volume));
    format!(
        "; a successor writes {volumes} at once, which destroys a database if the old instance still runs"
    )
}

/// Continues the result of a removal with the shared data that waits, and the commands that free it.
fn blocked_data(agent: &Agent, blocked: &[&BlockedData]) -> String {
    if blocked.is_empty() {
        return String::new();
    }

    let host = printable(&agent.hostname);
    let mut text = format!(
        ", but instances there may still write shared data. Their successors wait until the agent has stopped them.\n\
         If the agent does not run, make sure that {host} is off, and then free the data (for a removed stack, \
         after its next deploy):"
    );
    for data in blocked {
        let name = shell_word(&consent_name(data)).to_string();
        text.push_str(&format!(
            "\n  mesarch stack resume {} --allow {}",
            printable(&data.stack),
            printable(&name)
        ));
    }
    text
}

/// Continues the question about a removal with the volumes of stacks on the agent.
fn lost_data(agent: &Agent) -> String {
    if agent.volumes.is_empty() {
        return String::new();
    }
    format!(
        "; the users of {} lose their data, and wait for `mesarch stack volume assign`",
        first_few(&agent.volumes)
    )
}

/// Continues a sentence about a drain with the volumes of stacks on the agent.
fn stopped_data(agent: &Agent) -> String {
    if agent.volumes.is_empty() {
        return String::new();
    }
    format!(
        "; the users of {} cannot move, and stay down until `mesarch reactivate`",
        first_few(&agent.volumes)
    )
}

pub(crate) fn drain(arguments: &DrainArguments) -> Result<ExitCode> {
    let removal = if arguments.mark_gone { Some("drain_agent") } else { None };
    with_agent(&arguments.selection, removal, async |target, agent, _| {
        let has_options =
            arguments.mark_gone || arguments.deadline.is_some() || arguments.max_grace_period.is_some();
        // A repeated command only waits.
        if has_options || !agent.has_drain {
            start_drain(arguments, target, agent).await?;
        }

        if !arguments.wait {
            if agent.state() == State::Drained {
                return Ok(format!("is drained{}", stopped_data(agent)));
            }
            return Ok(format!("is draining; `mesarch drain {} --wait` waits for the end", agent.short_id));
        }

        let Some(limit) = arguments.timeout else { return wait_until_drained(target, agent).await };
        match tokio::time::timeout(limit.0, wait_until_drained(target, agent)).await {
            Ok(result) => result,
            Err(_) => bail!("{} is not drained after {limit}; the drain continues", agent_label(agent)),
        }
    })
}

/// Asks the user for confirmation, and then requests the drain.
async fn start_drain(arguments: &DrainArguments, target: &Target, agent: &Agent) -> Result<()> {
    let when = if !agent.is_connected { " as soon as it returns" } else { "" };
    let then = if arguments.mark_gone {
        format!(", and then removes the agent for good{}", lost_data(agent))
    } else {
        stopped_data(agent)
    };
    let consequence = format!(
        "moves services first, and kills all tasks on {} (you see {}){when}{then}",
        agent_label(agent),
        agent.tasks
    );
    arguments.confirmation.ask(target, &consequence)?;

    let request = DrainAgentRequest {
        agent: agent.id.clone(),
        max_grace_period_ms: arguments.max_grace_period.map(Span::as_ms),
        mark_gone: arguments.mark_gone,
        deadline_ms: arguments.deadline.map(Span::as_ms),
    };
    target.operator()?.drain_agent(&request).await?;
    Ok(())
}

async fn wait_until_drained(target: &Target, agent: &Agent) -> Result<String> {
    let mut reported = String::new();
    let mut report = |text: String| {
        if text != reported {
            eprint(&text);
            reported = text;
        }
    };

    let operator = target.operator()?;
    let mut freshness = None;
    loop {
        let found =
            match operator.find(&NameRequest { freshness, ..named(Kind::Agent, &agent.id, None) }).await {
                Ok(found) => found,
                Err(error) if error.code() == Some(ErrorCode::NotFound) => return Ok("is gone".to_owned()),
                Err(error) => {
                    report(format!("{error}; trying again"));
                    sleep(PAUSE).await;
                    continue;
                }
            };

        let current = first(found.agents.clone())?;
        match current.state() {
            State::Drained => return Ok(format!("is drained{}", stopped_data(agent))),
            _ if !current.has_drain => {
                bail!("the drain of {} is over: somebody has reactivated the agent", agent_label(agent))
            }
            State::Draining | State::Unresponsive | State::Disconnected => {
                if let Some(text) = progress(&operator, &found, agent).await {
                    report(text);
                }
            }
            state => bail!(
                "{} is {state}; the drain continues if it returns, and `mesarch gone` gives it up",
                agent_label(agent)
            ),
        }

        freshness = newer_than(found.source.as_ref());
        sleep(PAUSE).await;
    }
}

/// Says what a drain waits for. `found` has the agent.
async fn progress(operator: &Operator, found: &Objects, agent: &Agent) -> Option<String> {
    let freshness = not_older_than(found.source.as_ref());
    let agent = Some(agent.id.clone());
    let live = operator
        .list(&ListRequest { freshness, kind: Kind::Task.into(), agent, ..ListRequest::default() })
        .await
        .ok()?
        .tasks;
    let reasons: String = reasons_to_stay(operator, &live)
        .await
        .iter()
        .map(|reason| format!("\n  {}", printable(reason)))
        .collect();

    if let Some(problem) = found.problems.first() {
        return Some(format!("{} {}.{reasons}", sentence(problem), problem.remedy));
    }
    Some(match live.len() {
        0 => {
            "waiting for frameworks to acknowledge the ends of their tasks, or for tasks that you may not see"
                .to_owned()
        }
        tasks => format!(
            "waiting for {} to end: {}{reasons}",
            count(tasks, "task"),
            first_few(live.iter().map(|task| &task.name))
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_frees_only_the_blocked_data_that_it_names() {
        let data = |volume: &str| BlockedData { stack: "shop".to_owned(), volume: volume.to_owned() };
        let agent = Agent { blocked_data: vec![data("db"), data("queue")], ..Agent::default() };

        let (freed, blocked) = split_blocked_data(&agent, &["data:db".to_owned()]).unwrap();
        assert_eq!(freed, [&data("db")]);
        assert_eq!(blocked, [&data("queue")]);

        for wrong in ["db", "data:other"] {
            let error = split_blocked_data(&agent, &[wrong.to_owned()]).unwrap_err();
            assert!(error.to_string().contains("names no shared data"), "{error}");
        }
    }
}
