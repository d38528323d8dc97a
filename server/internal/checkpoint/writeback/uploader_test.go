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

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The origin must pass through exactly the acknowledged states, in order, wherever the leader crashes and
// whenever its last request arrives.
func TestCrashAtEveryPoint(t *testing.T) {
	stride := 1
	if testutil.Brief() {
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
			w.onChange = func(origin.Write, object) {
				contents := map[string]string{}
				for key, o := range w.objects {
					contents[key] = o.contents
				}
				got = append(got, contents)
			}
			w.crashAt = crashAt
			w.elect()
			w.settle()
			if len(w.lateRequests) > 0 {
				w.lateRequests[0].sent = time.Now() // the next leader takes over at once
			}
			done = w.points < crashAt
			w.elect()
			w.settle()
			got = slices.CompactFunc(got, maps.Equal) // a repeated delete changes nothing
			require.Equal(w.t, want, got, "crash at point %d", crashAt)
			require.Zero(w.t, w.backlog().Changes)
			require.NotContains(w.t, slices.Collect(maps.Values(w.uploads)), true, "an upload with parts remains after point %d",
				crashAt)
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
		arrival := &kvdv1.Arrival{Term: w.term, Commit: w.shard.AppliedIndex()}
		before := func(op *kvdv1.PutOp) { op.Arrival = arrival }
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
		time.Sleep(2 * maxRetryDelay) // refusals leave no late requests to wait for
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

func TestNewLeaderResumesAnUpload(t *testing.T) {
	for _, expired := range []bool{false, true} {
		inWorld(t, func(w *world) {
			var requests atomic.Int64
			hang := make(chan struct{})
			w.setFault(func(op, _ string) error {
				if op == "part" && requests.Add(1) == 1 {
					<-hang
					return origin.ErrUnavailable
				}
				return nil
			})
			w.putLarge("k", "large", "")
			w.elect()
			pass(2 * recordInterval)
			w.mu.Lock()
			w.crashAt = w.points + 1
			if expired {
				clear(w.uploads)
			}
			w.mu.Unlock()
			close(hang)
			w.settle()
			require.Equal(w.t, 2, w.partsSent)

			w.elect()
			w.settle()
			require.Equal(w.t, map[string]string{"k": "large"}, w.contents())
			require.Empty(w.t, w.uploads)
			if !expired {
				require.Equal(w.t, 3, w.partsSent)
				require.Equal(w.t, 1, w.created)
			}
		})
	}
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

func TestOutsideChanges(t *testing.T) {
	testutil.Slow(t)
	changes := map[string]func(w *world){
		"put":       func(w *world) { w.put("k", "ours") },
		"large":     func(w *world) { w.putLarge("k", "ours", "") },
		"delete":    func(w *world) { w.delete("k") },
		"append":    func(w *world) { w.put("k", "ours", w.appending) },
		"edit":      func(w *world) { w.put("k", "ours", w.appending, func(op *kvdv1.PutOp) { op.Log = false }) },
		"condition": func(w *world) { w.put("k", "ours", w.ifCurrent) },
	}
	// The ways in which the cluster comes to know the object that the change means to replace.
	histories := map[string]func(w *world){
		"written": func(w *world) { w.put("k", "first") },
		"found":   func(w *world) { w.outside("k", "first") },
	}
	for name, change := range changes {
		for how, history := range histories {
			for _, theirs := range []string{"first", "theirs", ""} {
				for _, wait := range []time.Duration{time.Minute, staleAfter + time.Minute} {
					t.Run(fmt.Sprint(name, "/", how, "/", theirs, "/", wait), func(t *testing.T) {
						inWorld(t, func(w *world) {
							w.elect()
							history(w)
							w.settle()
							w.setFault(failing("inspect", "k", origin.ErrUnavailable))
							change(w)
							pass(wait)
							if theirs != "first" {
								w.outside("k", theirs)
							}
							w.setFault(nil)
							w.elect()
							w.settle()

							conditional := name == "append" || name == "edit" || name == "condition" || wait > staleAfter
							if (theirs == "theirs" && conditional) || (theirs == "" && name == "condition") {
								require.Equal(w.t, theirs, w.contents()["k"])
								require.Contains(w.t, w.backlog().Error.GetMessage(), "kvctl resolve s3://b/runs/k ")
								require.NoError(w.t, w.overwrite("k"))
								w.settle()
							}
							require.Zero(w.t, w.backlog().Changes)
							require.Equal(w.t, name != "delete", w.contents()["k"] == "ours")
							blind := how == "found" && theirs == "first" && (name == "put" || name == "large")
							require.Equal(w.t, theirs == "theirs" || blind, w.replaced() == 1)
						})
					})
				}
			}
		}
	}
}

func TestStaleChangeKeepsAnObjectThatNobodyHasSeen(t *testing.T) {
	inWorld(t, func(w *world) {
		w.put("k", "ours")
		time.Sleep(2 * staleAfter) // the cluster is down, and the job continues elsewhere
		w.outside("k", "theirs")
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "theirs"}, w.contents())
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, w.backlog().Error.Detail.Reason)
	})
}

func TestLongQueueOverwritesWhatWasThere(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(failing("change", "0", origin.ErrUnavailable))
		for i := range maxTasks + 10 {
			w.outside(fmt.Sprint(i), "old")
			w.put(fmt.Sprint(i), "new")
		}
		w.elect()
		pass(2 * staleAfter)
		w.setFault(nil)
		w.settle()
		require.Zero(w.t, w.backlog().Changes)
	})
}

func TestRecoveredQueueKeepsLaterUploads(t *testing.T) {
	inWorld(t, func(w *world) {
		later := &kvdv1.Change{Key: written("k"), Version: w.put("k", "old") + 1} // from a clock that is behind
		w.objects["k"] = object{contents: "new", writeID: writeIDOf(layout.CacheScope{Seed: 1, Namespace: 1}, later).String()}
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "new"}, w.contents())
	})
}

func TestDiscard(t *testing.T) {
	for _, originWorks := range []bool{true, false} {
		inWorld(t, func(w *world) {
			w.elect()
			w.put("k", "first")
			w.settle()
			w.outside("k", "theirs")
			w.putLarge("k", "second", "", w.ifCurrent)
			w.settle()
			w.put("k", "third")
			w.put("unknown", "x")
			w.put("marker", "x")
			if !originWorks {
				w.setFault(func(string, string) error { return origin.ErrUnavailable })
			}
			require.NoError(w.t, w.uploader.discard(w.t.Context(), written("unknown")))
			require.NoError(w.t, w.uploader.discard(w.t.Context(), written("k")))
			w.setFault(nil)
			w.settle()
			require.Equal(w.t, map[string]string{"k": "theirs", "marker": "x"}, w.contents())
			require.Equal(w.t, originWorks, len(w.uploads) == 0)
			v, stored, err := w.shard.Store.Get(1, written("unknown"))
			require.NoError(w.t, err)
			require.True(w.t, !stored || fsm.IsTombstone(v))
			w.put("k", "fourth")
			w.settle()
			require.Equal(w.t, "fourth", w.contents()["k"])
		})
	}
}

func TestDiscardLosesNoOtherKey(t *testing.T) {
	for name, test := range map[string]struct {
		chain       []string // each is renamed to the next
		replaced    bool     // another program replaces the first meanwhile
		discardable []bool   // for each try, in the order b, c, b
	}{
		"chain":       {chain: []string{"a", "b", "c"}, discardable: []bool{false, true, true}},
		"cycle":       {chain: []string{"a", "b", "c", "b"}, discardable: []bool{false, true, true}},
		"source lost": {chain: []string{"a", "b", "c"}, replaced: true, discardable: []bool{true, true, true}},
	} {
		inWorld(t, func(w *world) {
			w.outside("a", "data")
			w.setFault(func(op, key string) error {
				if op == "change" && key == "b" {
					return origin.ErrInvalidKey
				}
				return nil
			})
			for i, to := range test.chain[1:] {
				w.renameInOrigin(test.chain[i], to)
			}
			if test.replaced {
				w.outside("a", "theirs")
			}
			w.elect()
			w.settle()
			for i, key := range []string{"b", "c", "b"} {
				err := w.uploader.discard(w.t.Context(), written(key))
				if test.discardable[i] {
					require.NoError(w.t, err, name)
					continue
				}
				require.ErrorContains(w.t, err, "resolve s3://b/runs/c --discard", name)
				w.settle()
				require.Equal(w.t, map[string]string{"a": "data"}, w.contents(), name)
			}
		})
	}
}

func TestPrunedWriteIsNoOutsideChange(t *testing.T) {
	inWorld(t, func(w *world) {
		version := w.put("k", "first")
		w.elect()
		w.settle()
		forget := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_FORGET, Key: written("k"), Index: version}
		require.NoError(w.t, w.uploader.cluster.Commit(w.t.Context(), forget))
		w.put("k", "second", func(op *kvdv1.PutOp) {
			op.Precondition = &kvdv1.Precondition{IfVersion: version, UnwrittenVersion: version}
		})
		w.settle()
		require.Equal(w.t, "second", w.contents()["k"])
	})
}

func TestOnlyUnansweredRequestsDelay(t *testing.T) {
	for fault, delays := range map[error]bool{origin.ErrUnavailable: false, errInternal: false, errLate: true} {
		inWorld(t, func(w *world) {
			var failed atomic.Bool
			w.setFault(func(op, _ string) error {
				if op == "change" && !failed.Swap(true) {
					return fault
				}
				return nil
			})
			w.elect()
			w.put("latest", "1")
			w.put("other", "x")
			pass(time.Second)
			w.put("latest", "2")
			pass(time.Second)
			require.Equal(w.t, "x", w.contents()["other"])
			require.Equal(w.t, delays, w.contents()["latest"] == "1", "%v", fault)
		})
	}
}

// A cluster of one node sends a value of one part as a put, and a larger cluster as a multipart upload.
// A change of method must not make the cluster forget a put that is still in flight.
func TestLatePutAfterTheClusterHasGrown(t *testing.T) {
	inWorld(t, func(w *world) {
		w.alone.Store(true)
		w.setFault(func(op, _ string) error {
			if op == "change" {
				return errLate
			}
			return nil
		})
		w.elect()
		w.putInPieces("k", "value", "", layout.ChunkSize+1)
		pass(time.Second)
		w.stop()
		require.NotEmpty(w.t, w.lateRequests)

		w.alone.Store(false)
		w.setFault(nil)
		w.elect()
		pass(time.Second)
		require.Equal(w.t, "value", w.contents()["k"])
		w.delete("k")
		w.settle()
		require.Empty(w.t, w.contents(), "the late put has brought the deleted object back")
	})
}

// S3 gives an object its MD5 hash as the ETag only if it arrives in a put.
func TestValueWithAHashIsSentAsAPut(t *testing.T) {
	const hash = "0123456789abcdef0123456789abcdef"
	onePart := origin.PartSize(0)
	for _, test := range []struct {
		name      string
		etag      string
		size      int64
		multipart bool
	}{
		{name: "hash", etag: hash, size: onePart, multipart: false},
		{name: "hash and two parts", etag: hash, size: onePart + 1, multipart: true},
		{name: "written in parts", etag: hash + "-1", size: onePart, multipart: true},
		{name: "not written through a gateway", size: onePart, multipart: true},
	} {
		t.Run(test.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				// The fake origin completes only uploads of largeSize, so it accepts only puts here.
				var triedMultipart atomic.Bool
				w.setFault(func(op, _ string) error {
					if op != "create" {
						return nil
					}
					triedMultipart.Store(true)
					return errors.New("no multipart uploads")
				})
				w.elect()
				w.putInPieces("k", "value", "", test.size, func(op *kvdv1.PutOp) {
					op.Attributes = layout.Attributes{GatewayETag: test.etag}.Encode()
				})
				w.settle()
				require.Equal(w.t, test.multipart, triedMultipart.Load())
				require.Equal(w.t, !test.multipart, w.contents()["k"] == "value")
			})
		})
	}
}

func TestLogsAreDeferredAndMerged(t *testing.T) {
	inWorld(t, func(w *world) {
		uploads := 0
		w.onChange = func(write origin.Write, _ object) {
			if write.Key == "log" {
				uploads++
			}
		}
		w.elect()
		log := ""
		appendLine := func() {
			log += "line\n"
			w.put("log", log, w.appending)
		}
		for i := range 700 {
			appendLine()
			w.put("step", fmt.Sprint(i))
			pass(100 * time.Millisecond)
			require.Equal(w.t, fmt.Sprint(i), w.contents()["step"], "puts do not wait for the log")
		}
		require.Equal(w.t, 2, uploads, "in 70 seconds")

		for name, ask := range map[string]func(){
			"flush":  w.flush,
			"delete": func() { w.delete("step") },
			"copy":   func() { w.putLarge("copy", "x", "log") },
		} {
			appendLine()
			pass(time.Second)
			require.NotEqual(w.t, log, w.contents()["log"])
			if name == "copy" { // only large values name their source
				log = "x"
				w.putLarge("log", log, "", w.appending)
			}
			ask()
			pass(time.Second)
			require.Equal(w.t, log, w.contents()["log"], name)
		}
	})
}

func TestManyLogsDoNotHoldUpAPut(t *testing.T) {
	inWorld(t, func(w *world) {
		for i := range maxTasks + 10 {
			w.put(fmt.Sprint(i), "line", w.appending)
		}
		w.put("checkpoint", "x")
		w.elect()
		pass(time.Second)
		require.Equal(w.t, map[string]string{"checkpoint": "x"}, w.contents())
	})
}

func TestLostValueCanBeDiscarded(t *testing.T) {
	inWorld(t, func(w *world) {
		w.put("lost", "x")
		w.put("later", "y")
		b := w.shard.Store.NewBatch() // as a recovery from a damaged replica would
		require.NoError(w.t, errors.Join(b.Delete(1, written("lost")), b.Commit()))
		w.elect()
		w.settle()
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_VALUE_LOST, w.backlog().Error.Detail.Reason)
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("lost")))
		w.settle()
		require.Equal(w.t, map[string]string{"later": "y"}, w.contents())
	})
}

func TestDiscardKeepsWritesThatFollowLostData(t *testing.T) {
	loseValue := func(w *world) {
		b := w.shard.Store.NewBatch()
		require.NoError(w.t, errors.Join(b.Delete(1, written("k")), b.Commit()))
	}
	losses := map[string]func(w *world){
		"source": func(w *world) {
			w.outside("source", "data")
			w.renameInOrigin("source", "k")
			w.outside("source", "")
		},
		"two sources": func(w *world) {
			w.outside("source", "data")
			w.copyInOrigin("source", "k")
			w.renameInOrigin("source", "k")
			w.outside("source", "")
		},
		"value": func(w *world) {
			w.put("k", "x")
			loseValue(w)
		},
		"log": func(w *world) {
			w.put("k", "x", w.appending)
			w.put("between", "x")
			w.delete("between")
			w.put("k", "xy", w.appending)
			loseValue(w)
		},
	}
	saves := map[string]func(w *world){
		"put":   func(w *world) { w.put("k", "saved") },
		"large": func(w *world) { w.putLarge("k", "saved", "") },
		"appends": func(w *world) {
			w.put("k", "sav", w.appending)
			w.put("between", "x")
			w.delete("between")
			w.put("k", "saved", w.appending)
		},
		"copy": func(w *world) {
			w.outside("other", "saved")
			w.renameInOrigin("other", "k")
		},
	}
	for lost, lose := range losses {
		for how, save := range saves {
			for _, originWorks := range []bool{true, false} {
				t.Run(fmt.Sprint(lost, "/", how, "/", originWorks), func(t *testing.T) {
					inWorld(t, func(w *world) {
						lose(w)
						w.elect()
						w.settle()
						save(w)
						w.settle()
						require.ErrorContains(w.t, w.overwrite("k"), "--discard")
						if !originWorks {
							w.setFault(func(string, string) error { return origin.ErrUnavailable })
						}
						require.NoError(w.t, w.uploader.discard(w.t.Context(), written("k")))
						w.setFault(nil)
						w.settle()
						if lost == "two sources" && !originWorks {
							require.NoError(w.t, w.uploader.discard(w.t.Context(), written("k")))
							w.settle()
						}
						require.Equal(w.t, map[string]string{"k": "saved"}, w.contents())
						require.Zero(w.t, w.backlog().Changes)
						require.Zero(w.t, w.backlog().Bytes)
					})
				})
			}
		}
	}
}

func TestKnownObjectsAreNotCounted(t *testing.T) {
	for name, meet := range map[string]func(w *world){
		"touch": func(w *world) { w.copyInOrigin("k", "k") },
		"discard": func(w *world) {
			w.put("k", "ours", w.ifCurrent)
			w.outside("k", "theirs")
			w.elect()
			w.settle()
			require.NoError(w.t, w.uploader.discard(w.t.Context(), written("k")))
		},
	} {
		for how, change := range map[string]func(w *world){
			"delete": func(w *world) { w.delete("k") }, // as a rename does
			"append": func(w *world) { w.put("k", "more", w.appending) },
		} {
			t.Run(name+"/"+how, func(t *testing.T) {
				inWorld(t, func(w *world) {
					w.outside("k", "first")
					meet(w)
					change(w)
					w.elect()
					w.settle()
					require.Zero(w.t, w.backlog().Changes)
					require.Zero(w.t, w.replaced())
				})
			})
		}
	}
}

func TestDeleteAfterADiscardedCopyKeepsANewerObject(t *testing.T) {
	inWorld(t, func(w *world) {
		w.outside("a", "data")
		w.renameInOrigin("a", "b")
		w.outside("a", "theirs")
		w.elect()
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("b")))
		w.settle()
		require.Equal(w.t, map[string]string{"a": "theirs"}, w.contents())
		require.Zero(w.t, w.backlog().Changes)
	})
}

// The queue index shows a discard before the records do. A change that has no task yet must not start
// in between, or it would miss the condition that the discard gives it.
func TestTaskWaitsUntilADiscardIsApplied(t *testing.T) {
	inWorld(t, func(w *world) {
		w.outside("a", "data")
		copied := w.copyInOrigin("a", "b")
		w.delete("a")
		w.outside("a", "theirs")
		step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD, Index: copied}
		op := &kvdv1.WriteBackOp{NamespaceId: 1, Term: w.term, Steps: []*kvdv1.WriteBackOp_Step{step}}
		discard := &kvdv1.Command{Op: &kvdv1.Command_WriteBack{WriteBack: op}}

		// An invalid entry stops the batch after the discard, and before its commit.
		data, err := proto.Marshal(discard)
		require.NoError(w.t, err)
		index := w.shard.AppliedIndex() + 1
		entries := []raft.Entry{
			{Index: index, Term: w.term, Data: data},
			{Index: index + 1, Term: w.term, Data: []byte{0xff}},
		}
		_, err = w.shard.Apply(entries, index+1, w.term)
		require.ErrorIs(w.t, err, engine.ErrCorrupt)
		w.elect()
		synctest.Wait()
		require.Equal(w.t, map[string]string{"a": "theirs"}, w.contents())

		op.Term = w.term
		w.apply(discard)
		w.settle()
		require.Equal(w.t, map[string]string{"a": "theirs"}, w.contents())
		require.Zero(w.t, w.uploader.queue.NumDirectories())
	})
}

func TestRenameKeepsANewerSource(t *testing.T) {
	for _, theirs := range []string{"first", "theirs"} {
		inWorld(t, func(w *world) {
			version := w.put("a", "first")
			w.elect()
			w.settle()
			w.setFault(failing("inspect", "b", origin.ErrUnavailable))
			w.put("b", "first")
			moved := &kvdv1.Precondition{IfVersion: version, Implicit: true}
			op := &kvdv1.DeleteOp{NamespaceId: 1, Key: written("a"), Precondition: moved}
			w.apply(&kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}})
			w.put("a", "created", w.ifCurrent)
			want := map[string]string{"a": "created", "b": "first"}
			if theirs != "first" {
				w.outside("a", theirs)
				want["a"] = theirs
			}
			w.setFault(nil)
			w.elect()
			w.settle()
			require.Equal(w.t, want, w.contents())
			// Only the creation, whose writer has not seen the newer object, stops.
			require.Equal(w.t, theirs != "first", w.backlog().Changes == 1)
		})
	}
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
		require.ErrorContains(w.t, w.overwrite("file/below"), "--discard")
		require.NoError(w.t, w.uploader.discard(context.Background(), written("file/below")))
		require.Zero(w.t, w.backlog().Changes)
	})
}
