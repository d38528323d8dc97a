package chaos

// Variant identifies a deliberate bug.
type Variant uint8

// Broken variants. docs/design/reads.md describes the rules that they violate.
const (
	// NoConfirmation trusts the leader's control record without confirming its term with a quorum.
	NoConfirmation Variant = iota
	// RouteWithObject makes the client take the leader's term from the control record that it reads
	// after the object. A correct client uses the term that it knew before the read began.
	RouteWithObject
	// TermAfterMessage delays publishing a new term in the control record until the next tick, so
	// Raft messages of that term are sent first.
	TermAfterMessage
	// ServedEarly lets a new leader serve reads before it has applied an entry of its own term to
	// the arena.
	ServedEarly
	// EngineAhead delays publishing each write in the arena until the next entry is applied. By
	// then the write is already readable from the engine and has been acknowledged.
	EngineAhead
	// FrozenMapping makes the client keep reading the shared memory of a node that has died.
	FrozenMapping
	// ForgetTerm discards a replica's term and vote on restart.
	ForgetTerm
	// SnapshotUnannounced installs a snapshot's index table without changing the layout generation,
	// so clients do not notice that their cached locations are invalid.
	SnapshotUnannounced
	// RetryTwice applies a retried write a second time.
	RetryTwice
	// IncrementTwice keeps no result of an increment, so that a retry adds again.
	IncrementTwice
	// BatchTwice applies a retried batch, or a retried page of a prefix delete, a second time.
	BatchTwice
	// KeyTwiceInBatch lets two writes of one key share a batch, and so a version.
	KeyTwiceInBatch
	// TokenFromLease uses the ID of a lock's lease as its fencing token.
	TokenFromLease
	// WaitUnchecked does not read a key once its long poll has been accepted, and so misses a write
	// that came just before.
	WaitUnchecked
	// ReleaseUnannounced wakes no waiter when a lock is released.
	ReleaseUnannounced
	// NewestWaiterFirst puts each waiter for a lock at the front of the queue.
	NewestWaiterFirst
	// ExpiryUnfenced deletes an expired key without checking its version, so it can delete a newer
	// value.
	ExpiryUnfenced
	// OldTermAcknowledged acknowledges proposals that are still pending when their term ends.
	OldTermAcknowledged
	// ConfigIgnored lets the client's quorum check use a set of voters that differs from the
	// leader's current Raft configuration.
	ConfigIgnored
	// EmptyReplicaVotes lets a newly created replica vote before it has received any state.
	EmptyReplicaVotes
	// OverwriteReversed publishes a new object before invalidating the one it replaces.
	OverwriteReversed
	// EvictUnmarked evicts an object without flagging the eviction in the object or its index
	// bucket.
	EvictUnmarked
	// LayoutGenIgnored keeps using cached locations after the layout generation changes.
	LayoutGenIgnored
	// BucketSumIgnored skips checksum validation of index buckets.
	BucketSumIgnored
	// ChecksumIgnored skips checksum validation of objects.
	ChecksumIgnored
	// Unfenced omits the fence between the READs of an object and the control record, so a NIC may
	// sample the record first.
	Unfenced
	// ReferenceIgnored collects the chunks of a replaced value even though a copy refers to them.
	ReferenceIgnored
	// UploadUnordered sends a change to the origin without waiting for the earlier ones of other keys.
	UploadUnordered
	// NestedUnordered orders two changes only if their writers have declared the same directory.
	NestedUnordered
	// SiblingsOrdered orders changes whatever directories their writers have declared.
	SiblingsOrdered
	// NewFileUnordered completes a large new file before the changes that preceded its opening.
	NewFileUnordered
	// OverwriteUnordered treats a large file that replaces an object like a new one.
	OverwriteUnordered
	// KeyUnordered lets a put overtake an earlier log of the same key.
	KeyUnordered
	// MergedAcross merges two changes of a key although another key's change lies between them.
	MergedAcross
	// LogUnordered uploads a log without waiting for the changes that preceded it.
	LogUnordered
	// DeleteBeforeLog sends a delete to the origin without waiting for earlier logs.
	DeleteBeforeLog
	// DeleteAllAtOnce deletes all files under a prefix in one wave.
	DeleteAllAtOnce
	// CopyAllAtOnce uploads, copies or renames all files of a directory in one wave.
	CopyAllAtOnce
	// LateRequestIgnored changes a key while an unanswered request may still undo that.
	LateRequestIgnored
	// FileBeforeRow has a node create a copy's file before the copy's row is committed.
	FileBeforeRow
	// CommitUncovered commits a value whose pieces lack synced copies.
	CommitUncovered
	// WriterTrusted marks the copies of a piece as synced when its writer seals it, without asking their holders.
	WriterTrusted
	// ConfirmBeforeSync confirms a copy without syncing its file.
	ConfirmBeforeSync
	// DirectoryUnsynced confirms a copy without syncing its directory entry.
	DirectoryUnsynced
	// SealIgnored lets a late request change a piece that is sealed.
	SealIgnored
	// SweepStale deletes the files whose copies a stale read does not find.
	SweepStale
	// DropBeforeConfirm drops a copy before its replacement is synced.
	DropBeforeConfirm
	// RowsUnfenced applies a change of rows that was decided in an earlier term.
	RowsUnfenced
	// BusySlotReused reuses a slot of the write buffer that is still to be read or written.
	BusySlotReused
	// PeerUnverified stores what it has read from another node without verifying it.
	PeerUnverified
	// LostChangeSkipped uploads the changes that follow one whose value is lost.
	LostChangeSkipped
	// RollbackUnbounded discards all later changes, even those that do not wait for the lost one.
	RollbackUnbounded
	// RollbackIntransitive keeps the changes that wait for a lost one only through others.
	RollbackIntransitive
	// FencedByKey refuses only the changes of discarded keys, instead of all in their directories.
	FencedByKey
	// ResolvedLossForgotten ends a fence once its loss is acknowledged or its key is replaced.
	ResolvedLossForgotten
	// AppendResolvesLoss takes an append to a key for a replacement of what it has lost.
	AppendResolvesLoss
	// StaleMetadataContradicts replaces a clean record because of a lookup that may predate its upload.
	StaleMetadataContradicts
	// StaleMetadataOutlivesRecord removes records without invalidating the clients' cached
	// metadata.
	StaleMetadataOutlivesRecord
	// EvictedResurfaces answers a get of an absent key with the evictable value that the client has last read.
	EvictedResurfaces
	variants // number of variants
)
