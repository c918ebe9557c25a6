//! Property tests with random sequences of commands.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Applied, Change, Command, Effect, FEATURE_LEVEL_MAX, Outcome, State, check,
    command::*,
    model::Holder,
    open_work,
    outcome::{CommandRejection, LaunchResult, OfferRefusal, OperatorError},
    snapshot,
};
use mesarch_types::{AgentId, CommandStamp, FrameworkId, OfferId, TaskId, resource::Resources};
use proptest::{prelude::*, strategy::ValueTree};

use crate::support::{Choice, Driver};

fn choices(commands_max: usize) -> impl Strategy<Value = Vec<Choice>> {
    proptest::collection::vec(any::<Choice>(), 1..commands_max)
}

/// A third of the sequences has stacks, and half of them have borrowers.
fn driver_for(choices: &[Choice]) -> Driver {
    let mut driver = Driver::new(choices[0][3].is_multiple_of(3));
    if choices[0][2].is_multiple_of(2) {
        driver.roles = ["eng", "eng/preemptible", "preemptible"];
    }
    driver
}

/// Returns true if the effect's documentation allows its loss after this command.
fn may_be_lost(command: &Command, effect: &Effect) -> bool {
    match effect {
        Effect::CloseStream { .. } => true,
        Effect::SendAcknowledgement { .. } => matches!(command, Command::RecordUpdates(_)),
        Effect::KillTask { .. } => matches!(command, Command::RecordUpdates(_) | Command::AttachAgent(_)),
        Effect::ShutdownExecutor(_) => matches!(command, Command::AttachAgent(_)),
        _ => false,
    }
}

/// Effects after a failover in which all agents and frameworks reconnect and all streams are resumed.
fn effects_of_a_new_leader(driver: &Driver) -> Vec<Effect> {
    let mut driver = driver.clone();
    let (attached, connected) = present(&driver.state);
    driver.at =
        CommandStamp { index: driver.at.index + 1, position: 0, term: driver.at.term + 1, ..driver.at };
    let cluster = driver.state.cluster().expect("begun");
    let mut effects = driver
        .apply(Command::BeginTerm(BeginTerm {
            cluster,
            incarnation: 1,
            level: FEATURE_LEVEL_MAX,
            policy: None,
            election: None,
        }))
        .effects;
    for agent in attached {
        driver.at.index += 1;
        let link = Link { term: driver.at.term, serial: 1 };
        let stored = driver.state.agent(&agent).expect("known").stored;
        let attach = AttachAgent { agent, link, spec: None, inventory: None, stored, nonce: None };
        effects.extend(driver.apply(Command::AttachAgent(attach)).effects);
    }
    for framework in connected {
        driver.at.index += 1;
        let known = driver.state.framework(&framework).expect("known").clone();
        let resume = known.stream().map(|(stream, _)| stream.clone());
        let subscribe = Subscribe {
            framework: Some(framework),
            spec: (*known.spec).clone(),
            suppressed: known.suppressed,
            stream: "another".into(),
            resume,
        };
        effects.extend(driver.apply(Command::Subscribe(subscribe)).effects);
    }
    effects
}

fn present(state: &State) -> (Vec<AgentId>, Vec<FrameworkId>) {
    let attached = state.agents().filter(|agent| state.is_attached(agent)).map(|agent| agent.id.clone());
    let connected = state.frameworks().filter(|known| known.is_connected()).map(|known| known.id.clone());
    (attached.collect(), connected.collect())
}

/// An index that is built only from changes.
#[derive(Default)]
struct Fold {
    held: BTreeMap<(AgentId, Holder), Resources>,
    offers: BTreeSet<OfferId>,
    tasks: BTreeSet<(FrameworkId, TaskId)>,
    executors: BTreeSet<ExecutorKey>,
    agents: BTreeSet<AgentId>,
    frameworks: BTreeSet<FrameworkId>,
    asked: BTreeSet<(FrameworkId, AgentId)>,
    /// True after an agent was overcommitted. Sums over the changes are then no longer exact.
    overlapped: bool,
}

impl Fold {
    fn follow(&mut self, change: &Change) {
        match change {
            Change::Taken(it) => {
                let key = (it.agent.clone(), (it.framework.clone(), it.role.clone()));
                let held = self.held.entry(key).or_default();
                let sum = held.checked_add(&it.resources).expect("adds up");
                // Two holders of the same ports, which may be over before the command ends.
                self.overlapped |= sum.checked_sub(&it.resources).as_ref() != Some(held);
                *held = sum;
            }
            Change::Released { holding: it, .. } => {
                let key = (it.agent.clone(), (it.framework.clone(), it.role.clone()));
                match self.held.get(&key).and_then(|held| held.checked_sub(&it.resources)) {
                    Some(rest) => drop(self.held.insert(key, rest)),
                    None => self.overlapped = true,
                }
            }
            Change::Converted { holding: it, made } => {
                let key = (it.agent.clone(), (it.framework.clone(), it.role.clone()));
                let rest = self.held.get(&key).and_then(|held| held.checked_sub(&it.resources));
                match rest.and_then(|rest| rest.checked_add(made)) {
                    Some(now) => drop(self.held.insert(key, now)),
                    None => self.overlapped = true,
                }
            }
            Change::OfferAdded(id) => assert!(self.offers.insert(id.clone())),
            Change::OfferRemoved { offer, .. } => assert!(self.offers.remove(offer)),
            Change::TaskAdded(framework, task) => {
                assert!(self.tasks.insert((framework.clone(), task.clone())))
            }
            Change::TaskRemoved(framework, task) => {
                assert!(self.tasks.remove(&(framework.clone(), task.clone())))
            }
            Change::ExecutorAdded(key) => assert!(self.executors.insert(key.clone())),
            Change::ExecutorRemoved(key) => assert!(self.executors.remove(key)),
            Change::Agent(id) => drop(self.agents.insert(id.clone())),
            Change::AgentRemoved(id) => assert!(self.agents.remove(id)),
            Change::Framework(id) => drop(self.frameworks.insert(id.clone())),
            Change::FrameworkRemoved(id) => assert!(self.frameworks.remove(id)),
            Change::InverseOfferAdded { framework, agent } => {
                assert!(self.asked.insert((framework.clone(), agent.clone())));
            }
            Change::InverseOfferRemoved { framework, agent, .. } => {
                assert!(self.asked.remove(&(framework.clone(), agent.clone())));
            }
            Change::TaskUpdated { .. }
            | Change::OomKills { .. }
            | Change::TaskOutcome { .. }
            | Change::TermBegan
            | Change::AnsweredLate(_)
            | Change::Revived { .. }
            | Change::Audited(_)
            | Change::Stack(_)
            | Change::QuotaAdjusted { .. }
            | Change::AllocationSettings => {}
        }
    }

    fn compare(&mut self, state: &State) {
        assert!(self.offers.iter().eq(state.offers().map(|offer| &offer.id)));
        assert!(
            self.tasks
                .iter()
                .cloned()
                .eq(state.tasks().map(|task| (task.framework.clone(), task.spec.id.clone())))
        );
        assert!(self.executors.iter().eq(state.executors().map(|executor| &executor.key)));
        assert!(self.agents.iter().eq(state.agents().map(|agent| &agent.id)));
        assert!(self.frameworks.iter().eq(state.frameworks().map(|known| &known.id)));
        let asked = state.inverse_offers().map(|(framework, agent, _)| (framework.clone(), agent.clone()));
        assert!(self.asked.iter().cloned().eq(asked));
        self.overlapped |=
            state.agents().any(|agent| agent.ledger.is_overcommitted() || agent.borrowed.is_overcommitted());
        if self.overlapped {
            return;
        }
        let mut held: BTreeMap<(AgentId, Holder), Resources> = BTreeMap::new();
        for agent in state.agents() {
            for (holder, resources) in agent.ledger.holdings().chain(agent.borrowed.holdings()) {
                let sum = held.entry((agent.id.clone(), holder.clone())).or_default();
                *sum = sum.checked_add(resources).expect("adds up");
            }
        }
        self.held.retain(|_, held| !held.is_empty());
        assert_eq!(self.held, held);
    }
}

fn bytes(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot::encode(state, &mut bytes).expect("in memory");
    bytes
}

/// Name of each kind of command. Has no wildcard arm, so that a new variant does not compile without a name
/// here. [`KINDS`] must contain the name, too.
fn kind(command: &Command) -> &'static str {
    match command {
        Command::BeginTerm(_) => "BeginTerm",
        Command::SetLevel(_) => "SetLevel",
        Command::RecordLeaderless(_) => "RecordLeaderless",
        Command::RecordMasterEvent(_) => "RecordMasterEvent",
        Command::RecordMasterHost(_) => "RecordMasterHost",
        Command::RecordProblems(_) => "RecordProblems",
        Command::RecordBackup => "RecordBackup",
        Command::SetPolicyScript(_) => "SetPolicyScript",
        Command::RecordPolicyFault(_) => "RecordPolicyFault",
        Command::EventsDelivered(_) => "EventsDelivered",
        Command::RegisterAgent(_) => "RegisterAgent",
        Command::AttachAgent(c) if c.inventory.is_some() => "AttachAgent with an inventory",
        Command::AttachAgent(_) => "AttachAgent",
        Command::DetachAgent(_) => "DetachAgent",
        Command::SetSilence(_) => "SetSilence",
        Command::RecordConditions(_) => "RecordConditions",
        Command::RecordOomKills(_) => "RecordOomKills",
        Command::MarkUnreachable(_) => "MarkUnreachable",
        Command::Subscribe(_) => "Subscribe",
        Command::DeactivateFramework(_) => "DeactivateFramework",
        Command::Disconnect(_) => "Disconnect",
        Command::Suppress(_) => "Suppress",
        Command::Revive(_) => "Revive",
        Command::Teardown(_) => "Teardown",
        Command::ExpireFailover(_) => "ExpireFailover",
        Command::IssueOffers(_) => "IssueOffers",
        Command::AcceptOffers(_) => "AcceptOffers",
        Command::DeclineOffers(_) => "DeclineOffers",
        Command::RescindOffers(_) => "RescindOffers",
        Command::RecordWaits(_) | Command::RecordWaitsOfLevel1(_) => "RecordWaits",
        Command::RecordUpdates(_) => "RecordUpdates",
        Command::AcknowledgeUpdates(_) => "AcknowledgeUpdates",
        Command::AgentForgot(_) => "AgentForgot",
        Command::RequestKill(_) => "RequestKill",
        Command::KillTasks(_) => "KillTasks",
        Command::RequestShutdown(_) => "RequestShutdown",
        Command::ExecutorExited(_) => "ExecutorExited",
        Command::SetWeights(_) => "SetWeights",
        Command::SetQuota(_) => "SetQuota",
        Command::SetPriorities(_) => "SetPriorities",
        Command::SetWhitelist(_) => "SetWhitelist",
        Command::SetPolicy(_) => "SetPolicy",
        Command::ConvertResources(_) => "ConvertResources",
        Command::DrainAgent(_) => "DrainAgent",
        Command::DeactivateAgent(_) => "DeactivateAgent",
        Command::ReactivateAgent(_) => "ReactivateAgent",
        Command::MarkAgentGone(_) => "MarkAgentGone",
        Command::SetSchedule(_) => "SetSchedule",
        Command::StartMaintenance(_) => "StartMaintenance",
        Command::StopMaintenance(_) => "StopMaintenance",
        Command::IssueInverseOffers(_) => "IssueInverseOffers",
        Command::AnswerInverseOffers(_) => "AnswerInverseOffers",
        Command::UpdateFramework(_) => "UpdateFramework",
        Command::ResourcesStored(_) => "ResourcesStored",
        Command::AcknowledgeOperation(_) => "AcknowledgeOperation",
        Command::Secure(_) => "Secure",
        Command::Audited(_) => "Audited",
        Command::ChangeStack(_) => "ChangeStack",
        Command::StepStack(_) => "StepStack",
        Command::ForgetVolume(_) => "ForgetVolume",
        Command::EndShutdownDelays(_) => "EndShutdownDelays",
        Command::ReportShutdown(_) => "ReportShutdown",
    }
}

const KINDS: [&str; 59] = [
    "AcceptOffers",
    "AcknowledgeOperation",
    "AcknowledgeUpdates",
    "AgentForgot",
    "AnswerInverseOffers",
    "AttachAgent",
    "AttachAgent with an inventory",
    "Audited",
    "BeginTerm",
    "ChangeStack",
    "ConvertResources",
    "DeactivateAgent",
    "DeactivateFramework",
    "DeclineOffers",
    "DetachAgent",
    "Disconnect",
    "DrainAgent",
    "EventsDelivered",
    "ExecutorExited",
    "ExpireFailover",
    "ForgetVolume",
    "IssueInverseOffers",
    "IssueOffers",
    "KillTasks",
    "MarkAgentGone",
    "MarkUnreachable",
    "ReactivateAgent",
    "RecordBackup",
    "RecordConditions",
    "RecordLeaderless",
    "RecordMasterEvent",
    "RecordMasterHost",
    "RecordOomKills",
    "RecordPolicyFault",
    "RecordProblems",
    "RecordUpdates",
    "RecordWaits",
    "RegisterAgent",
    "RequestKill",
    "RequestShutdown",
    "RescindOffers",
    "ResourcesStored",
    "Revive",
    "Secure",
    "SetPolicy",
    "SetPolicyScript",
    "SetPriorities",
    "SetQuota",
    "SetSchedule",
    "SetSilence",
    "SetWeights",
    "SetWhitelist",
    "StartMaintenance",
    "StepStack",
    "StopMaintenance",
    "Subscribe",
    "Suppress",
    "Teardown",
    "UpdateFramework",
];

/// Special cases that a command has triggered, for kinds of commands with several different results.
fn turns(before: &State, command: &Command, applied: &Applied) -> Vec<&'static str> {
    let mut turns = Vec::new();
    for change in &applied.changes {
        match (command, change) {
            (Command::AttachAgent(_), Change::TaskAdded(framework, _)) => {
                let known = before.framework(framework).is_some();
                turns.push(if known { "a task is adopted" } else { "a framework is adopted" });
            }
            (Command::AttachAgent(_), Change::TaskRemoved(..)) => turns.push("a missing task is concluded"),
            (Command::AttachAgent(_), Change::ExecutorAdded(_)) => turns.push("an executor is adopted"),
            (Command::AttachAgent(_), Change::ExecutorRemoved(_)) => {
                turns.push("a missing executor is removed")
            }
            (Command::AttachAgent(c), Change::Agent(_)) if before.unreachable_agent(&c.agent).is_some() => {
                turns.push("an agent comes back");
            }
            (Command::DetachAgent(_), Change::TaskRemoved(..)) => turns.push("detachment loses a task"),
            (Command::MarkUnreachable(_), Change::TaskRemoved(..)) => {
                turns.push("a task becomes unreachable")
            }
            (Command::AcceptOffers(_), Change::TaskAdded(..)) => turns.push("a task is launched"),
            (Command::StepStack(_), Change::TaskAdded(..)) => turns.push("an instance is launched"),
            (Command::StepStack(_), Change::FrameworkRemoved(_)) => turns.push("a stack is removed"),
            (Command::AcceptOffers(_), Change::Converted { .. }) => turns.push("an operation succeeds"),
            (Command::UpdateFramework(_), Change::OfferRemoved { .. }) => {
                turns.push("a framework leaves a role with an offer");
            }
            (Command::SetQuota(_), Change::OfferRemoved { .. }) => turns.push("quota withdraws an offer"),
            (Command::ConvertResources(_), Change::OfferRemoved { .. }) => {
                turns.push("a reservation withdraws an offer");
            }
            (Command::MarkAgentGone(c), Change::AgentRemoved(_)) if before.agent(&c.agent).is_some() => {
                turns.push("a known agent is gone");
            }
            (Command::AttachAgent(_) | Command::AcknowledgeUpdates(_), Change::AgentRemoved(_)) => {
                turns.push("a drained agent is gone");
            }
            (Command::DrainAgent(_), Change::OfferRemoved { .. }) => turns.push("a drain withdraws an offer"),
            (Command::SetSchedule(_), Change::OfferRemoved { .. }) => {
                turns.push("the schedule withdraws an offer");
            }
            (Command::StartMaintenance(_), Change::TaskRemoved(..)) => turns.push("maintenance loses a task"),
            (_, Change::InverseOfferRemoved { until: None, .. }) => {
                turns.push("an inverse offer is withdrawn");
            }
            _ => {}
        }
    }
    let ends = |effect: &Effect| matches!(effect, Effect::SendOperation { .. });
    if !matches!(command, Command::Subscribe(_)) && applied.effects.iter().any(ends) {
        turns.push("an operation ends");
    }
    if let Outcome::Accepted(results) = &applied.outcome {
        turns.extend(results.iter().map(|result| match result {
            LaunchResult::Launched(_) => "a launch succeeds",
            LaunchResult::AlreadyLive(_) => "a launch meets a live task",
            LaunchResult::Refused(_) => "a launch is refused",
        }));
    }
    if let Outcome::Refused(CommandRejection::AgentGone | CommandRejection::MachineDown) = applied.outcome {
        turns.push("an agent is sent away");
    }
    match &applied.outcome {
        Outcome::Denied(OperatorError::Quota { .. }) => turns.push("a quota is denied"),
        Outcome::Denied(OperatorError::Conversion(_)) => turns.push("a reservation is denied"),
        Outcome::Denied(OperatorError::Draining(_)) => turns.push("a reactivation is denied"),
        Outcome::Denied(_) if matches!(command, Command::ChangeStack(_)) => {
            turns.push("a change of a stack is denied")
        }
        Outcome::Refused(CommandRejection::StaleStep(reason)) if STEP_REFUSALS.contains(reason) => {
            turns.push(reason)
        }
        Outcome::Issued(results) if results.contains(&Err(OfferRefusal::Quota)) => {
            turns.push("an offer is over the limit");
        }
        _ => {}
    }
    turns
}

/// The checks with which `apply` protects a stack from an outdated or wrong step.
const STEP_REFUSALS: [&str; 8] = [
    "a task has a wrong id",
    "a volume is on another agent",
    "an instance is not retired",
    "the scheduled time was handled",
    "the service has too many instances",
    "the slot has too many instances",
    "the stack has changed",
    "too few instances would stay ready",
];

const TURNS: [&str; 31] = [
    "a change of a stack is denied",
    "a drain withdraws an offer",
    "a drained agent is gone",
    "a framework is adopted",
    "a framework leaves a role with an offer",
    "a known agent is gone",
    "a launch is refused",
    "a launch meets a live task",
    "a launch succeeds",
    "a missing executor is removed",
    "a missing task is concluded",
    "a quota is denied",
    "a reactivation is denied",
    "a reservation is denied",
    "a reservation withdraws an offer",
    "a stack is removed",
    "a task becomes unreachable",
    "a task is adopted",
    "a task is launched",
    "an agent comes back",
    "an agent is sent away",
    "an executor is adopted",
    "an instance is launched",
    "an inverse offer is withdrawn",
    "an offer is over the limit",
    "an operation ends",
    "an operation succeeds",
    "detachment loses a task",
    "maintenance loses a task",
    "quota withdraws an offer",
    "the schedule withdraws an offer",
];

/// Checks that the random commands cover all cases. Otherwise a property could hold only because the commands
/// that violate it never occur.
#[test]
fn random_commands_cover_all_kinds_and_branches() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut kinds = BTreeSet::new();
    let mut seen = BTreeSet::new();
    for sequence in 0..320 {
        let choices = choices(300).new_tree(&mut runner).expect("no filters").current();
        let mut driver = Driver::new(sequence >= 240);
        for choice in choices {
            let command = driver.next(choice);
            let before = driver.state.clone();
            let applied = driver.apply(command.clone());
            seen.extend(turns(&before, &command, &applied));
            if !matches!(applied.outcome, Outcome::Refused(_) | Outcome::Denied(_)) {
                kinds.insert(kind(&command));
            }
        }
    }
    assert_eq!(kinds.into_iter().collect::<Vec<_>>(), KINDS);
    assert_eq!(seen, TURNS.into_iter().chain(STEP_REFUSALS).collect());
}

/// Number of test cases: `default`, unless `PROPTEST_CASES` is set.
#[expect(clippy::disallowed_methods, reason = "tests may look at their environment")]
fn cases(default: u32) -> u32 {
    std::env::var("PROPTEST_CASES").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(48), ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_and_effects_match_the_pending_effects(choices in choices(300)) {
        let mut driver = driver_for(&choices);
        for choice in choices {
            let command = driver.next(choice);
            let before = driver.state.clone();
            let Applied { outcome, changes, effects } = driver.apply(command.clone());
            if matches!(command, Command::ChangeStack(_) | Command::StepStack(_))
                && matches!(outcome, Outcome::Refused(_) | Outcome::Denied(_))
            {
                let after = &driver.state;
                let is_equal = before.stacks().eq(after.stacks()) && before.counts() == after.counts();
                prop_assert!(is_equal && changes.is_empty() && effects.is_empty(), "a part of {:?} applies", command);
            }
            prop_assert_eq!(check(&driver.state), Ok(()), "after {:?}", command);
            let owed = open_work(&driver.state);
            for effect in &effects {
                prop_assert!(owed.contains(effect) || may_be_lost(&command, effect), "{:?} of {:?}", effect, command);
            }
        }
        let again = effects_of_a_new_leader(&driver);
        for effect in open_work(&driver.state) {
            prop_assert!(again.contains(&effect), "{:?} is forgotten by a new leader", effect);
        }
    }

    #[test]
    fn offers_never_exceed_the_limit_of_a_role(choices in choices(300)) {
        let mut driver = driver_for(&choices);
        for choice in choices {
            let command = driver.next(choice);
            let Command::IssueOffers(c) = command.clone() else {
                driver.apply(command);
                continue;
            };
            let before = driver.state.clone();
            driver.apply(command);
            for quota in driver.state.quotas() {
                let consumed = |state: &State| state.consumed(quota.role().as_str()).unwrap_or_default();
                let before = consumed(&before);
                let after = consumed(&driver.state);
                for (kind, limit) in quota.limits().iter() {
                    let holds = after.get(kind) <= limit || after.get(kind) == before.get(kind);
                    prop_assert!(holds, "{} of {} after {:?}", after, quota.role(), c);
                }
            }
        }
    }

    #[test]
    fn indexes_updated_by_changes_match_the_state(choices in choices(300)) {
        let mut driver = driver_for(&choices);
        let mut fold = Fold::default();
        for choice in choices {
            let command = driver.next(choice);
            for change in &driver.apply(command).changes {
                fold.follow(change);
            }
            fold.compare(&driver.state);
        }
    }

    #[test]
    fn snapshot_and_later_entries_equal_a_replay_of_the_log(choices in choices(200), cut in any::<prop::sample::Index>()) {
        let mut driver = driver_for(&choices);
        let mut log = vec![];
        let mut other = driver.state.clone();
        for choice in &choices {
            let command = driver.next(*choice);
            log.push((driver.at, command.encode()));
            driver.apply(command);
        }
        let cut = cut.index(log.len());
        for (position, (at, command)) in log.iter().enumerate() {
            if position == cut {
                other = snapshot::decode(&mut &bytes(&other)[..]).expect("just encoded");
            }
            other.apply(*at, Command::decode(command).expect("encoded"));
        }
        prop_assert_eq!(bytes(&other), bytes(&driver.state));
        prop_assert_eq!(other.digest(), driver.state.digest());
    }

    #[test]
    fn decoding_a_damaged_snapshot_never_panics(
        choices in choices(60),
        position in any::<prop::sample::Index>(),
        flip in 1u8..,
        cut in any::<bool>(),
    ) {
        let mut driver = driver_for(&choices);
        for choice in choices {
            let command = driver.next(choice);
            driver.apply(command);
        }
        let mut bytes = bytes(&driver.state);
        let position = position.index(bytes.len());
        if cut {
            bytes.truncate(position);
            prop_assert!(snapshot::decode(&mut &bytes[..]).is_err());
        } else {
            bytes[position] ^= flip;
            drop(snapshot::decode(&mut &bytes[..]));
        }
    }

    #[test]
    fn damaged_commands_are_refused_or_are_valid_encodings(
        choices in choices(60),
        position in any::<prop::sample::Index>(),
        flip in 1u8..,
    ) {
        let mut driver = driver_for(&choices);
        for choice in choices {
            let command = driver.next(choice);
            let mut bytes = command.encode().to_vec();
            let position = position.index(bytes.len());
            bytes[position] ^= flip;
            if let Ok(other) = Command::decode(&bytes) {
                prop_assert_eq!(&other.encode()[..], &bytes);
            }
            driver.apply(command);
        }
    }

    #[test]
    fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        drop(Command::decode(&bytes));
        drop(snapshot::decode(&mut &bytes[..]));
        let with_header = [b"mesarch\0\x02".as_slice(), &(bytes.len() as u64).to_le_bytes(), &bytes].concat();
        drop(snapshot::decode(&mut &with_header[..]));
    }
}
