//! Requirements of each command: a feature level of the cluster, and free resources of the masters.
//!
//! A new command does not compile without a row here. Its permission is in `security/authorization.rs`.

use mesarch_consensus::ReserveUse;
use mesarch_state::command::SecurityChange;
use mesarch_state::{Command, FEATURE_LEVEL_MIN, LEVEL_2, command::AuditSubject};

/// Requirements of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Requirements {
    /// The lowest feature level of the cluster at which every master can apply the command.
    level: u32,
    /// Part of the reserved disk space and memory that the command may use.
    ///
    /// All of it is for commands that are needed to lead, that remove something from the state, or that come
    /// from an operator. The same holds for agents and frameworks that return: if the masters refused them,
    /// they would count as absent and lose their tasks, and no task could be killed. Most of it is for
    /// frequent commands that the client repeats later, such as status updates.
    pub(crate) reserve: ReserveUse,
}

impl Requirements {
    /// Checks the feature level of the cluster. `level` is not called for commands that every master of this
    /// version supports.
    pub(crate) fn check(self, level: impl FnOnce() -> u32) -> Result<(), LevelTooLow> {
        if self.level <= FEATURE_LEVEL_MIN {
            return Ok(());
        }

        let level = level();
        if level < self.level { Err(LevelTooLow { needed: self.level, level }) } else { Ok(()) }
    }
}

/// Not all masters support a command yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this needs feature level {needed}, and the cluster has {level}; the level rises when all masters are \
     upgraded, and none has the setting `feature-level-max`"
)]
pub(crate) struct LevelTooLow {
    needed: u32,
    level: u32,
}

/// Returns what a command requires.
pub(crate) fn requirements(command: &Command) -> Requirements {
    let (level, reserve) = match command {
        Command::Subscribe(subscribe) if subscribe.framework.is_none() => {
            (FEATURE_LEVEL_MIN, ReserveUse::None)
        }
        Command::ChangeStack(change) if change.change.needs_level_2() => (LEVEL_2, ReserveUse::None),
        Command::ChangeStack(change) if change.change.revision().is_some() => {
            (FEATURE_LEVEL_MIN, ReserveUse::None)
        }
        Command::ReportShutdown(_)
        | Command::SetPolicyScript(_)
        | Command::RecordPolicyFault(_)
        | Command::RecordMasterHost(_)
        | Command::Secure(SecurityChange::SetUnixUser(..))
        | Command::RecordBackup => (LEVEL_2, ReserveUse::All),
        Command::RecordProblems(_) => (LEVEL_2, ReserveUse::Most),
        // Stacks stop instances also on full disks. They launch nothing then, because they get no offers.
        Command::StepStack(_) => (FEATURE_LEVEL_MIN, ReserveUse::All),
        Command::RegisterAgent(_)
        | Command::IssueOffers(_)
        | Command::IssueInverseOffers(_)
        | Command::UpdateFramework(_)
        | Command::Revive(_)
        | Command::AcceptOffers(_) => (FEATURE_LEVEL_MIN, ReserveUse::None),
        Command::RecordUpdates(_)
        | Command::Suppress(_)
        | Command::AcknowledgeUpdates(_)
        | Command::AnswerInverseOffers(_)
        | Command::AcknowledgeOperation(_) => (FEATURE_LEVEL_MIN, ReserveUse::Most),
        Command::BeginTerm(_)
        | Command::SetLevel(_)
        | Command::RecordLeaderless(_)
        | Command::RecordMasterEvent(_)
        | Command::EventsDelivered(_)
        | Command::DetachAgent(_)
        | Command::SetSilence(_)
        | Command::RecordConditions(_)
        | Command::RecordOomKills(_)
        | Command::MarkUnreachable(_)
        | Command::Disconnect(_)
        | Command::DeactivateFramework(_)
        | Command::ExpireFailover(_)
        | Command::RescindOffers(_)
        | Command::RecordWaits(_)
        | Command::RecordWaitsOfLevel1(_)
        | Command::AgentForgot(_)
        | Command::ExecutorExited(_)
        | Command::ResourcesStored(_)
        | Command::AttachAgent(_)
        | Command::Subscribe(_)
        | Command::DeclineOffers(_)
        | Command::RequestKill(_)
        | Command::KillTasks(_)
        | Command::RequestShutdown(_)
        | Command::Teardown(_)
        | Command::SetWeights(_)
        | Command::SetQuota(_)
        | Command::SetPriorities(_)
        | Command::SetWhitelist(_)
        | Command::SetPolicy(_)
        | Command::ConvertResources(_)
        | Command::DrainAgent(_)
        | Command::DeactivateAgent(_)
        | Command::ReactivateAgent(_)
        | Command::MarkAgentGone(_)
        | Command::SetSchedule(_)
        | Command::StartMaintenance(_)
        | Command::StopMaintenance(_)
        | Command::ChangeStack(_)
        | Command::ForgetVolume(_)
        | Command::EndShutdownDelays(_)
        | Command::Secure(_) => (FEATURE_LEVEL_MIN, ReserveUse::All),
        Command::Audited(audited) => match &audited.subject {
            AuditSubject::Command(command) | AuditSubject::Once(command) => {
                return requirements(command);
            }
            AuditSubject::Note { .. } => (FEATURE_LEVEL_MIN, ReserveUse::All),
        },
    };
    Requirements { level, reserve }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::FrameworkInfo;
    use mesarch_state::command::{OfferRules, Subscribe};

    use super::*;
    use crate::leader::spec_conversion::framework_spec;

    #[test]
    fn only_returning_frameworks_subscribe_with_reserved_resources() {
        for (framework, reserve) in [(Some("f".into()), ReserveUse::All), (None, ReserveUse::None)] {
            let spec = framework_spec(FrameworkInfo::default(), OfferRules::default());
            let suppressed = Default::default();
            let stream = "s".into();
            let subscribe = Subscribe { framework, spec, suppressed, stream, resume: None };
            assert_eq!(requirements(&Command::Subscribe(subscribe)).reserve, reserve);
        }
    }

    #[test]
    fn commands_wait_for_their_feature_level() {
        let needs = Requirements { level: 9, reserve: ReserveUse::All };
        assert_eq!(needs.check(|| 9), Ok(()));
        let error = needs.check(|| 8).unwrap_err().to_string();
        assert!(error.starts_with("this needs feature level 9, and the cluster has 8;"), "{error}");
    }
}
