//! Program with only the executor subcommands, for tests that cannot start the complete binary.

use std::process::ExitCode;

use mesarch_agent::{builtin_executor, builtin_executor::ExecutorKind};
use mesarch_containers::launcher;

fn main() -> ExitCode {
    let name = std::env::args().nth(1).unwrap_or_default();
    match ExecutorKind::of_subcommand(&name) {
        Some(kind) => run(kind),
        None if name == launcher::SUBCOMMAND => launcher::main(),
        None if name == launcher::MONITOR => launcher::monitor(),
        None => ExitCode::from(2),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(kind: ExecutorKind) -> ExitCode {
    builtin_executor::run(kind).await
}
