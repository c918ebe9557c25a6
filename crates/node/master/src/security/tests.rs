//! Tests of topics that span several modules.

pub(crate) mod secret_fields;
