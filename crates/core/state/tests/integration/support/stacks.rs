//! Random changes of stacks, and steps that no correct scheduler has to have chosen.

use mesarch_proto::mesos::v1;
use mesarch_state::model::stack::{
    JobSpec, Location, Overlap, Pause, Place, REPLICAS_MAX, Revision, RunState, Service, ServiceLink,
    ServiceSpec, SlotId, Stack, StopReason, VolumeUse, WaitReason,
};

use super::*;

const SERVICES: [&str; 4] = ["web", "db", "job", "logs"];
const VOLUME: &str = "data";

fn service_spec(name: &str, choice: u8) -> ServiceSpec {
    let mut spec = ServiceSpec { is_global: name == "logs" || choice > 250, ..ServiceSpec::default() };
    let health_check = (choice % 4 == 3).then(Default::default);
    spec.template.task =
        encoded(&TaskInfo { name: (choice % 3).to_string(), health_check, ..TaskInfo::default() });
    spec.template.writes_data = name == "db";
    spec.template.volumes.extend((name == "db").then(|| (VOLUME.to_owned(), VolumeUse::Own)));
    let link = || ServiceLink { service: "other/db".to_owned(), role: "*".into() };
    spec.template.links.extend((choice % 16 == 5).then(|| ("db".to_owned(), link())));
    spec.published.extend((name == "web" && choice % 16 == 6).then_some((80, 3000)));
    spec.template.update_fingerprint();
    spec.replicas = (choice < 192).then_some(1 + u32::from(choice % 2));
    spec.update.parallelism = 1;
    spec.restart.only_on_failure = choice.is_multiple_of(5);
    spec.shutdown_delay = Millis(u64::from(choice / 128) * 5000);
    spec.job = (name == "job").then(|| JobSpec {
        schedule: (choice < 128).then(|| "@daily".to_owned()),
        time_zone: "UTC".to_owned(),
        overlap: [Overlap::Skip, Overlap::Allow, Overlap::Replace][usize::from(choice % 3)],
        start_within: Millis(1000),
        timeout: None,
        max_attempts: 1,
        max_concurrent: 1000,
        retry_unreachable: true,
        is_gang: false,
    });
    spec
}

fn revision(a: u8, b: u8) -> Revision {
    let names = SERVICES.iter().take(1 + usize::from(a % 6));
    let services = names.map(|name| ((*name).to_owned(), Arc::new(service_spec(name, b))));
    Revision { services: services.collect(), ..Revision::default() }
}

impl Driver {
    /// Returns a change, a step, or an offer or update that a stack needs for its progress.
    pub(super) fn stack_command(&mut self, [kind, a, b, c]: Choice) -> Command {
        let is_new = kind == 0 && self.state.stacks().count() < 3;
        let Some(stack) = pick(self.state.stacks().cloned(), a / 64).filter(|_| !is_new) else {
            return self.create_stack(a, b);
        };
        let Some((name, service)) = pick(&stack.services, a).filter(|_| kind >= 40) else {
            return self.audited(self.change_stack(&stack, a, b, c), kind / 2);
        };
        if kind == 40 {
            return self.audited(
                Command::ForgetVolume(ForgetVolume { volume: VOLUME.into(), agent: self.agent(b) }),
                c,
            );
        }
        let version = if kind == u8::MAX { Epoch(1) } else { stack.version };
        let mut step = StepStack { stack: stack.name.to_string(), version, ..StepStack::default() };
        let offer = self.state.offers().find(|offer| offer.framework == stack.framework);
        let instance = pick(service.instances.keys().cloned(), b);
        match (kind % 8, offer, instance) {
            _ if service.revision.is_none() && b >= 16 => {
                step.actions.push((name.clone(), ServiceAction::BeginRollout))
            }
            (0..=2, None, _) if stack.demand.is_some() => return self.offer_to_stack(&stack, b),
            (0..=2, Some(offer), _) if c < 16 => step.declines.push(offer.id.clone()),
            (0..=2, Some(offer), _) if c < 48 => {
                let resources = resources("cpus:0.2").allocated_to(&stack.role);
                step.places.push(PlaceChange {
                    service: name.clone(),
                    slot: pick(service.slots.keys().copied(), b).unwrap_or_default(),
                    place: (c < 40).then(|| Place { agent: offer.agent.clone(), resources }),
                    successor: service.revision,
                });
            }
            (0..=2, Some(offer), _) => {
                let launch = |position| Self::launch(&stack, name, &offer.agent, [b ^ position, c, position]);
                step.launches = (0..=c / 192).map(launch).collect();
            }
            (3 | 4, _, Some(id)) => {
                let state = if c < 160 { RUNNING } else { c };
                return self.record_of(self.state.task(&stack.framework, &id), a, state, c);
            }
            (5, _, Some(id)) => {
                let reason = if c < 128 {
                    Some(StopReason::Outdated)
                } else {
                    pick([StopReason::Unhealthy, StopReason::DrainDeadline], c)
                };
                step.actions.extend(
                    reason
                        .filter(|_| c >= 32)
                        .map(|reason| (name.clone(), ServiceAction::Retire(id.clone(), reason))),
                );
                step.kills.push(id);
            }
            _ if stack.is_removing_service(name) => step.actions.push((name.clone(), ServiceAction::Remove)),
            _ => step.actions.push((name.clone(), self.service_action(service, b, c))),
        }
        if c % 32 == 7 {
            let located = SurveyResult::Located(Location::Shared([self.agent(b)].into()));
            step.volumes
                .push((VOLUME.into(), if b < 128 { located } else { SurveyResult::Copies(Vec::new()) }));
        }
        step.inverse_offers =
            self.state.inverse_offers_of(&stack.framework).into_iter().map(|(_, offer)| offer.id).collect();
        step.offers = Some(if b < 240 {
            OfferRequest::Revive(b.into(), OfferRules::default(), None, None)
        } else {
            OfferRequest::Suppress
        });
        Command::StepStack(step)
    }

    fn create_stack(&mut self, a: u8, b: u8) -> Command {
        let name = format!("s{}", a % 3);
        let principal = Some(format!("stack:{name}").into());
        // These choices give one role, checkpoints and PARTITION_AWARE.
        let framework =
            FrameworkSpec { name: name.as_str().into(), principal, ..self.subscription(2, 0).spec };
        Command::ChangeStack(ChangeStack {
            stack: name,
            framework: if b < 16 { self.framework(b) } else { format!("stack-{}", self.serial).into() },
            base: 0,
            allow: [].into(),
            idempotency_key: String::new(),
            request_hash: 0,
            change: StackChange::Create { framework, revision: revision(a, b), is_detached_run: a < 32 },
        })
    }

    fn change_stack(&self, stack: &Stack, a: u8, b: u8, c: u8) -> Command {
        let service = SERVICES[usize::from(b % 4)].to_owned();
        let change = match c % 12 {
            0 => StackChange::Pause(Pause::User),
            1 => StackChange::Resume,
            2 if b < 64 => StackChange::Remove,
            3 => StackChange::Scale(service, if a < 16 { REPLICAS_MAX + 1 } else { u32::from(a % 4) }),
            4 if a >= 224 && b < 128 => StackChange::Stop(service),
            4 if a >= 224 => StackChange::Start(service),
            4 if a >= 160 => StackChange::RunOnce(service.as_str().into()),
            4 => StackChange::RunJob("job".into()),
            5 => StackChange::StopRuns("job".to_owned(), (b < 64).then_some(1)),
            6 => StackChange::AssignVolume(VOLUME.into(), Location::Local(self.agent(b))),
            7 => {
                let mut revision = Revision::clone(&stack.revisions[&stack.revision()]);
                if let Some(spec) = revision.services.get_mut(&service).map(Arc::make_mut) {
                    spec.template.restarted_in = stack.revision() + 1;
                    spec.template.update_fingerprint();
                }
                StackChange::Restart(service, revision)
            }
            _ => StackChange::Deploy(revision(a, b)),
        };
        Command::ChangeStack(ChangeStack {
            stack: stack.name.to_string(),
            framework: stack.framework.clone(),
            base: stack.revision() - u32::from(c > 245),
            allow: [].into(),
            idempotency_key: if a < 64 { (b % 4).to_string() } else { String::new() },
            request_hash: 0,
            change,
        })
    }

    fn service_action(&self, service: &Service, b: u8, c: u8) -> ServiceAction {
        let slot = pick(service.slots.keys().copied(), b).unwrap_or_default();
        let time = if b < 64 { service.last_scheduled } else { self.at.wall };
        let run = pick(&service.runs, b).map_or(0, |run| run.number);
        let reason = "reason".to_owned();
        match c % 16 {
            0 => ServiceAction::RollBack(reason),
            1 => ServiceAction::FailRollout(reason),
            2 => ServiceAction::CancelRollout(reason),
            3 => ServiceAction::UpdateSlot(slot),
            4 => ServiceAction::CompleteSlot(slot),
            5 => ServiceAction::AddSlots(vec![(SlotId { number: slot.number + 1, ..slot }, self.agent(b))]),
            6 => ServiceAction::RemoveSlot(slot),
            7 => ServiceAction::SetWait(slot, (b < 128).then_some(WaitReason::Offer)),
            8 => ServiceAction::StartRun((b < 192).then_some(time)),
            9 => ServiceAction::OmitRun(time, RunState::Missed, reason),
            10 => ServiceAction::EndRun(run, RunState::Failed, reason),
            11 if b < 64 => ServiceAction::ExcuseFailures(slot),
            11 if b < 128 => ServiceAction::SetBlocked(service.rollout.blocked_since.is_none()),
            11 => ServiceAction::ResetSchedule,
            _ if service.next.is_some() => ServiceAction::BeginRollout,
            _ => ServiceAction::CompleteRollout,
        }
    }

    fn offer_to_stack(&mut self, stack: &Stack, choice: u8) -> Command {
        let resources = resources("cpus:0.5");
        let is_usable =
            |agent: &&mesarch_state::model::Agent| agent.is_active() && self.state.is_attached(agent);
        let Some(agent) = pick(self.state.agents().filter(is_usable), choice) else {
            return self.register(choice, choice);
        };
        let item = OfferItem {
            framework: stack.framework.clone(),
            role: stack.role.clone(),
            agent: agent.id.clone(),
            resources,
            framework_version: self.state.framework(&stack.framework).expect("a stack has one").version,
            agent_version: agent.version,
        };
        Command::IssueOffers(IssueOffers { policy: self.state.policy_version(), items: vec![item] })
    }

    /// Returns a launch in any slot. Some have a wrong id, or more resources than the offer.
    fn launch(stack: &Stack, name: &str, agent: &AgentId, [b, c, position]: [u8; 3]) -> InstanceLaunch {
        let service = &stack.services[name];
        let slot = pick(service.slots.keys().copied(), b).unwrap_or_default();
        let fingerprint =
            stack.current_spec(name).filter(|_| c % 16 != 1).map(|spec| spec.template.fingerprint);
        let value = stack.task_id(name, slot, fingerprint.unwrap_or_default(), position).to_string();
        InstanceLaunch {
            service: name.to_owned(),
            slot,
            revision: service.revision.unwrap_or_default(),
            agent: agent.clone(),
            resources: resources(if c % 16 == 2 { "cpus:9" } else { "cpus:0.1" }).allocated_to(&stack.role),
            ports: Vec::new(),
            overlay: encoded(&TaskInfo { task_id: v1::TaskId { value }, ..TaskInfo::default() }),
            keeps_anonymous_volumes: c % 16 == 3,
        }
    }
}
