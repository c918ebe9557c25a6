//! Encoding and decoding of snapshots.
//!
//! A snapshot consists of a header and records. Each record has a length and contains one entity, so that
//! writing and reading need little memory in addition to the state. The last record contains the number of
//! records, so that a truncated file is detected. Derived data is not stored but rebuilt. Equal states have
//! equal records.
//!
//! [`cbor`] documents how the types in the records may change.

use std::{
    io::{self, Read, Write},
    iter::once,
    sync::Arc,
};

use mesarch_types::{
    AgentId, FrameworkId, LaunchId,
    cbor::{self, DecodeError},
    data::VolumeId,
    filter::RefuseFilter,
    user_namespace::UserNamespace,
};
use minicbor::{Decode, Encode};

use crate::{
    allocation_policy::AllocationPolicy,
    filters::{FilterKey, Filters},
    machine::{Meta, State, UnsupportedLevel},
    model::{
        Agent, AgentKey, AuditRecord, Executor, Framework, GoneAgent, InverseAnswer, InverseOffer,
        InverseOfferKey, KeyFingerprint, Maintenance, Offer, Operation, RemovedFramework, Security, Task,
        TaskGroup, UnreachableAgent,
        stack::{AbandonedWriter, RemovedStack, Stack, Volume},
    },
};

/// Magic number at the start of every snapshot.
const MAGIC: [u8; 8] = *b"mesarch\0";
/// Version of the format of snapshots and of the log. It changes only if older versions could not read the
/// new format at any feature level. New fields, variants and records need no new version.
const FORMAT: u8 = 2;
/// Maximum size of a record in bytes. The largest records are those of unreachable agents with their tasks,
/// and of frameworks with their outbox and history. They can contain a thousand tasks of 1 MiB each, and
/// their executors. Memory is allocated only for bytes that are present.
const RECORD_BYTES_MAX: u64 = 1 << 36;

/// Reason why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The source failed or ended early.
    #[error("cannot read the snapshot")]
    Read(#[source] io::Error),
    /// The data is not a snapshot.
    #[error("not a snapshot of a cluster's state")]
    Foreign,
    /// The snapshot has another format.
    #[error("the snapshot has format {0}; this version reads only format {FORMAT}")]
    Format(u8),
    /// The number of records is wrong, or a record has an impossible length.
    #[error("the snapshot's record {record} is malformed")]
    Malformed {
        /// Index of the record, counted from zero.
        record: u64,
    },
    /// The content of a record is invalid or unknown to this version.
    #[error("record {record} of a snapshot that version {writer} wrote: {error}")]
    Record {
        /// Index of the record, counted from zero.
        record: u64,
        /// Version that wrote the snapshot.
        writer: String,
        /// The invalid field.
        error: DecodeError,
    },
    /// The cluster has a feature level that this version does not support.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
}

/// Content of a record. An entity follows the entities that it refers to.
#[derive(Encode, Decode)]
enum Record {
    /// Version that wrote the snapshot, for error messages. Not part of the digest, because masters of
    /// different versions compare their digests.
    #[n(0)]
    Writer(#[n(0)] String),
    #[n(1)]
    Meta(#[n(0)] Meta),
    #[n(2)]
    Policy(#[n(0)] AllocationPolicy),
    #[n(3)]
    Maintenance(#[n(0)] Maintenance),
    #[n(4)]
    Agent(#[cbor(n(0), with = "cbor")] Arc<Agent>),
    #[n(5)]
    Unreachable(#[cbor(n(0), with = "cbor")] Arc<UnreachableAgent>),
    #[n(6)]
    Gone(#[n(0)] AgentId, #[n(1)] GoneAgent),
    #[n(7)]
    Framework(#[cbor(n(0), with = "cbor")] Arc<Framework>),
    #[n(8)]
    Removed(#[n(0)] FrameworkId, #[cbor(n(1), with = "cbor")] Arc<RemovedFramework>),
    #[n(9)]
    Task(#[cbor(n(0), with = "cbor")] Arc<Task>),
    #[n(10)]
    Group(#[cbor(n(0), with = "cbor")] Arc<TaskGroup>),
    #[n(11)]
    Executor(#[cbor(n(0), with = "cbor")] Arc<Executor>),
    #[n(12)]
    Offer(#[cbor(n(0), with = "cbor")] Arc<Offer>),
    #[n(13)]
    Operation(#[cbor(n(0), with = "cbor")] Arc<Operation>),
    #[n(14)]
    Filters(#[n(0)] Filters),
    #[n(15)]
    Filter(#[n(0)] FilterKey, #[n(1)] RefuseFilter),
    #[n(16)]
    InverseOffer(#[n(0)] InverseOfferKey, #[n(1)] InverseOffer),
    #[n(17)]
    InverseAnswer(#[n(0)] InverseOfferKey, #[n(1)] InverseAnswer),
    /// The last record, with the number of records before it.
    #[n(18)]
    End(#[n(0)] u64),
    /// A launch of a backup with whose state an ACCEPT was answered.
    #[n(19)]
    AnsweredFromBackup(#[n(0)] LaunchId),
    /// Omitted while it is empty, as below its feature level.
    #[n(20)]
    Security(#[cbor(n(0), with = "cbor")] Arc<Security>),
    #[n(21)]
    AgentKey(#[cbor(n(0), with = "cbor")] KeyFingerprint, #[n(1)] AgentKey),
    #[n(22)]
    Audit(#[cbor(n(0), with = "cbor")] Arc<AuditRecord>),
    #[n(23)]
    Stack(#[cbor(n(0), with = "cbor")] Arc<Stack>),
    #[n(24)]
    Volume(#[n(0)] VolumeId, #[n(1)] Volume),
    #[n(25)]
    VolumeNamespace(#[n(0)] VolumeId, #[n(1)] UserNamespace),
    #[n(26)]
    RemovedStack(#[n(0)] RemovedStack),
    #[n(27)]
    AbandonedWriter(#[n(0)] AbandonedWriter),
}

/// Writes a state, one record at a time.
pub fn encode(state: &State, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&[FORMAT])?;
    let mut buffer = Vec::new();
    let mut count = 0;
    let writer = Record::Writer(env!("CARGO_PKG_VERSION").to_owned());
    once(writer).chain(state.records()).try_for_each(|record| {
        count += 1;
        put(&record, &mut buffer, out)
    })?;
    put(&Record::End(count), &mut buffer, out)
}

fn put(record: &Record, buffer: &mut Vec<u8>, out: &mut dyn Write) -> io::Result<()> {
    buffer.clear();
    minicbor::encode(record, &mut *buffer).map_err(io::Error::other)?;
    out.write_all(&(buffer.len() as u64).to_le_bytes())?;
    out.write_all(buffer)
}

/// Reads a state. Stops after the end record and leaves the remaining input unread.
pub fn decode(input: &mut dyn Read) -> Result<State, RestoreError> {
    let mut header = [0; MAGIC.len() + 1];
    input.read_exact(&mut header).map_err(RestoreError::Read)?;
    if header[..MAGIC.len()] != MAGIC {
        return Err(RestoreError::Foreign);
    }
    match header[MAGIC.len()] {
        FORMAT => decode_records(input),
        other => Err(RestoreError::Format(other)),
    }
}

fn decode_records(input: &mut dyn Read) -> Result<State, RestoreError> {
    let mut state = State::new();
    let mut writer = String::new();
    for record in 0.. {
        let bytes = read_record(input)?.ok_or(RestoreError::Malformed { record })?;
        match cbor::from_slice(&bytes) {
            Ok(Record::Writer(version)) => writer = version,
            Ok(Record::End(count)) if count == record => break,
            Ok(Record::End(_)) => return Err(RestoreError::Malformed { record }),
            Ok(content) => state.add(content),
            Err(error) => return Err(RestoreError::Record { record, writer, error }),
        }
        // Checked at each record, because a newer level is the most useful reason for unknown content in the
        // next one.
        state.check_level()?;
    }
    state.reindex();
    Ok(state)
}

/// Reads one record; `None` if its length exceeds the maximum.
fn read_record(input: &mut dyn Read) -> Result<Option<Vec<u8>>, RestoreError> {
    let mut length = [0; 8];
    input.read_exact(&mut length).map_err(RestoreError::Read)?;
    let length = u64::from_le_bytes(length);
    if length > RECORD_BYTES_MAX {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    let read = input.take(length).read_to_end(&mut bytes).map_err(RestoreError::Read)?;
    if read as u64 == length {
        Ok(Some(bytes))
    } else {
        Err(RestoreError::Read(io::ErrorKind::UnexpectedEof.into()))
    }
}

impl State {
    /// All stored data. Each table is in the order of its keys.
    fn records(&self) -> impl Iterator<Item = Record> {
        let agents = self.agents.values().map(|agent| Record::Agent(self.with_present_attachment(agent)));
        let inverse_offers = self.maintenance.inverse_offers.iter();
        let answers = self.maintenance.answers.iter();
        once(Record::Meta(self.meta.clone()))
            .chain(once(Record::Policy(self.allocation_settings.clone())))
            .chain(once(Record::Maintenance(self.maintenance.clone())))
            .chain(agents)
            .chain(self.unreachable.values().cloned().map(Record::Unreachable))
            .chain(self.gone.iter().map(|(id, gone)| Record::Gone(id.clone(), *gone)))
            .chain(self.frameworks.values().cloned().map(Record::Framework))
            .chain(self.removed.iter().map(|(id, removed)| Record::Removed(id.clone(), removed.clone())))
            .chain(self.tasks.values().cloned().map(Record::Task))
            .chain(self.groups.values().cloned().map(Record::Group))
            .chain(self.executors.values().cloned().map(Record::Executor))
            .chain(self.offers.values().cloned().map(Record::Offer))
            .chain(self.operations.values().cloned().map(Record::Operation))
            .chain(self.answered_from_backup.iter().copied().map(Record::AnsweredFromBackup))
            .chain(once(Record::Filters(self.filters.clone())))
            .chain(
                self.filters.entries.iter().map(|(key, filter)| Record::Filter(key.clone(), filter.clone())),
            )
            .chain(inverse_offers.map(|(key, offer)| Record::InverseOffer(key.clone(), offer.clone())))
            .chain(answers.map(|(key, answer)| Record::InverseAnswer(key.clone(), *answer)))
            .chain((*self.security != Security::default()).then(|| Record::Security(self.security.clone())))
            .chain(self.security.agent_keys.iter().map(|(key, agent)| Record::AgentKey(*key, agent.clone())))
            .chain(self.audit.iter().cloned().map(Record::Audit))
            .chain(self.stacks.values().cloned().map(Record::Stack))
            .chain(self.removed_stacks.iter().cloned().map(Record::RemovedStack))
            .chain(self.abandoned_writers.iter().cloned().map(Record::AbandonedWriter))
            .chain(self.volumes.iter().map(|(id, volume)| Record::Volume(id.clone(), volume.clone())))
            .chain(
                self.volume_namespaces.iter().map(|(id, users)| Record::VolumeNamespace(id.clone(), *users)),
            )
    }

    /// Returns the agent with its current attachment. The stored one may date from an earlier term, and
    /// replicas compare the records.
    fn with_present_attachment(&self, agent: &Arc<Agent>) -> Arc<Agent> {
        match self.attachment(agent) {
            present if present == agent.attachment => agent.clone(),
            attachment => Arc::new(Agent { attachment, ..Agent::clone(agent) }),
        }
    }

    /// Adds the content of a record.
    fn add(&mut self, record: Record) {
        match record {
            Record::Writer(_) | Record::End(_) => {}
            Record::Meta(meta) => self.meta = meta,
            Record::Policy(policy) => self.allocation_settings = policy,
            Record::Maintenance(maintenance) => self.maintenance = maintenance,
            Record::Agent(agent) => drop(self.agents.insert(agent.id.clone(), agent)),
            Record::Unreachable(away) => drop(self.unreachable.insert(away.agent.id.clone(), away)),
            Record::Gone(id, gone) => drop(self.gone.insert(id, gone)),
            Record::Framework(framework) => drop(self.frameworks.insert(framework.id.clone(), framework)),
            Record::Removed(id, removed) => drop(self.removed.insert(id, removed)),
            Record::Task(task) => {
                let task = self.with_common_parts(Arc::unwrap_or_clone(task));
                self.tasks.insert(task.key(), Arc::new(task));
            }
            Record::Group(group) => drop(self.groups.insert(group.launch, group)),
            Record::Executor(executor) => drop(self.executors.insert(executor.key.clone(), executor)),
            Record::Offer(offer) => drop(self.offers.insert(offer.id.clone(), offer)),
            Record::Operation(operation) => drop(self.operations.insert(operation.key(), operation)),
            Record::AnsweredFromBackup(launch) => drop(self.answered_from_backup.insert(launch)),
            Record::Filters(filters) => self.filters = filters,
            Record::Filter(key, filter) => drop(self.filters.entries.insert(key, filter)),
            Record::InverseOffer(key, offer) => drop(self.maintenance.inverse_offers.insert(key, offer)),
            Record::InverseAnswer(key, answer) => drop(self.maintenance.answers.insert(key, answer)),
            Record::Security(security) => self.security = security,
            Record::AgentKey(key, agent) => Arc::make_mut(&mut self.security).put_agent_key(key, agent),
            Record::Audit(record) => self.audit.push_back(record),
            Record::Stack(stack) => drop(self.stacks.insert(stack.name.clone(), stack)),
            Record::RemovedStack(removed) => self.removed_stacks.push_back(removed),
            Record::AbandonedWriter(writer) => self.abandoned_writers.push_back(writer),
            Record::Volume(id, volume) => drop(self.volumes.insert(id, volume)),
            Record::VolumeNamespace(id, namespace) => {
                self.volume_namespaces.insert(id, namespace);
            }
        }
    }
}

/// Hash of a state's records.
pub(crate) fn digest(state: &State) -> u128 {
    let mut buffer = Vec::new();
    let mut hasher = Hasher(xxhash_rust::xxh3::Xxh3::new());
    let mut records = state.records();
    records.try_for_each(|record| put(&record, &mut buffer, &mut hasher)).expect("a hasher takes every byte");
    hasher.0.digest128()
}

struct Hasher(xxhash_rust::xxh3::Xxh3);

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::ClusterId;

    use super::*;
    use crate::FEATURE_LEVELS;

    /// Decodes a snapshot with this first record, followed by one of an unknown kind.
    fn decode_with_unknown(first: &Record) -> RestoreError {
        let mut bytes = [&MAGIC[..], &[FORMAT]].concat();
        for record in [cbor::to_vec(first), cbor::to_vec(&(99, ["unknown"]))] {
            bytes.extend_from_slice(&(record.len() as u64).to_le_bytes());
            bytes.extend_from_slice(&record);
        }
        decode(&mut &bytes[..]).expect_err("unknown")
    }

    #[test]
    fn errors_name_unknown_records_and_the_version_that_wrote_them() {
        let error = decode_with_unknown(&Record::Writer("9.8.7".to_owned())).to_string();
        assert!(error.contains("version 9.8.7") && error.contains("Record 99"), "{error}");
    }

    #[test]
    fn a_newer_feature_level_is_reported_before_unknown_records() {
        let meta =
            Meta { cluster: Some(ClusterId([1; 16])), level: FEATURE_LEVELS.end() + 1, ..Meta::default() };
        assert!(matches!(decode_with_unknown(&Record::Meta(meta)), RestoreError::Level(_)));
    }
}
