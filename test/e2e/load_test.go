//go:build e2e || rdmaguest

package e2e

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// load runs concurrent writers on disjoint keys and tracks which values each key may hold. Each
// value contains the sequence number of its put.
type load struct {
	clients []*core.Client // assigned to writers round-robin
	prefix  string
	writers int
	keys    int // keys per writer

	history []*keyHistory
	acked   atomic.Int64
	unknown atomic.Int64
	refused atomic.Int64

	stop context.CancelFunc
	wg   sync.WaitGroup
}

// keyHistory records the puts to one key. Only that key's writer modifies it.
type keyHistory struct {
	key     string
	next    int
	acked   int    // sequence number of the last acknowledged put, or 0
	version uint64 // version of the last acknowledged put
	unknown map[int]bool
	errs    []error // errors from failed puts
	acks    atomic.Int64
}

func startLoad(t testing.TB, prefix string, clients ...*core.Client) *load {
	l := &load{clients: clients, prefix: prefix, writers: 6, keys: 8}
	for w := range l.writers {
		for k := range l.keys {
			l.history = append(l.history, &keyHistory{key: fmt.Sprintf("%s/%d/%d", prefix, w, k), unknown: map[int]bool{}})
		}
	}
	l.resume()
	t.Cleanup(l.pause)
	return l
}

func (l *load) resume() {
	ctx, stop := context.WithCancel(context.Background())
	l.stop = stop
	for w := range l.writers {
		l.wg.Add(1)
		go func() {
			defer l.wg.Done()
			for i := 0; ctx.Err() == nil; i++ {
				l.put(l.clients[w%len(l.clients)], l.history[w*l.keys+i%l.keys])
			}
		}()
	}
}

// pause stops the writers and waits for puts in flight.
func (l *load) pause() {
	l.stop()
	l.wg.Wait()
}

func (l *load) put(c *core.Client, h *keyHistory) {
	h.next++
	// Vary the value size to exercise many allocator size classes.
	value := fmt.Sprintf("%s#%d#%s", h.key, h.next, strings.Repeat("x", h.next*37%3000))
	version, err := c.Put(context.Background(), []byte(h.key), []byte(value))
	switch {
	case err == nil:
		h.acked, h.version = h.next, version
		h.acks.Add(1)
		l.acked.Add(1)
	case errors.Is(err, kvd.ErrOutcomeUnknown):
		h.unknown[h.next] = true
		h.errs = append(h.errs, err)
		l.unknown.Add(1)
	default:
		h.errs = append(h.errs, err)
		l.refused.Add(1)
	}
}

// awaitProgress waits until another put has been acknowledged for every key.
func (l *load) awaitProgress(t testing.TB) {
	t.Helper()
	before := make([]int64, len(l.history))
	for i, h := range l.history {
		before[i] = h.acks.Load()
	}
	await(t, "every key is written again", func() error {
		for i, h := range l.history {
			if h.acks.Load() == before[i] {
				return fmt.Errorf("no put of %s was acknowledged", h.key)
			}
		}
		return nil
	})
}

// verify checks that every key holds either its last acknowledged put or a put with an unknown
// outcome. The load must be paused.
func (l *load) verify(t testing.TB, c *core.Client) {
	t.Helper()
	for _, h := range l.history {
		ctx, cancel := withTimeout(waitTimeout)
		v, err := c.Get(ctx, []byte(h.key))
		cancel()
		if errors.Is(err, kvd.ErrNotFound) && h.acked == 0 {
			continue
		}
		require.NoError(t, err, "get %s, last acknowledged %d", h.key, h.acked)
		parts := strings.SplitN(string(v.Data), "#", 3)
		require.Len(t, parts, 3, "%s holds %.80q", h.key, v.Data)
		seq, err := strconv.Atoi(parts[1])
		require.NoError(t, err)
		require.Equal(t, h.key, parts[0])
		require.Equal(t, strings.Repeat("x", seq*37%3000), parts[2])
		require.GreaterOrEqual(t, v.Version, h.version, "%s is older than its acknowledged version", h.key)
		if v.Version == h.version {
			require.Equal(t, h.acked, seq, "%s has the acknowledged version but a different value", h.key)
		} else {
			require.True(t, h.unknown[seq], "%s holds put %d (version %d), "+
				"want the last acknowledged put %d (version %d); put %d is not among those with an unknown outcome",
				h.key, seq, v.Version, h.acked, h.version, seq)
		}
	}
}

// errors returns the errors of all failed puts.
func (l *load) errors() []error {
	var errs []error
	for _, h := range l.history {
		errs = append(errs, h.errs...)
	}
	return errs
}

// fill writes n values of the given size under a key prefix and returns them by key.
func fill(t testing.TB, c *core.Client, prefix string, n, size int) map[string]string {
	t.Helper()
	values := make(map[string]string, n)
	var keys []string
	for i := range n {
		k := fmt.Sprintf("%s/%06d", prefix, i)
		values[k] = valueOf(k, size)
		keys = append(keys, k)
	}
	var next atomic.Int64
	var wg sync.WaitGroup
	errs := make([]error, 16)
	for w := range errs {
		wg.Go(func() {
			for {
				i := int(next.Add(1)) - 1
				if i >= n || errs[w] != nil {
					return
				}
				ctx, cancel := withTimeout(waitTimeout)
				_, errs[w] = c.Put(ctx, []byte(keys[i]), []byte(values[keys[i]]))
				cancel()
			}
		})
	}
	wg.Wait()
	require.NoError(t, errors.Join(errs...))
	return values
}

// valueOf returns an incompressible value of the given size, derived from key.
func valueOf(key string, size int) string {
	b := make([]byte, size)
	x := uint64(len(key)) + 0x9e3779b97f4a7c15
	for _, c := range []byte(key) {
		x = (x ^ uint64(c)) * 0x100000001b3
	}
	for i := range b {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		b[i] = byte(x >> 32)
	}
	return string(b)
}

// checkValues reads every key in values and compares the result.
func checkValues(t testing.TB, c *core.Client, values map[string]string, opts ...core.ReadOption) {
	t.Helper()
	for k, want := range values {
		ctx, cancel := withTimeout(waitTimeout)
		v, err := c.Get(ctx, []byte(k), opts...)
		cancel()
		require.NoError(t, err, k)
		require.True(t, want == string(v.Data), "wrong value for %s", k)
	}
}

// warmUp reads values until the client is connected to every node, has cached every location and
// uses only one-sided reads.
func warmUp(t testing.TB, c *core.Client, values map[string]string) {
	t.Helper()
	await(t, "every get is one-sided", func() error {
		before := c.Stats()
		checkValues(t, c, values)
		d := c.Stats().Sub(before)
		for _, g := range d.Gets {
			if g.Transport == kvd.TransportGRPC {
				return fmt.Errorf("%d of %d gets over gRPC: %v", g.Count, len(values), d.Fallbacks)
			}
		}
		if d.LocationMisses > 0 {
			return fmt.Errorf("%d location cache misses", d.LocationMisses)
		}
		for _, p := range c.Stats().Peers {
			if !p.Connected {
				return fmt.Errorf("node %d is not connected: %s", p.NodeID, p.Reason)
			}
		}
		return nil
	})
}

func getsVia(s kvd.Stats, names ...string) (n uint64) {
	for _, g := range s.Gets {
		for _, name := range names {
			if g.Transport == name {
				n += g.Count
			}
		}
	}
	return n
}

func sum(counts map[string]uint64) (n uint64) {
	for _, c := range counts {
		n += c
	}
	return n
}

// timed returns how long f takes.
func timed(f func()) time.Duration {
	start := time.Now()
	f()
	return time.Since(start)
}
