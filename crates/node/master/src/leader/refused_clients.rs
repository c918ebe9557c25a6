//! Tracks which clients this master refuses for lack of resources, so that they do not count as absent.

use std::sync::atomic::{AtomicBool, Ordering};

use mesarch_http_server::ClientKind;
use mesarch_leader_core::{Input, Leader, Output};
use mesarch_state::State;
use mesarch_types::Millis;

/// The kinds of clients that this master has refused since the last step of the leader.
#[derive(Debug, Default)]
pub(crate) struct RefusedClients {
    framework: AtomicBool,
    /// Another client, or one of unknown kind.
    other: AtomicBool,
}

impl RefusedClients {
    /// Records a refused client. `client` is `None` if its kind is unknown.
    pub(crate) fn record(&self, client: Option<ClientKind>) {
        let flag = match client {
            Some(ClientKind::Frameworks) => &self.framework,
            Some(ClientKind::Others) | None => &self.other,
        };
        flag.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> Option<Input> {
        let other = self.other.swap(false, Ordering::Relaxed);
        let framework = self.framework.swap(false, Ordering::Relaxed);
        if other || framework { Some(Input::ClientsRefused { only_frameworks: !other }) } else { None }
    }

    /// Passes an input to the leader's state machine, after the refused clients. Every step runs the timers,
    /// and a refused client may be the one whose time is over.
    pub(super) fn step(&self, leader: &mut Leader, state: &State, now: Millis, input: Input) -> Vec<Output> {
        let mut outputs = match self.take() {
            Some(refused) => leader.step(state, now, refused),
            None => Vec::new(),
        };
        outputs.append(&mut leader.step(state, now, input));
        outputs
    }
}

#[cfg(test)]
mod tests {
    use mesarch_leader_core::Config;
    use mesarch_proto::mesos::v1::FrameworkInfo;
    use mesarch_state::{
        Command, FEATURE_LEVEL_MAX, Outcome,
        command::{BeginTerm, Disconnect, OfferRules, Subscribe},
    };
    use mesarch_types::{ClusterId, CommandStamp, WallMillis};

    use super::*;
    use crate::leader::spec_conversion::framework_spec;

    #[test]
    fn only_frameworks_are_known_to_be_no_agents() {
        let refused = RefusedClients::default();
        for (client, only_frameworks) in
            [(Some(ClientKind::Frameworks), true), (Some(ClientKind::Others), false), (None, false)]
        {
            refused.record(client);
            assert_eq!(refused.take(), Some(Input::ClientsRefused { only_frameworks }));
        }
        assert_eq!(refused.take(), None);
    }

    #[test]
    fn a_framework_that_is_refused_just_before_its_time_is_over_does_not_expire() {
        let mut state = State::new();
        let mut apply = |index, command| {
            let at =
                CommandStamp { index, position: 0, term: 1, now: Millis::ZERO, wall: WallMillis::default() };
            state.apply(at, command).outcome
        };
        let cluster = ClusterId([7; 16]);
        let level = FEATURE_LEVEL_MAX;
        apply(
            1,
            Command::BeginTerm(BeginTerm { cluster, incarnation: 1, level, policy: None, election: None }),
        );
        let info = FrameworkInfo { failover_timeout: Some(30.0), ..Default::default() };
        let subscribe = Subscribe {
            framework: None,
            spec: framework_spec(info, OfferRules::default()),
            suppressed: Default::default(),
            stream: "s".into(),
            resume: None,
        };
        let Outcome::Subscribed { framework, stream, .. } = apply(2, Command::Subscribe(subscribe)) else {
            panic!("not subscribed");
        };
        apply(3, Command::Disconnect(Disconnect { framework, stream }));

        let config = Config { framework_reregister_timeout: Millis::ZERO, ..Config::default() };
        for is_refused in [false, true] {
            let (mut leader, _) = Leader::begin(config.clone(), &state, 3, Millis::ZERO);
            let refused = RefusedClients::default();
            if is_refused {
                refused.record(Some(ClientKind::Frameworks));
            }
            let input = Input::Applied { index: 3, changes: Vec::new(), effects: Vec::new() };
            let outputs = refused.step(&mut leader, &state, Millis::from_secs(31), input);
            let expires = |output: &Output| {
                matches!(output, Output::Propose { command: Command::ExpireFailover(_), .. })
            };
            assert_eq!(outputs.iter().any(expires), !is_refused);
        }
    }
}
