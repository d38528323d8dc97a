package check

import (
	"maps"
	"math"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
)

// The readers of a cache namespace are promised that:
//
//  1. All readers of a revision see the same listing.
//  2. A listing describes each file as it was at some time. For a refresh, that time is after its
//     call. For a reader of the current revision, it is after the call of every completed refresh,
//     or at the default consistency, of every refresh that the same client has completed.
//  3. A read returns the listed value, or finds no key if none is listed.
//  4. A read reports ErrChanged only if the listed value was replaced or deleted in the origin.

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

// checkRevisions checks the operations on a cache namespace, and returns the number of its files.
func (x *keyedHistory) checkRevisions(ops []*history.Op) int {
	rewrites := map[string][]*history.Op{}
	var refreshes []*history.Op
	for _, op := range ops {
		switch {
		case op.Outcome != history.OK:
		case op.Kind == history.Rewrite:
			rewrites[op.Key] = append(rewrites[op.Key], op)
		case op.Kind == history.Refresh:
			refreshes = append(refreshes, op)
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
		x.checkListing(op, files, notBefore(op, refreshes))
		for _, it := range op.Items {
			x.checkSample(op, it, files[it.Key])
		}
	}
	return len(files)
}

// notBefore returns the earliest time whose state of the origin op may list.
func notBefore(op *history.Op, refreshes []*history.Op) int64 {
	if op.Kind == history.Refresh {
		return op.Call
	}
	earliest := int64(math.MinInt64)
	for _, r := range refreshes {
		mustSee := op.Consistency != history.DefaultLevel || r.Client == op.Client
		if op.Revision == "" && mustSee && r.Return < op.Call {
			earliest = max(earliest, r.Call)
		}
	}
	return earliest
}

func (x *keyedHistory) checkListing(op *history.Op, files map[string][]span, earliest int64) {
	for _, key := range slices.Sorted(maps.Keys(op.Listing)) {
		if files[key] == nil {
			x.report(KindPhantom, op, key, "revision %s lists a file that was never written", op.Opened)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(files)) {
		listed := op.Listing[key]
		possible := func(s span) bool { return s.value == listed && s.from <= op.Return && s.until >= earliest }
		if !slices.ContainsFunc(files[key], possible) {
			x.report(KindRevision, op, key,
				"%s %d found value %d (0 is none) in revision %s, which the origin did not have at the time",
				op.Kind, op.ID, listed, op.Opened)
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
