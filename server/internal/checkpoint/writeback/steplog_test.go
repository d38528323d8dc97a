package writeback

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

// entriesToUpload returns the number of log entries with which a new leader empties the queue.
func (w *world) entriesToUpload() int {
	before := w.shard.AppliedIndex()
	w.elect()
	pass(learnInterval / 2)
	require.Zero(w.t, w.backlog().Changes)
	return int(w.shard.AppliedIndex() - before)
}

func TestEntriesOfSmallFiles(t *testing.T) {
	for _, files := range []int{1, 7} {
		inWorld(t, func(w *world) {
			for i := range files {
				w.put(fmt.Sprint("series/", i), "contents")
			}
			require.Equal(w.t, files+1, w.entriesToUpload(), "each attempt must finish the previous file")
			require.Len(w.t, w.contents(), files)
		})
	}
}

// A value that is replaced after its task has read it must not be sent, nor make the new value count as uploaded.
func TestValueIsReplacedBeforeItsAttempt(t *testing.T) {
	inWorld(t, func(w *world) {
		w.put("latest", "old")
		var uploaded []string
		w.onChange = func(origin.Write, object) { uploaded = append(uploaded, w.objects["latest"].contents) }
		release := make(chan struct{})
		w.setFault(func(string, string) error {
			<-release
			return nil
		})
		w.elect()
		pass(time.Millisecond)
		w.put("latest", "new")
		require.EqualValues(w.t, 1, w.backlog().Changes, "the writes must have been merged")
		close(release)
		w.settle()
		require.Equal(w.t, []string{"new"}, uploaded)
		require.Zero(w.t, w.backlog().Changes)
	})
}
