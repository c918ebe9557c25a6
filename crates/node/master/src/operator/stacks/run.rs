//! Checks the command and the variables of a run, and seals the values.

use mesarch_proto::{
    mesos::v1::{
        CommandInfo, Environment, Secret, TaskInfo,
        environment::{Variable, variable},
        secret,
    },
    stack::Run,
};
use mesarch_state::model::stack::RunRequest;
use mesarch_types::{FrameworkId, Scalar};
use prost::Message;

use super::request::check_name;
use crate::{
    operator::{ApiError, validation::invalid},
    security::{KeyRing, secrets},
};

/// Maximum size of a request, in bytes.
const RUN_BYTES_MAX: usize = 16 << 10;
/// Maximum number of its variables.
const VARIABLES_MAX: usize = 64;
/// Maximum memory of a task, in MB.
const MEMORY_MB_MAX: f64 = 1e9;
/// Beginnings of the variables that masters and agents set. One of them confines the containers of teams.
const RESERVED_PREFIXES: [&str; 2] = ["MESARCH_", "MESOS_"];

pub(super) fn run_request(run: Run, framework: &FrameworkId, ring: &KeyRing) -> Result<RunRequest, ApiError> {
    let service = check_name("service", &run.service)?;
    check_run(&run).map_err(invalid)?;

    // `seal` works on a task, so wrap the variables in one.
    let variables = run.variables.into_iter().map(|(name, value)| secret_variable(name, value)).collect();
    let environment = Some(Environment { variables });
    let command = Some(CommandInfo { environment, ..CommandInfo::default() });
    let mut task = TaskInfo { command, ..TaskInfo::default() };
    secrets::seal(&mut task, framework.as_str(), ring, None);

    let environment = task.command.and_then(|command| command.environment).unwrap_or_default();
    Ok(RunRequest {
        service,
        command: run.command,
        environment: environment.encode_to_vec().into(),
        only_failed: run.only_failed,
        memory: run.memory_mb.and_then(Scalar::from_f64),
    })
}

fn secret_variable(name: String, value: String) -> Variable {
    let secret = Secret {
        r#type: Some(secret::Type::Value.into()),
        reference: None,
        value: Some(secret::Value { data: value.into() }),
    };
    Variable {
        name,
        r#type: Some(variable::Type::Secret.into()),
        secret: Some(secret),
        ..Variable::default()
    }
}

fn check_run(run: &Run) -> Result<(), String> {
    let bytes = run.encoded_len();
    if bytes > RUN_BYTES_MAX {
        return Err(format!(
            "command and variables: {bytes} bytes exceed the limit of {RUN_BYTES_MAX}; deploy long texts as configs"
        ));
    }
    if run.variables.len() > VARIABLES_MAX {
        return Err(format!("variables: {} exceed the limit of {VARIABLES_MAX}", run.variables.len()));
    }

    if run.memory_mb.is_some_and(|megabytes| !(1.0..=MEMORY_MB_MAX).contains(&megabytes)) {
        return Err(format!("memory_mb: must be from 1 to {MEMORY_MB_MAX}"));
    }
    if run.command.first().is_some_and(String::is_empty) {
        return Err("command: the first word must not be empty".to_owned());
    }
    if run.command.iter().chain(run.variables.values()).any(|text| text.contains('\0')) {
        return Err("command and variables: must not contain a null byte".to_owned());
    }

    for name in run.variables.keys() {
        if name.is_empty() || name.contains(['=', '\0']) {
            return Err(format!("variables: {name:?} is not the name of a variable"));
        }
        if let Some(prefix) = RESERVED_PREFIXES.iter().find(|prefix| name.starts_with(**prefix)) {
            return Err(format!(
                "variables: names that begin with {prefix} are reserved; choose another one"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_of_a_run_is_refused() {
        let run = |word: &str, name: &str, value: &str| Run {
            service: "web".into(),
            command: vec![word.into()],
            variables: [(name.into(), value.into())].into(),
            ..Run::default()
        };
        assert_eq!(check_run(&run("ls", "DAY", "")), Ok(()));
        let variables = (0..=VARIABLES_MAX).map(|number| (format!("V{number}"), String::new())).collect();
        for (run, expected) in [
            (run("", "DAY", ""), "first word"),
            (run("l\0s", "DAY", ""), "null byte"),
            (run("ls", "DAY", "\0"), "null byte"),
            (run("ls", "", ""), "not the name"),
            (run("ls", "A=B", ""), "not the name"),
            (run("ls", "MESARCH_TEAM", ""), "reserved"),
            (run("ls", "MESOS_SANDBOX", ""), "reserved"),
            (run("ls", "DAY", &"x".repeat(RUN_BYTES_MAX)), "bytes exceed"),
            (Run { memory_mb: Some(f64::NAN), ..run("ls", "DAY", "") }, "memory_mb"),
            (Run { variables, ..run("ls", "DAY", "") }, "65 exceed"),
        ] {
            assert!(check_run(&run).is_err_and(|error| error.contains(expected)), "{expected}");
        }
    }
}
