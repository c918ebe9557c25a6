//! Runs a scenario until its end or until the first failed step.

use std::fmt;

use serde::{Serialize, Serializer, ser::SerializeStruct};

use super::{
    Scenario,
    cluster::{Cluster, InverseOffer, Offer, Refused},
    expect::{Mismatch, NewOffers, check},
    step::Step,
};
use crate::{Allocator, OPERATIONS_PER_SECOND_MAX, Policy};

/// Result of one step. Its [`fmt::Display`] output is a line with one JSON object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StepReport {
    /// Number of the step, starting at 1.
    pub step: usize,
    /// Virtual time at the end of the step, in milliseconds.
    pub at_ms: u64,
    /// Offers in the order in which they were made.
    pub offers: Vec<Offer>,
    /// Inverse offers made by the step.
    pub inverse_offers: Vec<InverseOffer>,
}

/// A failed step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failure {
    /// Number of the step, starting at 1; 0 if the scenario could not start.
    pub step: usize,
    /// The expected result.
    pub expected: String,
    /// The actual result.
    pub got: String,
}

/// Result of a scenario. Its [`fmt::Display`] output is `PASS name` or
/// `FAIL name: step N: expected …, got …`. Its JSON has the same data in fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Name of the scenario.
    pub name: String,
    /// The failed step, if any.
    pub failure: Option<Failure>,
}

impl Verdict {
    /// Returns true if no step failed.
    pub fn passed(&self) -> bool {
        self.failure.is_none()
    }
}

/// Runs a scenario with `policy`, or else with its own. Calls `report` for every step that made offers or
/// inverse offers. A step also fails if the policy's script does.
pub fn play(scenario: &Scenario, policy: Option<Policy>, report: &mut dyn FnMut(StepReport)) -> Verdict {
    let name = scenario.name.clone();
    let own = || Policy::built_in(scenario.policy.as_deref().unwrap_or("drf"));
    let policy = match policy.map_or_else(own, Ok) {
        Ok(policy) => policy,
        Err(error) => {
            let failure =
                Failure { step: 0, expected: "a policy that there is".to_owned(), got: error.to_string() };
            return Verdict { name, failure: Some(failure) };
        }
    };

    let mut cluster = Cluster::new(scenario, policy);
    let mut new_offers = NewOffers::default();
    for (step, number) in scenario.steps.iter().zip(1..) {
        let outcome = run(step, &mut cluster, &mut new_offers);
        report_step(number, &mut cluster, &mut new_offers, report);
        if let Err(Mismatch { expected, got }) = check_script(&cluster.allocator).and(outcome) {
            return Verdict { name, failure: Some(Failure { step: number, expected, got }) };
        }
    }
    Verdict { name, failure: None }
}

fn run(step: &Step, cluster: &mut Cluster, new_offers: &mut NewOffers) -> Result<(), Mismatch> {
    let Step::ExpectError { step } = step else {
        cluster.step(step).map_err(|Refused(why)| Mismatch {
            expected: "the step to be possible".to_owned(),
            got: format!("a refusal: {why}"),
        })?;
        return check(step, new_offers, cluster);
    };

    // A step with invalid values is `None`: the parser has already rejected it.
    if let Some(step) = step
        && cluster.step(step).is_ok()
    {
        return Err(Mismatch { expected: "a refusal".to_owned(), got: "the step was done".to_owned() });
    }
    Ok(())
}

fn check_script(allocator: &Allocator) -> Result<(), Mismatch> {
    let report = allocator.script_report();
    if let Some((_, got)) = report.last_failure {
        return Err(Mismatch { expected: "a rank from the policy".to_owned(), got });
    }
    if report.last_overrun.is_some() {
        let expected = format!("at most {OPERATIONS_PER_SECOND_MAX} operations of the policy in one second");
        return Err(Mismatch { expected, got: "more; in a cluster, drf would decide instead".to_owned() });
    }
    Ok(())
}

fn report_step(
    step: usize,
    cluster: &mut Cluster,
    new_offers: &mut NewOffers,
    report: &mut dyn FnMut(StepReport),
) {
    let offers = std::mem::take(&mut cluster.offers);
    let inverse_offers = std::mem::take(&mut cluster.inverse_offers);
    if offers.is_empty() && inverse_offers.is_empty() {
        return;
    }

    new_offers.offers.extend_from_slice(&offers);
    new_offers.inverse_offers.extend_from_slice(&inverse_offers);
    report(StepReport { step, at_ms: cluster.now.0, offers, inverse_offers });
}

impl Serialize for Verdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_struct("Verdict", 3)?;
        object.serialize_field("name", &self.name)?;
        object.serialize_field("verdict", if self.passed() { "PASS" } else { "FAIL" })?;
        match &self.failure {
            Some(failure) => object.serialize_field("failure", failure)?,
            None => object.skip_field("failure")?,
        }
        object.end()
    }
}

impl fmt::Display for StepReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.failure {
            None => write!(f, "PASS {}", self.name),
            Some(Failure { step, expected, got }) => {
                write!(f, "FAIL {}: step {step}: expected {expected}, got {got}", self.name)
            }
        }
    }
}
