//! Start `mesarch dev`, then run `cargo run -p mesarch-client --example hello`.
#![expect(clippy::print_stdout, reason = "its result")]

use mesarch_client::builders::{TaskBuilder, framework, is_terminal};
use mesarch_client::master_discovery;
use mesarch_client::scheduler::{Event, Options, Scheduler};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let masters = master_discovery::resolve(None)?.addresses;
    let mut scheduler = Scheduler::connect(Options::new(masters, framework("hello"))).await?;
    let calls = scheduler.calls();
    let mut launched = false;
    loop {
        match scheduler.next().await? {
            Event::Offers(offers) => {
                for offer in offers {
                    if launched {
                        calls.decline([offer.id], None).await?;
                        continue;
                    }
                    let task = TaskBuilder::command("hello-1", "echo hello").cpus(0.1).mem_mb(32.0);
                    calls.launch([offer.id], [task.on(&offer.agent_id)]).await?;
                    launched = true;
                }
            }
            Event::Update(status) => {
                println!("{}: {:?}", status.task_id.value, status.state());
                if is_terminal(status.state()) {
                    break;
                }
            }
            _ => {}
        }
    }
    Ok(calls.teardown().await?)
}
