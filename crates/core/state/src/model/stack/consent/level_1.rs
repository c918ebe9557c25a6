//! The consent to a second writer at feature level 1, which counts replicas. It works as in version 0.1,
//! whose masters may be members of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::{Risks, Use, Writers, WritersOfFiles, second_writer};
use crate::{
    machine::State,
    model::stack::{Pause, Phase, Stack},
};

/// The writers of the same files, ordered by risk. Jobs write only at times, so the job that prepares the
/// volume of a database does not make a second server harmless.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sharing {
    None,
    WithJobs,
    AmongServices,
}

impl Sharing {
    fn of(writers: &[&Use<'_>]) -> Self {
        // A service may mount the same files twice.
        let distinct: BTreeMap<_, _> =
            writers.iter().map(|writer| ((&writer.stack.name, writer.service), writer)).collect();
        let services = distinct.values().filter(|writer| !writer.is_job);

        if services.map(|writer| writer.instances).sum::<u32>() > 1 {
            Self::AmongServices
        } else if distinct.values().map(|writer| writer.instances).sum::<u32>() > 1 {
            Self::WithJobs
        } else {
            Self::None
        }
    }
}

impl State {
    /// Returns the data to which a change gives a second writer.
    pub(super) fn newly_shared_data_at_level_1(&self, before: Option<&Stack>, after: &Stack) -> Risks {
        let new_uses = self.concurrent_uses(after);
        let new = Writers::of(&new_uses);
        if new.0.is_empty() {
            return Risks::new();
        }
        let old_uses = before.map_or_else(|| self.former_uses(after), |before| self.present_uses(before));
        let old = Writers::of(&old_uses);
        let mut other_uses = self.uses_of_others(after);
        other_uses.extend(self.others(after).into_iter().flat_map(|other| self.ending_uses(other)));
        let others = Writers::of(&other_uses);
        let reported = self.reported_volumes(after);

        let mut risks = Risks::new();
        for files in new.0.keys().chain(others.0.keys()).copied() {
            let Some(writers) = WritersOfFiles::of(files, &old, &new, &others) else { continue };
            let accepted = match before {
                Some(_) => Sharing::of(&[&writers.old[..], &writers.foreign[..]].concat()),
                None => Sharing::of(&writers.old).max(Sharing::of(&writers.foreign)),
            };

            let all: Vec<_> = writers.all().collect();
            if writers.have_data(&reported) && Sharing::of(&all) > accepted {
                let names = all.iter().map(|writer| writer.describe(after)).collect();
                risks.insert(writers.named.id.clone(), second_writer(&writers.named.id, names));
            }
        }
        risks
    }

    /// The uses of services that are removed or scaled to 0, but still run. Only the instances of their own
    /// stack wait for their end.
    fn ending_uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        let mut uses = Vec::new();
        for (name, service) in stack.services.iter().filter(|(_, service)| !service.instances.is_empty()) {
            if (service.replicas == 0 || stack.is_removing_service(name))
                && let Some(spec) = stack.current_spec(name)
            {
                uses.extend(
                    self.uses_in(stack, name, spec).into_iter().map(|own| Use { instances: 1, ..own }),
                );
            }
        }
        uses
    }

    /// The uses before a change. The replicas in a restored backup may be outdated, so if any writer of some
    /// files runs, the running ones count.
    fn present_uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        let mut uses = self.concurrent_uses(stack);
        if stack.pause != Some(Pause::Restore) {
            return uses;
        }

        let mut running = BTreeMap::<&str, u32>::new();
        for task in self.tasks_of(&stack.framework).filter(|task| !task.state.is_terminal()) {
            if let Some((name, ..)) = stack.parse_task_id(&task.spec.id) {
                *running.entry(name).or_default() += 1;
            }
        }
        let writing = uses.iter().filter(|own| own.is_writing_service() && running.contains_key(own.service));
        let written: BTreeSet<_> = writing.map(|own| own.files).collect();

        for own in uses.iter_mut().filter(|own| !own.is_job && written.contains(&own.files)) {
            own.instances = own.instances.min(running.get(own.service).copied().unwrap_or_default());
        }
        uses
    }

    /// Also has the definitions with which further replicas start before a rollout, or after its failure.
    fn concurrent_uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        let mut uses = self.uses(stack);
        for (name, service) in stack.services.iter().filter(|(_, service)| service.replicas > 1) {
            let fallback = if service.rollout.phase == Phase::Failed { service.completed } else { None };
            if !stack.is_removing_service(name)
                && let Some(spec) =
                    fallback.or(service.revision).and_then(|revision| stack.spec(name, revision))
            {
                uses.extend(self.uses_in(stack, name, spec));
            }
        }
        uses
    }
}
