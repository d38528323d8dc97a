package check

import (
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/jepsen/history"
)

// The readers of a cache namespace are promised that:
//
//  1. All readers of a revision see the same listing.
//  2. A revision describes each file as it was at some time. If the reader has named no revision, that
//     time is after its call.
//  3. A read at a revision returns the listed value, or finds no key if none is listed.
//  4. It reports ErrChanged only if the listed value was replaced or deleted in the origin.
//  5. A live listing or read shows each file as it was at some time after the client opened, and at most
//     a TTL before the call. While the origin is down, it may show an older state.

// A span is the period in which the origin may have held one value of a file.
type span struct {
	value       uint64 // 0 if the file did not exist
	from, until int64
	// replaced is the earliest time at which the value may have been gone.
	replaced int64
}

// spansOf returns the spans of a file, given its rewrites. These may overlap in time.
func spansOf(rewrites []*history.Op) []span {
	initial := &history.Op{Call: math.MinInt64, Return: math.MinInt64}
	var spans []span
	for _, w := range append([]*history.Op{initial}, rewrites...) {
		s := span{value: w.Value, from: w.Call, until: math.MaxInt64, replaced: math.MaxInt64}
		for _, other := range rewrites {
			if other.Call > w.Return {
				s.until = min(s.until, other.Return)
			}
			if other != w && other.Return >= w.Call {
				s.replaced = min(s.replaced, other.Call)
			}
		}
		spans = append(spans, s)
	}
	return spans
}

// checkCache checks the operations on a cache namespace, and returns the number of its files.
func (x *keyedHistory) checkCache(ops []*history.Op) int {
	rewrites := map[string][]*history.Op{}
	reopens := map[string][]*history.Op{} // by client
	for _, op := range ops {
		switch {
		case op.Outcome != history.OK:
		case op.Kind == history.Rewrite:
			rewrites[op.Key] = append(rewrites[op.Key], op)
		case op.Reopens:
			reopens[op.Client] = append(reopens[op.Client], op)
		}
	}
	files := map[string][]span{}
	for key, ops := range rewrites {
		files[key] = spansOf(ops)
	}

	firstReader := map[string]*history.Op{} // by revision
	for _, op := range ops {
		if op.Kind.Cached() && !op.Kind.WritesBack() && op.Corruption != "" {
			x.report(KindTorn, op, op.Opened, "operation %d found corruption: %s", op.ID, op.Corruption)
		}
		if op.Kind == history.Browse && op.Listing != nil {
			x.checkLive(op, files, liveSince(op, reopens[op.Client]))
		}
		if op.Opened == "" {
			continue
		}
		if op.Revision != "" && op.Opened != op.Revision {
			x.report(KindRevision, op, op.Revision, "operation %d opened revision %s instead", op.ID, op.Opened)
		}
		if first := firstReader[op.Opened]; first == nil {
			firstReader[op.Opened] = op
		} else if !maps.Equal(first.Listing, op.Listing) {
			x.report(KindRevision, op, op.Opened, "operations %d and %d found different listings", first.ID, op.ID)
		}
		earliest := int64(math.MinInt64)
		if op.Kind == history.Snapshot {
			earliest = op.Call
		}
		x.checkListing(op, files, earliest)
		for _, it := range op.Items {
			x.checkSample(op, it, files[it.Key])
		}
	}
	return len(files)
}

// liveSince returns the earliest time whose state of the origin a live reader may see, given the
// operations that have reopened its client.
func liveSince(op *history.Op, reopens []*history.Op) int64 {
	if op.Reopens {
		return op.Call
	}
	earliest := op.Call - int64(history.TTL)
	for _, r := range reopens {
		if r.Return < op.Call {
			earliest = max(earliest, r.Call)
		}
	}
	return earliest
}

// mayHaveHad reports whether a file may have had a value at some time between from and until.
func mayHaveHad(spans []span, value uint64, from, until int64) bool {
	if len(spans) == 0 {
		return value == 0
	}
	return slices.ContainsFunc(spans, func(s span) bool { return s.value == value && s.from <= until && s.until >= from })
}

func (x *keyedHistory) checkListing(op *history.Op, files map[string][]span, earliest int64) {
	for _, key := range slices.Sorted(maps.Keys(op.Listing)) {
		if files[key] == nil {
			x.report(KindPhantom, op, key, "%s %d listed a file that was never written", op.Kind, op.ID)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(files)) {
		listed := op.Listing[key]
		if strings.HasPrefix(key, op.Key) && !mayHaveHad(files[key], listed, earliest, op.Return) {
			x.report(KindFreshness, op, key, "%s %d listed value %d (0 is none), which the origin did not have at the time",
				op.Kind, op.ID, listed)
		}
	}
}

func (x *keyedHistory) checkLive(op *history.Op, files map[string][]span, earliest int64) {
	x.checkListing(op, files, earliest)
	replacedMeanwhile := func(s span) bool { return s.replaced <= op.Return && s.until >= op.Call }
	for _, it := range op.Items {
		switch {
		case it.Failed:
		case it.Corruption != "":
			x.report(KindTorn, op, it.Key, "operation %d read a corrupted value: %s", op.ID, it.Corruption)
		case it.Changed && !slices.ContainsFunc(files[it.Key], replacedMeanwhile):
			x.report(KindFreshness, op, it.Key, "operation %d was told that the file had changed meanwhile, but it had not",
				op.ID)
		case !it.Changed && !mayHaveHad(files[it.Key], it.Got, earliest, op.Return):
			x.report(KindFreshness, op, it.Key,
				"operation %d read value %d (0 is none), which the origin did not have at the time", op.ID, it.Got)
		}
	}
}

func (x *keyedHistory) checkSample(op *history.Op, it history.Item, spans []span) {
	listed := op.Listing[it.Key]
	replaced := func(s span) bool { return s.value == listed && s.replaced <= op.Return }
	switch {
	case it.Failed:
	case it.Corruption != "":
		x.report(KindTorn, op, it.Key, "operation %d read a corrupted value: %s", op.ID, it.Corruption)
	case it.Changed && (listed == 0 || !slices.ContainsFunc(spans, replaced)):
		x.report(KindRevision, op, it.Key, "operation %d was told that value %d had changed, but it had not", op.ID, listed)
	case !it.Changed && it.Got != listed:
		x.report(KindRevision, op, it.Key, "operation %d read value %d (0 is none), but revision %s lists %d",
			op.ID, it.Got, op.Opened, listed)
	}
}
