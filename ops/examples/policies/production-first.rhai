// The role `prod` comes before the other roles, until it has half of the cluster.
const INTERFACE = 1;

// A framework chooses its own name, so the kind must be checked too.
let is_production = contender.kind == "role" && contender.name == "prod";
let tier = if is_production && contender.dominant_share < 0.5 { 0 } else { 1 };

rank(tier, contender.dominant_share / contender.weight)
