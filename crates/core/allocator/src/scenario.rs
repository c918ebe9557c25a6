//! Scenario files: simulations of the allocator in virtual time, for what-if questions and conformance tests.
//!
//! A scenario is a JSON text with steps: changes to a cluster, and the offers that are expected after them.
//! [`read`] parses the steps, and [`play`] runs them against a real [`Allocator`](crate::Allocator) and
//! reports the offers. This module does no I/O and reads no clock.
//!
//! A step can fail, for example because too little is offered or a quota is below its guarantee. A scenario
//! can expect such a failure. An invalid scenario text gives a [`ReadError`] with the field and the line.

mod cluster;
mod expect;
mod json;
mod operations;
mod resource_json;
mod runner;
mod step;

use std::{collections::BTreeSet, num::NonZeroU64, sync::Arc};

use mesarch_types::Quantities;
use serde::{Deserialize, Deserializer, de::Error};
use serde_path_to_error::Track;

pub use cluster::{InverseOffer, Offer};
pub use runner::{Failure, StepReport, Verdict, play};

use json::with_causes;
use step::Step;

/// Maximum number of steps in a scenario.
pub const STEPS_MAX: usize = 100_000;
/// Maximum size of a scenario's text, in bytes.
pub const TEXT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A parsed scenario.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Short description of what the scenario tests.
    pub name: String,
    /// Name of a built-in policy; default `drf`.
    pub policy: Option<String>,
    /// Time between two ticks; default one second.
    allocation_interval_ms: Option<NonZeroU64>,
    #[serde(default)]
    options: Options,
    steps: Vec<Step>,
}

/// Optional settings. The defaults are those of [`Config`](crate::Config).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Options {
    #[serde(deserialize_with = "alternatives")]
    min_allocatable_resources: Option<Vec<Quantities>>,
    fair_sharing_excluded_resource_names: BTreeSet<Arc<str>>,
    filter_gpu_resources: Option<bool>,
    region: Option<Arc<str>>,
    seed: u64,
}

/// Error in a scenario's text.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The text is longer than [`TEXT_BYTES_MAX`].
    #[error("the scenario has {0} bytes; the limit is {TEXT_BYTES_MAX}")]
    TooLong(usize),
    /// There are more than [`STEPS_MAX`] steps.
    #[error("the scenario has {0} steps; the limit is {STEPS_MAX}")]
    TooManySteps(usize),
    /// The text is not a scenario. The message contains the path of the field, such as
    /// `steps[3].add_agent.resources`, and the line.
    #[error(transparent)]
    Json(#[from] serde_path_to_error::Error<serde_json::Error>),
}

/// Parses a scenario of at most [`TEXT_BYTES_MAX`] bytes and [`STEPS_MAX`] steps.
pub fn read(text: &str) -> Result<Scenario, ReadError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(ReadError::TooLong(text.len()));
    }

    let scenario: Scenario = parse(text)?;
    if scenario.steps.len() > STEPS_MAX {
        return Err(ReadError::TooManySteps(scenario.steps.len()));
    }
    Ok(scenario)
}

/// Parses JSON. Errors name the field.
fn parse<'de, T: Deserialize<'de>>(
    text: &'de str,
) -> Result<T, serde_path_to_error::Error<serde_json::Error>> {
    let mut json = serde_json::Deserializer::from_str(text);
    let mut track = Track::new();
    let value = T::deserialize(serde_path_to_error::Deserializer::new(&mut json, &mut track));
    let value = value.and_then(|value| json.end().map(|()| value));
    value.map_err(|error| serde_path_to_error::Error::new(track.path(), error))
}

/// Parses quantities separated by `|`.
fn alternatives<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Vec<Quantities>>, D::Error> {
    let text = String::deserialize(json)?;
    let alternatives = text.split('|').filter(|text| !text.trim().is_empty()).map(str::parse);
    alternatives.collect::<Result<_, _>>().map(Some).map_err(|error| D::Error::custom(with_causes(error)))
}
