//! Integration tests with masters in one process: real Raft on sled, and real HTTP and gRPC on the loopback
//! interface. The tests simulate the agents and schedulers.

mod administration_test;
mod agent;
mod client;
mod cluster;

/// Generates malformed requests.
#[path = "../../../../protocol/http-server/tests/bytes/mod.rs"]
mod bytes;
/// Generates random messages from a descriptor. Also used to test the generated code.
#[path = "../../../../base/proto/tests/proto/random.rs"]
mod random;

mod agents_test;
mod allocation_test;
mod consistency_test;
mod edge_test;
mod endpoints_test;
mod explain_test;
mod failover_test;
mod gates_test;
mod grpc_operator_test;
mod grpc_test;
mod large_test;
mod limits_test;
mod metrics_test;
mod newer_client_test;
mod offers_test;
mod operations_test;
mod operator_test;
mod random_task_test;
mod reads_test;
mod render_test;
mod streams_test;
mod subscribe_test;
mod volumes_test;
