package writeback

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
)

// declaring makes a put that of a writer which has declared a directory.
func declaring(directory string) edit {
	return func(op *kvdv1.PutOp) { op.Directory = []byte(directory) }
}

// openedNow makes a later put that of a large file which was opened at the time of the call.
func (w *world) openedNow() edit {
	index := w.shard.AppliedIndex()
	return func(op *kvdv1.PutOp) { op.Opened = index }
}

// deny makes the origin refuse to change one key, and take a second to change others.
func (w *world) deny(denied string) {
	w.setFault(func(op, key string) error {
		if op != "change" {
			return nil
		}
		if key == denied {
			return origin.ErrDenied
		}
		time.Sleep(time.Second)
		return nil
	})
}

// An orderedWrite is a write of a key that nothing else writes.
type orderedWrite struct {
	directory, key string
	// seen is the number of writes before its commit, or before its opening if it is large and new.
	seen int
	held bool // whether it waits for the denied write, directly or not
}

// waitsFor states the rule as the guide does.
func (c orderedWrite) waitsFor(earlier orderedWrite) bool {
	return strings.HasPrefix(earlier.key, c.directory) || strings.HasPrefix(c.key, earlier.directory)
}

// writeInDirectories makes random writes, one of which the origin denies.
func (w *world) writeInDirectories(random *rand.Rand) (writes []orderedWrite) {
	directories := []string{"runs/a/", "runs/a/eval/", "runs/ab/", "runs/b/", "other/"}
	denied := random.IntN(10)
	var openings []edit
	for i := range 30 {
		openings = append(openings, w.openedNow())
		c := orderedWrite{directory: directories[random.IntN(len(directories))], seen: i, held: i == denied}
		c.key = fmt.Sprint(c.directory, i)
		if random.IntN(10) == 0 {
			c.directory = c.key[:random.IntN(2)*(strings.Index(c.key, "/")+1)]
		}
		if c.held {
			w.deny(c.key)
		}
		opened := max(i-random.IntN(10), 0)
		switch random.IntN(4) {
		case 0:
			c.seen = opened
			w.putLarge(c.key, "written", "", declaring(c.directory), openings[opened])
		case 1:
			w.outside(c.key, "old")
			w.putLarge(c.key, "written", "", declaring(c.directory), openings[opened])
		default:
			w.put(c.key, "written", declaring(c.directory))
		}
		for _, earlier := range writes[:c.seen] {
			c.held = c.held || (earlier.held && c.waitsFor(earlier))
		}
		writes = append(writes, c)
	}
	return writes
}

// TestDirectoryOrder checks that a failing write holds up exactly those that wait for it, that their
// directories report it, and that no write overtakes one that it waits for.
func TestDirectoryOrder(t *testing.T) {
	for seed := range uint64(25) {
		inWorld(t, func(w *world) {
			writes := w.writeInDirectories(rand.New(rand.NewPCG(seed, 0)))
			w.onChange = func(origin.Write, object) {
				arrived := func(c orderedWrite) bool { return w.objects[c.key].contents == "written" }
				for _, c := range writes {
					for _, earlier := range writes[:c.seen] {
						if arrived(c) && c.waitsFor(earlier) && !arrived(earlier) && !w.t.Failed() {
							w.t.Errorf("seed %d: %+v overtakes %+v", seed, c, earlier)
						}
					}
				}
			}
			w.elect()
			pass(time.Minute)
			backlogs := w.uploader.describeDirectories("s3://bucket/")
			for _, c := range writes {
				require.Equal(w.t, c.held, w.contents()[c.key] != "written", "seed %d: %+v", seed, c)
				if c.held {
					require.True(w.t, backlogs[c.directory].Blocked, "seed %d: %+v", seed, c)
				}
			}
			w.deny("")
			w.elect()
			w.settle()
			require.Zero(w.t, w.backlog().Changes, "seed %d", seed)
		})
	}
}

func TestBlockedBacklogLeavesTasksForOthers(t *testing.T) {
	inWorld(t, func(w *world) {
		w.deny("a/0")
		for i := range 2 * maxTasks {
			w.put(fmt.Sprint("a/", i), "x", declaring("a/"))
		}
		w.elect()
		saved := w.put("b/saved", "x", declaring("b/"))
		pass(time.Second + finishDelay)
		require.Equal(w.t, map[string]string{"b/saved": "x"}, w.contents())
		require.Len(w.t, w.uploader.currentTasks(), maxTasks)
		watermarks, err := w.uploader.queue.Watermarks()
		require.NoError(w.t, err)
		require.GreaterOrEqual(w.t, watermarks.Under([]byte("b/saved")), saved)
		require.EqualValues(w.t, 1, watermarks.Under([]byte("a/0")))

		// These two get no tasks, and must still say what they wait for.
		w.put("summary", "x")
		tied := w.put("b/tied", "x", declaring("b/"))
		pass(time.Minute)
		flush := &kvdv1.Backlog{Through: tied}
		w.uploader.describe(flush, "b/")
		require.Equal(w.t, "a/0", string(flush.BlockedKey))
		require.Equal(w.t, "s3://bucket/a/", w.uploader.describeDirectories("s3://bucket/")["b/"].WaitsFor)

		w.setFault(nil)
		w.settle()
		require.Zero(w.t, w.backlog().Changes)
	})
}

func TestJobsUploadConcurrently(t *testing.T) {
	inWorld(t, func(w *world) {
		const jobs, files = 8, 10
		w.deny("")
		for i := range jobs * files {
			directory := fmt.Sprintf("job-%d/", i%jobs)
			w.put(fmt.Sprint(directory, i), "x", declaring(directory))
		}
		w.elect()
		pass(files * time.Second)
		require.Len(w.t, w.contents(), jobs*files)
	})
}

func TestRanksCompleteConcurrently(t *testing.T) {
	inWorld(t, func(w *world) {
		const ranks = 64
		w.deny("")
		w.elect()
		opened := w.openedNow()
		for rank := range ranks {
			pass(100 * time.Millisecond)
			w.putLarge(fmt.Sprint("rank-", rank), "x", "", opened)
		}
		pass(time.Second)
		require.Len(w.t, w.contents(), ranks)
	})
}

func TestOnlyOverlappingDirectoriesPreventAMerge(t *testing.T) {
	for between, want := range map[string]int64{"b/": 2, "a/eval/": 3, "": 3} {
		inWorld(t, func(w *world) {
			w.put("a/status", "1", declaring("a/"))
			w.put(between+"file", "x", declaring(between))
			w.put("a/status", "2", declaring("a/"))
			assert.Equal(w.t, want, w.shard.Usage(1).DirtyChanges, between)
		})
	}
}

func TestDiscardStopsNoOtherTask(t *testing.T) {
	inWorld(t, func(w *world) {
		w.deny("a/denied")
		w.elect()
		w.put("a/denied", "x", declaring("a/"))
		w.put("b/file", "x", declaring("b/"))
		pass(time.Second / 2)
		other := w.uploader.currentTasks()[1]
		require.NoError(w.t, w.uploader.discard(w.t.Context(), written("a/denied")))
		require.Len(w.t, w.uploader.currentTasks(), 1)
		require.Same(w.t, other, w.uploader.currentTasks()[0])
	})
}
