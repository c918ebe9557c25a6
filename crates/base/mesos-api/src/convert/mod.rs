//! Conversion between Mesos messages and our own types: resources, attributes, tasks, and the offer rules of
//! frameworks.
//!
//! Reservations can be read in two formats: the old one (`role` with `reservation`) and the new one
//! (`reservations`). Our own types have only the new format. [`ResourceForm`] selects the format for writing,
//! depending on what the client supports.

mod attribute;
mod ids;
mod offer_rules;
mod resource;
mod resource_check;
mod task;

pub use attribute::{attributes_from_v1, attributes_to_v1};
pub use ids::{agent_id, executor_id, framework_id};
pub use offer_rules::{
    ConstraintProblem, InvalidRules, constraints_from_v1, constraints_to_v1, min_allocatable_from_v1,
};
pub use resource::{
    RESOURCES_MAX, ResourceForm, encode_resource, requested_resources_from_v1, resource_to_v1,
    resources_from_v1, resources_to_v1,
};
pub use resource_check::InvalidResource;
pub use task::{TaskProgress, driver_option, task_to_v1};
