//! The ACCEPT call: checks its operations and validates each task.

use std::collections::BTreeMap;

use mesarch_proto::mesos::v1::{
    self,
    offer::{self, operation::Type},
    scheduler::call,
};
use mesarch_state::{
    Command,
    command::{AcceptOffers, ExecutorKey, Launch, Operation},
};
use mesarch_types::{AgentId, ExecutorId, FrameworkId, OfferId, Role, time::LAUNCHES_PER_COMMAND_MAX};
use prost::Message;

use super::{CallContext, CallError, offer_ids, refuse};
use crate::{
    blocking_pool::LARGE_BYTES,
    leader::Encoded,
    scheduler::{
        agent_resource_limits::ResourcesSize,
        operation_validation::{self, RequesterInfo},
        task_validation::{Context, TaskSecurity, can_limit, group, invalid, level_1, validate_launch},
    },
};

/// Maximum number of tasks in one ACCEPT.
const TASKS_MAX: usize = LAUNCHES_PER_COMMAND_MAX as usize;
/// Maximum number of operations in one ACCEPT. Each LAUNCH counts as one operation, regardless of its number
/// of tasks.
const OPERATIONS_MAX: usize = 1000;

impl CallContext<'_> {
    pub(super) async fn accept(&self, accept: call::Accept) -> Result<(), CallError> {
        check_operations(&accept.operations)?;
        if self.server.newest().state.has_too_many_unread(&self.framework()) {
            return Err(CallError::Unread);
        }

        let offers = offer_ids(accept.offer_ids);
        let context = self.context(&offers, &accept.operations);
        let mut requester = self.requester(&context);
        let is_large = accept.operations.iter().map(Message::encoded_len).sum::<usize>() > LARGE_BYTES;
        let framework = self.framework();
        let list = accept.operations;
        let refuse = refuse(accept.filters.as_ref());

        let validate_and_encode = move || {
            let (launches, operations) = validate_all(list, &context, &mut requester);
            let command = AcceptOffers { framework, offers, launches, operations, refuse };
            Encoded::from(&Command::AcceptOffers(command))
        };
        let encoded = if is_large {
            self.server.large_call_pool.run(validate_and_encode).await?
        } else {
            validate_and_encode()
        };
        self.commit_encoded(encoded).await.map(drop)
    }

    /// Collects the data for validating tasks. The agent and the role of an outstanding offer never change,
    /// so the data cannot become outdated before the commit.
    fn context(&self, offers: &[OfferId], operations: &[offer::Operation]) -> Context {
        let published = self.server.newest();
        let state = &published.state;
        let framework = self.framework();

        let offer = offers.iter().find_map(|id| state.offer(id)).filter(|offer| offer.framework == framework);
        let own_role =
            || state.framework(&framework).and_then(|framework| framework.spec.roles.first().cloned());
        let role = offer.map(|offer| offer.role.clone()).or_else(own_role).unwrap_or_else(Role::any);
        let agent = offer.and_then(|offer| state.agent(&offer.agent));

        let mut executors = BTreeMap::new();
        let mut shares_cgroups = BTreeMap::new();
        if let Some(agent) = agent {
            for info in task_executors(operations).chain(group_executors(operations)) {
                let key = executor_key(&framework, &agent.id, info);
                if let Some(executor) = state.executor(&key) {
                    executors.insert(key.executor.clone(), executor.spec.info.clone());
                }
            }
            for info in group_executors(operations) {
                let key = executor_key(&framework, &agent.id, info);
                if let Some(shares) = group::shares_of_executor(state, &key) {
                    shares_cgroups.insert(key.executor, shares);
                }
            }
        }

        let old_host = level_1::first_old_host(agent);
        let agent = agent.map(|agent| (agent.id.clone(), can_limit(agent)));
        let security = TaskSecurity {
            permissions: self.caller.permissions.clone(),
            framework_user: state
                .framework(&framework)
                .map(|framework| framework.spec.user.clone())
                .unwrap_or_default(),
            stored: state.security().clone(),
            ring: self.server.keys.ring(state.security()),
        };
        let is_memory_limited = state
            .quota(&role.top_level().into())
            .is_some_and(|quota| quota.limits().get_exact("mem").is_some());
        Context { framework, role, agent, old_host, executors, shares_cgroups, is_memory_limited, security }
    }

    /// Collects the data for validating all operations that are not launches.
    fn requester(&self, context: &Context) -> RequesterInfo {
        let published = self.server.newest();
        let agent = context.agent.as_ref().and_then(|(agent, _)| published.state.agent(agent));
        let spec = published.state.framework(&self.framework()).map(|framework| framework.spec.clone());
        RequesterInfo {
            role: context.role.clone(),
            limits: published
                .state
                .quota(&context.role.top_level().into())
                .map(|quota| quota.limits().clone())
                .unwrap_or_default(),
            permissions: self.caller.permissions.clone(),
            agent_resources: agent
                .map(|agent| ResourcesSize::for_caller(&agent.total(), self.caller.permissions.rights()))
                .unwrap_or_default(),
            principal: spec.as_ref().and_then(|spec| spec.principal.clone()),
            capabilities: spec.map(|spec| spec.capabilities).unwrap_or_default(),
        }
    }
}

/// Returns the executors that the tasks of LAUNCH operations name.
fn task_executors(operations: &[offer::Operation]) -> impl Iterator<Item = &v1::ExecutorInfo> {
    let launches = operations.iter().filter_map(|operation| operation.launch.as_ref());
    launches.flat_map(|launch| &launch.task_infos).filter_map(|task| task.executor.as_ref())
}

/// Returns the executors of LAUNCH_GROUP operations.
fn group_executors(operations: &[offer::Operation]) -> impl Iterator<Item = &v1::ExecutorInfo> {
    operations.iter().filter_map(|operation| operation.launch_group.as_ref()).map(|group| &group.executor)
}

fn executor_key(framework: &FrameworkId, agent: &AgentId, info: &v1::ExecutorInfo) -> ExecutorKey {
    let executor = ExecutorId::from(info.executor_id.value.as_str());
    ExecutorKey { framework: framework.clone(), agent: agent.clone(), executor }
}

fn kind(operation: &offer::Operation) -> Type {
    operation.r#type.and_then(|number| Type::try_from(number).ok()).unwrap_or(Type::Unknown)
}

fn is_unsupported(kind: &Type) -> bool {
    match kind {
        Type::Unknown => true,
        Type::Launch
        | Type::LaunchGroup
        | Type::CreateDisk
        | Type::DestroyDisk
        | Type::Reserve
        | Type::Unreserve
        | Type::Create
        | Type::Destroy
        | Type::GrowVolume
        | Type::ShrinkVolume => false,
    }
}

/// Rejects the whole call if it contains an unsupported operation or exceeds a limit.
fn check_operations(operations: &[offer::Operation]) -> Result<(), CallError> {
    let unsupported: Vec<&str> =
        operations.iter().map(kind).filter(is_unsupported).map(|kind| kind.as_str_name()).collect();
    if !unsupported.is_empty() {
        return Err(CallError::NotImplemented(format!("operations of ACCEPT: {}", unsupported.join(", "))));
    }
    if operations.len() > OPERATIONS_MAX {
        return Err(CallError::TooManyOperations { operations: operations.len(), max: OPERATIONS_MAX });
    }

    let alone = operations.iter().filter_map(|operation| operation.launch.as_ref());
    let grouped = operations.iter().filter_map(|operation| operation.launch_group.as_ref());
    let alone: usize = alone.map(|launch| launch.task_infos.len()).sum();
    let tasks = alone + grouped.map(|launch| launch.task_group.tasks.len()).sum::<usize>();
    if tasks > TASKS_MAX {
        return Err(CallError::TooManyTasks { tasks, max: TASKS_MAX });
    }
    Ok(())
}

/// Validates all operations. Returns the launches, and the other operations with their positions between the
/// launches.
fn validate_all(
    list: Vec<offer::Operation>,
    context: &Context,
    requester: &mut RequesterInfo,
) -> (Vec<Launch>, Vec<Operation>) {
    let mut launches = Vec::new();
    let mut operations = Vec::new();
    for operation in list {
        match kind(&operation) {
            Type::Launch => launches.extend(validate_launches(operation, context)),
            Type::LaunchGroup => launches.extend(group::validate_group(operation, launches.len(), context)),
            _ => operations.push(operation_validation::validate_operation(
                &operation,
                launches.len(),
                requester,
            )),
        }
    }
    (launches, operations)
}

fn validate_launches(operation: offer::Operation, context: &Context) -> Vec<Launch> {
    let tasks = operation.launch.unwrap_or_default().task_infos.into_iter();
    match operation.id {
        None => tasks.map(|task| validate_launch(task, context)).collect(),
        Some(_) => tasks
            .map(|task| invalid(&task, "Operation feedback ('id') is not allowed on LAUNCH".to_owned()))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::TaskInfo;
    use mesarch_state::command::ValidatedTask;
    use mesarch_types::cbor;
    use offer::operation::Launch as LaunchOperation;

    use super::*;
    use crate::security::tests::secret_fields::{contains_secret, examples};

    fn operation(kind: Type, tasks: usize) -> offer::Operation {
        let launch = LaunchOperation { task_infos: vec![TaskInfo::default(); tasks] };
        offer::Operation { r#type: Some(kind as i32), launch: Some(launch), ..Default::default() }
    }

    fn requester() -> RequesterInfo {
        RequesterInfo {
            permissions: mesarch_types::acl::Permissions::all(),
            role: Role::any(),
            limits: Default::default(),
            principal: None,
            capabilities: Default::default(),
            agent_resources: Default::default(),
        }
    }

    /// Returns the reason if the operation is refused. Fails if the log would contain its secret.
    fn refusal(path: &str, operation: offer::Operation) -> Option<String> {
        let (launches, operations) = validate_all(vec![operation], &Context::of("f", "*"), &mut requester());
        let stored = [cbor::to_vec(&launches), cbor::to_vec(&operations)].concat();
        assert!(!contains_secret(&stored), "the log has the secret of {path}");
        match launches.first().map(|launch| &launch.task) {
            Some(ValidatedTask::Valid(_)) => None,
            Some(rejected) => Some(format!("{rejected:?}")),
            None => operations[0].validated.as_ref().err().map(ToString::to_string),
        }
    }

    #[test]
    fn each_secret_of_an_operation_is_sealed_or_refused() {
        // Any other reason would mean that the example has not reached the checks of secrets.
        const REASONS: [&str; 5] = [
            "Secrets are supported only",
            "neither image nor source",
            "differs from the group",
            "is only allowed for operators",
            "has no resource providers",
        ];
        let mut sealed = 0;
        for (path, example) in examples("mesos.v1.Offer.Operation") {
            let operation: offer::Operation = serde_json::from_value(example).expect(&path);
            assert!(contains_secret(&operation.encode_to_vec()), "{path}");
            // A client can also set the fields of other types.
            refusal(&path, offer::Operation { r#type: Some(Type::Unreserve as i32), ..operation.clone() });
            match refusal(&path, operation) {
                Some(reason) => assert!(REASONS.iter().any(|part| reason.contains(part)), "{path}: {reason}"),
                None => sealed += 1,
            }
        }
        // The variables of four commands, and the files; for single tasks and for groups.
        assert_eq!(sealed, 10);
    }

    #[test]
    fn unsupported_operations_and_too_many_tasks_are_rejected() {
        assert_eq!(check_operations(&[]), Ok(()));
        assert_eq!(check_operations(&[operation(Type::Launch, 1000)]), Ok(()));
        let too_many = [operation(Type::Launch, 600), operation(Type::Launch, 401)];
        assert_eq!(check_operations(&too_many), Err(CallError::TooManyTasks { tasks: 1001, max: 1000 }));
        let mixed = [operation(Type::Launch, 1), operation(Type::CreateDisk, 0), operation(Type::Unknown, 0)];
        let error = check_operations(&mixed).expect_err("not there").to_string();
        assert_eq!(error, "not implemented: operations of ACCEPT: UNKNOWN");
        assert_eq!(check_operations(&[operation(Type::Reserve, 0), operation(Type::Launch, 1)]), Ok(()));
    }

    #[test]
    fn operations_keep_their_positions_between_launches() {
        let list = vec![
            operation(Type::Reserve, 0),
            operation(Type::Launch, 2),
            operation(Type::Create, 0),
            operation(Type::Launch, 1),
            operation(Type::Destroy, 0),
        ];
        let (launches, operations) = validate_all(list, &Context::of("f", "*"), &mut requester());
        let positions: Vec<u32> = operations.iter().map(|operation| operation.before).collect();
        assert_eq!((launches.len(), positions), (3, vec![0, 2, 3]));
    }

    #[test]
    fn launches_with_an_operation_id_are_invalid() {
        let id = Some(mesarch_proto::mesos::v1::OperationId { value: "x".into() });
        let context = Context::of("f", "*");
        let launches = validate_launches(offer::Operation { id, ..operation(Type::Launch, 2) }, &context);
        assert_eq!(launches.len(), 2);
        assert!(launches.iter().all(|launch| matches!(launch.task, ValidatedTask::Invalid { .. })));
    }
}
