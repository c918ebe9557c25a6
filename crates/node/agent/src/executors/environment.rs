//! Environment variables of executors. Executors do not inherit the agent's own environment.

use std::{
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use mesarch_agent_core::StartExecutor;
use mesarch_containers::environment::{EXECUTOR_TOKEN, PATH, Variables};
use mesarch_executor::ExecutorKind;
use mesarch_proto::mesos::v1::{ExecutorInfo, Resource};
use mesarch_types::{
    AgentId, Millis,
    duration::{UnitStyle, format_exact},
};

use crate::executors::executor_tokens::ExecutorTokens;

/// Settings that are the same for all executors of an agent.
#[derive(Clone, Debug)]
pub(crate) struct ExecutorEnvDefaults {
    pub(crate) address: SocketAddr,
    pub(crate) pid: String,
    pub(crate) recovery_timeout: Millis,
    pub(crate) backoff_max: Millis,
    pub(crate) tokens: ExecutorTokens,
    pub(crate) native_executors: bool,
}

/// Returns the agent's variables for one executor run.
pub(crate) fn variables(
    common: &ExecutorEnvDefaults,
    agent: &AgentId,
    start: &StartExecutor,
    info: &ExecutorInfo,
    sandbox: &Path,
) -> Variables {
    let mut all = Variables::new();
    let mut set = |name: &str, value: String| all.insert(name.to_owned(), OsString::from(value));
    set("PATH", PATH.to_owned());
    set("LIBPROCESS_PORT", "0".to_owned());
    set("MESOS_FRAMEWORK_ID", start.run.framework.to_string());
    set("MESOS_EXECUTOR_ID", start.run.executor.to_string());
    set(EXECUTOR_TOKEN, common.tokens.issue(&start.run.container));
    set("MESOS_SLAVE_ID", agent.to_string());

    if ExecutorKind::of(start.executor.command, info).is_some() {
        // Built-in executors pass this variable on to their tasks, so it has no secret.
        set("MESOS_SLAVE_PID", common.pid.clone());
    } else {
        // Without `--native-executors`, the secret lets the agent tell the right framework that the flag is
        // missing.
        set(
            "MESOS_SLAVE_PID",
            format!("{}@{}", common.tokens.process_id(&start.run.container), common.address),
        );
        if common.native_executors {
            // The old driver runs the tasks of everybody who reaches its port.
            set("LIBPROCESS_IP", Ipv4Addr::LOCALHOST.to_string());
        }
    }

    set("MESOS_CONTAINER_IP", common.address.ip().to_string());
    set("MESOS_AGENT_ENDPOINT", common.address.to_string());
    set("MESOS_HTTP_COMMAND_EXECUTOR", if start.executor.command { "1" } else { "0" }.to_owned());
    set(
        "MESOS_EXECUTOR_SHUTDOWN_GRACE_PERIOD",
        format_exact(start.executor.shutdown_grace.0, UnitStyle::Mesos),
    );

    // Set only for checkpointing frameworks, because a widely used client treats every value as true, even
    // "0".
    if start.checkpoint {
        set("MESOS_CHECKPOINT", "1".to_owned());
        set("MESOS_RECOVERY_TIMEOUT", format_exact(common.recovery_timeout.0, UnitStyle::Mesos));
        set("MESOS_SUBSCRIPTION_BACKOFF_MAX", format_exact(common.backoff_max.0, UnitStyle::Mesos));
    }
    if let Some(role) = allocation_role(&info.resources) {
        set("MESOS_ALLOCATION_ROLE", role);
    }

    all.insert("MESOS_DIRECTORY".to_owned(), sandbox.into());
    all.insert("MESOS_SANDBOX".to_owned(), sandbox.into());
    all
}

fn allocation_role(resources: &[Resource]) -> Option<String> {
    resources.iter().find_map(|resource| resource.allocation_info.as_ref()?.role.clone())
}

#[cfg(test)]
mod tests {
    use mesarch_agent_core::{ExecutorSpec, Run};
    use mesarch_containers::environment::add_variables;
    use mesarch_proto::mesos::v1::{CommandInfo, Environment, environment};

    use super::*;

    fn variables_of(checkpoint: bool, own: &[(&str, &str)]) -> Variables {
        let common = ExecutorEnvDefaults {
            address: "127.0.0.1:5051".parse().unwrap(),
            pid: "slave(1)@127.0.0.1:5051".to_owned(),
            recovery_timeout: Millis(900_000),
            backoff_max: Millis(2_000),
            native_executors: false,
            tokens: ExecutorTokens::new([1; 16], crate::ExecutorAuth::Required),
        };
        let run = Run { framework: "F".into(), executor: "e".into(), container: "c".into() };
        let executor = ExecutorSpec {
            id: "e".into(),
            info: Default::default(),
            command: false,
            shutdown_grace: Millis(5_000),
            resources: Default::default(),
            is_preemptible: false,
        };
        let start = StartExecutor { run, executor, framework_info: Default::default(), checkpoint };
        let variable = |(name, value): &(&str, &str)| environment::Variable {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
            ..Default::default()
        };
        let environment = Environment { variables: own.iter().map(variable).collect() };
        let command = CommandInfo { environment: Some(environment), ..Default::default() };
        let mut all = variables(&common, &"S1".into(), &start, &ExecutorInfo::default(), Path::new("/box"));
        add_variables(&mut all, Some(&command));
        all
    }

    #[test]
    fn executors_get_the_variables_of_mesos() {
        let all = variables_of(false, &[]);
        let check =
            |name: &str, value: &str| assert_eq!(all.get(name), Some(&OsString::from(value)), "{name}");
        check("MESOS_AGENT_ENDPOINT", "127.0.0.1:5051");
        check("MESOS_FRAMEWORK_ID", "F");
        check("MESOS_EXECUTOR_ID", "e");
        check("MESOS_DIRECTORY", "/box");
        check("MESOS_SANDBOX", "/box");
        check("MESOS_EXECUTOR_SHUTDOWN_GRACE_PERIOD", "5secs");
        assert!(!all.contains_key("MESOS_CHECKPOINT"));
    }

    #[test]
    fn checkpointing_variables_are_set_only_if_enabled() {
        let all = variables_of(true, &[]);
        assert_eq!(all["MESOS_CHECKPOINT"], "1");
        assert_eq!(all["MESOS_RECOVERY_TIMEOUT"], "15mins");
        assert_eq!(all["MESOS_SUBSCRIPTION_BACKOFF_MAX"], "2secs");
    }

    #[test]
    fn variables_of_the_command_take_precedence() {
        let all = variables_of(false, &[("PATH", "/opt"), ("X", "y")]);
        assert_eq!((&all["PATH"], &all["X"]), (&OsString::from("/opt"), &OsString::from("y")));
    }
}
