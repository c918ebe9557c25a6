//! Serves the web UI. `mesarch_web_ui` writes the pages; this module fetches their inputs and executes the
//! actions.
//!
//! - `leader_reports`: the allocator's reasons, which only the leader knows
//! - `actions`: executes a form at the leader, and fetches its plan
//! - `sandboxes`: reads the files and the measurements of tasks from agents
//! - `sign_in`: the sessions of browsers
//! - `code_flow`: signing in through an issuer

mod actions;
mod code_flow;
mod leader_reports;
mod sandboxes;
pub(crate) mod sign_in;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use mesarch_http_server::node_api::{endpoints::empty, request_parsing::method_not_allowed};
use mesarch_http_server::{RequestContext, refusal};
use mesarch_web_ui::{
    Assets, CONTENT_SECURITY_POLICY, Content, OverviewCache, PageContext, Parameters, Problem, ProblemKind,
    Route, Section, TaskAddress, TaskSandbox, View, Visitor, relative_url, with_relative_links,
};

use crate::{
    Options, context::ServerContext, operator::cluster::cached_view, operator::health,
    replica::clock::wall_now, security::connection,
};

/// The caches and limits of the web UI.
#[derive(Debug)]
pub(crate) struct WebUi {
    assets: Arc<Assets>,
    /// Pages show no state before this log index.
    index_min: AtomicU64,
    overviews: parking_lot::Mutex<OverviewCache>,
    reports: leader_reports::ReportCache,
    agent_requests: sandboxes::AgentRequestLimits,
}

impl WebUi {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            assets: Arc::new(Assets::new(options.ui_color)),
            index_min: AtomicU64::new(0),
            overviews: parking_lot::Mutex::default(),
            reports: leader_reports::ReportCache::default(),
            agent_requests: sandboxes::AgentRequestLimits::default(),
        }
    }

    /// Makes all later pages show the log entry `index`, once this master has applied it.
    fn require(&self, index: u64) {
        self.index_min.fetch_max(index, Ordering::Relaxed);
    }
}

/// One request to the web UI.
struct UiRequest<'a> {
    server: &'a ServerContext,
    ui: &'a WebUi,
    context: &'a RequestContext,
    /// The path of the request, to which links are relative.
    path: &'a str,
    /// The host and port in the request's URI, as in HTTP/2.
    authority: Option<&'a str>,
    headers: HeaderMap,
    parameters: Parameters,
}

/// This master has too many pages to write.
struct Busy;

/// Handles a request whose path belongs to the web UI.
pub(crate) async fn answer(
    server: &ServerContext,
    ui: &WebUi,
    request: Request<Incoming>,
    context: &RequestContext,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let parameters = Parameters::parse(head.uri.query().unwrap_or_default().as_bytes());
    let authority = head.uri.authority().map(|authority| authority.as_str());
    let request = UiRequest {
        server,
        ui,
        context,
        path: head.uri.path(),
        authority,
        headers: head.headers,
        parameters,
    };

    let answered = match (Route::parse(head.uri.path()), head.method) {
        (Route::SignIn, Method::POST) => Ok(request.sign_in(Some(body)).await),
        (Route::BeginCodeFlow(issuer), Method::GET) => Ok(request.begin_code_flow(&issuer).await),
        (Route::FinishCodeFlow(issuer), Method::GET) => Ok(request.finish_code_flow(&issuer).await),
        (Route::SignOut, Method::POST) => Ok(request.sign_out().await),
        (route, Method::GET | Method::HEAD) => request.get(route).await,
        (Route::Action(action), Method::POST) => request.submit(action, body).await,
        (Route::Plan, Method::POST) => Ok(request.plan_for_follower(body).await),
        (Route::Action(_) | Route::SignIn, _) => Ok(method_not_allowed(&["GET", "POST"])),
        _ => Ok(method_not_allowed(&["GET"])),
    };

    let response = answered.unwrap_or_else(|Busy| {
        refusal(StatusCode::SERVICE_UNAVAILABLE, "this master has too many pages to write; try again")
    });
    with_page_headers(response)
}

fn with_page_headers(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would send forms with `Origin: null`, which the server rejects.
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "private, no-cache"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn status_of(kind: ProblemKind) -> StatusCode {
    match kind {
        ProblemKind::Invalid => StatusCode::BAD_REQUEST,
        ProblemKind::NotAllowed => StatusCode::FORBIDDEN,
        ProblemKind::NotFound => StatusCode::NOT_FOUND,
        ProblemKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn with_type(media_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

fn json(result: Result<impl serde::Serialize, Problem>) -> Response<Body> {
    match result {
        Ok(value) => with_type("application/json", serde_json::to_vec(&value).unwrap_or_default()),
        Err(problem) => refusal(status_of(problem.kind), &problem.text),
    }
}

impl UiRequest<'_> {
    async fn get(&self, route: Route) -> Result<Response<Body>, Busy> {
        let content = match route {
            Route::Asset(name) => return Ok(self.asset(&name)),
            Route::SignIn => return Ok(self.sign_in(None).await),
            Route::BeginCodeFlow(_) | Route::FinishCodeFlow(_) => return Ok(method_not_allowed(&["GET"])),
            Route::SignOut | Route::Plan => return Ok(method_not_allowed(&["POST"])),
            Route::LeaderReport => return Ok(json(self.report_for_follower().await)),
            Route::Explanation(id) => return Ok(json(self.explain_as_leader(&id.into()).await)),
            Route::File(address) => return self.file(&address).await,
            Route::Usage(address) => return Ok(json(self.usage(&address).await)),
            Route::StackUsage(name) => {
                let view = self.view().await?;
                return Ok(json(self.stack_usage(&view, &name).await));
            }
            Route::Revision(stack, number) => Content::Revision(stack, number),
            Route::ServiceOutput(stack, service) => {
                let sandboxes = self.view().await?.output_sandboxes(&stack, &service, &self.parameters);
                Content::ServiceOutput(stack, service, self.sandbox_contents(sandboxes).await)
            }
            Route::Section(section) => Content::Section(section),
            Route::Agent(name) => Content::Agent(name),
            Route::Stack(name) => Content::Stack(name),
            Route::Job(stack, job) => Content::Job(stack, job),
            Route::Framework(id) => {
                let view = self.view().await?;
                let explanation = self.explanation(&view, &id).await;
                Content::Framework(id, explanation)
            }
            Route::Task(address) => match self.find_task(&address) {
                Ok(sandbox) => {
                    let content = self.sandbox_content(&sandbox).await;
                    Content::Task(Box::new(sandbox), content)
                }
                Err(problem) => Content::Problem(problem),
            },
            Route::Action(action) => self.confirmation(action, None).await?,
            Route::Unknown => {
                Content::Problem(Problem::new(ProblemKind::NotFound, "There is no page with this address"))
            }
        };
        self.page(content).await
    }

    /// Sends the browser to another path of this server.
    fn redirect(&self, target: &str) -> Response<Body> {
        let mut response = empty(StatusCode::SEE_OTHER);
        let location = |target| HeaderValue::try_from(relative_url(self.path, target));
        if let Ok(url) = location(target).or_else(|_| location("/")) {
            response.headers_mut().insert(header::LOCATION, url);
        }
        response
    }

    fn asset(&self, name: &str) -> Response<Body> {
        let assets = &self.ui.assets;
        let Some(asset) = assets.get(name) else { return refusal(StatusCode::NOT_FOUND, "Not Found") };
        let mut response = with_type(asset.media_type, asset.text.to_owned());

        // Behind a load balancer, the page can come from a master of another version.
        if self.parameters.get("v") == assets.version() {
            let forever = HeaderValue::from_static("private, max-age=31536000, immutable");
            response.headers_mut().insert(header::CACHE_CONTROL, forever);
        }
        response
    }

    fn find_task(&self, address: &TaskAddress) -> Result<TaskSandbox, Problem> {
        TaskSandbox::find(
            &self.server.newest().state,
            &self.context.caller.permissions,
            address,
            &self.parameters,
        )
    }

    fn header(&self, name: impl header::AsHeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// The host and port under which the browser reaches this master.
    fn host(&self) -> &str {
        self.authority.unwrap_or(self.header(header::HOST))
    }

    /// Returns this master's state as the caller may see it.
    async fn view(&self) -> Result<Arc<View>, Busy> {
        let server = self.server;
        let index_min = self.ui.index_min.load(Ordering::Relaxed);
        let view = cached_view(server, &self.context.caller, health::current(server).await, index_min).await;
        view.map(|view| Arc::new(self.ui.overviews.lock().wrap(view))).map_err(|_| Busy)
    }

    async fn page_context(&self) -> Result<PageContext, Busy> {
        let server = self.server;
        let caller = &self.context.caller;
        let name = caller.name().to_owned();
        let permissions = caller.permissions.clone();
        let mut own_addresses = server.options.port.allowed_hosts.clone();
        own_addresses.push(self.host().to_owned());

        Ok(PageContext {
            masters: health::current(server).await,
            view: self.view().await?,
            visitor: Visitor { name, is_admin: caller.is_admin, permissions },
            own_node: server.options.node_id(),
            own_addresses,
            staleness_ms: server.consensus.staleness().and_then(|age| age.as_millis().try_into().ok()),
            cluster: server.options.cluster.clone(),
            policies: mesarch_allocator::Policy::BUILT_IN.map(str::to_owned).into(),
            assets: self.ui.assets.clone(),
            parameters: self.parameters.clone(),
            theme: sign_in::theme(&self.headers),
            now: wall_now(),
        })
    }

    /// Responds with a page, or with 304 if the browser has it.
    async fn page(&self, content: Content) -> Result<Response<Body>, Busy> {
        let context = self.page_context().await?;
        let tag = match &content {
            // These pages show files or measurements, which change without the state.
            Content::Section(Section::Masters)
            | Content::Task(..)
            | Content::File(..)
            | Content::ServiceOutput(..) => None,
            Content::Confirmation(..) | Content::Problem(_) => None,
            Content::Section(_)
            | Content::Agent(_)
            | Content::Stack(_)
            | Content::Job(..)
            | Content::Revision(..) => Some(context.entity_tag(())),
            Content::Framework(_, explanation) => Some(context.entity_tag(explanation)),
        };

        let is_cached = tag.as_deref() == Some(self.header(header::IF_NONE_MATCH));
        let mut response = if is_cached {
            empty(StatusCode::NOT_MODIFIED)
        } else {
            let path = self.path.to_owned();
            let render = move || {
                let page = context.render(&content);
                (with_relative_links(&path, &page.html), page.problem)
            };
            let (html, problem) = self.server.view_pool.run(render).await.map_err(|_| Busy)?;
            let mut response = with_type("text/html; charset=utf-8", html);
            *response.status_mut() = problem.map_or(StatusCode::OK, status_of);
            response
        };

        if let Some(tag) = tag
            && let Ok(tag) = HeaderValue::try_from(tag)
        {
            response.headers_mut().insert(header::ETAG, tag);
        }
        Ok(response)
    }
}
