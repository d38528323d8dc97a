package writeback

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestModel runs a job that rotates checkpoints beside its logs, while the origin fails, other programs
// change it, and leaders crash. The origin must get what one slow direct writer would send.
func TestModel(t *testing.T) {
	runs := 200
	switch {
	case testutil.Brief() && chaos.Enabled:
		runs = 20 // enough to catch each deliberate bug that the Jepsen controls enable
	case testutil.Brief():
		runs = 5
	}
	first := testutil.Seed(t)
	for seed := first; seed < first+uint64(runs) && !t.Failed(); seed++ {
		inWorld(t, func(w *world) { newModel(w, seed).run() })
		if t.Failed() {
			t.Logf("failed with KVD_SEED=%d", seed)
		}
	}
}

// A commit is an acknowledged write or delete.
type commit struct {
	version       uint64
	key, contents string // a delete has no contents
	log           bool
	conditional   bool
	time          time.Time
}

// A model drives a world and checks every state of its origin.
type model struct {
	*world
	random *rand.Rand
	files  map[string]string // what a direct writer would have left
	step   int               // of the newest checkpoint

	// These are guarded by world.mu.
	commits  []commit
	arrived  map[string]uint64 // the newest version of each key that the origin has had
	touched  map[string]bool   // keys that another program has ever changed
	theirs   map[string]bool   // those that it has changed last
	resolved map[string]bool
}

func newModel(w *world, seed uint64) *model {
	m := &model{
		world:    w,
		random:   rand.New(rand.NewPCG(seed, 0)),
		files:    map[string]string{},
		arrived:  map[string]uint64{},
		touched:  map[string]bool{},
		theirs:   map[string]bool{},
		resolved: map[string]bool{},
	}
	w.onChange = m.check
	return m
}

func (m *model) run() {
	faults := m.faults()
	m.setFault(faults)
	m.elect()
	for i := 0; i < 60 && !m.t.Failed(); i++ {
		switch n := m.random.IntN(100); {
		case n < 15:
			m.checkpoint()
		case n < 50:
			m.other()
		case n < 70:
			m.rearrange()
		case n < 78:
			m.interfere()
		case n < 82:
			m.flush()
		case n < 90:
			m.crash()
		case n < 93:
			m.setFault(func(string, string) error { return origin.ErrUnavailable })
		default:
			m.setFault(faults)
			pass(m.duration(2 * staleAfter))
		}
		pass(m.duration(time.Second))
		m.resolve()
	}
	if m.t.Failed() {
		return
	}
	m.setFault(nil)
	for round := 0; m.backlog().Changes > 0; round++ {
		require.Less(m.t, round, 100, "the queue is stuck: %v", m.backlog())
		m.resolve()
		m.flush()
		pass(lifetime)
	}
	m.checkFinalState()
}

func (m *model) duration(limit time.Duration) time.Duration {
	return time.Duration(m.random.Int64N(int64(limit)))
}

// faults returns a slow and unreliable origin.
func (m *model) faults() func(op, key string) error {
	var mu sync.Mutex
	random := rand.New(rand.NewPCG(m.random.Uint64(), 0))
	failures := []error{origin.ErrUnavailable, errInternal, errLostResponse, errLate}
	return func(op, _ string) error {
		mu.Lock()
		latency := time.Duration(random.Int64N(int64(100 * time.Millisecond)))
		n := random.IntN(20)
		mu.Unlock()
		time.Sleep(latency)
		if n == 0 || (op == "change" && n < len(failures)) {
			return failures[n]
		}
		return nil
	}
}

// record runs a write and remembers it. No time passes in between, and every request takes some.
func (m *model) record(c commit, write func() uint64) {
	m.files[c.key] = c.contents
	if c.contents == "" {
		delete(m.files, c.key)
	}
	c.version = write()
	c.time = time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.commits = append(m.commits, c)
}

func isLarge(contents string) bool { return strings.HasPrefix(contents, "large") }

func (m *model) write(c commit, source string) {
	var edits []edit
	if c.log {
		edits = append(edits, m.appending)
	} else if c.conditional {
		edits = append(edits, m.ifCurrent)
	}
	m.record(c, func() uint64 {
		if isLarge(c.contents) {
			return m.putLarge(c.key, c.contents, source, edits...)
		}
		return m.put(c.key, c.contents, edits...)
	})
}

func (m *model) set(key, contents string) { m.write(commit{key: key, contents: contents}, "") }

func (m *model) appendTo(key, line string) {
	m.write(commit{key: key, contents: m.files[key] + line, log: true, conditional: true}, "")
}

func (m *model) remove(key string) {
	if m.files[key] != "" {
		m.record(commit{key: key}, func() uint64 { return m.delete(key) })
	}
}

func (m *model) rename(from, to string) {
	if m.files[from] != "" && from != to {
		m.write(commit{key: to, contents: m.files[from]}, from)
		m.remove(from)
	}
}

// checkpoint saves a checkpoint and deletes the previous one, with other work between the steps.
func (m *model) checkpoint() {
	previous := fmt.Sprint("step-", m.step)
	m.step++
	dir := fmt.Sprint("step-", m.step)
	for _, step := range []func(){
		func() { m.set("tmp", "large "+dir) },
		func() { m.rename("tmp", dir+"/data") },
		func() { m.set(dir+"/marker", "done") },
		func() { m.set("latest", dir) },
		func() { m.appendTo("history", " "+dir) },
		func() { m.remove(previous + "/marker") },
		func() { m.remove(previous + "/data") },
	} {
		step()
		if m.random.IntN(3) == 0 {
			m.other()
			pass(m.duration(300 * time.Millisecond))
		}
	}
}

// other changes one of a few files. Their contents, and so their versions in the origin, repeat.
func (m *model) other() {
	pick := func(from ...string) string { return from[m.random.IntN(len(from))] }
	key := pick("a", "b", "c")
	contents := pick("x", "y", "large x", "large y")
	switch n := m.random.IntN(10); {
	case n < 4:
		m.appendTo(key, contents)
	case n < 7:
		m.set(key, contents)
	case n < 8:
		m.write(commit{key: key, contents: contents, conditional: true}, "")
	case n < 9:
		m.remove(key)
	default:
		m.rename(key, pick("a", "b", "c"))
	}
}

// rearrange copies and renames large files, which are evicted as soon as they are clean. A copy of one
// then depends on its source in the origin.
func (m *model) rearrange() {
	keys := []string{"p", "q", "r"}
	for range 3 {
		m.random.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
		from := keys[0]
		to := keys[1]
		if m.files[from] == "" || m.random.IntN(8) == 0 {
			m.set(from, fmt.Sprint("large ", m.random.IntN(3)))
			continue
		}
		if m.evict(from) {
			m.record(commit{key: to, contents: m.files[from]}, func() uint64 { return m.copyInOrigin(from, to) })
		} else {
			m.write(commit{key: to, contents: m.files[from]}, from)
		}
		if m.random.IntN(2) == 0 {
			m.remove(from)
		}
	}
}

// evict evicts a key's value if it is clean, and reports whether only the origin has it now.
func (m *model) evict(key string) bool {
	v, _, err := m.shard.Store.Get(1, written(key))
	require.NoError(m.t, err)
	step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_EVICT, Index: v.Version}
	op := &kvdv1.WriteBackOp{NamespaceId: 1, Term: m.term, Steps: []*kvdv1.WriteBackOp_Step{step}}
	m.apply(&kvdv1.Command{Op: &kvdv1.Command_WriteBack{WriteBack: op}})
	v, _, err = m.shard.Store.Get(1, written(key))
	require.NoError(m.t, err)
	return fsm.IsPlaceholder(v)
}

// interfere has another program replace or delete an object that the cluster has written.
func (m *model) interfere() {
	keys := []string{"a", "b", "c", "latest"}
	key := keys[m.random.IntN(len(keys))]
	contents := fmt.Sprint("theirs ", m.random.Uint64())
	if m.random.IntN(2) == 0 {
		contents = ""
	}
	m.mu.Lock()
	uploaded := m.arrived[key] != 0
	if uploaded {
		m.touched[key] = true
		m.theirs[key] = true
	}
	m.mu.Unlock()
	if uploaded {
		m.outside(key, contents)
	}
}

// crash replaces the leader, usually in the middle of a call.
func (m *model) crash() {
	m.mu.Lock()
	m.crashAt = m.points + 1 + m.random.IntN(8)
	m.mu.Unlock()
	pass(time.Second)
	m.mu.Lock()
	m.crashAt = 0
	m.mu.Unlock()
	m.elect()
}

// resolve plays the operator, who must be needed only for the three kinds of conditional change.
func (m *model) resolve() {
	b := m.backlog()
	if b.GetError().GetDetail().GetReason() != kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT {
		return
	}
	key := string(b.BlockedKey)
	changes, err := m.uploader.queue.ChangesOf(written(key))
	require.NoError(m.t, err)
	m.mu.Lock()
	c := m.commitWith(changes[0].Index)
	assert.True(m.t, m.touched[key], "%+v conflicts with nobody", c)
	assert.True(m.t, c.conditional || time.Since(c.time) > staleAfter, "%+v needs an operator", c)
	m.resolved[key] = true
	m.mu.Unlock()
	require.NoError(m.t, m.overwrite(key))
}

func (m *model) commitWith(version uint64) commit {
	for _, c := range m.commits {
		if c.version == version {
			return c
		}
	}
	m.t.Errorf("nobody committed version %d", version)
	return commit{}
}

// check is called when the origin has got a write.
func (m *model) check(write origin.Write, replaced object) {
	if m.t.Failed() {
		return // what follows from the first violation would only obscure it
	}
	var tag []byte
	var version uint64
	_, err := fmt.Sscanf(write.ID, "%x-0-%d", &tag, &version)
	assert.NoError(m.t, err)
	c := m.commitWith(version)
	assert.Equal(m.t, c.contents, m.objects[c.key].contents, "%+v has other contents", c)
	// Another program can restore the state that a late request expects.
	late := version < m.arrived[c.key]
	assert.True(m.t, !late || m.theirs[c.key], "%+v undoes version %d", c, m.arrived[c.key])
	if late {
		return
	}
	if c.log && strings.HasPrefix(replaced.contents, "theirs") {
		assert.True(m.t, m.resolved[c.key], "%+v replaces another program's object", c)
	}
	m.arrived[c.key] = version
	m.theirs[c.key] = false

	for _, earlier := range m.commits {
		awaited := !earlier.log || c.contents == ""
		if earlier.version < version && awaited {
			assert.GreaterOrEqual(m.t, m.arrived[earlier.key], earlier.version, "%+v overtakes %+v", c, earlier)
		}
	}
	m.checkCheckpoints()
}

// checkCheckpoints states the order as a job that resumes from the origin relies on it.
func (m *model) checkCheckpoints() {
	for key := range m.objects {
		if dir, ok := strings.CutSuffix(key, "/marker"); ok {
			assert.Contains(m.t, m.objects, dir+"/data", "a marker lacks its data")
		}
	}
	for _, key := range []string{"latest", "history"} {
		names := strings.Fields(m.objects[key].contents)
		if len(names) > 0 && !m.touched[key] {
			assert.Contains(m.t, m.objects, names[len(names)-1]+"/marker", "%s names a missing checkpoint", key)
		}
	}
}

func (m *model) checkFinalState() {
	got := m.contents()
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.commits {
		assert.GreaterOrEqual(m.t, m.arrived[c.key], c.version, "%+v never arrived", c)
	}
	changedLater := func(key, _ string) bool { return m.theirs[key] }
	maps.DeleteFunc(got, changedLater)
	maps.DeleteFunc(m.files, changedLater)
	assert.Equal(m.t, m.files, got)
	for id, hasParts := range m.uploads {
		assert.False(m.t, hasParts, "upload %s remains", id)
	}
	assert.Zero(m.t, m.shard.Usage(1).DirtyBytes)
}
