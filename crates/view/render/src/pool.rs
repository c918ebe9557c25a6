//! Writes long responses from snapshots of the state, on separate threads with low priority.
//!
//! Identical requests share one response: several readers then receive the same chunks. If the state changes
//! while a response is written, new identical requests wait for one more response. It starts when the current
//! one ends and uses the latest state. Each kind of response is therefore written by at most one thread at a
//! time, regardless of the number of clients.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{Stream, stream};
use mesarch_mesos_api::{ContentType, MasterIdentity, Query};
use mesarch_state::{Published, State, Viewer};
use mesarch_types::{
    WallMillis,
    acl::{Action, Permissions},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::{
    chunk_stream::{self, Aborted, StreamHead, Writer, chunk_stream},
    fragment_cache::FragmentCache,
    response_writer::ResponseWriter,
    v0, v1,
};

/// Number of render threads.
const THREADS: usize = 2;
/// Maximum number of responses that wait for a render thread. Further requests wait for a free slot.
const JOBS_MAX: usize = 64;
/// Maximum time that a request waits for a free slot.
const PERMIT_WAIT: Duration = Duration::from_secs(10);
/// Maximum time that a request waits for the first chunk of its response.
const BEGIN_WAIT: Duration = Duration::from_secs(30);

/// Published state of a master.
pub struct StateSource {
    /// The newest state.
    pub published: watch::Receiver<Arc<Published>>,
    /// Returns the newest state, and its version for the client.
    pub read: Box<dyn Fn() -> (Arc<Published>, StateVersion) + Send + Sync>,
}

/// The version of the state that a response contains.
#[derive(Clone, Copy, Debug)]
pub struct StateVersion {
    /// Log index of the last applied entry.
    pub index: u64,
    /// Maximum age of the state at the time `at`, or `None` if it is unknown.
    pub staleness: Option<Duration>,
    /// Time at which the state was read. Writing the response adds to the age.
    pub at: Instant,
}

/// Facts about this master that do not change while it runs.
#[derive(Clone, Debug)]
pub struct MasterView {
    /// Identity of this master, without the cluster id.
    pub identity: MasterIdentity,
    /// Start time of the process.
    pub started: WallMillis,
    /// Name of the cluster, for display.
    pub cluster: String,
    /// Settings under the names of Mesos' flags.
    pub flags: BTreeMap<&'static str, String>,
}

/// The leader that a response names.
#[derive(Clone, Debug)]
pub struct LeaderInfo {
    /// Identity of the leader, without the cluster id.
    pub identity: MasterIdentity,
    /// Time of its election, if this master leads.
    pub elected: Option<WallMillis>,
}

/// Identifies a response. Equal keys have equal responses for the same state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CacheKey {
    /// Content of the response.
    pub kind: ResponseKind,
    /// True if the client accepts gzip.
    pub gzip: bool,
    /// The term in which this master responds as leader. `None` for reads that accept stale data.
    pub term: Option<u64>,
    /// Decides which objects the client sees.
    pub permissions: Arc<Permissions>,
}

/// The requested content.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResponseKind {
    /// A read of the v0 API with its query parameters.
    V0(v0::Read, Query),
    /// A read of the v1 operator API in this encoding.
    V1(v1::Read, ContentType),
}

impl fmt::Display for ResponseKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V0(read, _) => write!(f, "v0/{read}"),
            Self::V1(read, _) => write!(f, "v1/{read}"),
        }
    }
}

/// Reason why a response could not be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    /// Too many other responses are waiting.
    #[error("too many concurrent reads")]
    Busy,
    /// The response could not be written.
    #[error("the response could not be written")]
    Failed,
}

/// A response whose first chunk is available.
#[derive(Debug)]
pub struct Rendered {
    /// The first chunk.
    pub first: Bytes,
    rest: Option<chunk_stream::Reader>,
    /// True if the response is compressed with gzip.
    pub is_compressed: bool,
    /// The version of the state in the response.
    pub version: StateVersion,
    /// Size of the response in bytes, after [`Rendered::complete`].
    pub bytes: Option<usize>,
}

impl Rendered {
    /// Waits until all chunks are written.
    ///
    /// # Errors
    /// Returns an error if writing fails.
    pub async fn complete(mut self) -> Result<Self, RenderError> {
        let rest = match &mut self.rest {
            Some(rest) => rest.remaining_bytes().await.map_err(|Aborted| RenderError::Failed)?,
            None => 0,
        };
        Ok(Self { bytes: Some(self.first.len() + rest), ..self })
    }

    /// Returns the chunks after the first one, or `None` if the response has only one chunk.
    ///
    /// The stream ends with an error if writing fails. The connection must then break, so that the client
    /// cannot mistake the response for a complete one.
    pub fn rest(self) -> Option<impl Stream<Item = io::Result<Bytes>> + Send + 'static> {
        self.rest.map(|reader| {
            stream::unfold(reader, |mut reader| async move {
                Some((reader.next().await?.map_err(io::Error::other), reader))
            })
        })
    }
}

/// A response that is waiting or being rendered.
#[derive(Debug)]
struct PendingResponse {
    /// Adds readers. `None` once no more readers can join.
    start: Mutex<Option<StreamHead>>,
    /// The version of the state. Set when writing starts.
    version: OnceLock<StateVersion>,
    is_compressed: Arc<OnceLock<bool>>,
}

impl PendingResponse {
    /// Adds a reader, if the rendered state is at least as new as the entry at `index`.
    fn join(&self, index: u64) -> Option<chunk_stream::Reader> {
        if self.version.get().is_some_and(|version| version.index < index) {
            return None;
        }
        self.start.lock().as_ref()?.reader()
    }
}

/// The renderings of one key.
struct InFlightRenders {
    current: Arc<PendingResponse>,
    /// Starts when the current rendering ends.
    next: Option<Job>,
}

type InFlightByKey = Arc<Mutex<HashMap<CacheKey, InFlightRenders>>>;

struct Job {
    key: CacheKey,
    leader: Option<LeaderInfo>,
    rendering: Arc<PendingResponse>,
    writer: Writer,
}

impl Job {
    fn new(key: CacheKey, leader: Option<LeaderInfo>) -> Self {
        let (writer, start) = chunk_stream();
        let rendering = Arc::new(PendingResponse {
            start: Mutex::new(Some(start)),
            version: OnceLock::new(),
            is_compressed: Arc::default(),
        });
        Self { key, leader, rendering, writer }
    }
}

/// Writes responses on its own threads and shares them between identical requests.
pub struct RenderPool {
    jobs: mpsc::Sender<Job>,
    in_flight: InFlightByKey,
    source: Arc<StateSource>,
}

impl std::fmt::Debug for RenderPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RenderPool")
    }
}

impl RenderPool {
    /// Starts the render threads and a task that removes expired fragments from the cache. They stop some
    /// time after the pool is dropped. Each thread first calls `begin`, for example to lower its priority.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be started.
    pub fn new(source: Arc<StateSource>, master: MasterView, begin: fn()) -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        let queue = Arc::new(Mutex::new(queue));
        let in_flight = InFlightByKey::default();
        let fragments = Arc::<FragmentCache>::default();
        let master = Arc::new(master);
        tokio::spawn(FragmentCache::forget_in_time(Arc::downgrade(&fragments)));

        for _ in 0..THREADS {
            let worker = Worker {
                queue: queue.clone(),
                jobs: jobs.downgrade(),
                in_flight: in_flight.clone(),
                fragments: fragments.clone(),
                source: Arc::downgrade(&source),
                master: master.clone(),
            };
            let work = move || {
                begin();
                worker.run();
            };
            std::thread::Builder::new().name("render".to_owned()).spawn(work)?;
        }

        Ok(Self { jobs, in_flight, source })
    }

    /// Returns the newest state and its version, for responses that the caller writes.
    pub fn read(&self) -> (Arc<Published>, StateVersion) {
        (self.source.read)()
    }

    /// Returns the response for `key` from the current state or a newer one. `leader` is the leader that the
    /// response names.
    ///
    /// # Errors
    /// Returns an error if rendering did not start in time or failed.
    pub async fn rendered(&self, key: CacheKey, leader: Option<LeaderInfo>) -> Result<Rendered, RenderError> {
        let (mut reader, rendering) = self.reader(key, leader).await?;
        let first = tokio::time::timeout(BEGIN_WAIT, reader.next()).await.map_err(|_| RenderError::Busy)?;
        let first = first.unwrap_or(Ok(Bytes::new())).map_err(|Aborted| RenderError::Failed)?;

        let version = *rendering.version.get().ok_or(RenderError::Failed)?;
        let is_compressed = rendering.is_compressed.get().copied().unwrap_or(false);
        let rest = if reader.is_at_end() { None } else { Some(reader) };
        Ok(Rendered { first, rest, is_compressed, version, bytes: None })
    }

    async fn reader(
        &self,
        key: CacheKey,
        leader: Option<LeaderInfo>,
    ) -> Result<(chunk_stream::Reader, Arc<PendingResponse>), RenderError> {
        if let Some(joined) = self.join(&self.in_flight.lock(), &key) {
            return Ok(joined);
        }

        let permit = tokio::time::timeout(PERMIT_WAIT, self.jobs.reserve()).await;
        let permit = permit.map_err(|_| RenderError::Busy)?.map_err(|_| RenderError::Failed)?;

        // An identical request may have started a response during the wait.
        let mut in_flight = self.in_flight.lock();
        if let Some(joined) = self.join(&in_flight, &key) {
            return Ok(joined);
        }

        let job = Job::new(key.clone(), leader);
        let rendering = job.rendering.clone();
        let reader = rendering.join(0).ok_or(RenderError::Failed)?;
        match in_flight.get_mut(&key) {
            // The next rendering does not exist yet. Otherwise the request would have joined it.
            Some(renders) => renders.next = Some(job),
            None => {
                in_flight.insert(key, InFlightRenders { current: rendering.clone(), next: None });
                permit.send(job);
            }
        }
        Ok((reader, rendering))
    }

    /// Joins an existing response that is new enough. The caller holds the lock, so a response that has not
    /// started yet will use a state at least as new as the current one.
    fn join(
        &self,
        in_flight: &HashMap<CacheKey, InFlightRenders>,
        key: &CacheKey,
    ) -> Option<(chunk_stream::Reader, Arc<PendingResponse>)> {
        let index = self.source.published.borrow().index;
        let renders = in_flight.get(key)?;
        let candidates = [Some(&renders.current), renders.next.as_ref().map(|job| &job.rendering)];
        candidates
            .into_iter()
            .flatten()
            .find_map(|rendering| Some((rendering.join(index)?, rendering.clone())))
    }
}

struct Worker {
    queue: Arc<Mutex<mpsc::Receiver<Job>>>,
    /// A weak reference, so that the queue closes when the `RenderPool` is dropped.
    jobs: mpsc::WeakSender<Job>,
    in_flight: InFlightByKey,
    fragments: Arc<FragmentCache>,
    source: Weak<StateSource>,
    master: Arc<MasterView>,
}

impl Worker {
    fn run(self) {
        loop {
            let job = self.queue.lock().blocking_recv();
            let Some(mut job) = job else { return };

            // Continue with the next job of the same key if the queue does not accept it.
            while let Some(next) = self.render(job) {
                match self.requeue(next) {
                    None => break,
                    Some(rejected) => job = rejected,
                }
            }
        }
    }

    /// Renders a response. Returns the next job of the same key.
    fn render(&self, job: Job) -> Option<Job> {
        let Job { key, leader, rendering, writer } = job;
        if let Some(source) = self.source.upgrade()
            && writer.is_wanted()
        {
            let written =
                catch_unwind(AssertUnwindSafe(|| self.write(&source, &key, leader, &rendering, writer)));
            match written {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%error, read = %key.kind, "stopped writing a response"),
                Err(_) => tracing::error!(read = %key.kind, "the renderer of a response panicked"),
            }
        }

        let mut in_flight = self.in_flight.lock();
        let next = in_flight.get_mut(&key).and_then(|renders| renders.next.take());
        match (&next, in_flight.get_mut(&key)) {
            (Some(next), Some(renders)) => renders.current = next.rendering.clone(),
            _ => {
                in_flight.remove(&key);
            }
        }
        next
    }

    fn write(
        &self,
        source: &Arc<StateSource>,
        key: &CacheKey,
        leader: Option<LeaderInfo>,
        rendering: &Arc<PendingResponse>,
        writer: Writer,
    ) -> io::Result<()> {
        let (published, version) = {
            // No request may join between the read of the state and the update of the version.
            let _in_flight = self.in_flight.lock();
            let (published, version) = (source.read)();
            // A job runs only once, so the value is not set yet.
            let _ = rendering.version.set(version);
            (published, version)
        };

        let source = source.clone();
        let joined = rendering.clone();
        let before_chunk = move || {
            // No new request can join a response from an old state. Drop the start, so that chunks are freed
            // after all readers have received them.
            if source.published.borrow().index != version.index {
                drop(joined.start.lock().take());
            }
        };

        let is_compressed = rendering.is_compressed.clone();
        let viewer = Viewer(&key.permissions);
        let restricted =
            if viewer.sees_all_details() { None } else { Some(viewer.restrict(&published.state)) };
        // The fragments of a restricted copy are of no use to anyone else.
        let fragments = if restricted.is_some() { Arc::default() } else { self.fragments.clone() };
        let mut writer =
            ResponseWriter::new(writer, key.gzip, is_compressed, Box::new(before_chunk), fragments);

        let mut master = MasterView::clone(&self.master);
        if !key.permissions.allows(Action::ViewFlags, None) {
            master.flags.clear();
        }

        let state = restricted.as_ref().unwrap_or(&published.state);
        write_response(&key.kind, &master, leader, state, viewer, &mut writer)?;
        writer.end()
    }

    /// Moves a job to the end of the queue, so that other jobs get their turn. Returns the job if the queue
    /// is full or closed.
    fn requeue(&self, job: Job) -> Option<Job> {
        let Some(jobs) = self.jobs.upgrade() else { return Some(job) };
        jobs.try_send(job).err().map(|error| match error {
            mpsc::error::TrySendError::Full(job) | mpsc::error::TrySendError::Closed(job) => job,
        })
    }
}

fn write_response(
    kind: &ResponseKind,
    master: &MasterView,
    leader: Option<LeaderInfo>,
    state: &State,
    viewer: Viewer<'_>,
    out: &mut ResponseWriter,
) -> io::Result<()> {
    match kind {
        ResponseKind::V0(read, query) => v0::write(*read, query, (master, leader), state, viewer, out),
        ResponseKind::V1(read, content_type) => v1::write(*read, *content_type, state, viewer, out),
    }
}
