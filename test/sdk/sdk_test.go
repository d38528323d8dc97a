package sdk

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	kib = 1 << 10
	mib = 1 << 20
	// maxSize limits values. It is enough for an origin object to have two owners.
	maxSize = 5 * mib
)

// kinds are the namespaces under test. The small limits make the cluster evict values. Those whose names
// start with "url" are reached through the URL of a prefix.
var kinds = []admin.NamespaceSpec{
	{Name: "replicated"},
	{Name: "on-disk", MemoryQuota: 4 * mib},
	{Name: "immutable", Immutable: true},
	{Name: "evicting", Evict: true, StorageQuota: 8 * mib},
	{Name: "cache", Origin: inStore},
	{Name: "cache-on-disk", Origin: inStore, MemoryQuota: 4 * mib},
	{Name: "writable", Origin: inStore, Writable: true},
	{Name: "writable-evicted", Origin: inStore, Writable: true, DirtyLimit: 4 * mib},
	{Name: "url-cache", Origin: inStore},
	{Name: "url-writable", Origin: inStore, Writable: true},
}

// slowKinds are left to the full tier, because each differs in one setting from a kind that is not.
var slowKinds = []string{"on-disk", "immutable", "cache", "writable", "url-cache"}

// keys are few and sorted, so that operations meet and the model can enumerate them.
var keys = []string{
	"a/0", "a/1", "a/10", "a/2", "a/x/0", "a/x/1", "a/y/0", "ab", "b/0", "b/1", "b/2", "b/x/0", "c/0", "c/1", "top",
}

var prefixes = []string{"", "a", "a/", "a/", "a/1", "a/x/", "b/", "b/", "b/x/", "c/", "none/"}

func keysUnder(prefix string) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !strings.HasPrefix(key, prefix) })
}

type operation struct {
	weight  int
	applies func(*model) bool
	run     func(*world)
}

func always(*model) bool       { return true }
func writable(m *model) bool   { return !m.readOnly() }
func replicated(m *model) bool { return !m.hasOrigin() }

var operations = []operation{
	{weight: 6, applies: always, run: (*world).get},
	{weight: 8, applies: always, run: (*world).getMany},
	{weight: 3, applies: always, run: (*world).stat},
	{weight: 5, applies: always, run: (*world).open},
	{weight: 1, applies: always, run: (*world).writeRange},
	{weight: 8, applies: always, run: (*world).list},
	{weight: 6, applies: always, run: (*world).resume},
	{weight: 1, applies: always, run: (*world).refusedWrite},

	{weight: 5, applies: writable, run: (*world).put},
	{weight: 2, applies: writable, run: (*world).putMany},
	{weight: 4, applies: writable, run: (*world).compose},
	{weight: 3, applies: writable, run: (*world).rewrite},
	{weight: 2, applies: writable, run: (*world).multipart},
	{weight: 3, applies: writable, run: (*world).copy},
	{weight: 2, applies: writable, run: (*world).rename},
	{weight: 3, applies: writable, run: (*world).append},
	{weight: 2, applies: writable, run: (*world).delete},
	{weight: 1, applies: writable, run: (*world).deleteMany},
	{weight: 1, applies: replicated, run: (*world).expire},

	{weight: 5, applies: (*model).hasOrigin, run: (*world).changeOrigin},
	{weight: 2, applies: (*model).hasOrigin, run: (*world).reopen},
	{weight: 3, applies: (*model).hasOrigin, run: (*world).evict},
	{weight: 1, applies: (*model).hasOrigin, run: (*world).warm},
	{weight: 1, applies: (*model).hasOrigin, run: (*world).openRevision},
	{weight: 1, applies: (*model).readOnly, run: (*world).listing},
}

func TestModel(t *testing.T) {
	seed := testutil.Seed(t)
	episodes := 5
	if testutil.Brief() {
		episodes = 1
	}
	c := startCluster(t)
	// The episodes mostly wait, so more of them run at once than -parallel would allow.
	var running errgroup.Group
	if testutil.Race {
		// Clients take an overloaded cluster for one without a quorum, which the model does not describe.
		running.SetLimit(3)
	}
	for i, kind := range kinds {
		if testing.Short() && slices.Contains(slowKinds, kind.Name) {
			continue
		}
		running.Go(func() error {
			for episode := range episodes {
				spec := kind
				spec.Name = fmt.Sprintf("%s-%d", kind.Name, episode)
				random := rand.New(rand.NewPCG(seed, uint64(episode*len(kinds)+i)))
				t.Run(spec.Name, func(t *testing.T) { newWorld(t, c, spec, random).runEpisode() })
			}
			return nil
		})
	}
	require.NoError(t, running.Wait())
}

// A world is one episode: a namespace, its model, and the calls that are in progress. Its random
// choices depend only on the model, so that a seed repeats them.
type world struct {
	admin  *admin.Client
	t      *testing.T
	ctx    context.Context
	random *rand.Rand
	model  *model
	origin string // the directory, if the namespace has one

	writers []caller // whose tokens may read and write
	reader  caller   // whose token may only read
	views   []view   // of revisions

	retired   map[string]version // a version that each key used to have
	suspended []func()           // the second halves of operations
	blobs     int                // the multipart blobs that are open
	lastID    int
	history   []string
}

// A caller is a client with a name for the history.
type caller struct {
	*client.Client
	name string
}

func newWorld(t *testing.T, c *cluster, spec admin.NamespaceSpec, random *rand.Rand) *world {
	w := &world{t: t, ctx: t.Context(), random: random, retired: map[string]version{}}
	w.admin = c.admin
	if spec.Origin != "" {
		w.origin = filepath.Join(c.store, spec.Name)
		spec.Origin = "file://" + w.origin
		require.NoError(t, os.Mkdir(w.origin, 0o700))
	}
	target := spec.Name
	if strings.HasPrefix(spec.Name, "url") {
		for _, neighbor := range []string{"a", "prefix.", "prefix0"} {
			require.NoError(t, os.WriteFile(filepath.Join(w.origin, neighbor), nil, 0o600))
		}
		w.origin = filepath.Join(w.origin, "prefix")
		require.NoError(t, os.Mkdir(w.origin, 0o700))
		target = "file://" + w.origin
	}
	w.model = newModel(spec)
	_, err := c.admin.CreateNamespace(w.ctx, spec)
	require.NoError(t, err)

	grant := admin.Grant{Namespace: spec.Name, Read: true}
	w.reader = caller{c.dial(t, target, grant, "auto"), "reader"}
	grant.Write = true
	for _, transport := range []string{"shm", "tcp", "grpc"} {
		w.writers = append(w.writers, caller{c.dial(t, target, grant, transport), transport})
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("history:\n%s", strings.Join(w.history, "\n"))
		}
	})
	return w
}

func (w *world) runEpisode() {
	var choices []operation
	for _, op := range operations {
		if op.applies(w.model) {
			choices = append(choices, slices.Repeat([]operation{op}, op.weight)...)
		}
	}
	if w.model.hasOrigin() {
		w.fillOrigin()
	}
	const rounds = 2
	steps := 75
	if testing.Short() {
		steps = 20
	}
	for round := range rounds {
		if round > 0 {
			w.flush()
			w.logf("pause") // nodes evict once a second
			time.Sleep(1100 * time.Millisecond)
		}
		for range steps {
			pick(w, choices).run(w)
		}
	}
	for len(w.suspended) > 0 {
		w.resume()
	}
	w.flush()
	w.readBatch(w.currentView(), w.currentView().requests(keys))
}

// suspend leaves the rest of an operation for later, so that others run in between.
func (w *world) suspend(rest func()) { w.suspended = append(w.suspended, rest) }

func (w *world) resume() {
	if len(w.suspended) == 0 {
		return
	}
	i := w.random.IntN(len(w.suspended))
	rest := w.suspended[i]
	w.suspended = slices.Delete(w.suspended, i, i+1)
	rest()
}

func (w *world) logf(format string, args ...any) {
	w.history = append(w.history, fmt.Sprintf("%4d ", len(w.history))+fmt.Sprintf(format, args...))
}

// requireError fails unless err matches one of the wanted errors, which may include nil.
func (w *world) requireError(err error, wanted ...error) {
	w.t.Helper()
	if !slices.ContainsFunc(wanted, func(want error) bool { return errors.Is(err, want) }) {
		w.t.Fatalf("got error %v, want one of %v", err, wanted)
	}
}

func pick[T any](w *world, choices []T) T { return choices[w.random.IntN(len(choices))] }

// pickSome returns one to limit choices, which may repeat.
func pickSome[T any](w *world, choices []T, limit int) []T {
	some := make([]T, 1+w.random.IntN(limit))
	for i := range some {
		some[i] = pick(w, choices)
	}
	return some
}

func (w *world) oneIn(n int) bool { return w.random.IntN(n) == 0 }

// pickRange returns a range of a value, which often begins or ends at a boundary.
func (w *world) pickRange(size int) (offset, length int) {
	point := func() int {
		anywhere := w.random.IntN(size + 1)
		return pick(w, []int{0, size, anywhere, anywhere, anywhere / (32 * kib) * (32 * kib), anywhere / mib * mib})
	}
	a := point()
	b := point()
	return min(a, b), max(a, b) - min(a, b)
}

// noise is the source of all contents.
var noise = sync.OnceValue(func() []byte {
	data := make([]byte, 2*maxSize)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return data
})

// pickData returns contents that are often just below or above the size of a block or a chunk.
func (w *world) pickData() []byte {
	small := 1 + w.random.IntN(200)
	medium := w.random.IntN(200 * kib)
	large := mib + w.random.IntN(mib)
	near := w.random.IntN(3) - 1
	size := pick(w, []int{0, small, small, small, 32*kib + near, medium, medium, mib + near, large, large})
	if w.oneIn(30) {
		size = 4*mib + small
	}
	return noise()[w.random.IntN(maxSize):][:size:size]
}

func (w *world) newValue(data []byte, a attributes) *value {
	w.lastID++
	return &value{id: w.lastID, data: data, attributes: a}
}
