package engine

import (
	"fmt"
	"math/rand"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) {
	// pebble.Open leaks these goroutines if one of its last writes fails.
	const pebble = "github.com/cockroachdb/pebble/v2"
	goleak.VerifyTestMain(m,
		goleak.IgnoreAnyFunction(pebble+".(*ConcurrencyLimitScheduler).periodicGranter"),
		goleak.IgnoreAnyFunction(pebble+"/record.(*LogWriter).flushLoop"))
}

func newRand(t *testing.T) *rand.Rand {
	return rand.New(rand.NewSource(int64(testutil.Seed(t))))
}

// testConfig uses small WAL segments to make Open fast. It keeps all data in the Pebble stores; see
// payloadConfig for the value log.
func testConfig(fs vfs.FS) Config {
	return Config{Dir: "data", FS: fs, DiskSlowAfter: -1, walBytes: 64 << 10, MinPayloadBytes: 1 << 30}
}

func open(t testing.TB, cfg Config) *Engine {
	t.Helper()
	e, err := Open(cfg)
	require.NoError(t, err)
	return e
}

// openChecked opens an engine, and checks its consistency and closes it when the test ends.
func openChecked(t testing.TB, cfg Config) *Engine {
	t.Helper()
	e := open(t, cfg)
	t.Cleanup(func() {
		require.NoError(t, e.Check())
		require.NoError(t, e.Close())
	})
	return e
}

func entry(index, term uint64, data string) *raftpb.Entry {
	return &raftpb.Entry{Index: &index, Term: &term, Type: raftpb.EntryNormal.Enum(), Data: []byte(data)}
}

func entriesOf(lo, hi, term uint64) (es []*raftpb.Entry) {
	for i := lo; i < hi; i++ {
		es = append(es, entry(i, term, fmt.Sprintf("data %d.%d", term, i)))
	}
	return es
}

func hardState(term, vote, commit uint64) *raftpb.HardState {
	return &raftpb.HardState{Term: &term, Vote: &vote, Commit: &commit}
}

func commitLog(t testing.TB, e *Engine, f func(b *LogBatch) error) {
	t.Helper()
	b := e.NewLogBatch()
	require.NoError(t, f(b))
	require.NoError(t, b.Commit(true))
}

// iterations returns n, or a third of n in a brief run.
func iterations(n int) int {
	if testutil.Brief() {
		return n / 3
	}
	return n
}
