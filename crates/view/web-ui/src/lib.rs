//! The web UI of the masters. This crate turns a published state into HTML pages, and submitted forms into
//! operations. The master routes the requests, executes the operations and asks the leader and the agents.
//!
//! - [`Route`]: the meaning of a path
//! - [`View`]: the model of `mesarch_cluster_view`, with the paths of its objects
//! - [`PageContext::render`]: writes a page; the files in `pages/` have one topic each
//! - [`Action`]: a confirmation page and its form; [`Action::operation`] parses the form
//! - [`TaskSandbox`]: the location of a task's files, and the user whose permission they need
//! - [`Assets`]: the stylesheet, the script and the icon
//!
//! # Invariants
//!
//! - No clock, no randomness and no I/O.
//! - Pages read a [`View`], which contains only objects that the user may see.
//! - The templates escape all text. Pages contain no inline script or style.
//! - A list has at most [`PAGE_ROWS`] rows, so the size of a page does not depend on the size of the cluster.

mod actions;
mod assets;
mod components;
mod context;
mod format;
mod layout;
mod list;
mod master_hosts;
mod names;
mod pages;
mod route;
mod sandbox;
mod sign_in;
mod view;

use mesarch_cluster_view::{Member, amounts, reports};

pub use actions::{Action, ActionKind, FormError, Operation};
pub use assets::{Asset, Assets, BarColor, BarColorError, CONTENT_SECURITY_POLICY};
pub use context::{PageContext, Theme, Visitor};
pub use list::{PAGE_ROWS, Parameters};
pub use mesarch_mesos_api::usage::UsageSample;
pub use pages::{Content, Explanation, FailedAttempt, Page, Problem, ProblemKind};
pub use route::{
    Route, Section, TaskAddress, explanation_path, is_public_path, is_ui_path, relative_url,
    with_relative_links,
};
pub use sandbox::{
    FileEntry, FilePart, InstanceUsage, OUTPUT_FILES, PART_BYTES, RunningInstance, SandboxContent,
    TaskSandbox,
};
pub use sign_in::{IssuerLink, SignIn};
pub use view::{OverviewCache, View};
