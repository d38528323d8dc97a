package writeback

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/server/internal/catalog"
	"github.com/kvd-io/kvd/storage/origin"
)

// The origin must pass through exactly the acknowledged states, in order, wherever the leader crashes and
// whenever its last request arrives.
func TestCrashAtEveryPoint(t *testing.T) {
	stride := 1
	if testing.Short() {
		stride = 7
	}
	done := false
	for crashAt := 1; !done && !t.Failed(); crashAt += stride {
		inWorld(t, func(w *world) {
			state := map[string]string{}
			var want []map[string]string
			expect := func(key, contents string) {
				state[key] = contents
				maps.DeleteFunc(state, func(_, contents string) bool { return contents == "" })
				want = append(want, maps.Clone(state))
			}
			for step, latest := range []string{"a", "b", "a"} { // the origin's versions repeat
				dir := fmt.Sprint(step, "/")
				w.putLarge("tmp", dir, "")
				expect("tmp", dir)
				w.putLarge(dir+"shard", dir, "tmp")
				expect(dir+"shard", dir)
				w.delete("tmp")
				expect("tmp", "")
				w.put("lock", "held")
				expect("lock", "held")
				w.put("latest", latest)
				expect("latest", latest)
				w.delete("lock")
				expect("lock", "")
			}
			var got []map[string]string
			w.onChange = func(objects map[string]object) {
				contents := map[string]string{}
				for key, o := range objects {
					contents[key] = o.contents
				}
				got = append(got, contents)
			}
			w.crashAt = crashAt
			w.elect()
			w.settle()
			if len(w.strays) > 0 {
				w.strays[0].sent = time.Now() // the next leader takes over at once
			}
			done = w.points < crashAt
			w.elect()
			w.settle()
			require.Equal(w.t, want, got, "crash at point %d", crashAt)
			require.Zero(w.t, w.backlog().Changes)
			require.NotContains(w.t, slices.Collect(maps.Values(w.uploads)), true, "an upload with parts remains after point %d", crashAt)
			if done {
				require.Equal(w.t, 9, w.partsSent, "the renames are copies in the origin")
			}
		})
	}
}

func failing(op, key string, err error) func(string, string) error {
	return func(gotOp, gotKey string) error {
		if gotOp == op && gotKey == key {
			return err
		}
		return nil
	}
}

func TestOnlyCompletionWaits(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(failing("change", "first", origin.ErrFull))
		w.elect()
		before := &kvdv1.Arrival{Term: w.term, Commit: w.shard.AppliedIndex()}
		w.put("first", "1")
		w.put("concurrent", "2", before)
		w.put("first", "3", before)
		w.putLarge("later", "4", "")
		w.settle()
		require.Equal(w.t, map[string]string{"concurrent": "2"}, w.contents())
		b := w.backlog()
		require.EqualValues(w.t, largeSize, b.SentBytes)
		require.Equal(w.t, "first", string(b.BlockedKey))
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_FULL, b.Error.Detail.Reason)

		w.setFault(nil)
		time.Sleep(2 * maxRetryDelay) // refusals leave no stray requests to wait for
		require.Equal(w.t, map[string]string{"first": "3", "concurrent": "2", "later": "4"}, w.contents())
	})
}

func TestFailedPartsAreSentAgain(t *testing.T) {
	inWorld(t, func(w *world) {
		var requests atomic.Int64
		w.setFault(func(op, _ string) error {
			if op == "part" && requests.Add(1)%2 == 0 {
				return origin.ErrUnavailable
			}
			return nil
		})
		w.putLarge("k", "large", "")
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "large"}, w.contents())
		require.Equal(w.t, 3, w.partsSent)
	})
}

func TestExpiredUploadStartsOver(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(failing("change", "k", origin.ErrUnavailable))
		w.putLarge("k", "large", "")
		w.elect()
		w.settle()
		w.mu.Lock()
		clear(w.uploads)
		w.fault = nil
		w.mu.Unlock()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "large"}, w.contents())
	})
}

func TestCopyOfAChangedSourceSendsTheBytes(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.putLarge("source", "ours", "")
		w.settle()
		w.outside("source", "theirs")
		w.putLarge("copy", "ours", "source")
		w.settle()
		require.Equal(w.t, map[string]string{"source": "theirs", "copy": "ours"}, w.contents())
		require.Empty(w.t, w.uploads)
	})
}

func TestConflict(t *testing.T) {
	blocked := func(w *world) {
		w.elect()
		w.put("k", "first")
		w.settle()
		w.outside("k", "theirs")
		w.putLarge("k", "second", "")
		w.put("k", "third")
		w.put("marker", "x")
		w.settle()
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "theirs"}, w.contents())
		require.Contains(w.t, w.backlog().Error.Message, `kvctl -n runs resolve "k"`)
		require.Nil(w.t, w.uploader.blocked(written("marker")))
	}
	inWorld(t, func(w *world) {
		blocked(w)
		require.NoError(w.t, w.uploader.overwrite(w.t.Context(), w.uploader.blocked(written("k"))))
		w.settle()
		require.Equal(w.t, map[string]string{"k": "third", "marker": "x"}, w.contents())
	})
	inWorld(t, func(w *world) {
		blocked(w)
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("k")))
		w.settle()
		require.Equal(w.t, map[string]string{"k": "theirs", "marker": "x"}, w.contents())
		require.Empty(w.t, w.uploads)
		w.put("k", "fourth")
		w.settle()
		require.Equal(w.t, "fourth", w.contents()["k"])
	})
}

func TestObjectsThatTheClusterHasNotSeen(t *testing.T) {
	inWorld(t, func(w *world) {
		w.outside("older", "theirs")
		time.Sleep(time.Second)
		w.put("older", "ours")
		w.put("newer", "ours")
		time.Sleep(time.Second)
		w.outside("newer", "theirs")
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"older": "ours", "newer": "theirs"}, w.contents())
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, w.backlog().Error.Detail.Reason)
	})
}

func TestDeleteRemovesOnlyTheVersionThatItSaw(t *testing.T) {
	inWorld(t, func(w *world) {
		for _, key := range []string{"same", "changed"} {
			w.outside(key, "seen")
			w.delete(key)
		}
		w.outside("changed", "theirs") // too soon for its time to tell
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"changed": "theirs"}, w.contents())
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, w.backlog().Error.Detail.Reason)
	})
}

func TestPrunedWriteIsNoOutsideChange(t *testing.T) {
	deleteSeen := func(w *world, seen uint64) {
		op := &kvdv1.DeleteOp{NamespaceId: 1, Key: written("k"), Precondition: &kvdv1.Precondition{UnwrittenVersion: seen}}
		w.apply(&kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}})
	}
	for name, c := range map[string]struct {
		change   func(w *world, version uint64)
		contents string
		conflict bool
	}{
		"delete after a lookup that saw the record": {change: deleteSeen},
		"put by a clock that is behind": {contents: "second", change: func(w *world, _ uint64) {
			first := w.objects["k"]
			first.modTime = time.Now().Add(10 * time.Second)
			w.objects["k"] = first
			w.put("k", "second")
		}},
		"delete of another version": {contents: "first", conflict: true, change: func(w *world, version uint64) {
			deleteSeen(w, version-1)
		}},
		"delete after an outside change": {contents: "theirs", conflict: true, change: func(w *world, version uint64) {
			w.outside("k", "theirs")
			deleteSeen(w, version)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.put("k", "first")
				version := w.shard.AppliedIndex()
				w.elect()
				w.settle()
				forget := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FORGET, Key: written("k"), Index: version}
				require.NoError(w.t, w.uploader.cluster.Commit(w.t.Context(), forget))
				w.stop()
				c.change(w, version)
				w.elect()
				w.settle()
				require.Equal(w.t, c.contents, w.contents()["k"])
				require.Equal(w.t, c.conflict, w.backlog().Error != nil)
			})
		})
	}
}

func TestLostValueCanBeDiscarded(t *testing.T) {
	inWorld(t, func(w *world) {
		w.put("lost", "x")
		w.put("later", "y")
		b := w.shard.Store.NewBatch() // as a recovery from a damaged replica would
		require.NoError(w.t, errors.Join(b.Delete(1, written("lost")), b.Commit()))
		w.elect()
		w.settle()
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_CORRUPT, w.backlog().Error.Detail.Reason)
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("lost")))
		w.settle()
		require.Equal(w.t, map[string]string{"later": "y"}, w.contents())
	})
}

func TestObsolete(t *testing.T) {
	c := catalog.New()
	c.Listings = []*kvdv1.Listing{{Prefix: []byte("listed/"), Watermark: 10}}
	c.Jobs = []*kvdv1.Job{{Prefix: []byte("busy/"), Watermark: 10}}
	value := record{originVersion: "ours"}
	stub := record{placeholder: true, originVersion: "ours"}
	tombstone := record{placeholder: true, tombstone: true}
	for _, test := range []struct {
		record  record
		name    string
		version uint64
		listed  string
		want    bool
	}{
		{value, "listed/k", 10, "ours", false},
		{value, "listed/k", 10, "theirs", true},
		{value, "listed/k", 11, "older", false},
		{stub, "listed/k", 10, "ours", true},
		{stub, "listed/k", 11, "older", false},
		{stub, "unlisted/k", 5, "", false},
		{tombstone, "listed/k", 10, "theirs", true},
		{tombstone, "listed/k", 11, "older", false},
		{tombstone, "listed/k", 11, "", true},
		{tombstone, "busy/k", 10, "", true},
		{tombstone, "busy/k", 11, "", false},
	} {
		r := test.record
		r.name = []byte(test.name)
		r.version = test.version
		assert.Equal(t, test.want, r.obsolete(c, test.listed), "%+v", test)
	}
}

func TestSendersShareThePartsAndAvoidAFailedNode(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newSenders(1, func() []uint64 { return []uint64{1, 2, 3} })
		var sent [4]atomic.Int64
		send := func(parts int, broken uint64) {
			for range parts {
				go func() {
					assert.NoError(t, s.do(context.Background(), func(node uint64) error {
						sent[node].Add(1)
						time.Sleep(time.Second)
						if node == broken {
							return errors.New("broken")
						}
						return nil
					}))
				}()
			}
			synctest.Wait()
		}
		send(100, 3)
		for node := 1; node <= 3; node++ {
			require.EqualValues(t, partsPerNode, sent[node].Load())
		}
		time.Sleep(failurePenalty)
		require.EqualValues(t, partsPerNode, sent[3].Load())
		require.EqualValues(t, 100, sent[1].Load()+sent[2].Load())
	})
}

func TestOverwriteRefusesAKeyThatTheOriginCannotStore(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(func(op, _ string) error {
			if op == "change" {
				return origin.ErrInvalidKey
			}
			return nil
		})
		w.put("file/below", "x")
		w.elect()
		w.settle()
		blocked := w.uploader.blocked(written("file/below"))
		require.ErrorContains(w.t, w.uploader.overwrite(context.Background(), blocked), "--discard")
		require.NoError(w.t, w.uploader.discard(context.Background(), written("file/below")))
		require.Zero(w.t, w.backlog().Changes)
	})
}
