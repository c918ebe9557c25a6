//! Watchdog that ends the program if a single input takes too long.

use std::{
    path::PathBuf,
    process,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::targets::{Target, report_failure};

/// Maximum time for one input. An input normally takes milliseconds. It can take minutes on a busy machine,
/// because this program runs with low priority.
const TEXT_MAX: Duration = Duration::from_secs(180);
/// Polling interval.
const LOOK_EVERY: Duration = Duration::from_secs(1);

type Current = Option<(Instant, &'static Target, String)>;

/// Tracks the current input.
pub(crate) struct Watchdog(Arc<Mutex<Current>>);

impl Watchdog {
    /// Starts the watchdog thread, which runs until the program ends.
    pub(crate) fn start(out: PathBuf) -> Self {
        let current: Arc<Mutex<Current>> = Arc::default();
        let seen = current.clone();
        thread::spawn(move || {
            loop {
                thread::sleep(LOOK_EVERY);
                let current = seen.lock().clone();
                if let Some((_, target, text)) = current.filter(|(begin, ..)| begin.elapsed() > TEXT_MAX) {
                    eprintln!("fuzz: {}: a text was not processed within {TEXT_MAX:?}", target.name);
                    report_failure(target, &text, &out);
                    process::exit(1);
                }
            }
        });
        Self(current)
    }

    pub(crate) fn begins(&self, target: &'static Target, text: &str) {
        self.put(Some((Instant::now(), target, text.to_owned())));
    }

    pub(crate) fn rests(&self) {
        self.put(None);
    }

    fn put(&self, current: Current) {
        *self.0.lock() = current;
    }
}
