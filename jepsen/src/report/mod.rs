//! The result of a run, for the terminal and for the browser.
//!
//! | module | content |
//! |---|---|
//! | [`verdict`] | decides if the run is clean, has anomalies or proves nothing, and prints the result |
//! | [`html`] | a page that shows operations, faults and leaders over time |

mod html;
mod verdict;

pub(crate) use html::Page;
pub(crate) use verdict::{CheckedProperties, Verdict, print};
