//! Environment variables of programs. No program inherits the agent's own environment.

use std::{collections::BTreeMap, ffi::OsString};

use mesarch_proto::mesos::v1::CommandInfo;

/// Default search path for programs.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Tells a new process where to write its identity. The variable is removed before the executor starts.
pub const RUN_FILE: &str = "MESARCH_RUN_FILE";
/// Text that the new process writes to this file after its identity. Missing if there is none.
pub const RUN_STARTER: &str = "MESARCH_RUN_STARTER";
/// The credential of an executor. Tasks do not inherit it.
pub const EXECUTOR_TOKEN: &str = "MESOS_EXECUTOR_AUTHENTICATION_TOKEN";
/// Beginning of the names of variables that programs of frameworks do not inherit.
pub(crate) const PRIVATE: &str = "MESARCH_";
/// Variables with the numbers of a task's GPUs: for the container runtime of NVIDIA, and for programs.
pub(crate) const NVIDIA_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
pub(crate) const CUDA_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// Environment variables by name.
pub type Variables = BTreeMap<String, OsString>;

/// Collects the variables of a process. Drops those whose name is not UTF-8.
pub fn collect(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Variables {
    variables.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect()
}

/// Adds the variables of a command, which override the present ones.
pub fn add_variables(all: &mut Variables, command: Option<&CommandInfo>) {
    let environment = command.and_then(|command| command.environment.as_ref());
    for variable in environment.into_iter().flat_map(|environment| &environment.variables) {
        // The agent gives variables of type SECRET a value before it starts their program.
        if variable.secret.is_none() {
            all.insert(variable.name.clone(), variable.value.clone().unwrap_or_default().into());
        }
    }
}
