//! Example of a task group: two tasks that start together and share the network. If one of them fails, the
//! other is killed.
//!
//! ```sh
//! mesarch dev                   # in another terminal:
//! cargo run -p mesarch-client --example task_group
//! ```
#![expect(clippy::print_stdout, reason = "its result")]

use std::error::Error;

use mesarch_client::{
    builders::{TaskBuilder, carve, framework, is_terminal},
    master_discovery,
    scheduler::{Event, Options, Scheduler},
    v1::{ExecutorId, ExecutorInfo, Offer, Resource, TaskInfo, TaskState, executor_info, value::Scalar},
};

/// The tasks with their commands.
const TASKS: [(&str, &str); 2] = [("first", "echo one"), ("second", "sleep 1; echo two")];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let masters = master_discovery::resolve(None)?;
    let options =
        Options { access: masters.access, ..Options::new(masters.addresses, framework("task-group")) };
    let mut scheduler = Scheduler::connect(options).await?;
    let calls = scheduler.calls();
    let mut is_launched = false;
    let mut finished = 0;
    while finished < TASKS.len() {
        match scheduler.next().await? {
            Event::Offers(offers) => {
                for offer in offers {
                    match group(&offer).filter(|_| !is_launched) {
                        Some((executor, tasks)) => {
                            calls.launch_group([offer.id], executor, tasks).await?;
                            is_launched = true;
                        }
                        None => calls.decline([offer.id], None).await?,
                    }
                }
            }
            Event::Update(status) => {
                println!("{}: {}", status.task_id.value, status.state().as_str_name());
                if is_terminal(status.state()) && status.state() != TaskState::TaskFinished {
                    return Err(status.message().into());
                }
                finished += usize::from(is_terminal(status.state()));
            }
            _ => {}
        }
    }
    Ok(calls.teardown().await?)
}

/// The executor and the tasks of the group, if the offer is large enough. The agent has the executor: the
/// framework only names its resources.
fn group(offer: &Offer) -> Option<(ExecutorInfo, Vec<TaskInfo>)> {
    let disk = offer.resources.iter().find(|resource| resource.name == "disk")?;
    let mut resources = carve(&offer.resources, 0.1, 32.0)?;
    resources.push(Resource { scalar: Some(Scalar { value: 16.0 }), ..disk.clone() });
    let executor = ExecutorInfo {
        r#type: Some(executor_info::Type::Default as i32),
        executor_id: ExecutorId { value: "group".to_owned() },
        resources,
        ..Default::default()
    };
    let task = |(id, command)| {
        let resources = carve(&offer.resources, 0.1, 32.0)?;
        Some(TaskBuilder::command(id, command).resources(resources).on(&offer.agent_id))
    };
    Some((executor, TASKS.into_iter().map(task).collect::<Option<_>>()?))
}
