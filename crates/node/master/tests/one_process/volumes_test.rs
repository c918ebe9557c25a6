//! Tests for the removal of the volumes of stacks.

use mesarch_proto::stack::{RemoveVolumeRequest, stacks_client::StacksClient};
use tonic::{Code, transport::Channel};

use crate::cluster::{Cluster, soon};

#[tokio::test(flavor = "multi_thread")]
async fn only_the_removal_of_a_host_path_can_keep_the_files() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let mut client = StacksClient::new(soon("a channel", endpoint.connect()).await.unwrap());

    // The cluster has no volumes, so a valid request finds nothing.
    for (volume, keeps_files, expected) in [
        ("shop_data", true, Code::InvalidArgument),
        ("shop_data", false, Code::NotFound),
        ("shop:/srv/db", true, Code::NotFound),
    ] {
        let request = RemoveVolumeRequest { volume: volume.into(), agent: "S1".into(), keeps_files };
        let status = soon("a refusal", client.remove_volume(request)).await.unwrap_err();
        assert_eq!(status.code(), expected, "{volume}, {keeps_files}: {status}");
    }
}
