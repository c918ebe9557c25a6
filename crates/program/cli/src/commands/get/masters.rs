//! Asks each master directly for what the others cannot know about it.

use std::time::Duration;

use mesarch_client::Access;
use mesarch_proto::admin::{StatusReply, StatusRequest};
use mesarch_proto::cluster::{Master, master::State};

use crate::admin_request::ask_master;
use crate::format::now;

/// Difference between two clocks that is reported, in seconds.
const CLOCK_DIFFERENCE_MAX: f64 = 5.0;
/// Timeout for a master that the others do not reach. It may still say why it cannot join.
const UNREACHABLE_WITHIN: Duration = Duration::from_secs(1);

/// Returns warnings about the masters, as this machine sees them.
pub(crate) async fn warnings(access: &Access, masters: &[Master]) -> Vec<String> {
    let ask = async |master: &Master| {
        let request =
            ask_master(access, &master.address, async |mut client| client.status(StatusRequest {}).await);
        let within = if master.state() == State::Unreachable { UNREACHABLE_WITHIN } else { Duration::MAX };
        let status = tokio::time::timeout(within, request).await.ok().flatten();
        let security =
            status.as_ref().and_then(|status| mesarch_security::security_warning(&status.security));
        (of_master(master, status.as_ref(), now()), security)
    };

    let (warnings, security): (Vec<_>, Vec<_>) =
        futures::future::join_all(masters.iter().map(ask)).await.into_iter().unzip();
    warnings.into_iter().flatten().chain(security.into_iter().flatten().take(1).map(str::to_owned)).collect()
}

fn of_master(master: &Master, status: Option<&StatusReply>, now: f64) -> Vec<String> {
    let address = &master.address;
    let Some(status) = status else {
        if master.state() == State::Unreachable {
            return Vec::new();
        }
        return vec![format!("{address} does not answer this machine")];
    };

    let mut warnings = Vec::new();
    if !status.obstacle.is_empty() {
        warnings.push(format!("{address} cannot join: {}", status.obstacle));
    }
    if !status.address_mismatch.is_empty() {
        warnings.push(status.address_mismatch.clone());
    }
    if status.node != master.node {
        warnings.push(format!(
            "master {} runs at {address} instead of master {}; see \"When a master's machine is lost\" in the runbook",
            status.node, master.node
        ));
    }

    let ahead = status.wall_ms as f64 / 1000.0 - now;
    if ahead.abs() >= CLOCK_DIFFERENCE_MAX {
        let direction = if ahead > 0.0 { "ahead of" } else { "behind" };
        warnings.push(format!(
            "the clock of {address} is {:.0} s {direction} the one of this machine",
            ahead.abs()
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_obstacles_and_wrong_clocks_are_named() {
        let master = Master { address: "m2:5050".to_owned(), ..Master::default() };
        assert_eq!(of_master(&master, None, 0.0), ["m2:5050 does not answer this machine"]);
        let status = StatusReply { wall_ms: 2000, ..StatusReply::default() };
        assert!(of_master(&master, Some(&status), 0.0).is_empty());
        let status = StatusReply { obstacle: "another disk".to_owned(), ..status };
        let expect = [
            "m2:5050 cannot join: another disk",
            "the clock of m2:5050 is 3600 s behind the one of this machine",
        ];
        assert_eq!(of_master(&master, Some(&status), 3602.0), expect);
    }
}
