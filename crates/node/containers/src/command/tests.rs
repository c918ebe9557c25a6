//! Tests of commands next to a task.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use mesarch_proto::mesos::v1::command_info::Uri;

use super::*;
use crate::{RunContainers, Settings, launcher, process::SEARCHES};

/// The test program is its own launcher, because this crate has no other program.
#[test]
fn launcher() {
    if std::env::args().any(|argument| argument == launcher::SUBCOMMAND) {
        let ended = launcher::main();
        // The test program would end with a status of its own.
        let status = (0..=u8::MAX).find(|status| ExitCode::from(*status) == ended);
        std::process::exit(status.unwrap().into());
    }
}

async fn check(command: CommandInfo) -> Result<i32, ExecError> {
    let program = ["/proc/self/exe", "--exact", "command::tests::launcher"].map(PathBuf::from).into();
    let settings = Arc::new(Settings { program, ..Settings::default() });
    let sandbox = tempfile::tempdir().unwrap();
    let container = Container {
        run: RunContainers { settings, id: "run".into(), group: None },
        kind: ContainerKind::Task,
        task: TaskInfo::default(),
        instructions: Default::default(),
        sandbox: sandbox.path().into(),
        persistent_volumes: Vec::new(),
        default_user: command.user.clone(),
        executor_variables: Default::default(),
        process: None,
    };
    Arc::new(container).check(command, Duration::from_secs(20)).await
}

#[tokio::test]
async fn a_check_fails_without_its_program_but_not_without_its_files() {
    let mut command =
        CommandInfo { shell: Some(false), value: Some("/no/such".into()), ..Default::default() };
    let result = check(command.clone()).await;
    assert!(matches!(result, Err(ExecError::Failed(_))), "{result:?}");
    command.uris = vec![Uri { value: "/no/such".into(), ..Default::default() }];
    let result = check(command).await;
    assert!(matches!(result, Err(ExecError::NotRun(_))), "{result:?}");
}

#[test]
fn a_task_of_a_team_has_a_home_that_other_users_do_not_inherit() {
    let mut container = Container {
        run: RunContainers { settings: Arc::default(), id: "run".into(), group: None },
        kind: ContainerKind::Task,
        task: TaskInfo::default(),
        instructions: Default::default(),
        sandbox: "/box".into(),
        persistent_volumes: Vec::new(),
        default_user: Some("ann".into()),
        executor_variables: Default::default(),
        process: None,
    };
    assert!(!container.variables().contains_key("HOME"), "as in Mesos");

    mesarch_mesos_api::team::mark(container.task.command.get_or_insert_default(), "shop");
    let variables = container.variables_for(&CommandInfo::default());
    assert_eq!(variables["HOME"], "/box");
    assert_eq!(variables["USER"], "ann");

    // The shell of root would run the task's `.profile`.
    let of_root = CommandInfo { user: Some("root".into()), ..Default::default() };
    assert!(!container.variables_for(&of_root).contains_key("HOME"));
}

#[tokio::test]
async fn a_check_does_not_search_through_all_processes() {
    let command = CommandInfo { value: Some("sleep 1000 & exit 3".into()), ..Default::default() };
    assert_eq!((check(command).await.unwrap(), SEARCHES.get()), (3, 0));
}

#[tokio::test]
async fn a_check_fails_if_its_user_does_not_exist() {
    let command =
        CommandInfo { value: Some("true".into()), user: Some("no-such-user".into()), ..Default::default() };
    let result = check(command).await;
    assert!(matches!(result, Err(ExecError::Failed(_))), "{result:?}");
}
