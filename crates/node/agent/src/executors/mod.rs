//! Start, adoption and end of executors, with their event streams, sessions and use of resources.

pub(crate) mod containerizer;
pub(crate) mod engine_probes;
pub(crate) mod environment;
pub(crate) mod executor_address;
pub(crate) mod executor_tokens;
pub(crate) mod forwarder;
pub(crate) mod gpus;
pub(crate) mod name_overlap;
pub(crate) mod obsolete_images;
pub(crate) mod packet_rules;
pub(crate) mod program;
pub(crate) mod resource_use;
pub(crate) mod sandbox_cleanup;
pub(crate) mod sessions;
pub(crate) mod streams;
