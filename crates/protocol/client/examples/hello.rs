//! A framework that runs one command: `hello COMMAND [ROLE]`.
#![expect(clippy::print_stdout, reason = "its result")]

use std::process::ExitCode;

use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkInfo, TaskId, TaskState};
use mesarch_client::{CallError, master_discovery};

#[tokio::main]
async fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let command = std::env::args().nth(1).ok_or("usage: hello COMMAND [ROLE]")?;
    let info = FrameworkInfo {
        roles: vec![std::env::args().nth(2).unwrap_or("*".into())],
        user: String::new(),          // Tasks run as the Unix user of the team.
        failover_timeout: Some(60.0), // Tasks outlive a lost connection by 60 s.
        ..framework("hello")
    };
    let masters = master_discovery::resolve(None)?;
    let options = Options { access: masters.access, ..Options::new(masters.addresses, info) };
    let mut scheduler = Scheduler::connect(options).await?;
    let calls = scheduler.calls();
    let task_id = TaskId { value: "hello".into() };
    let mut is_launched = false;
    loop {
        match scheduler.next().await? {
            Event::Offers(offers) => {
                for offer in offers {
                    let Some(resources) = carve(&offer.resources, 0.1, 32.0).filter(|_| !is_launched) else {
                        calls.decline([offer.id], None).await?;
                        continue;
                    };
                    let task = TaskBuilder::command(&task_id.value, &command).resources(resources);
                    is_launched = true;
                    match calls.launch([offer.id], [task.on(&offer.agent_id)]).await {
                        // The leader died during the call. The next one knows whether the task exists.
                        Err(CallError::OutcomeUnknown { .. }) => {
                            calls.reconcile([(task_id.clone(), None)]).await?;
                        }
                        result => result?,
                    }
                }
            }
            Event::Subscribed { resumed: false, .. } if is_launched => {
                calls.reconcile([(task_id.clone(), None)]).await?;
            }
            Event::Update(status) => {
                println!("{}", status.state().as_str_name());
                if is_terminal(status.state()) || status.state() == TaskState::TaskUnknown {
                    calls.teardown().await?;
                    if status.state() == TaskState::TaskFinished {
                        return Ok(ExitCode::SUCCESS);
                    }
                    eprintln!("{}", status.message());
                    return Ok(ExitCode::FAILURE);
                }
            }
            _ => {}
        }
    }
}
