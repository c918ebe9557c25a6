//! Calls about sessions and nested containers.

use mesarch_containers::Chunk;
use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerId, ContainerInfo, TtyInfo,
    agent::call::{LaunchNestedContainer, LaunchNestedContainerSession},
};
use mesarch_types::acl::Action;
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::{context::HandlerContext, error::ApiError};
use crate::executors::sessions::{Parent, SessionError, SessionRights, name};

/// Maximum size of the id of a session, in bytes.
const ID_BYTES_MAX: usize = 255;

/// A valid call that starts a container.
struct Launch {
    id: ContainerId,
    parent: Parent,
    command: CommandInfo,
    terminal: Option<TtyInfo>,
    rights: SessionRights,
}

/// Checks a call that starts a container. `name` is the field with the call, and `actions` are its ACLs.
async fn check(
    context: &HandlerContext,
    name: &str,
    actions: [Action; 2],
    call: LaunchNestedContainerSession,
) -> Result<Launch, ApiError> {
    let bad = |reason: &str| Err(ApiError::Invalid(format!("{name}.{reason}")));
    let Some(mut command) = call.command else { return bad("command is missing") };
    if command.environment.iter().flat_map(|all| &all.variables).any(|variable| variable.secret.is_some()) {
        return bad("command: only tasks and executors can have variables of type SECRET");
    }

    let terminal = call.container.as_ref().and_then(|container| container.tty_info);
    let plain = ContainerInfo {
        r#type: call.container.as_ref().map_or(0, |container| container.r#type),
        ..Default::default()
    };
    if call.container.is_some_and(|container| ContainerInfo { tty_info: None, ..container } != plain) {
        return bad("container: only tty_info is supported; the command uses the container of the task");
    }

    let id = call.container_id;
    // The id is part of paths.
    let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_valid = |part: &ContainerId| {
        (1..=ID_BYTES_MAX).contains(&part.value.len()) && part.value.bytes().all(is_known)
    };
    if !std::iter::successors(Some(&id), |part| part.parent.as_deref()).all(is_valid) {
        return bad(&format!("container_id.value must have 1 to {ID_BYTES_MAX} letters, digits, '-' or '_'"));
    }
    let Some(parent) = id.parent.clone() else {
        return bad("container_id.parent is missing; it names the container of the task");
    };

    let snapshot = context.snapshot().await?;
    let Some(mut parent) = Parent::find(&snapshot, &parent) else {
        return bad(&format!(
            "container_id.parent: the container {} does not run on this agent",
            parent.value
        ));
    };
    let rights = context.check_launch(actions, &parent, &command)?;

    if !context.caller.is_admin {
        let top_level = |role: &String| role.split('/').next().unwrap_or_default().to_owned();
        parent.share = parent.roles().first().map(top_level);
    }
    // The executor of a task group has no command that could carry the mark.
    if let Some(team) =
        parent.roles().iter().find_map(|role| context.caller.permissions.rights().team_with(role))
    {
        mesarch_mesos_api::team::mark(&mut command, &team.name);
    }

    Ok(Launch { id, parent, command, terminal, rights })
}

/// Handles LAUNCH_NESTED_CONTAINER_SESSION. Returns the output of the command.
pub(crate) async fn launch_session(
    context: &HandlerContext,
    call: LaunchNestedContainerSession,
) -> Result<mpsc::Receiver<Chunk>, ApiError> {
    let actions = [Action::LaunchSessionUnderParent, Action::LaunchSessionAsUser];
    let Launch { id, parent, command, terminal, rights } =
        check(context, "launch_nested_container_session", actions, call).await?;
    Ok(context.sessions.start(id, parent, command, terminal, rights).await?)
}

/// Handles ATTACH_CONTAINER_OUTPUT.
pub(crate) async fn attach_output(
    context: &HandlerContext,
    id: &ContainerId,
) -> Result<mpsc::Receiver<Chunk>, ApiError> {
    context.check_attach(Action::AttachOutput, id).await?;
    match context.sessions.attach(id) {
        // Tools know this text.
        Err(_) if is_task(context, id).await => {
            Err(ApiError::Internal("I/O switchboard server was disabled for this container".to_owned()))
        }
        output => Ok(output?),
    }
}

/// Checks the first record of ATTACH_CONTAINER_INPUT.
pub(crate) async fn attach_input(context: &HandlerContext, id: &ContainerId) -> Result<(), ApiError> {
    context.check_attach(Action::AttachInput, id).await?;
    if !context.sessions.exists(id) {
        return Err(SessionError::Unknown(name(id)).into());
    }
    Ok(())
}

/// Handles LAUNCH_NESTED_CONTAINER. Returns false if a container with this id exists.
pub(super) async fn launch_nested(
    context: &HandlerContext,
    call: LaunchNestedContainer,
) -> Result<bool, ApiError> {
    let LaunchNestedContainer { container_id, command, container, .. } = call;
    let call = LaunchNestedContainerSession { container_id, command, container };
    let actions = [Action::LaunchNestedUnderParent, Action::LaunchNestedAsUser];
    let Launch { id, parent, command, terminal, .. } =
        check(context, "launch_nested_container", actions, call).await?;
    if terminal.is_some() || parent.has_image() {
        let reason =
            "launch_nested_container: terminals and parents with an image are only supported for sessions";
        return Err(ApiError::Invalid(reason.to_owned()));
    }

    Ok(context.sessions.launch(id, parent, command).await?)
}

/// Returns true for the container of a running task or executor.
async fn is_task(context: &HandlerContext, id: &ContainerId) -> bool {
    context
        .snapshot()
        .await
        .is_ok_and(|snapshot| Parent::find(&snapshot, id).is_some_and(|found| found.has_id(id)))
}

/// Explains a failure for a container that is not a session: it does not exist, or it belongs to a task.
async fn explain<T>(
    context: &HandlerContext,
    id: &ContainerId,
    result: Result<T, SessionError>,
) -> Result<T, ApiError> {
    if result.is_err() && is_task(context, id).await {
        return Err(ApiError::NotImplemented("this call for the container of a task; use the scheduler API"));
    }
    Ok(result?)
}

/// Waits until a session has ended. Returns the raw wait status of its command.
pub(super) async fn wait(context: &HandlerContext, id: &ContainerId) -> Result<i32, ApiError> {
    explain(context, id, context.sessions.wait(id).await).await
}

/// Sends a signal to a session, by default SIGKILL.
pub(super) async fn kill(
    context: &HandlerContext,
    id: &ContainerId,
    signal: Option<i32>,
) -> Result<(), ApiError> {
    let signal = signal.map_or(Some(Signal::KILL), Signal::from_named_raw);
    let signal = signal.ok_or_else(|| ApiError::Invalid("there is no signal with this number".to_owned()))?;
    explain(context, id, context.sessions.signal(id, signal).await).await
}

/// Forgets an ended session.
pub(super) async fn remove(context: &HandlerContext, id: &ContainerId) -> Result<(), ApiError> {
    let is_task = !context.sessions.exists(id) && is_task(context, id).await;
    if is_task || !context.sessions.remove(id) {
        return Err(ApiError::Internal("the container is still running".to_owned()));
    }
    Ok(())
}
