//! Helpers that build common messages. The message types themselves are in [`crate::v1`].

use crate::v1::{
    AgentId, CommandInfo, ContainerInfo, Environment, ExecutorInfo, FrameworkInfo, Image, Resource, Secret,
    TaskId, TaskInfo, TaskState, container_info, environment, framework_info, image, resource, secret, value,
};

/// Name of the user of this process.
fn current_user() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::Uid::effective()).ok().flatten();
    user.map_or_else(|| "nobody".to_owned(), |user| user.name)
}

/// Creates a framework in role `*` with all capabilities that the SDK supports. Its tasks continue when the
/// agent restarts.
pub fn framework(name: &str) -> FrameworkInfo {
    use framework_info::capability::Type;
    let capability = |kind: Type| framework_info::Capability { r#type: Some(kind as i32) };
    FrameworkInfo {
        user: current_user(),
        name: name.to_owned(),
        checkpoint: Some(true),
        roles: vec!["*".to_owned()],
        capabilities: [
            Type::MultiRole,
            Type::PartitionAware,
            Type::ReservationRefinement,
            Type::TaskKillingState,
        ]
        .map(capability)
        .into(),
        ..FrameworkInfo::default()
    }
}

/// Creates an unreserved scalar resource, for example `cpus` (cores) or `mem` (MB).
pub fn scalar(name: &str, amount: f64) -> Resource {
    Resource {
        name: name.to_owned(),
        r#type: value::Type::Scalar as i32,
        scalar: Some(value::Scalar { value: amount }),
        ..Resource::default()
    }
}

/// The total amount of a scalar resource in a list, reserved or not.
pub fn total(resources: &[Resource], name: &str) -> f64 {
    let amounts = resources.iter().filter(|resource| resource.name == name);
    amounts.filter_map(|resource| resource.scalar.as_ref()).map(|scalar| scalar.value).sum()
}

/// Takes `cpus` and `mem_mb` from the offered resources. Returns `None` if the offer is too small.
///
/// The result keeps the reservations and the allocation role of the offer, because the master requires them.
pub fn carve(offered: &[Resource], cpus: f64, mem_mb: f64) -> Option<Vec<Resource>> {
    let mut taken = take_scalar(offered, "cpus", cpus)?;
    taken.extend(take_scalar(offered, "mem", mem_mb)?);
    Some(taken)
}

/// Like [`carve`], for one scalar resource such as `disk` or `gpus`. Volumes and separate disks are not
/// taken.
pub fn take_scalar(offered: &[Resource], name: &str, amount: f64) -> Option<Vec<Resource>> {
    let mut missing = thousandths(amount);
    let mut taken = Vec::new();
    for resource in offered.iter().filter(|resource| resource.name == name && resource.disk.is_none()) {
        let here = resource.scalar.as_ref().map_or(0, |scalar| thousandths(scalar.value)).min(missing);
        if here > 0 {
            let scalar = Some(value::Scalar { value: here as f64 / 1000.0 });
            taken.push(Resource { scalar, ..resource.clone() });
            missing -= here;
        }
    }
    (missing == 0).then_some(taken)
}

/// Removes a scalar resource from the entry of the offer that it is a part of.
pub fn subtract(offered: &mut [Resource], taken: &Resource) {
    let source =
        offered.iter_mut().find(|entry| Resource { scalar: taken.scalar, ..(**entry).clone() } == *taken);
    if let Some((left, taken)) = source.and_then(|source| source.scalar.as_mut()).zip(taken.scalar) {
        left.value -= taken.value;
    }
}

/// Removes the `wanted` port, or else the first one, from the offer.
pub fn take_port(offered: &mut [Resource], wanted: Option<u16>) -> Option<(u16, Resource)> {
    offered.iter_mut().filter(|resource| resource.name == "ports").find_map(|resource| {
        let ranges = &mut resource.ranges.as_mut()?.range;
        let choose = |range: &value::Range| wanted.map_or(range.begin.max(1), u64::from);
        let index =
            ranges.iter().position(|range| (range.begin..=range.end.min(65_535)).contains(&choose(range)))?;
        let range = ranges.remove(index);
        let port = choose(&range);

        let rest =
            [(range.begin, port - 1), (port + 1, range.end)].into_iter().filter(|(begin, end)| begin <= end);
        ranges.splice(index..index, rest.map(|(begin, end)| value::Range { begin, end }));
        let taken = value::Ranges { range: vec![value::Range { begin: port, end: port }] };
        Some((port.try_into().ok()?, Resource { ranges: Some(taken), ..resource.clone() }))
    })
}

fn thousandths(amount: f64) -> i64 {
    (amount * 1000.0).round() as i64
}

/// The role to which a resource is offered. Only frameworks with the capability MULTI_ROLE receive it.
pub fn allocation_role(resource: &Resource) -> Option<&str> {
    resource.allocation_info.as_ref().and_then(|info: &resource::AllocationInfo| info.role.as_deref())
}

/// Returns true if no further state can follow.
pub fn is_terminal(state: TaskState) -> bool {
    match state {
        TaskState::TaskFinished
        | TaskState::TaskFailed
        | TaskState::TaskKilled
        | TaskState::TaskError
        | TaskState::TaskLost
        | TaskState::TaskDropped
        | TaskState::TaskGone
        | TaskState::TaskGoneByOperator => true,
        TaskState::TaskStaging
        | TaskState::TaskStarting
        | TaskState::TaskRunning
        | TaskState::TaskKilling
        | TaskState::TaskUnreachable
        | TaskState::TaskUnknown => false,
    }
}

/// Builds the description of a task.
#[derive(Clone, Debug)]
pub struct TaskBuilder {
    task: TaskInfo,
}

impl TaskBuilder {
    /// Creates a task that runs `command` in a shell.
    pub fn command(id: &str, command: &str) -> Self {
        let info =
            CommandInfo { shell: Some(true), value: Some(command.to_owned()), ..CommandInfo::default() };
        Self::with_command(id, info)
    }

    /// Creates a task that runs a Docker image. `command` replaces the one of the image, unless it is empty.
    pub fn docker(id: &str, image: &str, command: &[String]) -> Self {
        let mut words = command.iter().cloned();
        let command = CommandInfo {
            shell: Some(false),
            value: words.next(),
            arguments: words.collect(),
            ..CommandInfo::default()
        };
        let mut builder = Self::with_command(id, command);
        let docker = container_info::DockerInfo { image: image.to_owned(), ..Default::default() };
        builder.task.container = Some(ContainerInfo {
            r#type: container_info::Type::Docker as i32,
            docker: Some(docker),
            ..ContainerInfo::default()
        });
        builder
    }

    /// Creates a task that runs a Docker image without a Docker Engine. `command` replaces the one of the
    /// image, unless it is empty.
    pub fn image(id: &str, image: &str, command: &[String]) -> Self {
        let command = CommandInfo {
            shell: Some(false),
            value: command.first().cloned(),
            arguments: command.to_vec(),
            ..CommandInfo::default()
        };
        let mut builder = Self::with_command(id, command);
        let image = Image {
            r#type: image::Type::Docker as i32,
            docker: Some(image::Docker { name: image.to_owned(), ..Default::default() }),
            ..Default::default()
        };
        builder.task.container = Some(ContainerInfo {
            r#type: container_info::Type::Mesos as i32,
            mesos: Some(container_info::MesosInfo { image: Some(image) }),
            ..ContainerInfo::default()
        });
        builder
    }

    /// Creates a task that starts a program without a shell. `arguments[0]` is the program's own name.
    pub fn program(id: &str, program: &str, arguments: &[String]) -> Self {
        let info = CommandInfo {
            shell: Some(false),
            value: Some(program.to_owned()),
            arguments: arguments.to_vec(),
            ..CommandInfo::default()
        };
        Self::with_command(id, info)
    }

    /// Creates a task that runs on the framework's own executor.
    pub fn executor(id: &str, executor: ExecutorInfo) -> Self {
        let mut builder = Self::named(id);
        builder.task.executor = Some(executor);
        builder
    }

    fn with_command(id: &str, command: CommandInfo) -> Self {
        let mut builder = Self::named(id);
        builder.task.command = Some(command);
        builder
    }

    fn named(id: &str) -> Self {
        let task_id = TaskId { value: id.to_owned() };
        Self { task: TaskInfo { name: id.to_owned(), task_id, ..TaskInfo::default() } }
    }

    /// Sets the display name. The default is the task id.
    pub fn name(mut self, name: &str) -> Self {
        self.task.name = name.to_owned();
        self
    }

    /// Adds CPU cores.
    pub fn cpus(self, cpus: f64) -> Self {
        self.resource(scalar("cpus", cpus))
    }

    /// Adds memory, in MB.
    pub fn mem_mb(self, mem_mb: f64) -> Self {
        self.resource(scalar("mem", mem_mb))
    }

    /// Adds a resource.
    pub fn resource(mut self, resource: Resource) -> Self {
        self.task.resources.push(resource);
        self
    }

    /// Replaces all resources, for example with the result of [`carve`].
    pub fn resources(mut self, resources: Vec<Resource>) -> Self {
        self.task.resources = resources;
        self
    }

    /// Sets an environment variable of the command. Has no effect on tasks without a command.
    pub fn variable(mut self, name: &str, value: &str) -> Self {
        if let Some(command) = &mut self.task.command {
            let environment = command.environment.get_or_insert_with(Environment::default);
            environment.variables.push(environment::Variable {
                name: name.to_owned(),
                value: Some(value.to_owned()),
                ..environment::Variable::default()
            });
        }
        self
    }

    /// Sets an environment variable of the command to the value of a stored secret. Has no effect on tasks
    /// without a command.
    pub fn secret(self, name: &str, secret: &str) -> Self {
        let reference = Some(secret::Reference { name: secret.to_owned(), key: None });
        self.secret_variable(
            name,
            Secret { r#type: Some(secret::Type::Reference as i32), reference, value: None },
        )
    }

    /// Like [`Self::variable`], but the masters store the value encrypted, and show it to nobody.
    pub fn hidden_variable(self, name: &str, value: &str) -> Self {
        let value = Some(secret::Value { data: value.to_owned().into() });
        self.secret_variable(
            name,
            Secret { r#type: Some(secret::Type::Value as i32), reference: None, value },
        )
    }

    fn secret_variable(mut self, name: &str, secret: Secret) -> Self {
        if let Some(command) = &mut self.task.command {
            command.environment.get_or_insert_default().variables.push(environment::Variable {
                name: name.to_owned(),
                r#type: Some(environment::variable::Type::Secret as i32),
                value: None,
                secret: Some(secret),
            });
        }
        self
    }

    /// Completes the message for the agent of an offer.
    pub fn on(mut self, agent: &AgentId) -> TaskInfo {
        self.task.agent_id = agent.clone();
        self.task
    }
}

impl From<TaskInfo> for TaskBuilder {
    fn from(task: TaskInfo) -> Self {
        Self { task }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserved(name: &str, amount: f64, role: &str) -> Resource {
        let reservation = resource::ReservationInfo { role: Some(role.to_owned()), ..Default::default() };
        Resource { reservations: vec![reservation], ..scalar(name, amount) }
    }

    #[test]
    fn carving_keeps_reservations_and_stays_within_the_offer() {
        let offered = [scalar("mem", 512.0), scalar("cpus", 0.3), reserved("cpus", 1.0, "web")];
        let taken = carve(&offered, 0.5, 100.0).unwrap();
        assert_eq!(total(&taken, "cpus"), 0.5);
        assert_eq!(total(&taken, "mem"), 100.0);
        assert_eq!(taken[1].reservations, offered[2].reservations);
        assert!(carve(&offered, 1.31, 1.0).is_none());
        assert!(carve(&offered, 0.1, 513.0).is_none());
        assert_eq!(carve(&offered, 0.0, 0.0).unwrap(), []);
    }

    #[test]
    fn a_built_task_has_the_configured_fields() {
        let agent = AgentId { value: "S1".to_owned() };
        let task = TaskBuilder::command("t", "true").cpus(0.1).mem_mb(32.0).variable("A", "b").on(&agent);
        assert_eq!((task.name.as_str(), task.agent_id), ("t", agent));
        assert_eq!(total(&task.resources, "cpus"), 0.1);
        let command = task.command.unwrap();
        assert_eq!(command.value.as_deref(), Some("true"));
        assert_eq!(command.environment.unwrap().variables[0].name, "A");
    }
}
