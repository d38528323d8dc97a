package writeback

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/origin"
)

func TestWriteThroughLeftoversAreDiscarded(t *testing.T) {
	inWorld(t, func(w *world) {
		w.throughBegun = make(chan struct{})
		close(w.throughBegun)
		w.outside("removed", "old")
		w.setFault(func(op, _ string) error {
			if op == "change" {
				return origin.ErrUnavailable
			}
			return nil
		})
		w.putLarge("shard", "failed", "")
		w.put("latest", "failed")
		w.delete("removed")
		w.elect()
		w.settle()
		w.stop()
		require.Len(w.t, w.uploads, 1)
		w.setFault(nil)
		w.outside("latest", "newer")

		w.throughBegun = make(chan struct{})
		w.elect()
		w.settle()
		discarded, err := w.uploader.discardAll(w.t.Context())
		require.NoError(w.t, err)
		require.Equal(w.t, 3, discarded)
		close(w.throughBegun)
		w.put("next", "1")
		w.settle()
		require.Equal(w.t, map[string]string{"latest": "newer", "removed": "old", "next": "1"}, w.contents())
		require.Empty(w.t, w.uploads)
	})
}

func TestWithdrawalDoesNotAskTheOrigin(t *testing.T) {
	inWorld(t, func(w *world) {
		w.throughBegun = make(chan struct{}) // so that only the discard could ask
		w.put("latest", "failed")
		w.elect()
		w.setFault(func(op, _ string) error {
			if op == "inspect" {
				w.t.Error("the discard waits for the origin")
			}
			return nil
		})
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("latest")))
		require.Zero(w.t, w.backlog().Changes)
	})
}
