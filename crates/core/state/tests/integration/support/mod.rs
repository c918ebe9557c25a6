//! Converts small random choices into commands that are mostly valid in the current state.

mod agents;
mod frameworks;
mod offers;
mod operators;
mod stacks;
mod tasks;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use mesarch_proto::mesos::v1::{ExecutorInfo, FrameworkInfo, TaskInfo, TaskStatus};
use mesarch_state::{
    Applied, Command, FEATURE_LEVEL_MAX, State,
    command::*,
    model::{MachineId, MachineMode, MasterEvent, MasterHost, PolicyFault, ProblemReport, Task},
};
use mesarch_types::{
    AgentId, BoundedRegex, ClusterId, CommandStamp, Constraint, Constraints, Conversion, Disk, Epoch,
    FrameworkId, LaunchId, Millis, OfferId, OperationId, Predicate, Priority, Quantities, Quota, Reservation,
    Resource, ResourceVersion, Role, Scalar, Selector, Source, StreamId, TaskId, TaskState, Unavailability,
    UpdateUuid, Wait, WallMillis, Weight,
    capability::{AgentCapabilities, FrameworkCapabilities, FrameworkCapability},
    resource::{Resources, parse_resources},
};
use prost::Message;

/// Random input for one command: its kind and three parameters.
pub(crate) type Choice = [u8; 4];

/// A cluster that receives random commands.
#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) state: State,
    pub(crate) at: CommandStamp,
    /// If true, half of the commands are about stacks. An instance takes several steps, so a smaller share
    /// would reach few cases.
    pub(crate) has_stacks: bool,
    /// The roles of frameworks. Each framework has the first one.
    pub(crate) roles: [&'static str; 3],
    serial: u64,
}

const ROLES: [&str; 3] = ["eng", "eng/web", "ops"];
/// A position of `Running` in [`STATES`].
const RUNNING: u8 = 1;
const STATES: [TaskState; 8] = [
    TaskState::Starting,
    TaskState::Running,
    TaskState::Running,
    TaskState::Killing,
    TaskState::Finished,
    TaskState::Failed,
    TaskState::Killed,
    TaskState::Dropped,
];

pub(crate) fn resources(text: &str) -> Resources {
    parse_resources(text, &Role::any()).expect("well-formed")
}

fn pick<T>(list: impl IntoIterator<Item = T>, choice: u8) -> Option<T> {
    let mut list: Vec<T> = list.into_iter().collect();
    let count = list.len();
    (count > 0).then(|| list.swap_remove(usize::from(choice) % count))
}

fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

impl Driver {
    pub(crate) fn new(has_stacks: bool) -> Self {
        let at = CommandStamp { index: 0, position: 0, term: 0, now: Millis(1), wall: WallMillis(1) };
        let mut driver = Self { state: State::new(), at, has_stacks, roles: ROLES, serial: 0 };
        let begin = driver.begin_term();
        driver.apply(begin);
        driver
    }

    /// Applies a command. Some commands share a log entry with the previous one.
    pub(crate) fn apply(&mut self, command: Command) -> Applied {
        self.state.apply(self.at, command)
    }

    /// Returns the next command. If there is no suitable entity, the command refers to an unknown one.
    pub(crate) fn next(&mut self, [kind, a, b, c]: Choice) -> Command {
        let same_entry = kind >= 128 && self.at.position < 7;
        self.at.position = if same_entry { self.at.position + 1 } else { 0 };
        self.at.index += u64::from(!same_entry);
        self.at.now = self.at.now.saturating_add(Millis(u64::from(c) * 10));
        self.at.wall = WallMillis(self.at.now.0 + 1_000_000);
        let few_agents = self.state.agents().count() < 4;
        if self.has_stacks && (kind ^ a ^ b ^ c).count_ones().is_multiple_of(2) {
            return self.stack_command([kind, a, b, c]);
        }
        if kind % 16 == 15 {
            let command = self.administer(a, b, c);
            return self.audited(command, kind / 16);
        }
        match kind % 50 {
            0 if a < 64 => self.begin_term(),
            0 if a < 74 => Command::RecordLeaderless(RecordLeaderless {
                term_index: u64::from(b % 4),
                time: Millis(c.into()),
            }),
            0 if a < 84 => Command::RecordMasterEvent(MasterEvent {
                at: WallMillis(c.into()),
                node: u64::from(b % 2),
                is_lost: c < 160,
            }),
            0 if a < 96 && b < 32 => Command::RecordBackup,
            0 if a < 96 && b < 64 => Command::RecordMasterHost(MasterHost {
                node: u64::from(c % 2),
                hostname: format!("m{c}"),
                domain: (c < 128).then(|| "eu/a".to_owned()),
            }),
            0 if a < 96 && b < 128 => Command::RecordProblems(vec![ProblemReport {
                code: "service_down".to_owned(),
                ids: vec![format!("s{}", c % 2)],
                cause: "A service is down".to_owned(),
                since: (c < 128).then_some(WallMillis(c.into())),
            }]),
            0 if a < 96 => Command::SetLevel(SetLevel { level: FEATURE_LEVEL_MAX }),
            0..=3 if few_agents || b < 16 => self.register(a, b),
            0..=3 => self.attach(a, b, c),
            4 if b < 96 => Command::DetachAgent(self.detach(a, b)),
            5 if b < 64 => self.mark_unreachable(a, b),
            5 if b < 112 => self.set_silence(a, b),
            5 if b < 120 => self.record_conditions(a, b),
            5 if b < 128 => self.record_oom_kills(a, b),
            6 | 7 => self.subscribe_new(a, b),
            8 => self.subscribe_again(a, b, c),
            9 if b < 96 => self.disconnect(a, b),
            9 if b < 112 => self.deactivate_framework(a),
            10 => self.roles(a, b, c),
            11 if b < 24 => Command::Teardown(Teardown { framework: self.framework(a) }),
            11 if b < 96 => self.expire(a),
            12 if b < 64 => self.update_framework(a, b, c),
            12 => self.decline(a, b, c),
            13 if b < 96 => Command::RescindOffers(RescindOffers { offers: self.offer_ids(None, a, b) }),
            13 if b < 104 => self.record_waits(a, c),
            14 => self.forgot(a, b),
            15 => self.delivered(a, b),
            16 => self.kill(a, b),
            17 => self.executor(a, b),
            18..=21 => self.attach(a, b, c),
            22..=28 => self.issue(a, b, c),
            29..=35 => self.accept(a, b, c),
            36..=39 => self.acknowledge(a, b),
            46 => self.stored(a, b),
            47 => self.acknowledge_operation(a, b),
            48 if b % 2 == 0 => self.audited(self.secure(a, b / 2), c),
            48 => self.audited(self.share(a, b, c), a / 8),
            49 => self.audited(self.convert(a, b, c), a / 8),
            _ => self.record(a, b, c),
        }
    }
}
