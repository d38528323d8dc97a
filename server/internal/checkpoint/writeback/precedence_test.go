package writeback

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

func directID(at time.Time) string { return fmt.Sprint("direct-WRITER-", at.UnixNano()) }

func directMultipartID(began time.Time) string { return directID(began) + "-start" }

func otherClusterID(at time.Time) string {
	change := &kvdv1.Change{Key: written("k"), UnixMs: at.UnixMilli()}
	return writeIDOf(layout.CacheScope{Seed: 2, Namespace: 1}, change).String()
}

// otherWriter writes "theirs" to the key "k" in the origin, as another kvd writer would.
func (w *world) otherWriter(writeID string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.objects["k"] = object{contents: "theirs", writeID: writeID, modTime: w.originTime()}
}

func TestOtherKvdWriters(t *testing.T) {
	const moment = 10 * time.Millisecond
	for name, test := range map[string]struct {
		after                  time.Duration // from the change to the end of the other write
		took                   time.Duration // how long the other write took
		writerSkew, originSkew time.Duration
		conflicts              bool
	}{
		"earlier":                    {after: -time.Minute},
		"just earlier":               {after: -moment},
		"earlier, fast clocks":       {after: -3 * time.Second, writerSkew: time.Hour, originSkew: time.Hour},
		"just earlier, wrong origin": {after: -moment, originSkew: time.Hour + time.Second/2},
		"just earlier, slow writer":  {after: -moment, writerSkew: -time.Hour},
		"just earlier, fast writer":  {after: -moment, writerSkew: time.Hour, conflicts: true},
		"later":                      {after: time.Minute, conflicts: true},
		"just later":                 {after: moment, conflicts: true},
		"later, slow clocks":         {after: time.Minute, writerSkew: -time.Hour, originSkew: -time.Hour, conflicts: true},
		"soon after, slow writer":    {after: 2*modTimeResolution + moment, writerSkew: -time.Hour, conflicts: true},

		"long write, just earlier": {after: -moment, took: 7 * time.Second},
		"long write, concurrent":   {after: moment, took: 7 * time.Second},
		"long write, begun later":  {after: 2 * moment, took: moment, conflicts: true},
		"long write, soon after":   {after: 2*modTimeResolution + moment, took: 7 * time.Second, conflicts: true},
	} {
		for _, writeID := range []func(time.Time) string{directID, directMultipartID, otherClusterID} {
			t.Run(name, func(t *testing.T) {
				inWorld(t, func(w *world) {
					w.originSkew = test.originSkew
					began := time.Now().Add(time.Minute + test.after - test.took)
					time.AfterFunc(time.Minute+test.after, func() { w.otherWriter(writeID(began.Add(test.writerSkew))) })
					pass(time.Minute)
					w.put("k", "ours")
					pass(2 * time.Minute)

					// The uploader learns of the object before it can upload, which must prove nothing.
					w.setFault(failing("inspect", "k", origin.ErrUnavailable))
					w.elect()
					pass(2 * learnInterval)
					w.setFault(nil)
					w.settle()
					if test.conflicts {
						require.Equal(w.t, "theirs", w.contents()["k"])
						require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, w.backlog().Error.Detail.Reason)
						require.NoError(w.t, w.overwrite("k"))
						w.settle()
					}
					require.Equal(w.t, "ours", w.contents()["k"])
				})
			})
		}
	}
}

// A new boundary waits for the uploads beneath it, so its first change may closely follow a slow one.
func TestWriteOfAnotherNamespace(t *testing.T) {
	for name, test := range map[string]struct {
		accepted time.Duration // from the change to the other write
		want     string
	}{
		"earlier": {accepted: -time.Minute, want: "ours"},
		"later":   {accepted: time.Millisecond, want: "theirs"},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				other := layout.CacheScope{Seed: 1, Namespace: 2}
				change := &kvdv1.Change{Key: written("k"), UnixMs: time.Now().Add(test.accepted).UnixMilli()}
				w.otherWriter(writeIDOf(other, change).String())
				w.put("k", "ours")
				w.elect()
				w.settle()
				require.Equal(w.t, test.want, w.contents()["k"])
			})
		})
	}
}

func TestWriteIDWithoutATimeDoesNotBreakATie(t *testing.T) {
	inWorld(t, func(w *world) {
		w.put("k", "ours")
		w.otherWriter("unknown-format")
		w.elect()
		w.settle()
		require.Equal(w.t, "theirs", w.contents()["k"])
	})
}

func TestDeleteKeepsALaterDirectWrite(t *testing.T) {
	inWorld(t, func(w *world) {
		w.outside("k", "old")
		w.delete("k")
		pass(time.Second)
		w.otherWriter(directID(time.Now()))
		w.elect()
		w.settle()
		require.Equal(w.t, "theirs", w.contents()["k"])
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, w.backlog().Error.Detail.Reason)
	})
}

// The version of an object depends only on its bytes, so the client has seen that of both writes.
func TestChangeKeepsALaterWriteOfTheSameBytes(t *testing.T) {
	for name, test := range map[string]struct {
		change    func(*world)
		conflicts bool
	}{
		"delete":          {change: func(w *world) { w.delete("k") }, conflicts: true},
		"conditional put": {change: func(w *world) { w.put("k", "ours", w.ifCurrent) }, conflicts: true},
		"append":          {change: func(w *world) { w.put("k", "ours", w.appending) }, conflicts: true},
		"end of a rename": {change: func(w *world) {
			moved := &kvdv1.Precondition{IfVersion: w.seen("k"), UnwrittenVersion: w.seen("k"), Implicit: true}
			op := &kvdv1.DeleteOp{NamespaceId: 1, Key: written("k"), Precondition: moved}
			w.apply(&kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}})
		}},
	} {
		for _, delay := range []time.Duration{10 * time.Millisecond, time.Minute} {
			t.Run(fmt.Sprint(name, " ", delay), func(t *testing.T) {
				inWorld(t, func(w *world) {
					w.otherWriter(directID(time.Now()))
					test.change(w)
					pass(delay)
					w.otherWriter(directID(time.Now()))
					w.elect()
					w.settle()
					require.Equal(w.t, "theirs", w.contents()["k"])
					reason := w.backlog().GetError().GetDetail().GetReason()
					require.Equal(w.t, test.conflicts, reason == kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT)
					require.Equal(w.t, test.conflicts, w.backlog().Changes > 0)
				})
			})
		}
	}
}

func TestObjectThatTheClientSawCountsAsEarlier(t *testing.T) {
	inWorld(t, func(w *world) {
		w.otherWriter(directID(time.Now().Add(time.Hour)))
		w.delete("k")
		w.elect()
		w.settle()
		require.Empty(w.t, w.contents())
	})
}
