//! `mesarch stack volume`: lists, assigns and deletes the data of stacks.

use anyhow::{Result, bail};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{VolumeCopies, VolumeCopy, volume_copy::State};
use mesarch_proto::stack::{AssignVolume, change_request::Change};
use mesarch_types::{data::VolumeId, text::first_few};

use super::follower::UNKNOWN_STATE;
use super::{StackName, pages};
use crate::admin_request::{Output, Target};
use crate::commands::completion;
use crate::confirmation::Confirmation;
use crate::exit_status::usage;
use crate::format::{printable, size};
use crate::messages::eprint;
use crate::model::{self, agent_label, without_cluster};
use crate::process::print_line;

pub(super) const EXAMPLES: &str = "\
Examples:
  mesarch stack volume list                             all data of stacks, with its agents and sizes
  mesarch stack volume assign shop data node2           use the copy that you have made on node2
  mesarch stack volume assign shop data node2 --empty   start there without the data
  mesarch stack volume rm shop shop_data --agent node1  delete the copy that `assign` has made old
  mesarch stack volume rm shop shop:/srv/db             forget a host path; its files stay

A volume is a named volume, a writable host path, or all anonymous volumes of a service. Name it as `list` does; `assign` also takes its
key in the file, its host path or its service. Its data stays on the agent of its first use, also after `mesarch stack rm`.";

const LIST_EXAMPLES: &str = "\
Examples:
  mesarch stack volume list
  mesarch stack volume list shop -o json

States:
  in use        an instance mounts it
  unused        no instance mounts it now
  old copy      `assign` has chosen the copy on another agent
  conflict      one of several copies, which may be the real data; compare them, and choose one with `assign`
  missing       it had files, and has none now; no instance starts until they return, or until `assign --empty`
  replaced      another folder is in its place; no instance starts until the data returns, or until `assign`
  shared        several agents reach it
  not created   no instance has used it yet
  no answer     its agent, the disk or the Docker Engine does not answer
  agent gone    its agent was removed for good";

const ASSIGN_EXAMPLES: &str = "\
Examples:
  mesarch stack volume assign shop data node2           after you have copied the data, or if several agents have a copy
  mesarch stack volume assign shop /srv/db node2        a host path
  mesarch stack volume assign shop db node2             the anonymous volumes of the service db
  mesarch stack volume assign shop data node1 --empty   the data is lost; start without it

To move data, scale its services to 0, copy the files, assign the volume, and scale them up. The old copy stays.";

const RM_EXAMPLES: &str = "\
Examples:
  mesarch stack volume rm shop shop_data                 all copies, also after `mesarch stack rm shop`
  mesarch stack volume rm shop shop_data --agent node1   only the copy on node1

A service that still has the volume in its file starts with an empty one. If the agent is gone, only the record is dropped.

A host path is only forgotten, also if the `driver_opts` of a volume bind it. Its files stay on the machine, and a service starts on
them again only after `assign`.";

#[derive(clap::Subcommand)]
pub(super) enum Action {
    /// Lists the data of stacks with its agents, users and sizes
    #[command(alias = "ls", after_help = LIST_EXAMPLES)]
    List {
        /// Name of a stack, which may have been removed [default: all stacks]
        #[arg(add = completion::stacks())]
        stack: Option<String>,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Chooses the agent whose copy of a volume the services use. Moves no data
    #[command(after_help = ASSIGN_EXAMPLES)]
    Assign {
        #[command(flatten)]
        volume: VolumeName,
        /// Host name or id of the agent
        #[arg(value_name = "HOST", add = completion::agents())]
        agent: String,
        /// Accept that the volume is empty or missing there
        #[arg(long)]
        empty: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Deletes the data of a volume that no instance uses. Only forgets a host path, whose files stay
    #[command(alias = "remove", after_help = RM_EXAMPLES)]
    Rm {
        #[command(flatten)]
        stack: StackName,
        /// Exact name of the volume, as `list` prints it
        volume: String,
        /// Remove only the copy on the agent with exactly this host name or id
        #[arg(long, value_name = "HOST", add = completion::agents())]
        agent: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(clap::Args)]
pub(super) struct VolumeName {
    #[command(flatten)]
    stack: StackName,
    /// Name of the volume, its key in the file, its host path, or the service with anonymous volumes
    volume: String,
}

pub(super) async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::List { stack, output } => {
            let copies = list(&target.operator()?, stack.as_deref().unwrap_or_default()).await?.copies;
            pages::print_list(&copies, output, pages::volumes)
        }
        Action::Assign { volume, agent, empty, confirmation } => {
            assign(target, &volume, &agent, empty, &confirmation).await
        }
        Action::Rm { stack, volume, agent, confirmation } => {
            remove(target, &stack.name, &volume, agent.as_deref(), &confirmation).await
        }
    }
}

/// Names the data that a removed stack has left. This is only a hint, so a failed request does not count.
pub(super) async fn print_remaining(operator: &Operator, stack: &str) -> Result<()> {
    let copies = operator.list_volumes(stack).await.unwrap_or_default().copies;
    let remaining = first_few(copies.iter().filter(|copy| is_local(copy)).map(describe));
    if remaining.is_empty() {
        return Ok(());
    }
    if copies.iter().any(|copy| copy.state() == State::Conflict) {
        return print_line(&format!("this data stays, with copies that may differ: {remaining}"));
    }

    let has_host_path = copies.iter().any(|copy| VolumeId::from(copy.name.as_str()).host_path().is_some());
    let effect = if has_host_path { "deletes a volume, and forgets a host path" } else { "deletes it" };
    print_line(&format!("this data stays: {remaining}; `mesarch stack volume rm {stack} VOLUME` {effect}"))
}

/// Returns the copies of a stack's volumes, and warns if the list may be incomplete.
async fn list(operator: &Operator, stack: &str) -> Result<VolumeCopies> {
    let listed = operator.list_volumes(stack).await?;
    if !listed.silent_hosts.is_empty() {
        let hosts = printable(&first_few(&listed.silent_hosts));
        eprint(&format!("warning: no answer from {hosts}; there may be more data"));
    }
    Ok(listed)
}

impl VolumeName {
    /// Returns the id of the volume, and its copies.
    fn select(&self, mut copies: Vec<VolumeCopy>) -> Result<(String, Vec<VolumeCopy>)> {
        let stack = &self.stack.name;
        let name = &self.volume;
        let key_id = format!("{stack}_{name}");
        let path_id = format!("{stack}:{}", name.trim_end_matches('/'));
        let service_prefix = format!("{key_id}@");

        let ids = || copies.iter().map(|copy| &copy.name);
        let exact = [name, &key_id, &path_id].into_iter().find_map(|wanted| ids().find(|id| *id == wanted));
        let found = exact
            .or_else(|| {
                ids().find(|id| {
                    id.split_once('.').is_some_and(|(_team, rest)| rest == name.as_str() || rest == key_id)
                })
            })
            .or_else(|| ids().find(|id| id.starts_with(&service_prefix)));
        let Some(id) = found.cloned() else {
            return Err(usage(format!(
                "{stack} has no volume {name:?}; see `mesarch stack volume list {stack}`"
            )));
        };

        copies.retain(|copy| copy.name == id);
        Ok((id, copies))
    }
}

async fn assign(
    target: &Target,
    name: &VolumeName,
    agent: &str,
    accepts_empty: bool,
    confirmation: &Confirmation,
) -> Result<()> {
    let operator = target.operator()?;
    let stack = &name.stack.name;
    let agent = model::agent(&operator, agent).await?;
    let (id, copies) = name.select(list(&operator, stack).await?.copies)?;

    let label = agent_label(&agent);
    let even = if accepts_empty { ", even if it is empty" } else { "" };
    let mut consequence =
        format!("lets the users of {id} run with the copy on {label}{even}, and moves no data");
    let rejected = copies.iter().filter(|copy| copy.state() == State::Conflict && copy.agent_id != agent.id);
    let rejected = first_few(rejected.map(describe));
    if !rejected.is_empty() {
        consequence += &format!("; it decides against {rejected}");
    }
    confirmation.ask(target, &consequence)?;

    let assign = AssignVolume { volume: id.clone(), agent: agent.id, accepts_empty };
    operator.change_stack(stack, Change::AssignVolume(assign)).await?;
    print_line(&format!("{id} is assigned to {label}"))
}

async fn remove(
    target: &Target,
    stack: &str,
    id: &str,
    agent: Option<&str>,
    confirmation: &Confirmation,
) -> Result<()> {
    let operator = target.operator()?;
    let copies = select_for_removal(list(&operator, stack).await?, stack, id, agent)?;

    // The masters check each copy, but a refusal should not come after the deletion of another one.
    for copy in &copies {
        check_removable(copy)?;
    }
    let volume = VolumeId::from(id);
    confirmation.ask(target, &describe_removal(&volume, &copies))?;

    for copy in &copies {
        let hostname = &copy.hostname;
        if operator.remove_volume(id, &copy.agent_id).await?.is_deleted {
            print_line(&format!("deleted {id} on {hostname}"))?;
        } else if let Some(path) = volume.host_path() {
            print_line(&format!("forgot {id} on {hostname}; its files stay there in {path}"))?;
        } else {
            print_line(&format!("dropped the record of {id} on {hostname}; no files were deleted"))?;
        }
    }
    Ok(())
}

/// Describes the effect of `rm`, for the question before it.
fn describe_removal(id: &VolumeId, copies: &[VolumeCopy]) -> String {
    let all = copies.iter().map(describe).collect::<Vec<_>>().join(", ");
    let has_conflict = copies.iter().any(|copy| copy.state() == State::Conflict);
    let doubt = if has_conflict { ", although this copy may be the real data" } else { "" };

    match id.host_path() {
        Some(path) => format!("forgets {all}{doubt}; the files stay in {path}"),
        None => format!("deletes all files of {all} for good{doubt}"),
    }
}

/// Returns the copies that `rm` deletes. Names must be exact: after a deletion, a short name could match
/// something else, which a repetition would delete too.
fn select_for_removal(
    listed: VolumeCopies,
    stack: &str,
    id: &str,
    agent: Option<&str>,
) -> Result<Vec<VolumeCopy>> {
    let mut copies = listed.copies;
    copies.retain(|copy| copy.name == id);
    if copies.is_empty() {
        return Err(usage(format!(
            "{stack} has no volume {id:?}; use the exact name from `mesarch stack volume list {stack}`"
        )));
    }

    let Some(agent) = agent else {
        if !listed.silent_hosts.is_empty() {
            bail!("not all copies of {id} are known while agents do not answer; name one with --agent");
        }
        if copies.iter().any(|copy| copy.state() == State::Conflict) {
            bail!(
                "each copy of {id} may be the real data; choose one with `mesarch stack volume assign`, or \
                 name the one to delete with --agent"
            );
        }
        // The masters delete the current copy only after the old ones.
        copies.sort_by_key(|copy| copy.state() != State::OldCopy);
        return Ok(copies);
    };

    copies.retain(|copy| {
        copy.hostname == agent || copy.agent_id == agent || without_cluster(&copy.agent_id) == agent
    });
    match copies.len() {
        0 => Err(usage(format!("{id} has no copy on {agent}"))),
        1 => Ok(copies),
        _ => {
            let ids = first_few(copies.iter().map(|copy| &copy.agent_id));
            Err(usage(format!("{agent} stands for several agents with a copy of {id}; name one of {ids}")))
        }
    }
}

fn check_removable(copy: &VolumeCopy) -> Result<()> {
    let VolumeCopy { name, hostname, .. } = copy;
    match copy.state() {
        State::Unknown => bail!("{name} {UNKNOWN_STATE}"),
        State::Shared => bail!("{name} is shared data, which Mesarch does not delete"),
        State::InUse => bail!(
            "{name} is in use on {hostname}; remove its services or scale them to 0, or choose another copy with --agent"
        ),
        State::NoAnswer => bail!(
            "{name} is on {hostname}, whose agent, disk or Docker Engine does not answer; repair that, or give \
             up the agent with `mesarch gone`"
        ),
        _ if copy.agent_id.is_empty() => bail!("no instance has used {name} yet"),
        _ => Ok(()),
    }
}

fn is_local(copy: &VolumeCopy) -> bool {
    !matches!(copy.state(), State::Shared | State::NotCreated | State::AgentGone)
}

/// Formats a copy as `shop_data on node1 (1.5G)`.
fn describe(copy: &VolumeCopy) -> String {
    let size = copy.bytes.map_or_else(|| "size unknown".to_owned(), size);
    format!("{} on {} ({size})", copy.name, copy.hostname)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_has_several_names() {
        let ids = ["shop_data", "shop:/srv/db", "shop_db@1f0c9a27", "outside"];
        let copies = ids.map(|id| VolumeCopy { name: id.to_owned(), ..Default::default() });
        let select = |volume: &str| {
            let name = VolumeName { stack: StackName { name: "shop".to_owned() }, volume: volume.to_owned() };
            name.select(copies.to_vec()).map(|(id, _)| id).unwrap_or_default()
        };
        assert_eq!(ids.map(select), ids);
        assert_eq!(["data", "/srv/db/", "db", "outside"].map(select), ids);
        assert_eq!(select("d"), "");
    }

    #[test]
    fn a_removal_takes_only_exact_names_and_no_doubtful_copy_by_itself() {
        let id = "shop_db@1f0c9a27";
        let copy = VolumeCopy {
            state: State::Unused.into(),
            name: id.into(),
            hostname: "node10".into(),
            ..Default::default()
        };
        let conflict = VolumeCopy { state: State::Conflict.into(), ..copy.clone() };
        let list = |copies| VolumeCopies { copies, silent_hosts: Vec::new() };
        let one = list(vec![copy.clone()]);
        let incomplete = VolumeCopies { silent_hosts: vec!["node2".into()], ..one.clone() };

        for (listed, name, agent, is_selected) in [
            (one.clone(), id, None, true),
            (one.clone(), "db", None, false),
            (one, id, Some("node1"), false),
            (incomplete.clone(), id, None, false),
            (incomplete, id, Some("node10"), true),
            (list(vec![conflict]), id, None, false),
            (list(vec![copy; 2]), id, Some("node10"), false),
        ] {
            assert_eq!(
                select_for_removal(listed, "shop", name, agent).is_ok(),
                is_selected,
                "{name} {agent:?}"
            );
        }
    }

    #[test]
    fn a_removal_takes_the_old_copies_first_or_only_that_of_the_named_agent() {
        let copy = |agent: &str, state: State| VolumeCopy {
            name: "data".into(),
            agent_id: format!("{}-{agent}", uuid::Uuid::nil()),
            state: state.into(),
            ..Default::default()
        };
        let current = copy("S1", State::Unused);
        let old = copy("S2", State::OldCopy);
        let listed = VolumeCopies { copies: vec![current.clone(), old.clone()], silent_hosts: Vec::new() };
        let select = |agent| select_for_removal(listed.clone(), "shop", "data", agent);

        assert_eq!(select(None).unwrap(), [old.clone(), current.clone()]);
        assert_eq!(select(Some(&current.agent_id)).unwrap(), listed.copies[..1]);
        assert_eq!(select(Some("S2")).unwrap(), [old]);
        assert_eq!(select(Some("S3")).unwrap_err().to_string(), "data has no copy on S3");
    }

    #[test]
    fn only_the_copies_of_the_named_volume_of_a_team_are_selected() {
        let ids = ["team.shop_logs", "team.shop_data"];
        let copies = ids.map(|id| VolumeCopy { name: id.to_owned(), ..Default::default() });

        for volume in ["data", "shop_data"] {
            let name = VolumeName { stack: StackName { name: "shop".to_owned() }, volume: volume.to_owned() };
            let (_, selected) = name.select(copies.to_vec()).unwrap();
            assert_eq!(selected, copies[1..]);
        }
    }

    #[test]
    fn a_copy_in_an_unknown_state_is_not_removed() {
        let copy = |state| VolumeCopy { state, agent_id: "S1".into(), ..Default::default() };
        assert!(check_removable(&copy(State::Unused.into())).is_ok());
        assert!(check_removable(&copy(99)).is_err());
    }
}
