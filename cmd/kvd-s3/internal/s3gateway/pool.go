package s3gateway

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/promstats"
)

// idleTimeout is how long an unused connection, from a caller or to the cluster, is kept.
const idleTimeout = 10 * time.Minute

// A pool shares one client among the requests that have the same token and namespace. It is safe
// for concurrent use.
type pool struct {
	cfg      core.Config
	registry prometheus.Registerer
	ctx      context.Context // canceled by close
	cancel   context.CancelFunc

	timeline sharedTimeline

	mu      sync.Mutex
	entries map[poolKey]*entry
	dials   int // distinguishes the metrics of an entry from those of the one it replaces
}

type poolKey struct {
	token     token
	namespace string
}

// An entry is closed once it has left pool.entries and has no users.
type entry struct {
	key    poolKey
	dialed chan struct{} // closed once client or err is set
	client *core.Client
	err    error
	close  func()

	// Guarded by pool.mu.
	users  int // requests, plus one while dialing
	idle   *time.Timer
	opened time.Time // the client uses no metadata that was cached before this time
}

func newPool(cfg core.Config, registry prometheus.Registerer) *pool {
	ctx, cancel := context.WithCancel(context.Background())
	return &pool{
		cfg:      cfg,
		registry: registry,
		ctx:      ctx,
		cancel:   cancel,
		entries:  map[poolKey]*entry{},
	}
}

// learnTimeline asks for the gateway's timeline in the background. That needs no token.
func (p *pool) learnTimeline() { go p.timeline.learn(p.ctx, p.config(token{})) }

// acquire returns the entry for key, which may still be dialing. The caller must release it.
func (p *pool) acquire(key poolKey) *entry {
	p.mu.Lock()
	defer p.mu.Unlock()
	e := p.entries[key]
	if e == nil {
		key.namespace = strings.Clone(key.namespace) // it aliases the request's buffer
		e = &entry{key: key, dialed: make(chan struct{}), close: func() {}, users: 1}
		e.idle = time.AfterFunc(idleTimeout, func() { p.expire(e) })
		p.entries[key] = e
		p.dials++
		go p.dial(e, p.dials)
	}
	e.users++
	e.idle.Reset(idleTimeout)
	return e
}

func (p *pool) dial(e *entry, serial int) {
	defer p.release(e)
	defer close(e.dialed)
	cfg := p.config(e.key.token)
	cfg.Namespace = e.key.namespace
	cfg.Timeline, e.err = p.timeline.get(p.ctx, cfg)
	if e.err == nil {
		e.client, e.err = core.Dial(p.ctx, cfg)
	}
	if e.err == nil && e.client.Evicts() {
		_ = e.client.Close()
		e.client = nil
		e.err = fmt.Errorf("%w: namespace %s evicts, so it is no bucket; use the SDK, or a namespace without --evict",
			kvd.ErrInvalid, cfg.Namespace)
	}
	if e.err != nil {
		p.evict(e)
		return
	}
	labels := prometheus.Labels{"namespace": e.key.namespace, "client": strconv.Itoa(serial)}
	registry := prometheus.WrapRegistererWith(labels, p.registry)
	collector := promstats.Collector(e.client.Stats)
	registry.MustRegister(collector)
	e.close = func() {
		registry.Unregister(collector)
		_ = e.client.Close()
	}
}

// wait returns the entry's client once it is connected.
func (e *entry) wait(ctx context.Context) (*core.Client, error) {
	select {
	case <-e.dialed:
		return e.client, e.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// reopen makes a connected entry's client count as opened no earlier than the given time.
func (p *pool) reopen(e *entry, earliest time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e.opened.Before(earliest) {
		e.opened = time.Now()
		e.client.Reopen()
	}
}

func (p *pool) release(e *entry) {
	p.mu.Lock()
	e.users--
	unused := e.users == 0 && p.entries[e.key] != e
	p.mu.Unlock()
	if unused {
		e.close()
	}
}

// evict makes later requests dial again. Those that are using e are not affected.
func (p *pool) evict(e *entry) {
	p.mu.Lock()
	present := p.entries[e.key] == e
	if present {
		delete(p.entries, e.key)
		e.idle.Stop()
	}
	unused := present && e.users == 0
	p.mu.Unlock()
	if unused {
		e.close()
	}
}

func (p *pool) close() {
	p.cancel()
	for _, e := range p.all() {
		p.evict(e)
	}
}

// namespaces returns the namespaces in which a token has any right.
func (p *pool) namespaces(ctx context.Context, t token) ([]admin.Namespace, error) {
	a, err := admin.Dial(p.config(t).Config)
	if err != nil {
		return nil, err
	}
	defer func() { _ = a.Close() }()
	return a.Namespaces(ctx)
}

func (p *pool) config(t token) core.Config {
	cfg := p.cfg
	if !t.account {
		cfg.Token = t.text()
		cfg.TokenFile = ""
	}
	return cfg
}
