//! Recognizes the tasks of gangs.

use mesarch_proto::{instructions::Instructions, mesos::v1::TaskInfo};
use prost::Message;

/// The variable with the rank of a gang's task.
pub const RANK_VARIABLE: &str = "MESARCH_GANG_RANK";

/// Returns true if an encoded `TaskInfo` is a rank of a gang. A framework can set the variable too, but only
/// the masters can mark a task as an instance of a stack.
pub fn is_rank(info: &[u8]) -> bool {
    if !Instructions::of_task(info).is_instance() {
        return false;
    }

    let command = TaskInfo::decode(info).ok().and_then(|task| task.command);
    let environment = command.and_then(|command| command.environment).unwrap_or_default();
    environment.variables.iter().any(|variable| variable.name == RANK_VARIABLE)
}

#[cfg(test)]
mod tests {
    use mesarch_proto::{
        instructions::TaskKind,
        mesos::v1::{CommandInfo, Environment, environment::Variable},
    };

    use super::*;

    #[test]
    fn a_rank_is_an_instance_with_the_variable() {
        for (kind, name, expected) in [
            (TaskKind::Job, RANK_VARIABLE, true),
            (TaskKind::Job, "MESARCH_TASK_INDEX", false),
            (TaskKind::Framework, RANK_VARIABLE, false),
        ] {
            let variables = vec![Variable { name: name.to_owned(), ..Variable::default() }];
            let command = CommandInfo { environment: Some(Environment { variables }), ..Default::default() };
            let task = TaskInfo { command: Some(command), ..TaskInfo::default() };
            let instructions = Instructions { kind: kind.into(), ..Instructions::default() };

            assert_eq!(
                is_rank(&instructions.attach(task.encode_to_vec().into())),
                expected,
                "{kind:?} {name}"
            );
        }
    }
}
