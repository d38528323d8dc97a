package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// packet is a message in flight between two processes. The simulator decides when it arrives.
type packet struct {
	from, to int
	label    string    // names the packet in the trace; also used to order packets
	call     *call     // RPC that this packet starts, or nil
	parent   *call     // RPC that this packet responds to or cancels
	stack    []uintptr // call stack that started the RPC, used to order packets deterministically
	text     string    // summary of a Raft message, used to order packets deterministically
	stream   *call     // if set, the stream's packets arrive in seq order
	seq      int
	read     bool   // starts a read RPC, of which a node serves one at a time; see isRead
	place    bool   // whether the RPC may create a replica; a node runs one at a time (see node.move)
	local    bool   // whether the packet is delivered even during a network partition
	arrive   func() // called on delivery
	lose     func() // called on loss; may be nil
}

// outbox collects the packets that all processes send between two steps.
type outbox struct {
	mu   sync.Mutex
	sent []*packet
}

func (m *outbox) post(p *packet) {
	m.mu.Lock()
	m.sent = append(m.sent, p)
	m.mu.Unlock()
}

// take removes and returns all packets. It sorts them by content because the order in which
// goroutines sent them is not deterministic.
func (m *outbox) take() []*packet {
	m.mu.Lock()
	sent := m.sent
	m.sent = nil
	m.mu.Unlock()
	slices.SortStableFunc(sent, func(a, b *packet) int {
		return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.to, b.to), cmp.Compare(a.label, b.label),
			cmp.Compare(a.parent.number(), b.parent.number()), slices.Compare(a.stack, b.stack),
			cmp.Compare(a.text, b.text), cmp.Compare(a.seq, b.seq))
	})
	return sent
}

// sum hashes a message to distinguish RPCs of the same method.
func sum(m any) uint64 {
	h := fnv.New64a()
	if p, ok := m.(proto.Message); ok {
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(withoutRandomFields(p))
		if err != nil {
			panic(fmt.Sprintf("sim: encode %T: %v", m, err)) // bug: gRPC could not send this message either
		}
		_, _ = h.Write(b)
	}
	return h.Sum64()
}

// withoutRandomFields returns m without the numbers that a client draws independently of the seed.
func withoutRandomFields(m proto.Message) proto.Message {
	switch m := m.(type) {
	case *kvdv1.LockRequest:
		m = proto.CloneOf(m)
		m.Secret = 0
		return m
	case *kvdv1.WaitRequest:
		m = proto.CloneOf(m)
		m.Client = 0
		return m
	}
	return m
}

// wire is a simulated gRPC connection from one process to another.
type wire struct {
	s        *sim
	from, to int
}

var _ grpc.ClientConnInterface = wire{}

// call is a unary or streaming RPC.
type call struct {
	s          *sim
	from, to   int
	id         int // assigned when the simulator takes the request from the outbox
	method     string
	streams    bool
	stack      []uintptr // the caller's stack; see wire.newCall
	ctx        context.Context
	request    []proto.Message // all messages sent by the caller
	in         chan item       // responses delivered to the caller
	ended      bool            // the caller has received the final item
	next       [2]int          // sequence numbers of the next packets for the server and the caller
	sent       [2]int
	stop       context.CancelFunc // cancels the handler; nil until it starts
	deadline   time.Time          // when the simulator times the call out; zero for never
	done       atomic.Bool        // the caller is no longer waiting for a first response
	statusSent bool               // the final status has been sent
}

// item is a response message or the error that ends an RPC.
type item struct {
	m   proto.Message
	err error
}

const (
	// deadlineMargin is how long before its deadline the simulator fails an RPC. If the deadlines
	// were left to expire, simultaneous ones would fire in random order and the run would not
	// replay.
	deadlineMargin = time.Microsecond
	// openTimeout bounds opening a stream. It is shorter than the client's own timeout.
	openTimeout = connectTimeout - 5*time.Millisecond
)

// maxUnread bounds the responses that a caller has not yet received.
const maxUnread = 64

// newCall creates an RPC and records the caller's stack. A client may send identical requests from
// two goroutines at once, and the stack gives them a deterministic order.
func (w wire) newCall(ctx context.Context, method string) *call {
	stack := make([]uintptr, 24)
	stack = stack[:runtime.Callers(2, stack)]
	return &call{s: w.s, from: w.from, to: w.to, method: method, stack: stack, ctx: ctx, in: make(chan item, maxUnread)}
}

func (c *call) number() int {
	if c == nil {
		return 0
	}
	return c.id
}

func (c *call) short() string { return c.method[strings.LastIndexByte(c.method, '/')+1:] }

// begin sends the request.
func (c *call) begin() {
	label := "call " + c.short()
	if len(c.request) > 0 {
		label += fmt.Sprintf(" %016x", sum(c.request[0]))
	}
	c.s.outbox.post(&packet{
		call:   c,
		from:   c.from,
		to:     c.to,
		label:  label,
		stack:  c.stack,
		read:   c.isRead(),
		place:  isPlacing(c.method),
		arrive: func() { c.s.serve(c) },
		lose:   func() { c.fail(errLost) },
	})
}

var (
	errLost    = status.Error(codes.Unavailable, "sim: connection lost")
	errTimeout = status.Error(codes.DeadlineExceeded, "sim: deadline exceeded")
	errRefused = status.Error(codes.Unavailable, "sim: connection refused")
)

// fail delivers err to the caller.
func (c *call) fail(err error) {
	select {
	case c.in <- item{err: err}:
	default: // the caller has stopped receiving
	}
}

// Invoke implements grpc.ClientConnInterface.
func (w wire) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	if err := ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	if method == kvdv1.Access_ReportReads_FullMethodName || method == healthpb.Health_Check_FullMethodName {
		// Drop the read statistics that clients report, and answer their probes. They are sent by
		// timers that fire simultaneously, so their order would not be deterministic.
		return nil
	}
	c := w.newCall(ctx, method)
	defer c.done.Store(true)
	if at, ok := ctx.Deadline(); ok {
		c.deadline = at.Add(-deadlineMargin)
	}
	c.request = []proto.Message{proto.Clone(args.(proto.Message))}
	c.begin()
	select {
	case it := <-c.in:
		if it.err != nil {
			return it.err
		}
		proto.Merge(reply.(proto.Message), it.m)
		return nil
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// NewStream implements grpc.ClientConnInterface.
func (w wire) NewStream(
	ctx context.Context, d *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := ctx.Err(); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	isFetch := method == kvdv1.Cache_Fetch_FullMethodName
	if d.ClientStreams && d.ServerStreams && !isFetch {
		// clientWire handles the supported bidirectional streams without calling this method.
		return nil, status.Errorf(codes.Unimplemented, "sim: method %s is not simulated", method)
	}
	c := w.newCall(ctx, method)
	c.streams = true
	c.deadline = time.Now().Add(openTimeout)
	// Cancellation reaches the handler as a packet.
	context.AfterFunc(ctx, func() {
		c.s.outbox.post(&packet{
			from:   c.from,
			to:     c.to,
			label:  "cancel " + c.short(),
			parent: c,
			arrive: func() {
				if c.stop != nil {
					c.stop()
				}
			},
		})
	})
	if isFetch {
		return peerFetch{clientStream{c}}, nil
	}
	return clientStream{c}, nil
}

// clientStream is the caller's end of a stream. CloseSend sends all its messages as one packet.
type clientStream struct{ *call }

func (clientStream) Header() (metadata.MD, error) { return metadata.MD{}, nil }
func (clientStream) Trailer() metadata.MD         { return nil }
func (c clientStream) Context() context.Context   { return c.ctx }

func (c clientStream) SendMsg(m any) error {
	c.request = append(c.request, proto.Clone(m.(proto.Message)))
	return nil
}

func (c clientStream) CloseSend() error {
	c.begin()
	return nil
}

func (c clientStream) RecvMsg(m any) error {
	if c.ended {
		return io.EOF
	}
	select {
	case it := <-c.in:
		c.done.Store(true)
		if it.err != nil {
			c.ended = true
			return it.err
		}
		proto.Merge(m.(proto.Message), it.m)
		return nil
	case <-c.ctx.Done():
		c.done.Store(true)
		return status.FromContextError(c.ctx.Err()).Err()
	}
}

// serverStream is the handler's end of a call or stream.
type serverStream struct {
	*call
	boot   *boot
	hctx   context.Context
	unread *[]proto.Message
}

func (serverStream) SetHeader(metadata.MD) error  { return nil }
func (serverStream) SendHeader(metadata.MD) error { return nil }
func (serverStream) SetTrailer(metadata.MD)       {}
func (s serverStream) Context() context.Context   { return s.hctx }

func (s serverStream) SendMsg(m any) error {
	s.respond(s.boot, item{m: proto.Clone(m.(proto.Message))})
	return nil
}

func (s serverStream) RecvMsg(m any) error {
	if len(*s.unread) == 0 {
		return io.EOF
	}
	proto.Merge(m.(proto.Message), (*s.unread)[0])
	*s.unread = (*s.unread)[1:]
	return nil
}

// respond sends an item to the caller. If the process is dead, the caller gets a connection reset
// instead.
func (c *call) respond(b *boot, it item) {
	p := &packet{from: c.to, to: c.from, label: "answer " + c.short(), parent: c, stream: c, seq: c.sent[1]}
	c.sent[1]++
	if b.dead.Load() {
		if c.statusSent {
			return
		}
		it = item{err: errLost}
		p.local = true
		p.label = "reset " + c.short()
	}
	c.statusSent = c.statusSent || it.err != nil
	switch {
	case it.err != nil:
		p.label += " " + status.Code(it.err).String()
	default:
		p.label += fmt.Sprintf(" %016x", sum(it.m))
	}
	p.arrive = func() {
		select {
		case c.in <- it:
		default:
			panic("sim: response buffer overflow") // bug: maxUnread is too small
		}
	}
	p.lose = func() { c.fail(errLost) }
	c.s.outbox.post(p)
}

// service maps full method names to a node's RPC handlers.
type service struct {
	unary  map[string]func(ctx context.Context, c *call) (proto.Message, error)
	stream map[string]func(s grpc.ServerStream) error
}

func newService() *service {
	return &service{
		map[string]func(context.Context, *call) (proto.Message, error){}, map[string]func(grpc.ServerStream) error{},
	}
}

// RegisterService implements grpc.ServiceRegistrar.
func (v *service) RegisterService(d *grpc.ServiceDesc, impl any) {
	for _, m := range d.Methods {
		v.unary["/"+d.ServiceName+"/"+m.MethodName] = func(ctx context.Context, c *call) (proto.Message, error) {
			decode := func(into any) error {
				proto.Merge(into.(proto.Message), c.request[0])
				return nil
			}
			r, err := m.Handler(impl, ctx, decode, nil)
			if err != nil {
				return nil, err
			}
			return proto.Clone(r.(proto.Message)), nil
		}
	}
	for _, m := range d.Streams {
		method := "/" + d.ServiceName + "/" + m.StreamName
		handler := func(s grpc.ServerStream) error { return m.Handler(impl, s) }
		if method == kvdv1.Cache_Fetch_FullMethodName {
			v.unary[method] = unaryFetch(handler)
			v.stream[method] = func(s grpc.ServerStream) error { return handler(peerFetchHandler{s}) }
		} else {
			v.stream[method] = handler
		}
	}
}

// peerProofKey is the header with which a node tells others that it is not a client.
const peerProofKey = "kvd-peer-proof"

// serve starts the handler of a delivered RPC.
func (s *sim) serve(c *call) {
	n := s.node(c.to)
	if n.boot == nil {
		c.fail(errRefused)
		return
	}
	b := n.boot
	ctx := b.ctx
	if c.from <= len(s.nodes) {
		ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(peerProofKey, "none"))
	}
	var stop context.CancelFunc
	if at, ok := c.ctx.Deadline(); ok {
		ctx, stop = context.WithDeadline(ctx, at)
	} else {
		ctx, stop = context.WithCancel(ctx)
	}
	c.stop = stop
	if unary := b.service.unary[c.method]; unary != nil && !c.streams {
		reads := c.isRead()
		places := isPlacing(c.method)
		if reads {
			b.reading = true
		}
		if places {
			b.placing.Store(true)
		}
		go func() {
			defer stop()
			m, err := unary(ctx, c)
			if reads {
				b.doneReading.Store(true)
			}
			if places {
				b.placing.Store(false)
			}
			c.respond(b, item{m, wireError(err)})
		}()
		return
	}
	stream := b.service.stream[c.method]
	if stream == nil {
		c.fail(status.Errorf(codes.Unimplemented, "sim: method %s is not simulated", c.method))
		return
	}
	go func() {
		defer stop()
		err := stream(serverStream{c, b, ctx, &c.request})
		if err == nil {
			err = io.EOF
		}
		c.respond(b, item{err: wireError(err)})
	}()
}

// isRead reports whether the RPC reads values. A node serves one read at a time: reads can load
// evicted values into the arena, so concurrent ones would make its layout nondeterministic.
// The reads of other nodes are exempt, because two nodes could wait for each other.
func (c *call) isRead() bool {
	return c.from > len(c.s.nodes) && slices.Contains([]string{"Get", "List", "Fetch"}, c.short())
}

// wireError converts a handler's error to the status error that a real gRPC client would receive.
func wireError(err error) error {
	if err == nil || errors.Is(err, io.EOF) {
		return err
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.FromContextError(err).Err()
}

// sendRaft sends Raft messages over the simulated network.
func (n *node) sendRaft(b *boot, to raft.NodeID, msgs []raft.GroupMessage) {
	if b.dead.Load() {
		return
	}
	s := n.s
	for _, gm := range msgs {
		m := proto.Clone(gm.Message).(*raftpb.Message)
		quiesce := gm.Quiesce
		what := fmt.Sprintf("g%d %v term %d index %d commit %d entries %d mark %d",
			gm.Group, m.GetType(), m.GetTerm(), m.GetIndex(), m.GetCommit(), len(m.GetEntries()), quiesce)
		s.outbox.post(&packet{
			from:  n.id,
			to:    int(to),
			label: "raft",
			text:  what,
			arrive: func() {
				s.trace("%s", what)
				if o := s.node(int(to)); o.boot != nil {
					o.boot.core.Host().Step([]raft.GroupMessage{{Group: gm.Group, Message: m, Quiesce: quiesce}})
				}
			},
			lose: func() {
				if n.boot == b && s.chance(2) {
					b.core.Host().ReportUnreachable(to)
				}
			},
		})
	}
}

// sendHeartbeat sends a node heartbeat over the simulated network.
func (n *node) sendHeartbeat(b *boot, to raft.NodeID, hb raft.NodeHeartbeat) {
	if b.dead.Load() {
		return
	}
	s := n.s
	s.outbox.post(&packet{
		from: n.id, to: int(to), label: "heartbeat",
		arrive: func() {
			s.trace("heartbeat from node %d", n.id)
			if o := s.node(int(to)); o.boot != nil {
				o.boot.core.Host().Heartbeat(raft.NodeID(n.id), hb)
			}
		},
	})
}
