//! The pages. Each file adds the methods for one topic to [`PageContext`].

mod agent;
mod agent_map;
mod agents;
mod attention;
mod audit;
mod events;
mod explanation;
mod frameworks;
mod jobs;
mod maintenance;
mod masters;
mod overview;
mod queue;
mod revision;
mod roles;
mod search;
mod service;
mod stacks;
mod task;
mod tasks;

use std::fmt::Display;

use maud::html;
use mesarch_proto::cluster::StackPlan;

pub use explanation::Explanation;
pub(crate) use {agent::releasable, overview::OverviewData};

use crate::{
    Action, FilePart, PageContext, Parameters, SandboxContent, Section, TaskSandbox, format::shortened,
    layout::Document,
};

/// A submitted form whose action has failed.
#[derive(Clone, Debug)]
pub struct FailedAttempt {
    /// The fields that the user has entered.
    pub form: Parameters,
    /// The reason for the failure.
    pub error: String,
}

/// The subject of a page, with the data that the master has fetched for it.
#[derive(Clone, Debug)]
pub enum Content {
    /// A page without an object.
    Section(Section),
    /// The agent with this id or host name.
    Agent(String),
    /// The stack with this name.
    Stack(String),
    /// The names of a stack and of its job.
    Job(String, String),
    /// The revision of a stack with this number.
    Revision(String, u32),
    /// The names of a stack and of its service, and the files of the
    /// [`output_sandboxes`](crate::View::output_sandboxes).
    ServiceOutput(String, String, Vec<(TaskSandbox, Result<SandboxContent, Problem>)>),
    /// The framework with this id, and the leader's explanation of its offers.
    Framework(String, Result<Explanation, Problem>),
    /// A task and its files.
    Task(Box<TaskSandbox>, Result<SandboxContent, Problem>),
    /// A part of the file that the parameter `file` names.
    File(Box<TaskSandbox>, FilePart),
    /// The confirmation of an action. After a failed attempt, also its form and the reason. Last, the
    /// leader's plan for its [`stack_request`](Action::stack_request).
    Confirmation(Action, Option<FailedAttempt>, Option<Result<StackPlan, Problem>>),
    /// The reason why there is no page.
    Problem(Problem),
}

/// A complete page.
#[derive(Clone, Debug)]
pub struct Page {
    /// The HTML document.
    pub html: String,
    /// Set if the page only explains a problem.
    pub problem: Option<ProblemKind>,
}

/// Reason why a page, or a part of it, cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problem {
    /// The kind of the problem.
    pub kind: ProblemKind,
    /// A sentence for the user, without the final period.
    pub text: String,
    /// The kind and the name of a missing object.
    missing: Option<(&'static str, String)>,
    /// True if the page repeats its request while the problem may be temporary.
    may_retry: bool,
}

/// Kinds of problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProblemKind {
    /// The request is malformed.
    Invalid,
    /// The user lacks a permission.
    NotAllowed,
    /// The object does not exist, or the user may not see it.
    NotFound,
    /// The leader or an agent does not answer.
    Unavailable,
}

impl Problem {
    /// Creates a problem.
    pub fn new(kind: ProblemKind, text: impl Display) -> Self {
        Self { kind, text: text.to_string(), missing: None, may_retry: true }
    }

    /// Keeps the page from repeating a request whose result is not a page.
    pub fn without_retry(self) -> Self {
        Self { may_retry: false, ..self }
    }

    pub(crate) fn not_found(noun: &'static str, name: &str) -> Self {
        let text = "It may have been removed, or the ACLs may hide it from you";
        Self { missing: Some((noun, shortened(name))), ..Self::new(ProblemKind::NotFound, text) }
    }

    pub(crate) fn only_for_administrators() -> Self {
        Self::new(ProblemKind::NotAllowed, "Not authorized: only administrators may do this")
    }

    fn title(&self) -> String {
        match (self.kind, &self.missing) {
            (_, Some((noun, _))) => format!("{noun} not found"),
            (ProblemKind::Invalid, _) => "Invalid request".to_owned(),
            (ProblemKind::NotAllowed, _) => "Not allowed".to_owned(),
            (ProblemKind::NotFound, _) => "Not found".to_owned(),
            (ProblemKind::Unavailable, _) => "Not available".to_owned(),
        }
    }
}

impl PageContext {
    /// Writes a page.
    pub fn render(&self, content: &Content) -> Page {
        let document = match content {
            Content::Section(section) => self.section_page(*section),
            Content::Agent(name) => self.agent_page(name),
            Content::Stack(name) => self.stack_page(name),
            Content::Job(stack, job) => self.job_page(stack, job),
            Content::Revision(stack, number) => self.revision_page(stack, *number),
            Content::ServiceOutput(stack, service, instances) => {
                self.service_output_page(stack, service, instances)
            }
            Content::Framework(id, explanation) => self.framework_page(id, explanation),
            Content::Task(sandbox, content) => Ok(self.task_page(sandbox, content)),
            Content::File(sandbox, part) => Ok(self.file_page(sandbox, part)),
            Content::Confirmation(action, attempt, plan) => {
                self.confirmation_page(action, attempt.as_ref(), plan.as_ref())
            }
            Content::Problem(problem) => Err(problem.clone()),
        };

        let problem = document.as_ref().err().map(|problem| problem.kind);
        Page { html: self.layout(&document.unwrap_or_else(|problem| problem_page(&problem))), problem }
    }

    fn section_page(&self, section: Section) -> Result<Document, Problem> {
        let main = match section {
            Section::Overview => self.overview_page(),
            Section::Agents => self.agents_page(),
            Section::Stacks => self.stacks_page(),
            Section::Jobs => self.jobs_page(),
            Section::Frameworks => self.frameworks_page(),
            Section::Tasks => self.tasks_page(),
            Section::Queue => self.queue_page(),
            Section::Roles => self.roles_page(),
            Section::Maintenance => self.maintenance_page()?,
            Section::Masters => self.masters_page(),
            Section::Audit => self.audit_page()?,
            Section::Search => self.search_page(),
        };
        Ok(Document { is_live: section != Section::Search, ..Document::of_section(section, main) })
    }
}

fn problem_page(problem: &Problem) -> Document {
    let main = html! {
        div.head {
            div {
                h1 { (problem.title()) }
                p {
                    (problem.text) ". "
                    @if let Some((_, name)) = &problem.missing {
                        a href=(Section::Search.url(&[("q", name)])) { "Search for “" (name) "”" } ", or go to the "
                    } @else {
                        "Go to the "
                    }
                    a href="/" { "overview" } "."
                }
            }
        }
    };

    // A follower may not have applied the creation of an object yet, and an agent may come back.
    let is_live =
        problem.may_retry && (problem.missing.is_some() || problem.kind == ProblemKind::Unavailable);
    Document { title: problem.title(), section: None, is_live, main }
}
