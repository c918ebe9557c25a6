//! The limit for the memory of decoded lists.

use mesarch_proto::budget::{Exceeded, within};
use mesarch_proto::mesos::v1::{Label, Labels};
use mesarch_proto::required;
use prost::Message;

const LABEL_BYTES: usize = size_of::<Label>();

/// Checks a list of `count` labels, which counts against the current limit.
fn check_labels(count: usize) -> Result<(), String> {
    let labels = Labels { labels: vec![Label::default(); count] };
    required::check::<Labels>(&labels.encode_to_vec()).map_err(|error| error.to_string())
}

#[test]
fn inner_limits_share_the_outer_one() {
    let outer = 10 * LABEL_BYTES;
    let inner = 5 * LABEL_BYTES;

    within(outer, || {
        assert_eq!(within(inner, || check_labels(4)), Ok(()));
        assert_eq!(within(inner, || check_labels(4)), Ok(()));
        assert_eq!(within(inner, || check_labels(4)), Err(Exceeded(outer).to_string()));
    });
    assert_eq!(within(outer, || within(inner, || check_labels(6))), Err(Exceeded(inner).to_string()));
    assert_eq!(check_labels(100), Ok(()), "no limit remains");
}
