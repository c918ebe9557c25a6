//! mesos.interface 1.7.2: the classes that Apache generated must parse our protobuf messages. Only fields
//! that newer versions of Mesos have added may be unknown to them.

use std::path::Path;

use anyhow::Result;
use mesarch_testkit::{Cluster, Settings};
use tokio::process::Command;

use crate::support::script::{Script, folder, installed};

async fn check_with_apaches_messages() -> Result<()> {
    let place = installed("interface", "1.7.2").await?;
    let cluster = Cluster::start(3, 1, Settings::default()).await?;
    let follower = (cluster.wait_for_leader().await? + 1) % 3;
    let tables = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/base/proto/tests/proto/data");
    let mut command = Command::new(place.join("bin/python"));
    command
        .env("PYTHONPATH", &place)
        .arg(folder("conformance/clients/interface").join("oracle.py"))
        .arg(cluster.masters[follower].address.to_string())
        .arg(cluster.agents[0].address.to_string())
        .arg(tables);
    let phases = ["JUDGE", "SCHEMA", "SUBSCRIBED", "RAN", "CHANGED", "READS master", "READS agent"];
    Script::start(&mut command)?.finish(&phases).await
}

#[tokio::test]
#[ignore = "system: needs packages from PyPI"]
async fn messages_are_compatible_with_the_apache_protobuf_classes() {
    check_with_apaches_messages().await.unwrap();
}
