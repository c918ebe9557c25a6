//! State machine of a simulated agent: its tasks, and its answers to messages. There is no I/O.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use anyhow::{Context, bail};
use bytes::Bytes;
use mesarch_proto::{
    link::{
        self, Fence, ForgottenUpdate, TaskKey, Update, from_agent::Kind as FromAgentKind,
        to_agent::Kind as ToAgentKind,
    },
    mesos::v1::{
        AgentId, AgentInfo, Resource, TaskId, TaskInfo, TaskState, TaskStatus, resource, task_status,
    },
};
use mesarch_types::{
    LaunchId, UpdateUuid,
    digest::{DIGEST_FORM, SetHash, task_hash},
};
use prost::Message;

use super::{Finish, Spec, scalar};

/// Maximum number of tasks that an attaching agent may list (`Attach.listed`).
const LISTED_MAX: usize = 256;

/// State of an agent that survives a lost link.
pub(super) struct Tasks {
    pub(super) nonce: Bytes,
    /// Serialized `mesos.v1.AgentInfo`.
    info: Bytes,
    finish: Finish,
    /// Id of the agent; empty before its registration.
    agent: String,
    highest: Option<Fence>,
    live: HashMap<(String, String), Task>,
    /// Serialized `mesos.v1.FrameworkInfo`, by framework id.
    frameworks: HashMap<String, Bytes>,
    newest: link::LaunchId,
    /// Recently reported acknowledgements, oldest first. They are repeated, because the leader may not have
    /// received them.
    forgotten: VecDeque<ForgottenUpdate>,
    /// Number of inventories that leaders requested because a digest differed, for all agents that share this
    /// counter.
    inventories: Arc<AtomicU64>,
}

/// One launch of a task.
struct Task {
    launch: link::LaunchId,
    /// Serialized `mesos.v1.TaskInfo`.
    info: Bytes,
    state: TaskState,
    acknowledged: Option<UpdateUuid>,
    /// Uuid of the newest update.
    newest: Bytes,
    /// The newest update, until it is acknowledged.
    waiting: Option<Update>,
}

impl Tasks {
    pub(super) fn new(spec: Spec, inventories: Arc<AtomicU64>) -> Self {
        let reservation = |role: &str| resource::ReservationInfo {
            r#type: Some(resource::reservation_info::Type::Static as i32),
            role: Some(role.to_owned()),
            ..resource::ReservationInfo::default()
        };
        let reservations: Vec<_> = spec.role.map(reservation).into_iter().collect();
        let has = |name, amount| Resource { reservations: reservations.clone(), ..scalar(name, amount) };
        let info = AgentInfo {
            hostname: spec.hostname,
            port: Some(5051),
            resources: vec![has("cpus", spec.cpus), has("mem", spec.mem_mb)],
            ..AgentInfo::default()
        };
        Self {
            nonce: Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes()),
            info: info.encode_to_vec().into(),
            finish: spec.finish,
            agent: String::new(),
            highest: None,
            live: HashMap::new(),
            frameworks: HashMap::new(),
            newest: link::LaunchId::default(),
            forgotten: VecDeque::new(),
            inventories,
        }
    }

    /// The first message on a link.
    pub(super) fn hello(&self) -> FromAgentKind {
        let nonce = self.nonce.clone();
        let info = self.info.clone();
        let version = env!("CARGO_PKG_VERSION").into();
        static LINKS: AtomicU64 = AtomicU64::new(1);
        let process = Some(link::Process {
            id: nonce.clone(),
            link: LINKS.fetch_add(1, Ordering::Relaxed),
            ..Default::default()
        });
        if self.agent.is_empty() {
            return FromAgentKind::Register(link::Register {
                nonce,
                info,
                version,
                process,
                ..link::Register::default()
            });
        }
        let mut digest = SetHash::default();
        let mut listed = Vec::new();
        for ((framework, name), task) in &self.live {
            if task.is_quiescent() {
                let launch = LaunchId { index: task.launch.index, position: task.launch.position };
                let framework = framework.as_str().into();
                let name = name.as_str().into();
                digest.insert(task_hash(&framework, &name, launch, task.acknowledged));
            } else {
                listed.push(key(framework, name, task.launch));
            }
        }
        let inventory_wanted = listed.len() > LISTED_MAX;
        if inventory_wanted {
            listed.clear();
        }
        FromAgentKind::Attach(link::Attach {
            agent: self.agent.clone(),
            nonce,
            version,
            info,
            digest_form: DIGEST_FORM,
            digest: Bytes::copy_from_slice(&digest.0.to_le_bytes()),
            listed,
            inventory_wanted,
            highest: self.highest.clone(),
            process,
            ..link::Attach::default()
        })
    }

    /// Handles a message from the leader with this fencing token, and returns the answers.
    pub(super) fn handle_message(
        &mut self,
        fence: &Fence,
        message: ToAgentKind,
    ) -> anyhow::Result<Vec<FromAgentKind>> {
        self.highest = Some(fence.clone());
        Ok(match message {
            ToAgentKind::Attached(welcome) => {
                self.agent = welcome.agent;
                self.repeat_updates()
            }
            ToAgentKind::RunTask(run) => vec![self.run(run)?],
            ToAgentKind::RunTaskGroup(group) => {
                group.tasks.into_iter().map(|run| self.run(run)).collect::<anyhow::Result<_>>()?
            }
            ToAgentKind::Acknowledged(ack) => {
                self.acknowledged(ack.key.context("Acknowledged without a key")?, ack.uuid)
            }
            ToAgentKind::KillTask(kill) => self.kill(&kill.key.context("KillTask without a key")?),
            ToAgentKind::Ping(ping) => {
                vec![FromAgentKind::Pong(link::Pong { number: ping.number, conditions: 0 })]
            }
            ToAgentKind::InventoryRequest(_) => vec![self.inventory()],
            ToAgentKind::VolumeRequest(request) => {
                vec![FromAgentKind::VolumeReply(link::VolumeReply {
                    number: request.number,
                    ..Default::default()
                })]
            }
            ToAgentKind::ShutdownFramework(end) => {
                self.live.retain(|(framework, _), _| *framework != end.framework);
                self.frameworks.remove(&end.framework);
                vec![FromAgentKind::Forgot(link::Forgot {
                    updates: Vec::new(),
                    frameworks: vec![end.framework],
                })]
            }
            ToAgentKind::Shutdown(shutdown) => bail!("the masters shut this agent down: {}", shutdown.reason),
            ToAgentKind::Resources(_) => bail!("simulated agents do not support stored resources"),
            ToAgentKind::ShutdownExecutor(_)
            | ToAgentKind::Message(_)
            | ToAgentKind::ExecutorExitNoted(_) => Vec::new(),
        })
    }

    /// Repeats the reports that the last leader may not have received.
    fn repeat_updates(&self) -> Vec<FromAgentKind> {
        let forgotten: Vec<ForgottenUpdate> = self.forgotten.iter().cloned().collect();
        let mut sent = Vec::new();
        if !forgotten.is_empty() {
            sent.push(FromAgentKind::Forgot(link::Forgot { updates: forgotten, frameworks: Vec::new() }));
        }
        sent.extend(self.unacknowledged());
        sent
    }

    /// All unacknowledged updates; `None` if there are none.
    pub(super) fn unacknowledged(&self) -> Option<FromAgentKind> {
        let updates: Vec<Update> = self.live.values().filter_map(|task| task.waiting.clone()).collect();
        (!updates.is_empty()).then(|| FromAgentKind::Updates(link::Updates { updates }))
    }

    /// Handles a launch. A known launch is answered with its current update.
    fn run(&mut self, run: link::RunTask) -> anyhow::Result<FromAgentKind> {
        let of = run.key.context("RunTask without a key")?;
        let launch = of.launch.context("RunTask without a launch")?;
        if let Some(known) = self.live.get(&name(&of)).filter(|known| known.launch == launch) {
            let updates = known.waiting.iter().cloned().collect();
            return Ok(FromAgentKind::Updates(link::Updates { updates }));
        }
        TaskInfo::decode(run.info.clone()).context("RunTask with an undecodable TaskInfo")?;
        if let Some(info) = run.framework_info {
            self.frameworks.insert(of.framework.clone(), info);
        }
        if (launch.index, launch.position) > (self.newest.index, self.newest.position) {
            self.newest = launch;
        }
        let task = Task {
            launch,
            info: run.info,
            state: TaskState::TaskStaging,
            acknowledged: None,
            newest: Bytes::new(),
            waiting: None,
        };
        self.live.insert(name(&of), task);
        Ok(self.update(&of, TaskState::TaskRunning))
    }

    fn kill(&mut self, of: &TaskKey) -> Vec<FromAgentKind> {
        if self.live.contains_key(&name(of)) {
            vec![self.update(of, TaskState::TaskKilled)]
        } else {
            Vec::new()
        }
    }

    fn acknowledged(&mut self, of: TaskKey, uuid: Bytes) -> Vec<FromAgentKind> {
        let update = ForgottenUpdate { key: Some(of.clone()), uuid: uuid.clone() };
        if self.forgotten.len() > LISTED_MAX {
            self.forgotten.pop_front();
        }
        self.forgotten.push_back(update.clone());
        let mut answers =
            vec![FromAgentKind::Forgot(link::Forgot { updates: vec![update], frameworks: Vec::new() })];
        let Some(task) = self.live.get_mut(&name(&of)) else { return answers };
        if uuid != task.newest {
            // The acknowledgement is for an older update, because of a change of leader or a kill. The leader
            // may not have received the newest update.
            answers.extend(
                task.waiting
                    .clone()
                    .map(|update| FromAgentKind::Updates(link::Updates { updates: vec![update] })),
            );
            return answers;
        }
        task.acknowledged = uuid.as_ref().try_into().ok().map(UpdateUuid);
        task.waiting = None;
        match task.state {
            TaskState::TaskRunning if self.finish.ends(&of.task) => {
                answers.push(self.update(&of, TaskState::TaskFinished));
            }
            TaskState::TaskFinished | TaskState::TaskKilled => {
                self.live.remove(&name(&of));
            }
            _ => {}
        }
        answers
    }

    /// Sets the new state of a known task, and returns the update.
    fn update(&mut self, of: &TaskKey, state: TaskState) -> FromAgentKind {
        let uuid = Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        let status = TaskStatus {
            task_id: TaskId { value: of.task.clone() },
            state: state as i32,
            agent_id: Some(AgentId { value: self.agent.clone() }),
            uuid: Some(uuid.clone()),
            source: Some(task_status::Source::Executor as i32),
            ..TaskStatus::default()
        };
        let update =
            Update { key: Some(of.clone()), status: status.encode_to_vec().into(), latest: state as i32 };
        if let Some(task) = self.live.get_mut(&name(of)) {
            task.state = state;
            (task.newest, task.waiting) = (uuid, Some(update.clone()));
        }
        FromAgentKind::Updates(link::Updates { updates: vec![update] })
    }

    fn inventory(&self) -> FromAgentKind {
        self.inventories.fetch_add(1, Ordering::Relaxed);
        let tasks = self.live.iter().map(|((framework, name), task)| link::InventoryTask {
            key: Some(key(framework, name, task.launch)),
            info: task.info.clone(),
            state: task.state as i32,
            acknowledged: task.acknowledged.map(|uuid| Bytes::copy_from_slice(&uuid.0)).unwrap_or_default(),
        });
        let frameworks = self.frameworks.iter().map(|(framework, info)| link::InventoryFramework {
            framework: framework.clone(),
            info: info.clone(),
        });
        FromAgentKind::Inventory(link::Inventory {
            tasks: tasks.collect(),
            executors: Vec::new(),
            frameworks: frameworks.collect(),
            newest: Some(self.newest),
            resources: None,
            data_uses: Vec::new(),
        })
    }
}

impl Task {
    /// Returns true if the masters have the same information about the task, unless a message was lost.
    fn is_quiescent(&self) -> bool {
        self.waiting.is_none() && self.acknowledged.is_some()
    }
}

fn name(key: &TaskKey) -> (String, String) {
    (key.framework.clone(), key.task.clone())
}

fn key(framework: &str, task: &str, launch: link::LaunchId) -> TaskKey {
    TaskKey { framework: framework.to_owned(), task: task.to_owned(), launch: Some(launch) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence() -> Fence {
        Fence { term: 3, ..Fence::default() }
    }

    fn launched(finish: Finish) -> (Tasks, TaskKey, Bytes) {
        let mut tasks = Tasks::new(Spec::new("sim".into(), 1.0, 1.0, finish), Arc::default());
        assert!(matches!(tasks.hello(), FromAgentKind::Register(_)));
        let welcome = link::Attached { agent: "S1".into(), silence_ms_max: 0, wall_ms: 0 };
        assert_eq!(tasks.handle_message(&fence(), ToAgentKind::Attached(welcome)).unwrap(), []);
        let of = key("F", "t", link::LaunchId { index: 7, position: 0 });
        let run = link::RunTask { key: Some(of.clone()), ..link::RunTask::default() };
        // The task description lacks required fields, but the simulated agent does not validate it.
        let sent = tasks.handle_message(&fence(), ToAgentKind::RunTask(run.clone())).unwrap();
        assert_eq!(
            tasks.handle_message(&fence(), ToAgentKind::RunTask(run)).unwrap(),
            sent,
            "a launch that comes twice"
        );
        let uuid = uuid_of(&sent[0], TaskState::TaskRunning);
        (tasks, of, uuid)
    }

    fn uuid_of(sent: &FromAgentKind, state: TaskState) -> Bytes {
        let FromAgentKind::Updates(updates) = sent else { panic!("{sent:?} is no update") };
        assert_eq!(updates.updates[0].latest, state as i32);
        TaskStatus::decode(updates.updates[0].status.clone()).unwrap().uuid.unwrap()
    }

    fn attach(tasks: &Tasks) -> link::Attach {
        let FromAgentKind::Attach(attach) = tasks.hello() else { panic!("it is known already") };
        attach
    }

    #[test]
    fn the_handshake_lists_only_unsettled_tasks() {
        let (mut tasks, of, uuid) = launched(Finish::Named("done"));
        let before = attach(&tasks);
        assert_eq!((before.listed, before.digest), (vec![of.clone()], Bytes::from(vec![0; 16])));
        assert_eq!(before.highest, Some(fence()));
        let ack = link::Acknowledged { key: Some(of), uuid: uuid.clone() };
        tasks.handle_message(&fence(), ToAgentKind::Acknowledged(ack)).unwrap();
        let after = attach(&tasks);
        let launch = LaunchId { index: 7, position: 0 };
        let known = UpdateUuid(uuid.as_ref().try_into().unwrap());
        let hash = task_hash(&"F".into(), &"t".into(), launch, Some(known));
        assert_eq!((after.listed, after.digest.as_ref()), (vec![], &hash.to_le_bytes()[..]));
    }

    #[test]
    fn unacknowledged_updates_are_sent_to_the_next_leader() {
        let (mut tasks, of, running) = launched(Finish::All);
        let welcome =
            || ToAgentKind::Attached(link::Attached { agent: "S1".into(), silence_ms_max: 0, wall_ms: 0 });
        let again = tasks.handle_message(&fence(), welcome()).unwrap();
        assert_eq!(uuid_of(&again[0], TaskState::TaskRunning), running);
        let ack = |uuid| ToAgentKind::Acknowledged(link::Acknowledged { key: Some(of.clone()), uuid });
        let sent = tasks.handle_message(&fence(), ack(running.clone())).unwrap();
        let finished = uuid_of(&sent[1], TaskState::TaskFinished);
        let twice = tasks.handle_message(&fence(), ack(running)).unwrap();
        assert_eq!(uuid_of(&twice[1], TaskState::TaskFinished), finished, "the next leader owes it, too");
        assert_eq!(attach(&tasks).listed, std::slice::from_ref(&of));
        tasks.handle_message(&fence(), ack(finished)).unwrap();
        assert_eq!(attach(&tasks).digest, Bytes::from(vec![0; 16]));
        let FromAgentKind::Forgot(forgot) = &tasks.handle_message(&fence(), welcome()).unwrap()[0] else {
            panic!()
        };
        assert_eq!(forgot.updates.len(), 3, "one was acknowledged twice");
        let inventory =
            tasks.handle_message(&fence(), ToAgentKind::InventoryRequest(link::InventoryRequest {})).unwrap();
        assert!(
            matches!(&inventory[0], FromAgentKind::Inventory(all) if all.tasks.is_empty() && all.newest.is_some())
        );
        assert_eq!(tasks.inventories.load(Ordering::Relaxed), 1);
    }
}
