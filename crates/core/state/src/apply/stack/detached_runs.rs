//! Starts the jobs of `mesarch run`, also after other ones, and repeats them with more memory.

use std::sync::Arc;

use mesarch_proto::mesos::v1::{TaskInfo, value};
use mesarch_types::{CommandStamp, Scalar};
use prost::Message;

use crate::{
    apply_context::ApplyContext,
    model::stack::{Revision, RunState, ServiceSpec, Stack},
    outcome::StackError,
};

impl ApplyContext<'_> {
    /// Starts the jobs of a new stack, so that a client can stop or await them as soon as they are stored.
    pub(super) fn start_detached_run(&mut self, stack: &mut Stack) -> Result<(), StackError> {
        let Some(revision) = stack.revisions.values().next().cloned() else { return Ok(()) };

        for name in &revision.after {
            let earlier = self.state.stack(name).filter(|earlier| earlier.is_detached_run);
            let earlier = earlier.ok_or_else(|| StackError::Unknown("job of `mesarch run`", name.clone()))?;
            if !earlier.has_succeeded() {
                let mut earlier = Stack::clone(earlier);
                earlier.successors.retain(|successor| self.state.stack(successor).is_some());
                earlier.successors.insert(stack.name.to_string());
                self.put_stack(earlier);
                stack.awaited.insert(name.clone());
            }
        }

        // The scheduler decides when the other kinds of jobs can start.
        for (name, spec) in &revision.services {
            if spec.depends_on.is_empty() && !spec.is_global && spec.replicas != Some(0) {
                stack.begin_rollout(self.at, name);
                stack.start_run(self.at, name, None, None);
            }
        }
        Ok(())
    }

    /// Ends the waits for a stack if it has succeeded.
    pub(super) fn release_successors(&mut self, stack: &mut Stack) {
        if stack.successors.is_empty() || !stack.has_succeeded() {
            return;
        }

        for name in std::mem::take(&mut stack.successors) {
            let Some(mut successor) = self.state.stack(&name).map(|stored| Stack::clone(stored)) else {
                continue;
            };
            if successor.awaited.remove(&*stack.name) {
                successor.record_progress(self.at, "", &format!("{} has succeeded", stack.name));
                self.put_stack(successor);
            }
        }
    }
}

impl Stack {
    fn has_succeeded(&self) -> bool {
        self.services.values().all(|job| job.runs.last().is_some_and(|run| run.state == RunState::Succeeded))
    }

    /// Adds a revision in which a job has this much memory, in MB, and puts it into force.
    pub(super) fn set_memory(&mut self, at: CommandStamp, job: &str, memory: Scalar) -> Option<()> {
        let mut spec = ServiceSpec::clone(self.current_spec(job)?);
        let mut task = TaskInfo::decode(spec.template.task.clone()).ok()?;
        task.limits.insert("mem".to_owned(), value::Scalar { value: memory.to_f64() });
        spec.template.task = task.encode_to_vec().into();
        spec.template.resources.set("mem".into(), memory);
        spec.template.update_fingerprint();

        let mut revision = Revision::clone(self.revisions.values().next_back()?);
        revision.services.insert(job.to_owned(), Arc::new(spec));
        let description = format!("{memory} MB of memory");
        let number = self.add_revision(at, Revision { description, has_failed: false, ..revision });

        self.service_mut(job)?.request_rollout(at, number);
        self.begin_rollout(at, job)
    }
}
