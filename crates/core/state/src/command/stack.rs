//! Changes of stacks by users, and the steps of their scheduler.

use std::collections::BTreeSet;

use bytes::Bytes;
use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_types::{
    AgentId, Demand, Epoch, FrameworkId, LaunchId, OfferId, Resources, TaskId, WallMillis, cbor,
    data::VolumeId,
};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::{FrameworkSpec, OfferRules, json};
use crate::model::stack::{
    Location, Pause, Place, Revision, RunRequest, RunState, SlotId, StopReason, WaitReason,
};

/// See [`Command::ChangeStack`](super::Command::ChangeStack).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ChangeStack {
    /// Name of the stack.
    #[n(0)]
    pub stack: String,
    /// Its framework. The proposer chooses the id for a new stack, because secrets are sealed with it.
    #[n(1)]
    pub framework: FrameworkId,
    /// The newest revision when the change was authorized; 0 for a new stack. With another one, the change is
    /// denied.
    #[n(2)]
    pub base: u32,
    /// A repetition with the same key has no effect. May be empty.
    #[n(3)]
    pub idempotency_key: String,
    /// The change.
    #[n(4)]
    pub change: StackChange,
    /// The names of the consents that the request gives.
    #[cbor(n(5), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<String>,
    /// A keyed hash of the request, which tells a repetition from another request with the same key.
    #[cbor(n(6), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "cbor::is_default")]
    pub request_hash: u64,
}

/// One change of a stack.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum StackChange {
    /// Creates the stack. After a restore, agents may have reported its framework already.
    #[n(0)]
    Create {
        /// Description of the framework, with the name of the stack and one role.
        #[n(0)]
        framework: FrameworkSpec,
        /// The first definition.
        #[n(1)]
        revision: Revision,
        /// True for `mesarch run --detach`.
        #[n(2)]
        #[serde(rename = "is_run")]
        is_detached_run: bool,
    },
    /// Adds a revision unless it equals the newest one, rolls it out, and resumes the stack.
    #[n(1)]
    Deploy(#[n(0)] Revision),
    /// Adds a revision, and rolls it out only for one service.
    #[n(2)]
    Restart(#[n(0)] String, #[n(1)] Revision),
    /// Pauses the stack.
    #[n(3)]
    Pause(#[n(0)] Pause),
    /// Resumes the stack and its failed rollouts.
    #[n(4)]
    Resume,
    /// Begins the removal of the stack.
    #[n(5)]
    Remove,
    /// Sets the number of replicas of a service.
    #[n(6)]
    Scale(#[n(0)] String, #[n(1)] u32),
    /// Starts a run of a job.
    #[n(7)]
    RunJob(#[n(0)] RunRequest),
    /// Stops one run of a job, or all.
    #[n(8)]
    StopRuns(#[n(0)] String, #[n(1)] Option<u32>),
    /// Sets the location of a volume that the stack uses.
    #[n(9)]
    AssignVolume(#[n(0)] VolumeId, #[n(1)] Location),
    /// Adds a job that runs a command once, with the definition in force of a service or job.
    #[n(10)]
    RunOnce(#[n(0)] RunRequest),
    /// Stops the instances of a service, and keeps its definition and its number of replicas.
    #[n(11)]
    Stop(#[n(0)] String),
    /// Starts a stopped service.
    #[n(12)]
    Start(#[n(0)] String),
}

/// See [`Command::ForgetVolume`](super::Command::ForgetVolume).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ForgetVolume {
    /// Id of the volume.
    #[n(0)]
    pub volume: VolumeId,
    /// The agent on which the data was deleted. The record stays if it names another one.
    #[n(1)]
    pub agent: AgentId,
}

/// See [`Command::EndShutdownDelays`](super::Command::EndShutdownDelays).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct EndShutdownDelays {
    /// The agent that has reported the instances.
    #[n(0)]
    pub agent: AgentId,
    /// The instances, each with the name of its stack.
    #[n(1)]
    pub instances: Vec<(String, TaskId)>,
}

/// See [`Command::ReportShutdown`](super::Command::ReportShutdown).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ReportShutdown {
    /// The agent, which is gone or unreachable.
    #[n(0)]
    pub agent: AgentId,
    /// Proves that the report comes from this agent.
    #[cbor(n(1), with = "cbor")]
    #[serde(skip)]
    pub nonce: [u8; 16],
    /// The newest launch that the agent had received. A late report says nothing about later ones.
    #[n(2)]
    pub newest: LaunchId,
}

impl StackChange {
    /// Returns true if the rule of consent applies. The other changes keep the mounts and replicas of all
    /// services, remove the stack, or run a command from the caller's own command line.
    pub fn may_need_consent(&self) -> bool {
        matches!(
            self,
            Self::Create { is_detached_run: false, .. } | Self::Deploy(_) | Self::Resume | Self::Scale(..)
        )
    }

    /// Returns true if masters of feature level 1 would misread the change.
    pub fn needs_level_2(&self) -> bool {
        match self {
            Self::Create { revision, .. } => !revision.after.is_empty(),
            Self::RunJob(request) => request.memory.is_some(),
            _ => false,
        }
    }

    /// The definition that the change adds.
    pub fn revision(&self) -> Option<&Revision> {
        match self {
            Self::Create { revision, .. } | Self::Deploy(revision) | Self::Restart(_, revision) => {
                Some(revision)
            }
            _ => None,
        }
    }
}

/// See [`Command::StepStack`](super::Command::StepStack). The parts apply in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct StepStack {
    /// Name of the stack.
    #[n(0)]
    pub stack: String,
    /// The version of the stack on which the step is based.
    #[n(1)]
    pub version: Epoch,
    /// Changes of records, each with the name of its service.
    #[n(2)]
    pub actions: Vec<(String, ServiceAction)>,
    /// Tasks to kill: retired instances, and tasks without a record.
    #[n(3)]
    pub kills: Vec<TaskId>,
    /// The results of asking the agents for volumes.
    #[n(8)]
    pub volumes: Vec<(VolumeId, SurveyResult)>,
    /// New instances. They take what their places lack from the offers of their agents, and use up all of
    /// these.
    #[n(4)]
    pub launches: Vec<InstanceLaunch>,
    /// Changes of places without a launch. They use offers in the same way.
    #[n(9)]
    pub places: Vec<PlaceChange>,
    /// Offers to decline.
    #[n(5)]
    pub declines: Vec<OfferId>,
    /// Inverse offers to accept.
    #[n(6)]
    pub inverse_offers: Vec<OfferId>,
    /// A change of the offers that the stack wants.
    #[n(7)]
    pub offers: Option<OfferRequest>,
}

/// The result of asking the agents for a volume.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum SurveyResult {
    /// The location is clear.
    #[n(0)]
    Located(#[n(0)] Location),
    /// No agent or several agents have a copy.
    #[n(1)]
    Copies(#[n(0)] Vec<AgentId>),
    /// This agent could not look, and may have the data.
    #[n(2)]
    Unanswered(#[n(0)] AgentId),
    /// The volume has an agent, and these agents have further copies that are not old.
    #[n(3)]
    Conflicts(#[n(0)] Vec<AgentId>),
}

/// Moves, resizes or releases the place of a slot.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct PlaceChange {
    /// Name of the service.
    #[n(0)]
    pub service: String,
    /// The slot.
    #[n(1)]
    pub slot: SlotId,
    /// The new place.
    #[n(2)]
    pub place: Option<Place>,
    /// The revision of a successor that will start there. Its new volumes get this agent.
    #[n(3)]
    pub successor: Option<u32>,
}

/// The offers that a stack wants.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum OfferRequest {
    /// No offers.
    #[n(0)]
    Suppress,
    /// Offers that fit these rules, also declined ones. The number identifies the request. The demand of the
    /// jobs and those of the services follow.
    #[n(1)]
    Revive(#[n(0)] u64, #[n(1)] OfferRules, #[n(2)] Option<Box<SlotDemand>>, #[n(3)] Option<Vec<SlotDemand>>),
}

/// The room for which some equal slots wait.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SlotDemand {
    /// Name of the service.
    #[n(0)]
    pub service: String,
    /// The first of the slots.
    #[n(1)]
    pub slot: SlotId,
    /// The room that they need.
    #[n(2)]
    pub demand: Demand,
}

/// A change of the records of one service.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum ServiceAction {
    /// Puts the next revision in force.
    #[n(0)]
    BeginRollout,
    /// Ends the rollout or rollback successfully.
    #[n(1)]
    CompleteRollout,
    /// Returns to the last completed revision, for this reason.
    #[n(2)]
    RollBack(#[n(0)] String),
    /// Stops the rollout, for this reason.
    #[n(3)]
    FailRollout(#[n(0)] String),
    /// Drops the next revision, for this reason.
    #[n(4)]
    CancelRollout(#[n(0)] String),
    /// Lets the rollout reach a slot.
    #[n(5)]
    UpdateSlot(#[n(0)] SlotId),
    /// Records that the revision in force is stable in a slot.
    #[n(6)]
    CompleteSlot(#[n(0)] SlotId),
    /// Adds slots to a global service or run.
    #[n(7)]
    AddSlots(#[n(0)] Vec<(SlotId, AgentId)>),
    /// Removes a slot of a global service.
    #[n(8)]
    RemoveSlot(#[n(0)] SlotId),
    /// Records why a slot waits.
    #[n(9)]
    SetWait(#[n(0)] SlotId, #[n(1)] Option<WaitReason>),
    /// Decides to stop an instance.
    #[n(10)]
    Retire(#[n(0)] TaskId, #[n(1)] StopReason),
    /// Starts a run, for a scheduled time or for a rollout.
    #[n(11)]
    StartRun(#[n(0)] Option<WallMillis>),
    /// Records a scheduled time without a run, and the reason.
    #[n(12)]
    OmitRun(#[n(0)] WallMillis, #[n(1)] RunState, #[n(2)] String),
    /// Ends a run, with the reason.
    #[n(13)]
    EndRun(#[n(0)] u32, #[n(1)] RunState, #[n(2)] String),
    /// Continues the schedule at the present time, after the clock was far ahead.
    #[n(14)]
    ResetSchedule,
    /// Drops the records of a removed service. A stack that is being removed ends with its last service.
    #[n(15)]
    Remove,
    /// Records that the rollout waits only for faulty agents, or no longer does.
    #[n(16)]
    SetBlocked(#[n(0)] bool),
    /// Records that the failures of a slot say nothing about its template.
    #[n(17)]
    ExcuseFailures(#[n(0)] SlotId),
    /// Counts an instance of a job on an unreachable agent as failed. It is killed if the agent returns.
    #[n(20)]
    GiveUp(#[n(0)] TaskId),
}

/// The launch of one instance.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct InstanceLaunch {
    /// Name of the service.
    #[n(0)]
    pub service: String,
    /// The slot to fill.
    #[n(1)]
    pub slot: SlotId,
    /// The revision with the template.
    #[n(2)]
    pub revision: u32,
    /// The agent. It becomes that of the slot's place.
    #[n(3)]
    pub agent: AgentId,
    /// The resources of the task, allocated to the role.
    #[n(4)]
    pub resources: Resources,
    /// The ports on the agent, one for each of the template's `agent_ports`.
    #[n(5)]
    pub ports: Vec<u16>,
    /// Encoding of a `mesos.v1.TaskInfo` with instructions. Both are merged with those of the template. The
    /// log thus has a template's files only once, however often its instances fail.
    #[serde(serialize_with = "json::message::<TaskInfo, _>")]
    #[cbor(n(6), with = "cbor")]
    pub overlay: Bytes,
    /// True if the anonymous volumes of the instance outlast it.
    #[n(7)]
    pub keeps_anonymous_volumes: bool,
}
