//! One-off commands of `mesarch service run`.
//!
//! Each command is the only run of a temporary job in the stack of its service. It therefore has the names,
//! secrets and image digest of the service, and the rules of data apply to it as to any job. The scheduler
//! removes the job after its end.

use std::sync::Arc;

use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_types::{
    CommandStamp, Millis, WallMillis,
    text::{one_off_name, service_of_one_off},
};
use prost::Message;

use crate::{
    model::stack::{
        ACTIVE_RUNS_MAX, JobSpec, Overlap, RunRequest, Service, ServiceSpec, Stack, Template, VolumeUse,
    },
    outcome::StackError,
};

/// Number of ended one-off commands that a stack keeps while it starts further ones.
const ENDED_KEPT: usize = 10;

impl Stack {
    /// Adds the job of a one-off command, and returns the number of its run.
    pub(super) fn run_once(&mut self, at: CommandStamp, request: RunRequest) -> Result<u32, StackError> {
        let name = request.service.clone();
        let not_rolled_out = || StackError::NotRolledOut(name.clone());
        let spec = self.running_spec("service", &name)?;
        if spec.is_global && spec.template.volumes.values().copied().any(VolumeUse::binds) {
            return Err(StackError::DataPerAgent(name.clone()));
        }

        let one_off = Some(Arc::new(one_off_spec(spec).ok_or_else(not_rolled_out)?));
        let revision = self.services.get(&name).and_then(|service| service.revision);
        self.make_room_for_one_off()?;

        let job = one_off_name(&name, self.next_event());
        let record = Service { revision, replicas: 1, one_off, ..Service::default() };
        self.services.insert(job.clone(), Arc::new(record));
        self.start_requested_run(at, &job, request, None).ok_or_else(not_rolled_out)
    }

    /// Refuses a change that starts a service while one of its commands writes its data, such as the upgrade
    /// of a database. Repairs are no changes, so a forgotten command keeps no crashed service down.
    pub(super) fn check_no_start_beside_one_off(&self, before: &Self) -> Result<(), StackError> {
        for (job, record) in &self.services {
            let Some((name, spec)) = service_of_one_off(job).zip(record.one_off.as_ref()) else { continue };
            let Some((old, new)) = before.services.get(name).zip(self.services.get(name)) else { continue };

            let starts = (old.is_stopped && !new.is_stopped) || (old.replicas == 0 && new.replicas > 0);
            let writes = spec.template.written_data().next().is_some();
            if starts && writes && end_of_one_off(record).is_none() {
                let job = format!("{}/{job}", self.name);
                return Err(StackError::CommandWritesData { service: name.to_owned(), job });
            }
        }
        Ok(())
    }

    fn make_room_for_one_off(&mut self) -> Result<(), StackError> {
        let mut active = 0;
        let mut ended = Vec::new();
        for (name, job) in self.services.iter().filter(|(_, service)| service.one_off.is_some()) {
            match end_of_one_off(job) {
                Some(end) => ended.push((end, name.clone())),
                None => active += 1,
            }
        }
        if active >= ACTIVE_RUNS_MAX {
            let what = "one-off commands at a time";
            return Err(StackError::Limit { what, value: active + 1, max: ACTIVE_RUNS_MAX });
        }

        ended.sort();
        for (_, name) in ended.iter().rev().skip(ENDED_KEPT) {
            self.services.remove(name);
        }
        Ok(())
    }
}

/// Returns `None` while the command runs, or may still start.
fn end_of_one_off(job: &Service) -> Option<WallMillis> {
    if job.instances.values().any(|instance| instance.is_reachable) {
        return None;
    }
    job.runs.last()?.end_time
}

/// Derives the definition of the job. It has no ports and no check, and its anonymous volumes end with it.
fn one_off_spec(spec: &ServiceSpec) -> Option<ServiceSpec> {
    let task = TaskInfo { health_check: None, ..TaskInfo::decode(spec.template.task.clone()).ok()? };
    // The hashes stay, so that the job gets the digest of the service's image.
    let template = Template {
        task: task.encode_to_vec().into(),
        ports: Vec::new(),
        exposed_ports: Vec::new(),
        may_keep_anonymous_volumes: false,
        ..spec.template.clone()
    };
    let job = JobSpec {
        schedule: None,
        time_zone: "UTC".to_owned(),
        overlap: Overlap::Skip,
        start_within: Millis::ZERO,
        timeout: None,
        max_attempts: 1,
        max_concurrent: 1,
        retry_unreachable: false,
        is_gang: false,
    };
    Some(ServiceSpec {
        template,
        placement: spec.placement.clone(),
        update: spec.update,
        restart: spec.restart,
        job: Some(job),
        replicas_share_data: spec.replicas_share_data,
        ..ServiceSpec::default()
    })
}
