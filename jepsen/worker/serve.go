package worker

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"math"
	"net/rpc"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// Serve runs a worker until its parent closes the pipe. The worker and its clients write to the
// given logger.
func Serve(ctx context.Context, in io.Reader, out io.WriteCloser, log *slog.Logger) error {
	s := &server{ctx: ctx, log: log}
	defer s.close()
	methods := rpc.NewServer()
	if err := methods.RegisterName(serviceName, s); err != nil {
		return err
	}
	methods.ServeConn(pipes{in, out})
	return nil
}

type server struct {
	ctx context.Context // of all requests
	cfg Config

	// connections is held for reading by each request, and for writing to replace clients and admin.
	connections sync.RWMutex
	clients     []*core.Client
	caches      []*core.Client // one for each of the clients, if the workload has its own namespace
	admin       *admin.Client
	tls         *tls.Config
	token       string // of the clients
	log         *slog.Logger

	rmu    sync.Mutex   // guards reader
	reader *core.Client // created by the first call to server.read
}

// Connect serves the parent's first call.
func (s *server) Connect(cfg Config, _ *bool) error {
	s.cfg = cfg
	return s.dial(s.ctx)
}

// Handle serves all other calls. Their errors are in r, so a call fails only if the worker has exited.
func (s *server) Handle(req *Request, r *Response) error {
	*r = s.handle(s.ctx, req)
	return nil
}

func (s *server) dial(ctx context.Context) (err error) {
	if s.tls, err = core.LoadTLS(kvd.TLSFiles{CA: s.cfg.CAFile}); err != nil {
		return err
	}
	if s.admin, err = s.dialAdmin(); err != nil {
		return err
	}
	if s.token, err = s.createToken(ctx); err != nil {
		return err
	}
	for _, c := range s.cfg.Clients {
		cl, err := s.dialOne(ctx, c, "")
		if err != nil {
			return fmt.Errorf("connect client %s: %w", c.Name, err)
		}
		s.clients = append(s.clients, cl)
	}
	if s.cfg.Origin == "" && !s.cfg.WriteBack && !s.cfg.Evict {
		return nil
	}
	if err := s.createCache(ctx); err != nil {
		return err
	}
	for _, c := range s.cfg.Clients {
		cl, err := s.dialOne(ctx, c, CacheName)
		if err != nil {
			return fmt.Errorf("connect client %s to the cache: %w", c.Name, err)
		}
		s.caches = append(s.caches, cl)
	}
	return nil
}

func (s *server) dialAdmin() (*admin.Client, error) {
	return admin.Dial(kvd.Config{
		Endpoints:   s.cfg.Endpoints,
		TLS:         s.tls,
		Token:       s.cfg.RootToken,
		CallTimeout: s.cfg.CallTimeout,
	})
}

// reconnect implements Worker.Reconnect. The clients keep their token.
func (s *server) reconnect(ctx context.Context) error {
	s.connections.Lock()
	defer s.connections.Unlock()
	for i, c := range s.cfg.Clients {
		fresh, err := s.dialOne(ctx, c, "")
		if err != nil {
			return fmt.Errorf("reconnect client %s: %w", c.Name, err)
		}
		_ = s.clients[i].Close()
		s.clients[i] = fresh
	}
	fresh, err := s.dialAdmin()
	if err != nil {
		return err
	}
	_ = s.admin.Close()
	s.admin = fresh
	return nil
}

// createToken returns a token that may only read and write the workloads' namespaces. It retries
// until DialTimeout, because the cluster may still be starting.
func (s *server) createToken(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.DialTimeout)
	defer cancel()
	grants := []admin.Grant{
		{Namespace: "default", Read: true, Write: true},
		{Namespace: CacheName, Read: true, Write: true},
	}
	for {
		// An attempt that failed may have taken its name.
		token, _, err := s.admin.CreateToken(ctx, admin.TokenSpec{Name: "worker-" + rand.Text(), Grants: grants})
		if err == nil {
			return token, nil
		}
		if !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return "", fmt.Errorf("create the clients' token: %w", err)
		}
	}
}

// dialOne retries until DialTimeout, because Dial fails fast if no node is listening yet, or if a
// node does not have the new token yet.
func (s *server) dialOne(ctx context.Context, c ClientConfig, namespace string) (*core.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.DialTimeout)
	defer cancel()
	cfg := core.Config{Config: kvd.Config{
		Endpoints:      s.cfg.Endpoints,
		Transport:      c.Transport,
		ClientName:     c.Name,
		Namespace:      namespace,
		MaxAge:         history.TTL,
		TLS:            s.tls,
		Token:          s.token,
		CallTimeout:    s.cfg.CallTimeout,
		ConnectTimeout: s.cfg.ConnectTimeout,
		Logger:         s.log.With("client", c.Name),
	}}
	cfg.HedgeMin = s.cfg.HedgeMin
	for {
		cl, err := core.Dial(ctx, cfg)
		early := errors.Is(err, kvd.ErrUnavailable) || errors.Is(err, kvd.ErrDenied)
		if !early || !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return cl, err
		}
	}
}

func (s *server) close() {
	for _, c := range slices.Concat(s.clients, s.caches) {
		_ = c.Close()
	}
	if s.reader != nil {
		_ = s.reader.Close()
	}
	if s.admin != nil {
		_ = s.admin.Close()
	}
}

const (
	readTimeout      = 200 * time.Millisecond
	deleteAllTimeout = time.Minute
)

func (s *server) handle(ctx context.Context, req *Request) Response {
	if req.Reconnect {
		if err := s.reconnect(ctx); err != nil {
			return Response{Err: err.Error()}
		}
		return Response{}
	}
	s.connections.RLock()
	defer s.connections.RUnlock()
	ctx, cancel := context.WithTimeout(ctx, s.cfg.CallTimeout)
	defer cancel()
	var err error
	r := Response{}
	switch {
	case req.Op != nil:
		if req.Client >= len(s.clients) {
			return Response{Err: fmt.Sprintf("worker: there is no client %d", req.Client)}
		}
		switch {
		case req.Op.Kind.WritesBack():
			runWriteBack(ctx, s.caches[req.Client], req.Op)
		case req.Op.Kind.Cached():
			s.cfg.Origin.run(ctx, s.caches[req.Client], req.Op)
		case req.Op.Kind.Coordinates():
			req.Op.Call = Now()
			RunCoordination(ctx, s.clients[req.Client], req.Op, maxWait, Now)
			req.Op.Return = Now()
		case req.Op.Kind.WritesMany():
			req.Op.Call = Now()
			RunBatch(ctx, s.clientFor(req), req.Op, Value)
			req.Op.Return = Now()
		case req.Op.Composed():
			req.Op.Call = Now()
			RunComposed(ctx, s.clientFor(req), req.Op)
			req.Op.Return = Now()
		default:
			run(ctx, s.clientFor(req), req.Op)
		}
		r.Op = req.Op
	case req.Status:
		r.Status, err = s.status(ctx)
	case req.Stats:
		r.Stats = s.stats()
	case req.Transfer != nil:
		short, cancel := context.WithTimeout(ctx, s.cfg.TransferTimeout)
		err = s.admin.TransferLeader(short, req.Transfer.Shard, req.Transfer.To)
		cancel()
	case req.Fill != nil:
		r.Count, err = fillShard(context.WithoutCancel(ctx), s.clients[0], *req.Fill)
	case req.DeleteAll:
		err = deleteAll(context.WithoutCancel(ctx), s.clientFor(req))
		if err == nil && s.cfg.Evict { // the shards have the probes too
			err = deleteAll(context.WithoutCancel(ctx), s.clients[req.Client])
		}
	case req.Members:
		r.Members, err = s.members(ctx)
	case req.Drain != nil:
		if d := *req.Drain; d.Decommission {
			err = s.admin.Decommission(ctx, d.Node)
		} else {
			err = s.admin.Drain(ctx, d.Node, admin.DrainOptions{Undo: d.Undo})
		}
	case req.Health:
		r.Reasons, err = s.health(ctx)
	case req.Moving:
		r.Count, err = s.moving(ctx)
	case req.Read != nil:
		r.Gets, err = s.read(ctx, req.Read)
	}
	if err != nil {
		r.Err = err.Error()
	}
	return r
}

// clientFor returns the client that reaches the keys of a request. Probes test the default namespace,
// because it has keys in every shard.
func (s *server) clientFor(req *Request) *core.Client {
	isProbe := req.Op != nil && strings.HasPrefix(req.Op.Key, ProbePrefix)
	if (s.cfg.Pieces || s.cfg.Evict) && !isProbe {
		return s.caches[req.Client]
	}
	return s.clients[req.Client]
}

// read implements Worker.Read. It gets keys that do not exist, which needs no setup and still makes
// the client read the leader's memory and confirm its term.
func (s *server) read(ctx context.Context, shards []uint32) (map[string]uint64, error) {
	s.rmu.Lock()
	defer s.rmu.Unlock()
	if s.reader == nil {
		c, err := s.dialOne(ctx, ClientConfig{Name: s.cfg.Name + "-reader", Transport: "auto"}, "")
		if err != nil {
			return nil, err
		}
		s.reader = c
	}
	var keys [][]byte
	for n := 0; len(keys) < len(shards); n++ {
		if key := fmt.Appendf(nil, "nothing/%d", n); s.reader.ShardOf(key) == shards[len(keys)] {
			keys = append(keys, key)
		}
	}
	before := s.reader.Stats()
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	s.reader.GetMany(ctx, core.Items(keys...), nil)
	gets := map[string]uint64{}
	for _, g := range s.reader.Stats().Sub(before).Gets {
		gets[g.Transport] += g.Count
	}
	return gets, nil
}

func (s *server) status(ctx context.Context) (*Status, error) {
	nodes, err := s.admin.Status(ctx)
	if err != nil {
		return nil, err
	}
	st := &Status{Evictions: map[uint64]uint64{}, IndexBytes: map[uint64]uint64{}}
	for _, n := range nodes {
		if n.Err != nil {
			continue
		}
		st.Reachable = append(st.Reachable, n.NodeID)
		st.Evictions[n.NodeID] = n.Status.GetArena().GetEvictions()
		st.IndexBytes[n.NodeID] = n.Status.GetArena().GetIndexBytes()
		for _, sh := range n.Status.GetShards() {
			st.Replicas = append(st.Replicas, Replica{
				Node:       n.NodeID,
				Shard:      sh.GetShard(),
				Leader:     sh.GetLeaderNode(),
				Voters:     sh.GetVoters(),
				ServedTerm: sh.GetServedTerm(),
				Applied:    sh.GetApplied(),
				First:      sh.GetFirstIndex(),
				Keys:       sh.GetKeys(),
			})
		}
	}
	return st, nil
}

func (s *server) members(ctx context.Context) ([]Member, error) {
	list, err := s.admin.Members(ctx)
	var out []Member
	for _, m := range list {
		state := strings.ToLower(strings.TrimPrefix(m.GetNode().GetState().String(), "NODE_STATE_"))
		out = append(out, Member{m.GetNode().GetNodeId(), m.GetNode().GetAddress(), state, int(m.GetReplicas())})
	}
	return out, err
}

func (s *server) health(ctx context.Context) ([]health.Reason, error) {
	report, err := s.admin.Report(ctx)
	if err != nil {
		return nil, err
	}
	return health.Check(report, health.DefaultLimits).Reasons, nil
}

// moving counts the replica moves that are planned or in flight, ignoring leadership transfers.
func (s *server) moving(ctx context.Context) (int, error) {
	r, err := s.admin.Rebalance(ctx, true)
	n := int(r.GetMoving())
	for _, m := range r.GetMoves() {
		if !m.GetLeader() {
			n++
		}
	}
	return n, err
}

func (s *server) stats() *Stats {
	st := &Stats{Gets: map[string]uint64{}, Counts: map[string]uint64{}}
	for _, c := range slices.Concat(s.clients, s.caches) {
		one := c.Stats()
		for _, g := range one.Gets {
			st.Gets[g.Transport] += g.Count
		}
		for why, n := range one.Fallbacks {
			st.Counts["fallback: "+why] += n
		}
		for why, n := range one.Retries {
			st.Counts["retry: "+why] += n
		}
		st.Counts["object READs"] += one.ObjectReads
		st.Counts["bucket READs"] += one.BucketReads
		st.Counts["record READs"] += one.RecordReads
		st.Counts["queries"] += one.Queries
		st.Counts["confirmations"] += one.Confirmations
		st.Counts["write retries"] += one.WriteRetries
		st.Counts["unknown outcomes"] += one.UnknownOutcomes
	}
	return st
}

const (
	fillers     = 4                // default Fill.Concurrency
	fillTimeout = 10 * time.Second // per write; generous because values are large
)

// fillShard writes until f.Bytes are acknowledged. It gives up after repeated failures or after
// f.IdleTimeout without progress.
func fillShard(ctx context.Context, c store, f Fill) (int, error) {
	concurrency := uint64(cmp.Or(f.Concurrency, fillers))
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	acknowledged := func() {}
	if f.IdleTimeout > 0 {
		idle := time.AfterFunc(f.IdleTimeout, giveUp)
		defer idle.Stop()
		acknowledged = func() { idle.Reset(f.IdleTimeout) }
	}
	var done, failed atomic.Int64
	var first atomic.Pointer[error]
	var wg sync.WaitGroup
	for i := range concurrency {
		wg.Go(func() {
			for n := i; done.Load()*int64(f.Size) < f.Bytes && failed.Load() < 3*int64(concurrency); n += concurrency {
				key := fmt.Appendf(nil, "%s%d", f.Prefix, n)
				if c.ShardOf(key) != f.Shard {
					continue
				}
				call, cancel := context.WithTimeout(ctx, fillTimeout)
				_, err := c.Put(call, key, Value(n+1, f.Size))
				cancel()
				if err != nil {
					failed.Add(1)
					first.CompareAndSwap(nil, &err)
					continue
				}
				done.Add(1)
				acknowledged()
			}
		})
	}
	wg.Wait()
	if done.Load()*int64(f.Size) < f.Bytes {
		return int(done.Load()), fmt.Errorf("write filler data to shard %d: %w", f.Shard, *first.Load())
	}
	return int(done.Load()), nil
}

func deleteAll(ctx context.Context, c *core.Client) error {
	ctx, cancel := context.WithTimeout(ctx, deleteAllTimeout)
	defer cancel()
	var keys [][]byte
	for item, err := range c.List(ctx, nil, core.KeysOnly()) {
		if err != nil {
			return err
		}
		keys = append(keys, item.Key)
	}
	for _, r := range c.DeleteMany(ctx, keys) {
		if r.Err != nil && !errors.Is(r.Err, kvd.ErrNotFound) {
			return r.Err
		}
	}
	return c.Flush(ctx, nil, nil)
}

// store is the subset of *core.Client that operations use.
type store interface {
	Get(ctx context.Context, key []byte, opts ...core.ReadOption) (kvd.Value, error)
	GetMany(ctx context.Context, items []kvd.Item, dst []byte, opts ...core.ReadOption) []kvd.Result
	List(ctx context.Context, prefix []byte, opts ...core.ListOption) iter.Seq2[kvd.Item, error]
	Put(ctx context.Context, key, value []byte, opts ...core.WriteOption) (version uint64, err error)
	Delete(ctx context.Context, key []byte, opts ...core.WriteOption) (version uint64, err error)
	ShardOf(key []byte) uint32
}

// run executes op and fills in its result and timestamps.
func run(ctx context.Context, c store, op *history.Op) {
	op.Call = Now()
	if op.Key != "" && op.Kind != history.List {
		op.Shard = c.ShardOf([]byte(op.Key))
	}
	var err error
	switch op.Kind {
	case history.Get:
		err = get(ctx, c, op)
	case history.Many:
		many(ctx, c, op)
	case history.List:
		err = list(ctx, c, op)
	case history.Put:
		op.Version, err = c.Put(ctx, []byte(op.Key), Value(op.Value, op.Size))
	case history.Add:
		op.Version, err = c.Put(ctx, []byte(op.Key), Value(op.Value, op.Size), core.IfAbsent())
	case history.Swap:
		op.Version, err = c.Put(ctx, []byte(op.Key), Value(op.Value, op.Size), core.IfVersion(op.Expect))
	case history.Del:
		op.Version, err = c.Delete(ctx, []byte(op.Key))
	case history.Drop:
		op.Version, err = c.Delete(ctx, []byte(op.Key), core.IfVersion(op.Expect))
	default:
		err = fmt.Errorf("%w: worker: unknown operation %q", kvd.ErrInvalid, op.Kind)
	}
	op.Return = Now()
	op.Outcome = Classify(op.Kind, err)
	if err == nil {
		return
	}
	var conflict *kvd.ConflictError
	if errors.As(err, &conflict) {
		op.Version = conflict.Current
	}
	if op.Outcome == history.Fail || op.Outcome == history.Unknown {
		op.Err = err.Error()
	}
}

// Classify maps an error to an outcome. A failed write is Unknown unless the error guarantees that
// it was not applied.
func Classify(kind history.Kind, err error) history.Outcome {
	switch {
	case err == nil:
		return history.OK
	case errors.Is(err, kvd.ErrOutcomeUnknown) && kind.Writes():
		return history.Unknown
	case errors.Is(err, kvd.ErrNotFound):
		return history.Absent
	case !kind.Writes():
		return history.Fail
	case errors.Is(err, kvd.ErrConflict):
		return history.Conflict
	case errors.Is(err, kvd.ErrUnavailable), errors.Is(err, kvd.ErrExhausted),
		errors.Is(err, kvd.ErrInvalid), errors.Is(err, kvd.ErrDenied), errors.Is(err, kvd.ErrLockLost):
		return history.Fail
	}
	return history.Unknown
}

func get(ctx context.Context, c store, op *history.Op) error {
	level, err := kvd.ParseConsistency(op.Consistency)
	if err != nil {
		return err
	}
	v, err := c.Get(ctx, []byte(op.Key), core.WithConsistency(level))
	if errors.Is(err, kvd.ErrCorrupt) { // record corruption so that the checker reports it
		op.Corruption = err.Error()
		return nil
	}
	if err != nil {
		return err
	}
	op.Version = v.Version
	op.Got, op.Corruption = Identify(v.Data)
	return nil
}

func many(ctx context.Context, c store, op *history.Op) {
	keys := make([][]byte, len(op.Keys))
	for i, k := range op.Keys {
		keys[i] = []byte(k)
	}
	for i, r := range c.GetMany(ctx, core.Items(keys...), nil) {
		it := history.Item{Key: op.Keys[i], Shard: c.ShardOf(keys[i])}
		switch Classify(history.Get, r.Err) {
		case history.OK:
			it.Version = r.Value.Version
			it.Got, it.Corruption = Identify(r.Value.Data)
		case history.Absent:
		default:
			it.Failed = true
			op.Err = r.Err.Error()
		}
		op.Items = append(op.Items, it)
	}
}

// list reads the keys with one List call for each op.Page of them.
func list(ctx context.Context, c store, op *history.Op) error {
	limit := cmp.Or(op.Limit, math.MaxInt)
	for after := op.After; len(op.Items) < limit; after = op.Items[len(op.Items)-1].Key {
		want := min(cmp.Or(op.Page, math.MaxInt), limit-len(op.Items))
		got := 0
		for item, err := range c.List(ctx, []byte(op.Key), core.StartAfter([]byte(after)), core.Limit(want)) {
			if err != nil {
				op.Items = nil
				return err
			}
			it := history.Item{Key: string(item.Key), Version: item.Version, Shard: c.ShardOf(item.Key)}
			it.Got, it.Corruption = Identify(item.Value)
			op.Items = append(op.Items, it)
			got++
		}
		if got < want {
			break
		}
	}
	return nil
}
