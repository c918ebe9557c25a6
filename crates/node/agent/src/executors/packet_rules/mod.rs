//! Keeps the agent's packet rules, which confine the tasks of teams and close the ports that no file has published.
//!
//! A run that needs rules has a [`Claim`], and starts only when the rules cover it. The rules are one nftables table, which exists while
//! there are claims and outlasts the agent's process. It is replaced as a whole when it differs from what the agent has installed, for
//! example after a firewall has deleted all rules. It only refuses packets, so it never opens what a firewall has closed.

mod claim;
mod table;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesarch_containers::users;
use mesarch_forwarder::machine::{IP, NFT, ToolError, nft};
use mesarch_routes::Table;
use mesarch_types::ContainerId;
use tokio::{sync::watch, task::spawn_blocking, time::timeout};

use self::table::{MARK, Workload};
pub(crate) use self::{claim::Claim, table::RuleSettings};

/// Maximum pause between two checks of the rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum time for which a run waits for its rules.
const INSTALL_WITHIN: Duration = Duration::from_secs(45);

/// Returns the reason why this agent keeps no rules. Blocking.
pub(crate) fn unavailable(is_turned_off: bool) -> Option<&'static str> {
    if is_turned_off {
        return Some("the agent runs with --no-packet-rules");
    }
    NFT.unavailable().or_else(|| IP.unavailable())
}

/// The claims on the rules of an agent. Clones share them. The default accepts no claims.
#[derive(Clone, Debug, Default)]
pub(crate) struct PacketRules {
    is_enabled: bool,
    claims: watch::Sender<BTreeMap<ContainerId, Claim>>,
    outcome: watch::Sender<Outcome>,
}

/// The result of the last check.
#[derive(Debug, Default)]
struct Outcome {
    /// The runs whose claims it has covered.
    runs: BTreeSet<ContainerId>,
    fault: Option<String>,
}

impl PacketRules {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// Adds the claim of a run, if it has one.
    pub(crate) fn add(&self, run: &ContainerId, claim: impl FnOnce() -> Option<Claim>) {
        if let Some(claim) = self.is_enabled.then(claim).flatten() {
            self.claims.send_modify(|claims| drop(claims.insert(run.clone(), claim)));
        }
    }

    pub(crate) fn remove(&self, run: &ContainerId) {
        self.claims.send_if_modified(|claims| claims.remove(run).is_some());
    }

    /// Waits until the rules cover the claim of a run. The error is the reason why they do not.
    pub(crate) async fn installed(&self, run: &ContainerId) -> Result<(), String> {
        if !self.claims.borrow().contains_key(run) {
            return Ok(());
        }
        let mut outcomes = self.outcome.subscribe();
        let fault = async {
            let outcome = outcomes.wait_for(|outcome| outcome.runs.contains(run)).await;
            outcome.map_or_else(|error| Some(error.to_string()), |outcome| outcome.fault.clone())
        };
        let late = |_| Some(format!("no result within {} s", INSTALL_WITHIN.as_secs()));
        timeout(INSTALL_WITHIN, fault).await.unwrap_or_else(late).map_or(Ok(()), Err)
    }

    /// The reason why the rules cannot be installed now.
    pub(crate) fn fault(&self) -> Option<String> {
        self.outcome.borrow().fault.clone()
    }

    /// Keeps the rules in line with the claims. The runs of an earlier agent process must have theirs already.
    pub(crate) async fn keep(self, settings: RuleSettings, routes: watch::Receiver<Option<Table>>) {
        if settings.is_outside_cluster_networks() {
            tracing::warn!(
                address = %settings.addresses.cluster,
                "the agent's address is outside of --cluster-networks; add the machines that need its internal ports"
            );
        }
        let mut claims = self.claims.subscribe();
        let mut installer = Installer { table: settings.table_name(), installed: None, may_exist: true };
        loop {
            let wanted = claims.borrow_and_update().clone();
            let runs = BTreeSet::from_iter(wanted.keys().cloned());
            let result = if runs.is_empty() {
                installer.remove().await;
                Ok(())
            } else {
                let table = routes.borrow().clone().unwrap_or_default();
                let workload = workload(wanted.into_values().collect(), &table).await;
                installer.ensure(table::script(&settings, &workload)).await
            };
            self.outcome.send_replace(Outcome { runs, fault: result.err().map(|error| error.to_string()) });
            let _ = timeout(CHECK_INTERVAL, claims.changed()).await;
        }
    }
}

async fn workload(claims: Vec<Claim>, routes: &Table) -> Workload {
    let names = BTreeSet::from_iter(claims.iter().map(|claim| claim.user.clone()));
    // A run whose user does not exist fails to start.
    let with_id = |name: String| users::find(&name).ok().map(|user| (name, user.uid.as_raw()));
    let ids = spawn_blocking(move || BTreeMap::from_iter(names.into_iter().filter_map(with_id))).await;
    let published = routes.services.values().flat_map(|route| &route.service.published).copied().collect();
    Workload { claims, user_ids: ids.unwrap_or_default(), published }
}

/// Changes the rules of the machine.
struct Installer {
    table: String,
    installed: Option<Installed>,
    /// False if the table has been removed.
    may_exist: bool,
}

struct Installed {
    script: String,
    /// The result of [`Installer::list`] directly after the script.
    listing: String,
}

impl Installer {
    async fn ensure(&mut self, script: String) -> Result<(), ToolError> {
        if let Some(installed) = self.installed.as_ref().filter(|installed| installed.script == script) {
            if self.list().await.is_ok_and(|listing| listing == installed.listing) {
                return Ok(());
            }
            tracing::warn!("another program has changed the agent's packet rules; installing them again");
        }
        self.installed = None;
        self.may_exist = true;
        nft(&format!("{}\n{script}", self.deletion())).await?;
        add_routes().await?;
        self.installed = Some(Installed { script, listing: self.list().await? });
        Ok(())
    }

    /// Omits the elements of sets, and the comments with their number, because packets change them.
    async fn list_table(&self) -> Result<String, ToolError> {
        let listing = NFT.run("--terse --file -", &format!("list table inet {}\n", self.table)).await?;
        Ok(listing.lines().filter_map(|line| line.split('#').next()).map(str::trim_end).collect())
    }

    async fn list(&self) -> Result<String, ToolError> {
        let table = self.list_table().await?;
        let policies = IP.run(&format!("rule list fwmark {MARK}"), "").await?;
        let routes = IP.run(&format!("route list table {MARK}"), "").await?;
        Ok([table, policies, routes].concat())
    }

    /// The routes stay, because other agents on this machine may need them. Without the table, no packet takes them.
    async fn remove(&mut self) {
        self.installed = None;
        if std::mem::take(&mut self.may_exist)
            && self.list_table().await.is_ok()
            && let Err(error) = nft(&self.deletion()).await
        {
            tracing::warn!(%error, table = %self.table, "cannot remove the agent's packet rules");
        }
    }

    /// Only a table that exists can be deleted.
    fn deletion(&self) -> String {
        format!("add table inet {0}; delete table inet {0}", self.table)
    }
}

/// Delivers the packets with [`MARK`] to this machine, whatever their destination.
async fn add_routes() -> Result<(), ToolError> {
    let commands = [
        format!("route replace local default dev lo table {MARK}"),
        // With `src_valid_mark`, the kernel checks the source by a reverse lookup with the mark, which must not find a local route.
        format!("rule add priority 98 fwmark {MARK} iif lo lookup main"),
        format!("rule add priority 99 fwmark {MARK} lookup {MARK}"),
    ];
    for command in commands {
        match IP.run(&command, "").await {
            Err(ToolError::Failed(_, reason)) if reason.contains("File exists") => {}
            result => drop(result?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_run_with_a_claim_starts_only_when_the_rules_cover_it() {
        let rules = PacketRules::new(true);
        let run = ContainerId::from("a");
        assert_eq!(rules.installed(&run).now_or_never(), Some(Ok(())));
        rules.add(&run, || Some(Claim::default()));
        assert_eq!(rules.installed(&run).now_or_never(), None);
        for fault in [Some("nft fails".to_owned()), None] {
            rules.outcome.send_replace(Outcome { runs: [run.clone()].into(), fault: fault.clone() });
            assert_eq!(rules.installed(&run).await.err(), fault);
        }
    }
}
