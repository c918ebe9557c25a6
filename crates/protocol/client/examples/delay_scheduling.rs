//! Example of delay scheduling: a framework that prefers agents that store its input, and waits for them for
//! a limited time.
//!
//! ```sh
//! target/debug/mesarch dev --agents 3     # and in another terminal:
//! cargo run --example delay_scheduling -- --input agent-2.localhost --wait 5s --tasks 4
//! ```
//!
//! Reading from a local disk is faster than reading over the network. Agents become free all the time, so a
//! framework that declines an offer soon gets a better one. The cluster loses nothing, because the declined
//! resources are offered to other frameworks. The framework follows three rules:
//!
//! 1. It accepts an offer of an agent with input and resets the waiting time.
//! 2. It declines other offers with a *short* filter, so that the agent is offered again soon. The first
//!    declined offer starts the waiting time.
//! 3. After `--wait`, it accepts offers of any agent until an agent with input is offered again. Tasks
//!    therefore never starve.
//!
//! No timer is needed at the end of the waiting time: the filters are short, so the next offer arrives soon.
//! The benchmark `mesarch-bench delay-scheduling` measures the effect on a large cluster.
#![expect(clippy::print_stdout, reason = "its result")]

use std::{
    error::Error,
    time::{Duration, Instant},
};

use clap::Parser;
use mesarch_client::{
    builders::{TaskBuilder, carve, framework, is_terminal},
    master_discovery,
    scheduler::{Calls, Event, Options, Scheduler},
    v1::{Offer, TaskInfo, TaskState, TaskStatus},
};

/// Duration of the offer filter for agents without input.
const REFUSE_SHORT: Duration = Duration::from_secs(1);
const CPUS: f64 = 0.1;
const MEM_MB: f64 = 32.0;

#[derive(Parser)]
struct Args {
    /// Addresses of the masters, `host:port,…`; by default the same as for all tools
    #[arg(long)]
    master: Option<String>,
    /// Locations of the input: host names, addresses of agents (`host:port`), or attributes (`name:text`)
    #[arg(long, required = true, value_delimiter = ',')]
    input: Vec<String>,
    /// Maximum time to wait for an agent with input, for example `5s`, `0.5s` or `0s`
    #[arg(long, default_value = "5s", value_parser = seconds)]
    wait: Duration,
    /// Number of tasks to run
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    tasks: u32,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let number = text.strip_suffix('s').unwrap_or(text).parse().map_err(|_| "not like `5s`".to_owned())?;
    Duration::try_from_secs_f64(number).map_err(|error| error.to_string())
}

struct Job {
    args: Args,
    launched: u32,
    finished: u32,
    local: u32,
    /// The time of the first declined offer since the last offer of an agent with input.
    waiting_since: Option<Instant>,
}

impl Job {
    fn has_input(&self, offer: &Offer) -> bool {
        let address = offer.url.as_ref().map(|url| &url.address);
        let socket = address.map(|at| {
            let host = at.ip.as_ref().or(at.hostname.as_ref()).unwrap_or(&offer.hostname);
            format!("{host}:{}", at.port)
        });
        let attributes = offer.attributes.iter().filter_map(|attribute| {
            attribute.text.as_ref().map(|text| format!("{}:{}", attribute.name, text.value))
        });
        let names: Vec<String> = attributes.chain(socket).chain([offer.hostname.clone()]).collect();
        self.args.input.iter().any(|input| names.contains(input))
    }

    /// Accepts an offer with as many tasks as fit, or declines it.
    async fn answer(&mut self, calls: &Calls, offer: Offer) -> Result<(), Box<dyn Error>> {
        let is_local = self.has_input(&offer);
        if is_local || self.launched == self.args.tasks {
            self.waiting_since = None;
        } else if self.waiting_since.get_or_insert_with(Instant::now).elapsed() < self.args.wait {
            println!("declined {}: no input there", offer.hostname);
            return Ok(calls.decline([offer.id], Some(REFUSE_SHORT)).await?);
        }
        let tasks = self.tasks_for(&offer);
        if tasks.is_empty() {
            return Ok(calls.decline([offer.id], None).await?);
        }
        let count = tasks.len() as u32;
        let place = if is_local { "with" } else { "without" };
        println!("{count} tasks on {}, {place} input", offer.hostname);
        calls.launch([offer.id], tasks).await?;
        self.launched += count;
        self.local += if is_local { count } else { 0 };
        Ok(())
    }

    fn tasks_for(&self, offer: &Offer) -> Vec<TaskInfo> {
        let fits =
            |count: &u32| carve(&offer.resources, CPUS * f64::from(*count), MEM_MB * f64::from(*count));
        let count = (1..=self.args.tasks - self.launched).take_while(|count| fits(count).is_some()).count();
        let task = |number: usize| {
            let id = format!("read-{}", self.launched as usize + number);
            let resources = carve(&offer.resources, CPUS, MEM_MB)?;
            Some(TaskBuilder::command(&id, "true").resources(resources).on(&offer.agent_id))
        };
        (0..count).filter_map(task).collect()
    }

    fn update(&mut self, status: &TaskStatus) -> Result<(), Box<dyn Error>> {
        match status.state() {
            TaskState::TaskFinished => self.finished += 1,
            state if is_terminal(state) => {
                return Err(format!("{}: {}", status.task_id.value, state.as_str_name()).into());
            }
            _ => {}
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let masters = master_discovery::resolve(args.master.as_deref())?;
    println!("waiting for the leader among {:?}", masters.addresses);
    let options =
        Options { access: masters.access, ..Options::new(masters.addresses, framework("delay scheduling")) };
    let mut scheduler = Scheduler::connect(options).await?;
    let calls = scheduler.calls();
    let mut job = Job { args, launched: 0, finished: 0, local: 0, waiting_since: None };
    while job.finished < job.args.tasks {
        match scheduler.next().await? {
            Event::Offers(offers) => {
                for offer in offers {
                    job.answer(&calls, offer).await?;
                }
            }
            Event::Update(status) => job.update(&status)?,
            _ => {}
        }
    }
    println!("{} of {} tasks read from their own agent", job.local, job.finished);
    Ok(calls.teardown().await?)
}
