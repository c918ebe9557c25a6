//! Agents that only report the states of their tasks. They answer at once, and never fail.

use std::collections::BTreeMap;

use mesarch_leader_core::{FromAgent, Input, LinkHandshake, Process};
use mesarch_proto::mesos::v1::TaskStatus;
use mesarch_state::command::{Link, StatusUpdate};
use mesarch_types::{Millis, Source, TaskKey, TaskState, UpdateUuid};
use prost::Message;

use super::Settings;
use crate::{convert, host::Host};

/// The memory of an agent for each of its CPUs, in MB.
const MEMORY_PER_CPU: u64 = 4096;

/// The running tasks of all agents.
#[derive(Default)]
pub(super) struct Agents {
    /// The link of each task's agent, by the time at which the task ends.
    tasks: BTreeMap<(Millis, TaskKey), Link>,
    updates: u128,
}

impl Agents {
    /// Returns the report that the task runs.
    pub(super) fn start_task(&mut self, link: Link, key: TaskKey, end: Millis) -> Input {
        self.tasks.insert((end, key.clone()), link);
        self.report(link, key, TaskState::Running)
    }

    pub(super) fn next_end(&self) -> Option<Millis> {
        self.tasks.first_key_value().map(|((end, _), _)| *end)
    }

    /// Ends a task whose time has come, and returns its report.
    pub(super) fn end_task(&mut self, now: Millis) -> Option<Input> {
        if self.next_end()? > now {
            return None;
        }

        let ((_, key), link) = self.tasks.pop_first()?;
        Some(self.report(link, key, TaskState::Finished))
    }

    fn report(&mut self, link: Link, key: TaskKey, state: TaskState) -> Input {
        self.updates += 1;
        let update = StatusUpdate {
            framework: key.framework,
            task: key.task,
            launch: key.launch,
            status: TaskStatus { state: state as i32, ..TaskStatus::default() }.encode_to_vec().into(),
            state,
            latest: state,
            uuid: UpdateUuid(self.updates.to_be_bytes()),
            source: Source::Executor,
            reason: None,
        };
        Input::FromAgent { link, message: FromAgent::Updates(vec![update]) }
    }
}

/// The first message of a new agent.
pub(super) fn registration(link: Link, settings: &Settings) -> Input {
    let cpus = settings.machine_cpus;
    let memory = u64::from(cpus) * MEMORY_PER_CPU;
    let total = convert::resources(&format!("cpus:{cpus};mem:{memory};ports:[31000-32000]"));
    let spec = convert::agent_spec(link.serial as usize, &Host { total, ..Host::default() });

    let nonce = u128::from(link.serial).to_be_bytes();
    let process = Process { id: nonce, link: link.serial, has_moved: false };
    Input::LinkOpened { link, hello: LinkHandshake::Register { nonce, spec, process } }
}
