package kvdv1

// NumTiers is the length of an array that is indexed by Tier.
const NumTiers = int(Tier_TIER_PEER) + 1
