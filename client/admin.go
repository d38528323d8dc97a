package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Client administers one cluster. It needs no namespace or session, so it can inspect a cluster
// that is unable to serve data. It is safe for concurrent use.
type Admin struct {
	cfg  Config
	pool *pool
	// known gives addresses beyond the endpoints; may be nil.
	known           func() []string
	leaders         shardLeaders
	onWait          func(WaitInfo) // may be nil
	readOnlyTimeout time.Duration  // defaultReadOnlyTimeout, except in tests
	mu              struct {
		sync.Mutex
		members map[uint64]string // addresses by node ID
		cluster string            // that the endpoints agreed on; "": not asked yet
	}
}

// NodeStatus holds a node's status or the error that prevented fetching it.
type NodeStatus struct {
	NodeID  uint64 // zero if unknown
	Address string
	Status  *kvdv1.StatusResponse // nil if Err is set
	Err     error
}

// Dial returns a Client that connects on first use. Settings that concern only reads or a namespace
// are ignored.
//
// The Client is bound to cfg.ClusterID or, if that is empty, to the cluster that the endpoints
// report on the first call. A call that reaches another cluster has no effect and fails with
// [client.ErrWrongCluster].
func DialAdmin(cfg Config) (*Admin, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	p, err := newPool(cfg)
	if err != nil {
		return nil, err
	}
	return newAdmin(cfg, p, nil), nil
}

func newAdmin(cfg Config, p *pool, known func() []string) *Admin {
	a := &Admin{cfg: cfg, pool: p, known: known, readOnlyTimeout: defaultReadOnlyTimeout}
	a.mu.members = make(map[uint64]string)
	return a
}

// Close closes the Client's connections.
func (a *Admin) Close() error {
	a.pool.close()
	return nil
}

func (a *Admin) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, a.cfg.CallTimeout)
}

// addresses returns the configured endpoints followed by the addresses of known members.
func (a *Admin) addresses() []string {
	list := slices.Clone(a.cfg.Endpoints)
	if a.known != nil {
		list = append(list, a.known()...)
	}
	a.mu.Lock()
	for _, addr := range a.mu.members {
		list = append(list, addr)
	}
	a.mu.Unlock()
	seen := make(map[string]bool)
	return slices.DeleteFunc(list, func(addr string) bool {
		if seen[addr] {
			return true
		}
		seen[addr] = true
		return false
	})
}

// Status returns the status of every endpoint and member, sorted by node ID. Unreachable nodes have
// Err set. The call itself fails only if no node responds, or with [client.ErrWrongCluster] if an
// endpoint belongs to another cluster.
func (a *Admin) Status(ctx context.Context) ([]NodeStatus, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	byAddr := make(map[string]NodeStatus)
	for {
		var pending []string
		for _, addr := range a.addresses() {
			if _, done := byAddr[addr]; !done {
				pending = append(pending, addr)
			}
		}
		if len(pending) == 0 {
			break
		}
		for _, s := range a.fetchStatuses(ctx, pending) {
			byAddr[s.Address] = s
		}
	}
	want, err := a.checkEndpoints(byAddr)
	if err != nil {
		return nil, err
	}
	for addr, s := range byAddr {
		// If another cluster has taken over a member's address, report only that member as failed.
		// The caller's configuration is not at fault.
		if id := s.Status.GetClusterId(); want != "" && id != "" && id != want {
			byAddr[addr] = NodeStatus{Address: addr, Err: isOfAnother(addr, id, want)}
		}
	}
	return a.mergeStatus(byAddr)
}

// checkEndpoints verifies that all responding endpoints belong to the expected cluster. It returns
// the cluster ID, or "" if that is still unknown.
func (a *Admin) checkEndpoints(byAddr map[string]NodeStatus) (id string, err error) {
	ids := &identities{}
	ids.mu.of = map[string]string{}
	id = a.want()
	var wrong []error
	for _, addr := range a.cfg.Endpoints {
		s := byAddr[addr]
		if errors.Is(s.Err, ErrWrongCluster) {
			wrong = append(wrong, s.Err)
		}
		if of := s.Status.GetClusterId(); of != "" {
			ids.mu.of[addr], id = of, of
		}
	}
	if len(wrong) > 0 {
		return "", &rpcError{class: ErrWrongCluster, text: sentence(wrong)}
	}
	return id, ids.differ()
}

func isOfAnother(addr, id, want string) error {
	return &rpcError{class: ErrWrongCluster, text: fmt.Sprintf("node at %s: %v: it is of cluster %s: want %s", addr, ErrWrongCluster, id, want)}
}

// fetchStatuses fetches the status of each address concurrently.
func (a *Admin) fetchStatuses(ctx context.Context, addrs []string) []NodeStatus {
	responses := make([]NodeStatus, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			responses[i] = NodeStatus{Address: addr}
			responses[i].Status, responses[i].Err = a.fetchStatus(ctx, addr)
			responses[i].NodeID = responses[i].Status.GetNodeId()
		})
	}
	wg.Wait()
	return responses
}

func (a *Admin) fetchStatus(ctx context.Context, addr string) (*kvdv1.StatusResponse, error) {
	r, err := a.pool.get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.ConnectTimeout)
	defer cancel()
	resp, err := r.cluster.Status(ctx, &kvdv1.StatusRequest{})
	if err != nil {
		return nil, rpcFailed(addr, err)
	}
	switch id, want := resp.GetClusterId(), a.want(); {
	case want == "" || id == want:
	case id == "":
		return nil, &rpcError{class: ErrUnavailable, text: fmt.Sprintf("node at %s: it is of no cluster yet: want %s", addr, want)}
	default:
		return nil, isOfAnother(addr, id, want)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, m := range resp.GetMembers() {
		if m.GetAddress() != "" {
			a.mu.members[m.GetNodeId()] = m.GetAddress()
		}
	}
	return resp, nil
}

// mergeStatus returns one entry per node, since a node may be reachable at several addresses. It
// also returns an error if no node responded.
func (a *Admin) mergeStatus(byAddr map[string]NodeStatus) ([]NodeStatus, error) {
	a.mu.Lock()
	idOf := make(map[string]uint64)
	for id, addr := range a.mu.members {
		idOf[addr] = id
	}
	a.mu.Unlock()
	responded := make(map[uint64]bool)
	var list []NodeStatus
	var failures []error
	for _, addr := range a.addresses() {
		s, ok := byAddr[addr]
		if ok && s.Err == nil && !responded[s.NodeID] {
			responded[s.NodeID] = true
			list = append(list, s)
		}
	}
	for _, addr := range a.addresses() {
		s, ok := byAddr[addr]
		if !ok || s.Err == nil {
			continue
		}
		s.NodeID = idOf[addr]
		if s.NodeID == 0 || !responded[s.NodeID] {
			list = append(list, s)
			failures = append(failures, s.Err)
		}
	}
	slices.SortStableFunc(list, func(x, y NodeStatus) int { return cmp.Compare(x.NodeID-1, y.NodeID-1) })
	if len(responded) == 0 {
		return list, dialFailed(failures)
	}
	return list, nil
}

// callMeta calls callAnyNode for a request served by the meta group leader.
func (a *Admin) callMeta(ctx context.Context, op string, f func(ctx context.Context, r *remote) error) error {
	return a.callAnyNode(ctx, op, 0, f)
}

// callAnyNode tries f on each node in turn, following hints to the shard's leader, until it
// succeeds, fails permanently or ctx is done. It does not retry an ErrOutcomeUnknown.
func (a *Admin) callAnyNode(ctx context.Context, op string, shard uint32, f func(ctx context.Context, r *remote) error) error {
	pause, began := a.cfg.RetryMin, time.Now()
	last := make(map[string]error) // by address; attempts cut short by ctx do not overwrite
	var hinted string
	for {
		var failures []error
		addrs := a.addresses()
		if hinted != "" {
			addrs = append([]string{hinted}, addrs...)
			hinted = ""
		}
		for _, addr := range addrs {
			err := a.callAndDiagnose(ctx, addr, shard, f)
			if err == nil {
				return nil
			}
			failures = append(failures, err)
			if ctx.Err() == nil || last[addr] == nil {
				last[addr] = err
			}
			if id := leaderHint(err); id != 0 {
				hinted = a.addressOf(ctx, id, addr)
			}
			if permanent(err) && !errors.Is(err, ErrIncompatible) || errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrExhausted) {
				return fmt.Errorf("%s: %w", op, err)
			}
			if ctx.Err() != nil {
				break
			}
			if a.onWait != nil && errors.Is(err, ErrNoLeader) {
				end, _ := ctx.Deadline()
				a.onWait(WaitInfo{Op: op, Shard: shard, Elapsed: time.Since(began), Remaining: time.Until(end), Err: err})
			}
			if hinted != "" {
				break
			}
		}
		allIncompatible := !slices.ContainsFunc(failures, func(err error) bool { return !errors.Is(err, ErrIncompatible) })
		if ctx.Err() != nil || allIncompatible || !sleep(ctx, pause) {
			return fmt.Errorf("%s: %w", op, retriesExhausted(ctx, sortFailures(a.addresses(), last)))
		}
		pause = min(2*pause, a.cfg.RetryMax)
	}
}

// sortFailures returns the errors in address order, except that ErrNoLeader errors come first
// because they are the likely root cause.
func sortFailures(addrs []string, last map[string]error) []error {
	var missing, others []error
	for _, addr := range addrs {
		switch err := last[addr]; {
		case err == nil:
		case errors.Is(err, ErrNoLeader):
			missing = append(missing, err)
		default:
			others = append(others, err)
		}
	}
	return slices.Concat(missing, others)
}

func retriesExhausted(ctx context.Context, failures []error) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return context.Canceled
	}
	err := dialFailed(failures)
	class := errors.Unwrap(err)
	if errors.Is(class, ErrUnavailable) && slices.ContainsFunc(failures, func(err error) bool { return errors.Is(err, ErrNoLeader) }) {
		class = ErrNoLeader
	}
	return &rpcError{class: class, text: strings.TrimPrefix(err.Error(), "no endpoint accepted a session: ")}
}

func (a *Admin) call(ctx context.Context, addr string, f func(ctx context.Context, r *remote) error) error {
	return a.callWithTimeout(ctx, addr, a.cfg.ConnectTimeout, f)
}

// callWithTimeout makes one attempt of f at addr, first binding the Client to a cluster if needed.
func (a *Admin) callWithTimeout(ctx context.Context, addr string, limit time.Duration, f func(ctx context.Context, r *remote) error) error {
	r, err := a.pool.get(addr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if err := a.adopt(ctx); err != nil {
		return err
	}
	if a.want() != "" {
		if _, err := a.fetchStatus(ctx, addr); err != nil {
			return err
		}
	}
	return f(ctx, r)
}

// addressOf returns the address of a node, fetching the member list from via if necessary. It
// returns "" if the address is unknown.
func (a *Admin) addressOf(ctx context.Context, id uint64, via string) string {
	for range 2 {
		a.mu.Lock()
		addr := a.mu.members[id]
		a.mu.Unlock()
		if addr != "" {
			return addr
		}
		if _, err := a.fetchStatus(ctx, via); err != nil {
			return ""
		}
	}
	return ""
}

// CreateNamespace creates a namespace. It returns [client.ErrAlreadyExists] if the name is taken
// and [client.ErrOutcomeUnknown] if the result could not be determined.
func (a *Admin) CreateNamespace(ctx context.Context, spec NamespaceSpec) (Namespace, error) {
	if spec.Name == "" || spec.DefaultTTL < 0 {
		return Namespace{}, fmt.Errorf("create namespace: %w: the name must be set and the TTL must not be negative", ErrInvalid)
	}
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	ambiguous := false
	var created *kvdv1.NamespaceInfo
	err := a.callMeta(ctx, "create namespace", func(ctx context.Context, r *remote) error {
		resp, err := r.cluster.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{
			Name: spec.Name, Immutable: spec.Immutable, TwoSidedOnly: spec.TwoSidedOnly,
			DefaultTtlMs: uint64(spec.DefaultTTL / time.Millisecond), QuotaBytes: spec.QuotaBytes,
			RequireTls: spec.RequireTLS, PlaintextReads: spec.PlaintextReads,
		})
		if err != nil {
			err = rpcFailed(r.addr, err)
			ambiguous = ambiguous || mayHaveApplied(err)
			return askAgainIfUnknown(err)
		}
		created = resp.GetNamespace()
		return nil
	})
	switch {
	case err == nil:
		return decodeNamespace(created), nil
	case ambiguous && errors.Is(err, ErrAlreadyExists):
		return a.matchExistingNamespace(ctx, spec, err)
	case ambiguous:
		return Namespace{}, fmt.Errorf("create namespace: %w (%v)", ErrOutcomeUnknown, err)
	}
	return Namespace{}, err
}

// matchExistingNamespace returns the existing namespace if it matches spec, on the assumption that
// an earlier attempt created it and lost the response. Otherwise it returns exists.
func (a *Admin) matchExistingNamespace(ctx context.Context, spec NamespaceSpec, exists error) (Namespace, error) {
	all, err := a.Namespaces(ctx)
	if err != nil {
		return Namespace{}, err
	}
	for _, n := range all {
		if n.Name == spec.Name && n.Immutable == spec.Immutable && n.OneSided == !spec.TwoSidedOnly &&
			n.DefaultTTL == spec.DefaultTTL.Truncate(time.Millisecond) && n.QuotaBytes == spec.QuotaBytes &&
			n.RequireTLS == spec.RequireTLS && n.PlaintextReads == spec.PlaintextReads {
			return n, nil
		}
	}
	return Namespace{}, exists
}

// Namespaces returns all namespaces, sorted by name.
func (a *Admin) Namespaces(ctx context.Context) ([]Namespace, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	var list []Namespace
	err := a.callMeta(ctx, "list namespaces", func(ctx context.Context, r *remote) error {
		resp, err := r.cluster.ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
		if err != nil {
			return rpcFailed(r.addr, err)
		}
		list = list[:0]
		for _, n := range resp.GetNamespaces() {
			list = append(list, decodeNamespace(n))
		}
		return nil
	})
	slices.SortFunc(list, func(x, y Namespace) int { return strings.Compare(x.Name, y.Name) })
	return list, err
}

func decodeNamespace(n *kvdv1.NamespaceInfo) Namespace {
	ns := Namespace{
		ID: n.GetId(), Name: n.GetName(), Immutable: n.GetImmutable(), OneSided: n.GetOneSided(),
		DefaultTTL: time.Duration(n.GetDefaultTtlMs()) * time.Millisecond, QuotaBytes: n.GetQuotaBytes(),
		RequireTLS: n.GetRequireTls(), PlaintextReads: n.GetPlaintextReads(),
	}
	switch n.GetDefaultConsistency() {
	case kvdv1.Consistency_CONSISTENCY_SESSION:
		ns.DefaultConsistency = Session
	case kvdv1.Consistency_CONSISTENCY_STALE:
		ns.DefaultConsistency = Stale
	default:
		ns.DefaultConsistency = Linearizable
	}
	return ns
}

// TransferLeader transfers a shard's leadership to toNode, retrying until ctx is done. Shard 0 is
// the meta group. It returns [client.ErrConflict] if the node is not a voter of the shard and
// [client.ErrUnavailable] if the node did not take over in time.
func (a *Admin) TransferLeader(ctx context.Context, shard uint32, toNode uint64) error {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	var notReady error // the leader's latest reason for not transferring
	err := a.callAnyNode(ctx, "transfer leader", shard, func(ctx context.Context, r *remote) error {
		_, err := r.cluster.TransferLeader(ctx, &kvdv1.TransferLeaderRequest{Shard: shard, ToNode: toNode})
		err = rpcFailed(r.addr, err)
		if reasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY {
			notReady = err
		}
		return err
	})
	if errors.Is(err, ErrUnavailable) && notReady != nil {
		return fmt.Errorf("transfer leader: %w", notReady)
	}
	return asConflict(err)
}

// admin uses the Client's connections.
func (c *Client) admin() *Admin {
	cfg := c.cfg
	if k := c.cluster(); k != nil {
		cfg.ClusterID = k.id // a stray endpoint is asked for nothing
	}
	return newAdmin(cfg, c.pool, func() []string {
		var list []string
		for _, n := range c.sortedNodes() {
			list = append(list, n.addr())
		}
		return list
	})
}

// Status asks every known node. See Admin.Status.
func (c *Client) Status(ctx context.Context) ([]NodeStatus, error) { return c.admin().Status(ctx) }

// CreateNamespace: see Admin.CreateNamespace.
func (c *Client) CreateNamespace(ctx context.Context, spec NamespaceSpec) (Namespace, error) {
	return c.admin().CreateNamespace(ctx, spec)
}

// Namespaces: see Admin.Namespaces.
func (c *Client) Namespaces(ctx context.Context) ([]Namespace, error) {
	return c.admin().Namespaces(ctx)
}
