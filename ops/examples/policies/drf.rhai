// Dominant resource fairness, like the built-in policy `drf`: the smallest share for its weight comes first.
const INTERFACE = 1;

rank(0, contender.dominant_share / contender.weight)
