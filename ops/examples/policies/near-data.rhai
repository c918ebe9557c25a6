// Within a role, an agent goes first to the frameworks whose data it stores, and then to those with data in its rack.
// A framework has one label for each such place, for example `data_host=node1`, `data_host=node3` and `data_rack=r1`.
const INTERFACE = 1;

let tier = if contender.has_label("data_host", agent.hostname) {
    0
} else if contender.has_label("data_rack", agent.attribute("rack")) {
    1
} else {
    2
};

rank(tier, contender.dominant_share / contender.weight)
