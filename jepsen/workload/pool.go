package workload

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/jepsen/history"
)

// Settings configures a workload.
type Settings struct {
	Keys             int // number of active keys
	Processes        int // number of processes
	Nodes            int // number of nodes
	MinSize, MaxSize int // value size in bytes
	// SharedMount says that all nodes see the origin through the mount of node 1.
	SharedMount bool
	// A key is replaced with a new one after OpsPerKey operations, or after UnknownsPerKey
	// operations with an unknown outcome. The cost of checking its history grows steeply with both.
	OpsPerKey, UnknownsPerKey int
}

// Key is a key under test, or a prefix in the list and set workloads.
type Key struct {
	Name    string
	ops     int
	unknown int
	made    int // number of set elements created
	// version is the newest version observed.
	version uint64
}

// Pool holds the active keys. It is safe for concurrent use.
type Pool struct {
	set    Settings
	prefix string
	values atomic.Uint64
	mu     struct {
		sync.Mutex
		active []*Key
		all    []*Key
	}
}

func newPool(prefix string, set Settings) *Pool {
	p := &Pool{set: set, prefix: prefix}
	p.mu.active = make([]*Key, max(1, set.Keys))
	for i := range p.mu.active {
		p.mu.active[i] = p.freshLocked()
	}
	return p
}

func (p *Pool) freshLocked() *Key {
	k := &Key{Name: fmt.Sprintf("%s%06d", p.prefix, len(p.mu.all))}
	p.mu.all = append(p.mu.all, k)
	return k
}

// take picks an active key, increments its operation count, and returns the key and its newest
// observed version.
func (p *Pool) take(rng *rand.Rand) (*Key, uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.takeLocked(rng.IntN(len(p.mu.active)))
}

func (p *Pool) takeLocked(i int) (*Key, uint64) {
	k := p.mu.active[i]
	if k.ops >= p.set.OpsPerKey || k.unknown >= p.set.UnknownsPerKey {
		k = p.freshLocked()
		p.mu.active[i] = k
	}
	k.ops++
	return k, k.version
}

// takeSome chooses up to n different keys.
func (p *Pool) takeSome(rng *rand.Rand, n int) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	var names []string
	for _, i := range rng.Perm(len(p.mu.active))[:min(n, len(p.mu.active))] {
		k, _ := p.takeLocked(i)
		names = append(names, k.Name)
	}
	return names
}

// find returns the active key with the given name, or nil.
func (p *Pool) find(name string) *Key {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range p.mu.active {
		if k.Name == name {
			return k
		}
	}
	return nil
}

// element allocates the next element of a random set, replacing the set if it is full.
func (p *Pool) element(rng *rand.Rand, most int) (prefix string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := rng.IntN(len(p.mu.active))
	if p.mu.active[i].made >= most {
		p.mu.active[i] = p.freshLocked()
	}
	k, _ := p.takeLocked(i)
	k.made++
	return k.Name, k.made
}

// observe records an operation's result. It ignores the version returned by a failed conditional
// write. That version could become a later precondition, and the checker would not know which value
// it belongs to.
func (p *Pool) observe(k *Key, op *history.Op) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case op.Outcome == history.Unknown:
		k.unknown++
	case op.Outcome == history.OK && (op.Kind == history.Get || op.Kind.Stores()):
		k.version = max(k.version, op.Version)
	}
}

// Names returns all keys ever used and the active ones.
func (p *Pool) Names() (all, active []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range p.mu.all {
		all = append(all, k.Name)
	}
	for _, k := range p.mu.active {
		active = append(active, k.Name)
	}
	return all, active
}

// store returns an operation that writes a unique value.
func (p *Pool) store(rng *rand.Rand, kind history.Kind, key string) *history.Op {
	return &history.Op{Kind: kind, Key: key, Value: p.values.Add(1), Size: p.size(rng)}
}

// size returns a random value size, skewed toward small values.
func (p *Pool) size(rng *rand.Rand) int {
	low, high := p.set.MinSize, p.set.MaxSize
	for low < high && rng.IntN(3) > 0 {
		high = max(low, high/2)
	}
	return low + rng.IntN(high-low+1)
}
