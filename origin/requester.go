package origin

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// A Requester is a program on whose behalf a node without credentials of its own, the local cache, makes
// requests. It has its own [Origin] for each URL, so that its denials, outages and limits affect no other.
// It is safe for concurrent use.
type Requester struct {
	id       string
	store    Store
	ctx      context.Context
	cancel   context.CancelFunc
	answered *atomic.Bool // see Requesters

	mu      sync.Mutex
	origins map[string]*Origin // by URL; nil once the requester has been removed
}

// ID returns the ID under which the requester was added, or "" if r is nil.
func (r *Requester) ID() string {
	if r == nil {
		return ""
	}
	return r.id
}

// Context returns a context that ends when the requester is removed.
func (r *Requester) Context() context.Context { return r.ctx }

// Silence returns the longest time for which one of the requester's origins has been asked without answering.
func (r *Requester) Silence() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	var longest time.Duration
	for _, o := range r.origins {
		longest = max(longest, o.monitor.silence())
	}
	return longest
}

func (r *Requester) close() {
	r.cancel()
	r.mu.Lock()
	origins := r.origins
	r.origins = nil
	r.mu.Unlock()
	for _, o := range origins {
		_ = o.Close()
	}
}

type requesterKey struct{}

// WithRequester returns a context for work on behalf of r, which may be nil.
func WithRequester(ctx context.Context, r *Requester) context.Context {
	return context.WithValue(ctx, requesterKey{}, r)
}

// RequesterOf returns the requester of a context, or nil.
func RequesterOf(ctx context.Context) *Requester {
	r, _ := ctx.Value(requesterKey{}).(*Requester)
	return r
}

// For returns the origin through which the context's requester reads o's URL, or o if there is no requester.
// The caller must not close the result.
func (o *Origin) For(ctx context.Context) *Origin {
	r := RequesterOf(ctx)
	if r == nil {
		return o
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.origins == nil {
		return o
	}
	if r.origins[o.url] == nil {
		driver, err := openDriver([]Store{r.store}, o.url)
		if err != nil {
			driver = failingDriver{err: fmt.Errorf("%w: %w", ErrMisconfigured, err)}
		}
		own := newOrigin(o.url, o.location, driver, o.partitions.memory)
		own.classifier = r.store.Classifier
		own.monitor.answered = r.answered
		own.mayBeEmpty = o.mayBeEmpty
		own.LimitConnections(o.partitions.connections)
		r.origins[o.url] = own
	}
	return r.origins[o.url]
}

// Requesters is the set of a node's requesters. It is safe for concurrent use, and its zero value is empty.
type Requesters struct {
	// answered is set once any requester has got an answer. A local cache serves one service, so a requester
	// that arrives during an outage has not mistyped the endpoint.
	answered atomic.Bool

	mu   sync.Mutex
	byID map[string]*Requester
}

// Add adds a requester that reads from a store, until remove is called. The ID must not be in use.
func (s *Requesters) Add(id string, store Store) (remove func()) {
	r := &Requester{id: id, store: store, answered: &s.answered, origins: map[string]*Origin{}}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byID == nil {
		s.byID = map[string]*Requester{}
	}
	s.byID[id] = r
	return func() {
		s.mu.Lock()
		delete(s.byID, id)
		s.mu.Unlock()
		r.close()
	}
}

// Get returns the requester with an ID, or nil.
func (s *Requesters) Get(id string) *Requester {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byID[id]
}

var errNoRequester = fmt.Errorf("%w: the program that made the request has left the local cache; run it again",
	ErrDenied)

// RequesterStores returns the stores of a node that has only requesters' credentials. They contain every URL, and
// deny every request that has no requester.
func RequesterStores() []Store {
	deny := func(string) (Driver, error) { return failingDriver{err: errNoRequester}, nil }
	var stores []Store
	for _, scheme := range Schemes {
		stores = append(stores, Store{URL: SchemeRoot(scheme), Open: deny})
	}
	return stores
}

// SchemeRoot returns the canonical URL that contains all others of a scheme.
func SchemeRoot(scheme string) string {
	if scheme == "file" {
		return "file:///"
	}
	return scheme + "://"
}

// A failingDriver answers each read with the same error.
type failingDriver struct {
	ReadOnly
	err error
}

func (d failingDriver) Stat(context.Context, string) (Object, error) { return Object{}, d.err }
func (d failingDriver) List(context.Context, Query) (Page, error)    { return Page{}, d.err }
func (failingDriver) Close() error                                   { return nil }

func (d failingDriver) Read(context.Context, Range) (Object, io.ReadCloser, error) {
	return Object{}, nil, d.err
}
