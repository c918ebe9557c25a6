//! The demand of a stack at feature level 1, where masters of version 0.1 must be able to read it.

use mesarch_state::command::SlotDemand;
use mesarch_types::Demand;

/// Returns the first of the demands, without the fields of later levels.
pub(super) fn only_demand(of_job: Option<SlotDemand>, of_services: Vec<SlotDemand>) -> Option<SlotDemand> {
    let first = of_services.into_iter().next().or(of_job)?;
    Some(SlotDemand { demand: Demand { ports: Vec::new(), duration: None, ..first.demand }, ..first })
}
