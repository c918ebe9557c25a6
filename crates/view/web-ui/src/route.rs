//! The paths of the web UI. Other paths than `/` begin with `/ui/`, because the Mesos API uses `/tasks`,
//! `/roles` and others.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Action, ActionKind};

/// Characters that are encoded in a path segment or in the value of a parameter.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The meaning of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// A page without an object.
    Section(Section),
    /// The page of the agent with this id or host name.
    Agent(String),
    /// The page of the framework with this id.
    Framework(String),
    /// The page of the stack with this name.
    Stack(String),
    /// The page of a stack's job. That of a job of `mesarch run` is the page of its stack.
    Job(String, String),
    /// The revision of a stack with this number, and its differences.
    Revision(String, u32),
    /// The output of the instances of a stack's service.
    ServiceOutput(String, String),
    /// The [`InstanceUsage`](crate::InstanceUsage) of a stack's instances as JSON, for the script.
    StackUsage(String),
    /// The page of a task.
    Task(TaskAddress),
    /// A file in the sandbox of a task.
    File(TaskAddress),
    /// The [`UsageSample`](crate::UsageSample) of a task as JSON, for the script.
    Usage(TaskAddress),
    /// A confirmation page, and the target of its form.
    Action(Action),
    /// The asset with this file name.
    Asset(String),
    /// The leader's [`Health`](mesarch_cluster_view::Health) as JSON, for followers.
    LeaderReport,
    /// The leader's [`Explanation`](crate::Explanation) for a framework as JSON, for followers.
    Explanation(String),
    /// The leader's plan for a change of a stack as protobuf, for followers.
    Plan,
    /// The page for signing in, and the target of its form.
    SignIn,
    /// Sends the browser to the issuer with this name.
    BeginCodeFlow(String),
    /// The address to which the issuer with this name sends the browser back.
    FinishCodeFlow(String),
    /// The target of the button for signing out.
    SignOut,
    /// No page has this path.
    Unknown,
}

/// A page without an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants have the titles of their pages")]
pub enum Section {
    Overview,
    Agents,
    Stacks,
    Jobs,
    Frameworks,
    Tasks,
    Queue,
    Roles,
    Maintenance,
    Masters,
    Audit,
    Search,
}

/// A task, as named in a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskAddress {
    /// Id of the framework, with or without the cluster's prefix.
    pub framework: String,
    /// Id of the task.
    pub task: String,
}

impl Section {
    /// All sections, in the order of the navigation.
    pub const ALL: [Self; 12] = [
        Self::Overview,
        Self::Agents,
        Self::Stacks,
        Self::Jobs,
        Self::Frameworks,
        Self::Tasks,
        Self::Queue,
        Self::Roles,
        Self::Maintenance,
        Self::Masters,
        Self::Audit,
        Self::Search,
    ];

    /// The path of the section's page.
    pub fn path(self) -> &'static str {
        let (path, _) = self.path_and_title();
        path
    }

    pub(crate) fn title(self) -> &'static str {
        let (_, title) = self.path_and_title();
        title
    }

    fn path_and_title(self) -> (&'static str, &'static str) {
        match self {
            Self::Overview => ("/", "Overview"),
            Self::Agents => ("/ui/agents", "Agents"),
            Self::Stacks => ("/ui/stacks", "Stacks"),
            Self::Jobs => ("/ui/jobs", "Jobs"),
            Self::Frameworks => ("/ui/frameworks", "Frameworks"),
            Self::Tasks => ("/ui/tasks", "Tasks"),
            Self::Queue => ("/ui/queue", "Queue"),
            Self::Roles => ("/ui/roles", "Roles"),
            Self::Maintenance => ("/ui/maintenance", "Maintenance"),
            Self::Masters => ("/ui/masters", "Masters"),
            Self::Audit => ("/ui/audit", "Audit log"),
            Self::Search => ("/ui/search", "Search"),
        }
    }

    /// Returns the path of an object of this section.
    pub(crate) fn object_path(self, name: &str) -> String {
        let segments = match (self, name.split_once('/')) {
            (Self::Tasks | Self::Stacks | Self::Jobs, Some((owner, part))) => {
                format!("{}/{}", encode(owner), encode(part))
            }
            // Proxies decode `%2F`, and no role contains a space.
            (Self::Roles, _) => encode(&name.replace('/', " ")),
            _ => encode(name),
        };
        format!("{}/{segments}", self.path())
    }

    /// Returns the URL of this section with these parameters.
    pub(crate) fn url(self, parameters: &[(&str, &str)]) -> String {
        with_parameters(self.path(), parameters.iter().copied())
    }
}

/// Returns true if the web UI answers requests for this path.
pub fn is_ui_path(path: &str) -> bool {
    path == "/" || path == "/ui" || path.starts_with("/ui/")
}

/// Returns true if this path of the web UI needs no credential.
pub fn is_public_path(path: &str) -> bool {
    is_ui_path(path)
        && matches!(
            Route::parse(path),
            Route::SignIn | Route::BeginCodeFlow(_) | Route::FinishCodeFlow(_) | Route::Asset(_)
        )
}

/// Returns the URL of `target`, a path of this server, relative to the page at the path `page`. Such a URL
/// also works if a proxy serves the web UI below a prefix.
pub fn relative_url(page: &str, target: &str) -> String {
    let root = match page.matches('/').count() {
        0 | 1 => "./".to_owned(),
        slashes => "../".repeat(slashes - 1),
    };
    root + target.trim_start_matches('/')
}

/// Makes all links to this server in the HTML of the page at the path `page` relative. Texts cannot look like
/// a link, because their quotes are escaped.
pub fn with_relative_links(page: &str, html: &str) -> String {
    let root = relative_url(page, "/");
    let mut parts = html.split("=\"/");
    let mut relative = String::with_capacity(html.len() + html.len() / 16);
    relative.extend(parts.next());
    for rest in parts {
        let is_link = [" href", " src", " action", " data-log", " data-usage"]
            .iter()
            .any(|name| relative.ends_with(name));
        relative.extend(["=\"", if is_link && !rest.starts_with('/') { &root } else { "/" }, rest]);
    }
    relative
}

/// Returns the path of [`Route::Explanation`].
pub fn explanation_path(framework: &str) -> String {
    format!("/ui/leader/explanation/{}", encode(framework))
}

impl Route {
    /// The path of [`Route::LeaderReport`].
    pub const LEADER_REPORT_PATH: &str = "/ui/leader/report";
    /// The path of [`Route::Plan`].
    pub const PLAN_PATH: &str = "/ui/leader/plan";

    /// Parses a path that is still percent-encoded.
    pub fn parse(path: &str) -> Self {
        let segments = path.split('/').filter(|segment| !segment.is_empty());
        let segments: Vec<_> = segments.map(|it| percent_decode_str(it).decode_utf8_lossy()).collect();
        let segments: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
        let address =
            |framework: &str, task: &str| TaskAddress { framework: framework.into(), task: task.into() };
        match segments[..] {
            [] | ["ui"] => Self::Section(Section::Overview),
            ["ui", "sign-in"] => Self::SignIn,
            ["ui", "sign-in", issuer] => Self::BeginCodeFlow(issuer.to_owned()),
            ["ui", "sign-in", issuer, "callback"] => Self::FinishCodeFlow(issuer.to_owned()),
            ["ui", "sign-out"] => Self::SignOut,
            ["ui", "leader", "report"] => Self::LeaderReport,
            ["ui", "leader", "explanation", id] => Self::Explanation(id.to_owned()),
            ["ui", "leader", "plan"] => Self::Plan,
            ["ui", "agents", id] => Self::Agent(id.to_owned()),
            ["ui", "stacks" | "jobs", name] => Self::Stack(name.to_owned()),
            ["ui", "jobs", stack, job] => Self::Job(stack.to_owned(), job.to_owned()),
            ["ui", "stacks", name, "usage"] => Self::StackUsage(name.to_owned()),
            ["ui", "stacks", name, service, "output"] => {
                Self::ServiceOutput(name.to_owned(), service.to_owned())
            }
            ["ui", "stacks", name, number, "definition"] => {
                number.parse().map_or(Self::Unknown, |number| Self::Revision(name.to_owned(), number))
            }
            ["ui", "frameworks", id] => Self::Framework(id.to_owned()),
            ["ui", "tasks", framework, task] => Self::Task(address(framework, task)),
            ["ui", "tasks", framework, task, "log"] => Self::File(address(framework, task)),
            ["ui", "tasks", framework, task, "usage"] => Self::Usage(address(framework, task)),
            ["ui", name @ ("tasks" | "stacks" | "jobs"), owner, part, verb] => {
                action(name, &format!("{owner}/{part}"), verb).map_or(Self::Unknown, Self::Action)
            }
            ["ui", name] if name.contains('.') => Self::Asset(name.to_owned()),
            ["ui", name] => section(name).map_or(Self::Unknown, Self::Section),
            ["ui", name, verb] => action(name, "", verb).map_or(Self::Unknown, Self::Action),
            ["ui", name, object, verb] => action(name, object, verb).map_or(Self::Unknown, Self::Action),
            _ => Self::Unknown,
        }
    }
}

fn section(name: &str) -> Option<Section> {
    Section::ALL.into_iter().find(|section| section.path().strip_prefix("/ui/") == Some(name))
}

fn action(section_name: &str, object: &str, verb: &str) -> Option<Action> {
    let place = (section(section_name)?, verb);
    let object = if place.0 == Section::Roles { object.replace(' ', "/") } else { object.to_owned() };
    ActionKind::ALL.into_iter().find(|kind| kind.section_and_verb() == place).map(|kind| kind.on(&object))
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

/// Appends parameters to a URL. Omits those with an empty value.
pub(crate) fn with_parameters<'a>(
    url: &str,
    parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> String {
    let mut url = url.to_owned();
    for (name, value) in parameters.into_iter().filter(|(_, value)| !value.is_empty()) {
        url.push(if url.contains('?') { '&' } else { '?' });
        url.extend([&encode(name), "=", &encode(value)]);
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_every_section_and_action_leads_back_to_it() {
        for section in Section::ALL {
            assert_eq!(Route::parse(section.path()), Route::Section(section));
        }
        for action in ActionKind::ALL.map(|kind| kind.on("a/b?%ü")) {
            assert_eq!(Route::parse(&action.path()), Route::Action(action));
        }
        assert_eq!(Route::parse("/ui/roles/quota"), Route::Action(ActionKind::SetQuota.on("")));
        assert_eq!(Route::parse(Route::LEADER_REPORT_PATH), Route::LeaderReport);
        assert_eq!(Route::parse(Route::PLAN_PATH), Route::Plan);
        assert_eq!(Route::parse(&explanation_path("a b")), Route::Explanation("a b".into()));
        for unknown in ["/ui/nothing", "/ui/agents/1/nothing", "/ui/tasks/a", "/ui/a/b/c/d/e/f"] {
            assert_eq!(Route::parse(unknown), Route::Unknown, "{unknown}");
        }
    }

    #[test]
    fn links_to_this_server_become_relative() {
        let html = r#"<a href="/">x</a><a href="//m2/ui"></a><input value="/ui"><form action="/ui/a?b=/c">"#;
        let expect = r#"<a href="../../">x</a><a href="//m2/ui"></a><input value="/ui"><form action="../../ui/a?b=/c">"#;
        assert_eq!(with_relative_links("/ui/agents/S1", html), expect);
        assert_eq!(
            ["/", "/ui", "/ui/", "/ui/tasks"].map(|page| relative_url(page, "/ui/x")),
            ["./ui/x", "./ui/x", "../ui/x", "../ui/x"]
        );
    }
}
