//! The built-in executors and the launcher without the rest of `mesarch`. This small program starts faster
//! and needs less memory.

use std::process::ExitCode;

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "a message for the user")]
fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "--version") {
        println!("{}", mesarch_executor::VERSION);
        return ExitCode::SUCCESS;
    }
    mesarch_executor::run_if_requested().unwrap_or_else(|| {
        eprintln!(
            "mesarch-executor: agents start this program; see --executor-program in `mesarch agent --help`"
        );
        ExitCode::from(2)
    })
}
