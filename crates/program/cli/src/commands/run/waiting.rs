//! Explains why a task has not been launched yet.

use std::time::Duration;

use mesarch_proto::admin::{ExplainRequest, Why};
use serde_json::Value;
use tokio::time::sleep;

use crate::admin_request::{Target, ask};
use crate::messages::eprint;

/// Time without a launch after which all reasons are printed.
const ALL_REASONS_AFTER: Duration = Duration::from_secs(5);

/// Prints at once if no agent is large enough for the task, and all other reasons after
/// [`ALL_REASONS_AFTER`].
pub(super) async fn explain(target: Target, framework: String) {
    let reasons = ask_reasons(&target, &framework).await;
    let lasting: Vec<&Why> = reasons.iter().filter(|why| is_lasting(why)).collect();
    if lasting.is_empty() {
        sleep(ALL_REASONS_AFTER).await;
        let reasons = ask_reasons(&target, &framework).await;
        for why in &reasons {
            print(why);
        }
        if reasons.is_empty() {
            eprint(
                "still waiting for an offer; an administrator can see why with `mesarch describe framework`",
            );
        }
    } else {
        for why in lasting {
            print(why);
        }
    }
}

/// Returns true for a reason that only a new agent can remove.
fn is_lasting(why: &Why) -> bool {
    let reason: Value = serde_json::from_str(&why.json).unwrap_or_default();
    matches!(reason["reason"].as_str(), Some("no_agents" | "no_agent_large_enough"))
}

/// Asks the leader. Returns nothing after an error: the explanation is optional, and the task may start
/// without it.
async fn ask_reasons(target: &Target, framework: &str) -> Vec<Why> {
    let request = ExplainRequest { framework: framework.to_owned(), agent: None };
    let reply = ask(target, async |mut client| client.explain(request.clone()).await).await;
    reply.map(|reply| reply.why).unwrap_or_default()
}

fn print(why: &Why) {
    eprint(&format!("still waiting for an offer: {}", why.text));
}
