//go:build chaos

package sim

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/jepsen/check"
)

var (
	variantFlag = flag.String("variant", "",
		"comma-separated broken variants to run (default: all that the simulator can catch)")
	controlSeeds = flag.Uint64("control-seeds", 400, "maximum number of seeds to try per variant")
)

// checkTimeout bounds the linearizability check of one key.
const checkTimeout = 5 * time.Second

// rareVariants lists the deliberate bugs (see internal/base/chaos) that the simulator does not reliably
// trigger within a few hundred seeds. They run only when -variant names them;
// "make jepsen-controls" checks them.
var rareVariants = []string{
	"overwrite-reversed", "increment-twice", "token-from-lease",
	// The simulator has no namespace that evicts.
	"evicted-resurfaces",
	// The simulator deletes no directories.
	"delete-all-at-once",
	// Unit tests catch these.
	"rollback-unbounded", "rollback-intransitive", "fenced-by-key", "resolved-loss-forgotten", "append-resolves-loss",
	"stale-metadata-contradicts", "stale-metadata-outlives-record",
	"rows-unfenced", "copy-all-at-once",
	"upload-unordered", "key-unordered", "merged-across", "log-unordered", "delete-before-log", "late-request-ignored",
	"nested-unordered", "siblings-ordered", "new-file-unordered", "overwrite-unordered",
}

// focusOf maps each deliberate bug that random faults rarely expose to a scenario that does.
var focusOf = map[chaos.Variant]string{
	chaos.BucketSumIgnored:    "eviction",
	chaos.ConfigIgnored:       "stale quorum",
	chaos.EmptyReplicaVotes:   "recreate replica",
	chaos.ExpiryUnfenced:      "expiry",
	chaos.FrozenMapping:       "hidden restart",
	chaos.LayoutGenIgnored:    "growth",
	chaos.NewestWaiterFirst:   "lock queue",
	chaos.NoConfirmation:      "fast election",
	chaos.OldTermAcknowledged: "isolated write",
	chaos.ReleaseUnannounced:  "lock queue",
	chaos.RouteWithObject:     "hidden election",
	chaos.ServedEarly:         "fast election",
	chaos.SnapshotUnannounced: "catch up",
	chaos.TermAfterMessage:    "fast election",
	chaos.Unfenced:            "slow new leader",
	chaos.WaitUnchecked:       "wake waiter",

	chaos.BusySlotReused:    "full buffers",
	chaos.CommitUncovered:   "unsealed commit",
	chaos.ConfirmBeforeSync: "blackout",
	chaos.DirectoryUnsynced: "blackout",
	chaos.DropBeforeConfirm: "sweep during repair",
	chaos.FileBeforeRow:     "uncommitted record",
	chaos.LostChangeSkipped: "holders lost",
	chaos.PeerUnverified:    "wrong read",
	chaos.SealIgnored:       "late open",
	chaos.SweepStale:        "stale sweeper",
	chaos.WriterTrusted:     "blackout",
}

// optionsFor returns the kind of run that can expose a deliberate bug.
func optionsFor(v chaos.Variant) Options {
	sharesChunks := v == chaos.ReferenceIgnored
	batches := v == chaos.BatchTwice || v == chaos.KeyTwiceInBatch
	return Options{Steps: *stepsFlag, Focus: focusOf[v], Large: sharesChunks, Compose: sharesChunks, Batches: batches}
}

func selectedVariants(t *testing.T) []chaos.Variant {
	asked, err := chaos.Parse(*variantFlag)
	require.NoError(t, err)
	if len(asked) > 0 {
		return asked
	}
	return slices.DeleteFunc(chaos.All(), func(v chaos.Variant) bool {
		return slices.Contains(rareVariants, v.String())
	})
}

// TestControl checks that the simulator detects each deliberate bug: some seed must fail with the
// bug enabled and pass without it.
func TestControl(t *testing.T) {
	for _, v := range selectedVariants(t) {
		t.Run(v.String(), func(t *testing.T) {
			restore := chaos.Break(v)
			defer restore()
			began := time.Now()
			for i := range *controlSeeds {
				seed := *fromFlag + i
				if what := violation(t, seed, optionsFor(v)); what != "" {
					restore()
					require.Empty(t, violation(t, seed, optionsFor(v)), "seed %d also fails without the variant", seed)
					fmt.Printf("%s: caught by seed %d, attempt %d, after %v: %s\n",
						v, seed, i+1, time.Since(began).Round(time.Millisecond), what)
					return
				}
			}
			t.Errorf("%s was not caught by %d seeds in %v", v, *controlSeeds, time.Since(began).Round(time.Second))
		})
	}
}

// violation runs a seed and describes its violations. It returns "" if there are none.
func violation(t *testing.T, seed uint64, opt Options) string {
	r := Run(t, seed, opt)
	if len(r.Violations) > 0 {
		return strings.Join(r.Violations, "; ")
	}
	// An inconclusive check does not count as detecting the injected bug.
	if report := check.Analyze(r.History, check.Options{Timeout: checkTimeout}); report.Verdict == check.Violation {
		return fmt.Sprintf("%s %v %v", report.Verdict, report.Findings, report.Problems)
	}
	return ""
}
