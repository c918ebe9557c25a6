//! `mesarch recover`: restarts a cluster without quorum from the data of one remaining master.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use mesarch_storage::{DivergenceMarker, ListenAddresses, OfflineDataDir, RemovalMarker};

use crate::commands::cluster_restore::{RestorePoint, Target, create_data_dir};
use crate::commands::debug::{self, Past};
use mesarch_cli::exit_status::usage;
use mesarch_cli::messages::eprint;
use mesarch_cli::process::print;

const EXAMPLES: &str = "\
Examples:
  mesarch recover --from /var/lib/mesarch --look       show the last entry of a remaining master
  mesarch recover --from /var/lib/mesarch --data-dir /var/lib/mesarch-new --i-accept-losing-what-only-others-had

If a majority of the masters can be restarted with their disks, do that instead, because it loses no data.";

/// Restarts a cluster that has lost most of its masters for good
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Data directory of the stopped master, or a copy; it is not changed
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Only print the last entry of this master. Of several remaining masters, use the one with the highest
    /// last term, and then the highest last entry
    #[arg(long, conflicts_with_all = ["data_dir", "cluster_key", "member", "incarnation", "i_accept_losing_what_only_others_had"])]
    look: bool,
    /// Index of the last entry to apply, for example to stop before damaged data
    /// [default: the last entry of the log]
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    #[command(flatten)]
    target: Option<Target>,
    /// Accept the loss of acknowledged changes that this master had not received from the lost masters
    #[arg(long)]
    i_accept_losing_what_only_others_had: bool,
    /// Accept data of a master that was found damaged or was removed from the cluster; its data may be wrong
    /// or out of date
    #[arg(long)]
    i_accept_a_damaged_or_removed_master: bool,
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    if !arguments.look && arguments.target.is_none() {
        return Err(usage("requires --look or --data-dir"));
    }

    let dir = debug::open(&arguments.from, "--from")?;
    let past = Past::up_to(&dir, arguments.to)?;
    let last = past.last();
    let summary = past.summary();
    print(&format!("{}: {summary}\n", arguments.from.display()))?;
    check_markers(&dir, last.index, arguments.look || arguments.i_accept_a_damaged_or_removed_master)?;
    if arguments.look {
        return Ok(ExitCode::SUCCESS);
    }
    let Some(target) = arguments.target else {
        return Ok(ExitCode::SUCCESS);
    };

    eprint(
        "changes that this master had not received are lost: missing tasks are adopted when their agents reconnect, but \
         missing frameworks, quotas and other settings are gone",
    );
    if !arguments.i_accept_losing_what_only_others_had {
        return Err(usage(
            "nothing was changed; confirm the loss with --i-accept-losing-what-only-others-had",
        ));
    }

    // The directory knows the disk of each master that was a member together with its own.
    let members = dir.identity().peers.keys().copied().chain([dir.identity().node.0]).collect();
    let addresses = match ListenAddresses::read(&arguments.from) {
        Ok(Some(stored)) if !stored.client.ip().is_unspecified() => vec![stored.client.to_string()],
        // A damaged file must not prevent the recovery.
        _ => Vec::new(),
    };
    let state = past.into_state();
    create_data_dir(&target, RestorePoint { source: arguments.from, state, last, members, addresses })?;
    Ok(ExitCode::SUCCESS)
}

/// Reports damage or removal of a master whose state after entry `last` is to be used. Returns an error
/// unless accepted.
fn check_markers(dir: &OfflineDataDir, last: u64, is_accepted: bool) -> Result<()> {
    let damage = dir.damage()?.filter(|damage| damage.may_be_in(last));
    let removal = dir.removal()?;
    if let Some(DivergenceMarker { agreed, differs, .. }) = damage {
        let hint = agreed.map_or(String::new(), |agreed| format!("; use --to {agreed} to stop before that"));
        eprint(&format!(
            "this master is damaged: its state differed from the other masters after entry {differs}{hint}"
        ));
    }
    if let Some(RemovalMarker { decided }) = removal {
        eprint(&format!("this master was removed from the cluster by entry {decided}: it has no newer data"));
    }

    if is_accepted || damage.is_none() && removal.is_none() {
        return Ok(());
    }
    Err(usage("nothing was changed; accept this with --i-accept-a-damaged-or-removed-master"))
}

#[cfg(test)]
mod tests {
    use mesarch_storage::DataDir;
    use mesarch_types::NodeId;

    use super::*;

    #[test]
    fn damaged_or_removed_masters_must_be_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let dir = DataDir::open(folder.path(), NodeId(1)).unwrap();
        dir.release();
        let is_usable = |last, is_accepted| {
            let stopped = OfflineDataDir::open(folder.path()).unwrap();
            check_markers(&stopped, last, is_accepted).is_ok()
        };
        assert!(is_usable(90, false));
        dir.record_damage(&DivergenceMarker { agreed: Some(50), differs: 60, again: false }).unwrap();
        assert_eq!([is_usable(50, false), is_usable(51, false), is_usable(51, true)], [true, false, true]);
        dir.clear_damage().unwrap();
        dir.record_removal(RemovalMarker { decided: 70 }).unwrap();
        assert_eq!([is_usable(50, false), is_usable(50, true)], [false, true]);
    }
}
