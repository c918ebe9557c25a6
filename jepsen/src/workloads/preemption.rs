//! The workload `preemption`: a preemptible job fills all agents, and a user scales a regular service up and
//! down without pause.
//!
//! The service spreads its replicas, so each round preempts a task on every agent. The job has one attempt,
//! so a preemption that counted as a failure would end its task for ever. The user and the programs append
//! their marks to one file, which `checkers/preemption.rs` reads.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use mesarch_client::{builders, operator::Operator, v1};
use mesarch_proto::stack::{self as pb, change_request::Change};
use mesarch_testkit::{Cluster, wait_for_within};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use crate::{
    checkers::{
        preemption::{BORROWER, REGULAR, TASKS_PER_AGENT, count},
        stacks::MONITOR_MS,
    },
    history::{Event, Kind, Recorder},
    nemeses::Nemesis,
    workloads::{
        Load,
        stacks::{PATIENT_REPLACE_AFTER_MS, wall_ms},
    },
};

/// The size of each task. [`TASKS_PER_AGENT`] of them fit into the 2 CPUs of an agent.
const TASK_CPUS: f64 = 0.6;
/// Time for which a borrower continues after SIGTERM, so that a fault can hit its preemption.
const ENDING_SECONDS: u32 = 2;
/// The grace period of all tasks, which is long enough for a busy machine.
const GRACE_NANOSECONDS: i64 = 25_000_000_000;
/// Maximum time for one change, and for the starts and ends that follow it.
///
/// The faults hit agents that have just started instances. If two agents restart so slowly that they count as
/// silent, the service waits until an instance has lived for a minute (rule 22 of stacks).
const DONE_WITHIN: Duration = Duration::from_secs(120);

/// Returns true if the fault kills masters or agents, but no program.
pub(crate) fn allows(nemesis: Nemesis) -> bool {
    use Nemesis::*;
    matches!(nemesis, None | KillLeader | KillAll | KillAgent | KillAgentAndLeader)
}

/// Waits for the next preemption, and lets a fault begin at once. The faults take turns: one hits the grace
/// period of a victim, and the next one the time in which the leader launches and chooses victims.
pub(crate) async fn aim(earlier_faults: usize, marks: &Path, begun: &Notify) {
    // If no preemption comes, the user reports that it is stuck.
    if earlier_faults.is_multiple_of(2) {
        let victims = || count(&read(marks), "term", BORROWER);
        let before = victims();
        let _ = wait_for_within(DONE_WITHIN, "a victim", async || (victims() > before).then_some(())).await;
    } else {
        let _ = timeout(DONE_WITHIN, begun.notified()).await;
    }

    begun.notify_one();
}

fn read(marks: &Path) -> String {
    fs::read_to_string(marks).unwrap_or_default()
}

/// Starts the user. At the end of the load, the user removes both stacks.
pub(crate) fn load(cluster: &Cluster, marks: PathBuf, recorder: &Recorder, begun: &Arc<Notify>) -> Load {
    let operator = cluster.operator().with_leader_timeout(DONE_WITHIN);
    let user = User { operator, marks, recorder: recorder.of_process(1), begun: begun.clone() };
    let agents = cluster.agents.len();

    Load::new(|stopped| {
        // The futures of `Operator` are not `Send`.
        let runtime = tokio::runtime::Handle::current();
        vec![tokio::task::spawn_blocking(move || {
            if let Err(error) = runtime.block_on(user.run(agents, stopped)) {
                user.recorder.record(Kind::Info, Event::Stuck { what: format!("{error:#}") });
            }
            Ok(())
        })]
    })
}

struct User {
    operator: Operator,
    marks: PathBuf,
    recorder: Recorder,
    begun: Arc<Notify>,
}

impl User {
    async fn run(&self, agents: usize, stopped: watch::Receiver<bool>) -> anyhow::Result<()> {
        let borrowers = agents * (TASKS_PER_AGENT - 1);
        self.change(REGULAR, agents, self.regular_service(agents)).await?;
        self.wait_for_tasks(REGULAR, agents).await?;
        self.change(BORROWER, borrowers, self.preemptible_job(borrowers)).await?;
        self.wait_for_tasks(BORROWER, borrowers).await?;

        while !*stopped.borrow() {
            self.scale(2 * agents).await?;
            self.begun.notify_waiters();
            self.wait_for_tasks(REGULAR, 2 * agents).await?;

            self.scale(agents).await?;
            self.wait_for_tasks(REGULAR, agents).await?;
            self.wait_for_tasks(BORROWER, borrowers).await?;
        }

        for stack in [BORROWER, REGULAR] {
            self.change(stack, 0, Change::Remove(pb::Remove {})).await?;
            self.wait_for_tasks(stack, 0).await?;
        }
        Ok(())
    }

    async fn scale(&self, replicas: usize) -> anyhow::Result<()> {
        let scale = pb::Scale { service: REGULAR.to_owned(), replicas: Some(replicas as u32) };
        self.change(REGULAR, replicas, Change::Scale(scale)).await
    }

    /// Commits a change after which the stack should have so many tasks.
    async fn change(&self, stack: &str, tasks: usize, change: Change) -> anyhow::Result<()> {
        let mut file = File::options().create(true).append(true).open(&self.marks)?;
        file.write_all(format!("goal {stack} {tasks} - {}\n", wall_ms()).as_bytes())?;

        let what = format!("{tasks} tasks of {stack}");
        self.recorder.record(Kind::Invoke, Event::Stack { what: what.clone() });
        self.operator.change_stack(stack, change).await.context(what.clone())?;
        self.recorder.record(Kind::Ok, Event::Stack { what });
        Ok(())
    }

    async fn wait_for_tasks(&self, stack: &str, tasks: usize) -> anyhow::Result<()> {
        wait_for_within(DONE_WITHIN, &format!("{tasks} running tasks of {stack}"), async || {
            let marks = read(&self.marks);
            (count(&marks, "start", stack) == count(&marks, "end", stack) + tasks).then_some(())
        })
        .await
    }

    fn regular_service(&self, replicas: usize) -> Change {
        let service = pb::Service {
            replace_after_ms: Some(PATIENT_REPLACE_AFTER_MS),
            update: Some(pb::Update { monitor_ms: Some(MONITOR_MS), ..Default::default() }),
            ..self.service(REGULAR, replicas, 0)
        };
        Change::Deploy(definition(service))
    }

    fn preemptible_job(&self, tasks: usize) -> Change {
        let job =
            pb::Service { job: Some(pb::Job::default()), ..self.service(BORROWER, tasks, ENDING_SECONDS) };
        Change::Deploy(pb::Definition { is_preemptible: true, ..definition(job) })
    }

    /// Returns a service whose program exits with 0 so many seconds after SIGTERM.
    fn service(&self, name: &str, replicas: usize, ending_seconds: u32) -> pb::Service {
        // All agents may have the same host name, but the path of a sandbox has the id of its agent.
        let marks = self.marks.display();
        let program = format!(
            r#"agent=$(basename "${{MESOS_SANDBOX%/frameworks/*}}")
            mark() {{ echo $1 {name} $MESARCH_SLOT $agent $(date +%s%3N) >> {marks}; }}
            trap 'trap "" TERM; mark term; sleep {ending_seconds}; mark end; exit 0' TERM
            mark start
            while :; do sleep 600 & wait; done"#
        );

        let grace_period = Some(v1::DurationInfo { nanoseconds: GRACE_NANOSECONDS });
        let task = v1::TaskInfo {
            command: Some(v1::CommandInfo { value: Some(program), ..Default::default() }),
            resources: vec![builders::scalar("cpus", TASK_CPUS)],
            kill_policy: Some(v1::KillPolicy { grace_period }),
            ..Default::default()
        };
        pb::Service {
            name: name.to_owned(),
            task: Some(task),
            replicas: Some(replicas as u32),
            ..Default::default()
        }
    }
}

fn definition(service: pb::Service) -> pb::Definition {
    let user = builders::framework(&service.name).user;
    pb::Definition { services: vec![service], user, ..Default::default() }
}
