package chaos

// Variant identifies a deliberate bug.
type Variant uint8

// Broken variants. docs/design/consistency.md describes the rules that they violate.
const (
	// NoConfirmation trusts the leader's control record without confirming its term with a quorum.
	NoConfirmation Variant = iota
	// RouteWithObject takes the leader's term from the control record read after the object,
	// instead of from a route that was known before the read began.
	RouteWithObject
	// TermAfterMessage publishes a new term on the next tick, after sending that term's messages.
	TermAfterMessage
	// ServedEarly lets a new leader serve reads before it has published an entry of its term.
	ServedEarly
	// EngineAhead publishes an entry in the arena only when the next one is applied, after the
	// engine has exposed it and the write has been acknowledged.
	EngineAhead
	// FrozenMapping trusts the shared memory of a dead process.
	FrozenMapping
	// ForgetTerm discards a replica's term and vote on restart.
	ForgetTerm
	// SnapshotUnannounced installs a snapshot's index table without changing the layout generation.
	SnapshotUnannounced
	// RetryTwice applies a retried write a second time.
	RetryTwice
	// ExpiryUnfenced expires a key without checking its version.
	ExpiryUnfenced
	// OldTermAcknowledged acknowledges proposals that are still pending when their term ends.
	OldTermAcknowledged
	// ConfigIgnored confirms reads with a quorum of a configuration other than the leader's.
	ConfigIgnored
	// EmptyReplicaVotes lets a newly created replica vote before it has received any state.
	EmptyReplicaVotes
	// OverwriteReversed publishes a new object before invalidating the one it replaces.
	OverwriteReversed
	// EvictUnmarked evicts an object without marking the object or its bucket.
	EvictUnmarked
	// LayoutGenIgnored keeps using cached locations after the layout generation changes.
	LayoutGenIgnored
	// BucketSumIgnored skips checksum validation of index buckets.
	BucketSumIgnored
	// ChecksumIgnored skips checksum validation of objects.
	ChecksumIgnored
	variants // number of variants
)
