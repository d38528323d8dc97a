//go:build chaos

package chaos

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Enabled reports whether the binary was built with the chaos tag.
const Enabled = true

// EnvBreak is the environment variable that lists the deliberate bugs (variants) to enable.
const EnvBreak = "KVD_CHAOS_BREAK"

// lingerTime is how long Linger sleeps: much longer than a shared memory READ and much shorter than
// any timeout.
const lingerTime = 200 * time.Microsecond

var names = [variants]string{
	NoConfirmation:      "no-confirmation",
	RouteWithObject:     "route-with-object",
	TermAfterMessage:    "term-after-message",
	ServedEarly:         "served-early",
	EngineAhead:         "engine-ahead",
	FrozenMapping:       "frozen-mapping",
	ForgetTerm:          "forget-term",
	SnapshotUnannounced: "snapshot-unannounced",
	RetryTwice:          "retry-twice",
	IncrementTwice:      "increment-twice",
	BatchTwice:          "batch-twice",
	KeyTwiceInBatch:     "key-twice-in-batch",
	TokenFromLease:      "token-from-lease",
	WaitUnchecked:       "wait-unchecked",
	ReleaseUnannounced:  "release-unannounced",
	NewestWaiterFirst:   "newest-waiter-first",
	ExpiryUnfenced:      "expiry-unfenced",
	OldTermAcknowledged: "old-term-acknowledged",
	ConfigIgnored:       "config-ignored",
	EmptyReplicaVotes:   "empty-replica-votes",
	OverwriteReversed:   "overwrite-reversed",
	EvictUnmarked:       "evict-unmarked",
	LayoutGenIgnored:    "layout-gen-ignored",
	BucketSumIgnored:    "bucket-sum-ignored",
	ChecksumIgnored:     "checksum-ignored",
	Unfenced:            "unfenced",
	ReferenceIgnored:    "reference-ignored",
	UploadUnordered:     "upload-unordered",
	NestedUnordered:     "nested-unordered",
	SiblingsOrdered:     "siblings-ordered",
	NewFileUnordered:    "new-file-unordered",
	OverwriteUnordered:  "overwrite-unordered",
	KeyUnordered:        "key-unordered",
	MergedAcross:        "merged-across",
	LogUnordered:        "log-unordered",
	DeleteBeforeLog:     "delete-before-log",
	DeleteAllAtOnce:     "delete-all-at-once",
	CopyAllAtOnce:       "copy-all-at-once",
	LateRequestIgnored:  "late-request-ignored",
	FileBeforeRow:       "file-before-row",
	CommitUncovered:     "commit-uncovered",
	WriterTrusted:       "writer-trusted",
	ConfirmBeforeSync:   "confirm-before-sync",
	DirectoryUnsynced:   "directory-unsynced",
	SealIgnored:         "seal-ignored",
	SweepStale:          "sweep-stale",
	DropBeforeConfirm:   "drop-before-confirm",
	RowsUnfenced:        "rows-unfenced",
	BusySlotReused:      "busy-slot-reused",
	PeerUnverified:      "peer-unverified",
	LostChangeSkipped:   "lost-change-skipped",

	RollbackUnbounded:     "rollback-unbounded",
	RollbackIntransitive:  "rollback-intransitive",
	FencedByKey:           "fenced-by-key",
	ResolvedLossForgotten: "resolved-loss-forgotten",
	AppendResolvesLoss:    "append-resolves-loss",

	StaleMetadataContradicts:    "stale-metadata-contradicts",
	StaleMetadataOutlivesRecord: "stale-metadata-outlives-record",

	EvictedResurfaces: "evicted-resurfaces",
}

var active atomic.Uint64 // bit set of enabled variants

var later = struct {
	sync.Mutex
	kept map[any][]func()
}{kept: map[any][]func(){}}

func init() {
	list, err := Parse(os.Getenv(EnvBreak))
	if err != nil {
		panic(fmt.Sprintf("%s: %v", EnvBreak, err)) // bug: invalid variant name; the test would run without its injected bug
	}
	for _, v := range list {
		Break(v)
	}
}

// All lists the variants.
func All() []Variant {
	var list []Variant
	for v := range variants {
		list = append(list, v)
	}
	return list
}

// Parse parses a comma-separated, possibly empty list of variant names.
func Parse(s string) ([]Variant, error) {
	var list []Variant
next:
	for _, name := range strings.Split(s, ",") {
		name = strings.TrimSpace(name)
		if name == "" {
			continue
		}
		for v, n := range names {
			if n == name {
				list = append(list, Variant(v))
				continue next
			}
		}
		return nil, fmt.Errorf("chaos: unknown variant %q; valid variants are %s", name, strings.Join(names[:], ","))
	}
	return list, nil
}

// String returns the variant's name.
func (v Variant) String() string { return names[v] }

// Break enables a variant in this process and returns a function that restores its previous state.
func Break(v Variant) (restore func()) {
	if active.Or(1<<v)&(1<<v) != 0 {
		return func() {} // already enabled
	}
	return func() { active.And(^uint64(1 << v)) }
}

// Broken reports whether a variant is enabled.
func Broken(v Variant) bool { return active.Load()&(1<<v) != 0 }

// Linger sleeps briefly so that a deliberately injected race condition is more likely to occur.
func Linger() { time.Sleep(lingerTime) }

// Later defers f until RunLater is called with the same key.
func Later(key any, f func()) {
	later.Lock()
	defer later.Unlock()
	later.kept[key] = append(later.kept[key], f)
}

// RunLater runs the functions deferred under key, in order.
func RunLater(key any) {
	later.Lock()
	kept := later.kept[key]
	delete(later.kept, key)
	later.Unlock()
	for _, f := range kept {
		f()
	}
}
