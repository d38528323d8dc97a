package conn

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
)

// These constants bound how long Discover waits for the remaining endpoints after the first
// response. Within the bounds, it waits twice as long as that response took.
const (
	minDiscoverWait = 100 * time.Millisecond
	maxDiscoverWait = 500 * time.Millisecond
)

// A binding names the cluster that requests are meant for.
type binding struct {
	id    atomic.Pointer[string] // nil until Bind, and constant afterward
	epoch uint32
}

func (b *binding) clusterID() string {
	if id := b.id.Load(); id != nil {
		return *id
	}
	return ""
}

// ClusterID returns the ID of the cluster that the Pool is bound to, or "" if it is unbound.
func (p *Pool) ClusterID() string { return p.binding.Load().clusterID() }

// Epoch returns the number of calls of Rebind.
func (p *Pool) Epoch() uint32 { return p.binding.Load().epoch }

// Rebind moves the Pool to the successor of its cluster. The Remotes that Get has returned so far stay
// bound to the predecessor.
func (p *Pool) Rebind(id string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	b := &binding{epoch: p.Epoch() + 1}
	b.id.Store(&id)
	p.binding.Store(b)
	for addr, r := range p.mu.remotes {
		p.mu.remotes[addr] = p.newRemote(addr, r.cc, r.reach, b)
	}
}

// Bind restricts the Pool to one cluster. It returns kvd.ErrWrongCluster if the Pool is
// already bound to another. An empty id is ignored.
func (p *Pool) Bind(id string) error {
	if id == "" || p.binding.Load().id.CompareAndSwap(nil, &id) || id == p.ClusterID() {
		return nil
	}
	return fmt.Errorf("%w: node belongs to cluster %s, expected %s", kvd.ErrWrongCluster, id, p.ClusterID())
}

// boundConn adds a cluster ID to every RPC and stream. Checking once per address would not
// be enough, because gRPC reconnects transparently and another cluster may have taken the address.
type boundConn struct {
	cc      grpc.ClientConnInterface
	binding *binding
	addr    string
	renewal *Renewal
	bearer  *bearer
}

func (c boundConn) withClusterID(ctx context.Context) context.Context {
	if id := c.binding.clusterID(); id != "" {
		return metadata.AppendToOutgoingContext(ctx, kvdv1.ClusterIDHeader, id)
	}
	return ctx
}

func (c boundConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	token := c.bearer.token(tokenCheckInterval)
	err := c.cc.Invoke(c.withClusterID(ctx), method, req, resp, opts...)
	return c.mark(ctx, token, err)
}

func (c boundConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	token := c.bearer.token(tokenCheckInterval)
	stream, err := c.cc.NewStream(c.withClusterID(ctx), desc, method, opts...)
	if err != nil {
		return nil, c.mark(ctx, token, err)
	}
	return markingStream{stream, ctx, c, token}, nil
}

// Status fetches a node's status. If the Pool is bound by the time the response arrives, the node
// must belong to that cluster.
func (p *Pool) Status(ctx context.Context, addr string) (*kvdv1.StatusResponse, error) {
	r, err := p.Get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, p.cfg.ConnectTimeout)
	defer cancel()
	resp, err := r.Cluster.Status(ctx, &kvdv1.StatusRequest{})
	if err != nil {
		return nil, FromRPC(addr, err)
	}
	if err := CheckProtocol(addr, resp.GetProtocol()); err != nil {
		return nil, err
	}
	if p.ClusterID() == "" {
		return resp, nil
	}
	if resp.GetClusterId() == "" {
		return nil, noCluster(addr)
	}
	if err := p.Bind(resp.GetClusterId()); err != nil {
		return nil, fmt.Errorf("%s: %w", NodeName(addr), err)
	}
	return resp, nil
}

// CheckProtocol returns ErrIncompatible if the newest protocol version of the node at addr is too old.
// It applies to a node that has accepted a request, and so has not found the client too old.
func CheckProtocol(addr string, newest uint32) error {
	common := min(newest, compat.Protocol.Max)
	return compat.CheckProtocol("the "+NodeName(addr), compat.Only(common), "this client", compat.Protocol)
}

func noCluster(addr string) error {
	return &Error{Class: kvd.ErrUnavailable, Message: fmt.Sprintf("%s has not joined a cluster yet", NodeName(addr))}
}

// Discover binds an unbound Pool to the cluster that its endpoints report. It returns nil on
// success, a single kvd.ErrWrongCluster if the endpoints disagree, and otherwise each endpoint's error.
// A mismatch from an endpoint that responds after Discover has returned is only logged.
func (p *Pool) Discover(ctx context.Context) []error {
	if p.ClusterID() != "" {
		return nil
	}
	type result struct {
		index int
		id    string
		err   error
	}
	start := time.Now()
	results := make(chan result, len(p.cfg.Endpoints))
	failures := make([]error, len(p.cfg.Endpoints))
	for i, addr := range p.cfg.Endpoints {
		failures[i] = timedOut(addr) // replaced if the endpoint responds
		if !p.probes.Go(func() {
			resp, err := p.Status(context.WithoutCancel(ctx), addr)
			if err == nil && resp.GetClusterId() == "" {
				err = noCluster(addr)
			}
			p.LogMismatch(addr, err)
			results <- result{i, resp.GetClusterId(), err}
		}) {
			return []error{kvd.ErrClosed}
		}
	}
	clusters := map[string][]string{}
	var cutoff <-chan time.Time
collect:
	for range p.cfg.Endpoints {
		select {
		case r := <-results:
			if r.err != nil {
				failures[r.index] = r.err
				continue
			}
			clusters[r.id] = append(clusters[r.id], p.cfg.Endpoints[r.index])
			if cutoff == nil {
				cutoff = time.After(min(max(minDiscoverWait, 2*time.Since(start)), maxDiscoverWait))
			}
		case <-cutoff:
			break collect
		case <-ctx.Done():
			break collect
		}
	}
	if len(clusters) == 0 {
		return failures
	}
	if err := p.BindUnanimous(clusters); err != nil {
		return []error{err}
	}
	return nil
}

// BindUnanimous binds the Pool to the cluster that all endpoints reported. The clusters argument
// maps each reported cluster ID to its endpoints. It returns kvd.ErrWrongCluster if there are several
// IDs.
func (p *Pool) BindUnanimous(clusters map[string][]string) error {
	ids := slices.Sorted(maps.Keys(clusters))
	switch len(ids) {
	case 0:
		return nil
	case 1:
		return p.Bind(ids[0])
	}
	var parts []string
	for _, id := range ids {
		addrs := slices.Sorted(slices.Values(clusters[id]))
		parts = append(parts, fmt.Sprintf("cluster %s at %s", id, strings.Join(addrs, ", ")))
	}
	return fmt.Errorf("%w: the endpoints belong to %d clusters (%s); correct the endpoint list or specify a cluster ID",
		kvd.ErrWrongCluster, len(ids), strings.Join(parts, "; "))
}

// LogMismatch logs err if it is an kvd.ErrWrongCluster, at most once per address.
func (p *Pool) LogMismatch(addr string, err error) {
	if !errors.Is(err, kvd.ErrWrongCluster) {
		return
	}
	if _, logged := p.mismatches.LoadOrStore(addr, true); !logged {
		p.cfg.Logger.Error("ignoring a node that belongs to another cluster; check the endpoints",
			slog.String("address", addr), slog.Any("err", err))
	}
}
