package rdmacheck

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/rdma"
)

// RestartDelay is the least time from the release of a crashed node's lock until its successor opens a
// device. It equals server.FenceDelay.
const RestartDelay = 250 * time.Millisecond

const (
	// A short run continues until it has minFenceTrials, but for at most extraTime. The limit matters on a
	// single CPU, where the counters rarely change between two READs.
	minFenceTrials = 500
	extraTime      = 10 * time.Second
	// crashes is low because a READ of a dead process takes seconds to time out.
	crashes = 3
	// timeout limits connecting and each request.
	timeout = time.Minute
)

// readSizes lists the lengths of the data READs: a line, a packet and many packets. A device might let the
// short READ of the control region overtake only some of them.
var readSizes = []int{lineBytes, 1 << 10, dataBytes}

// A Tally counts the trials of an assumption, and those that have violated it.
type Tally struct {
	Trials     int64 `json:"trials"`
	Violations int64 `json:"violations"`
}

// add counts an observation. One that holds is a trial only if it could have been a violation.
func (t *Tally) add(couldViolate, violated bool) {
	if couldViolate || violated {
		t.Trials++
	}
	if violated {
		t.Violations++
	}
}

// Results holds what a client has observed of one host.
type Results struct {
	// Reached says that the address leads to [Serve], whether or not the hosts can use the transport.
	Reached bool `json:"reached"`
	// Fenced and Unfenced count batches with and without the fence flag, and their inversions. A device
	// may invert the READs of a batch without the flag.
	Fenced   Tally `json:"fenced"`
	Unfenced Tally `json:"unfenced"`
	// Words counts 64-byte READs, and those with a torn word.
	Words Tally `json:"words"`
	// Crashes counts the killed targets, and those whose memory remained readable.
	Crashes Tally `json:"crashes"`
	// Rails lists the rails that have carried READs of the counters, and CrashRails lists the rails that
	// worked when a target was killed. The tallies say nothing about any other device.
	Rails      []rdma.Rail `json:"rails,omitempty"`
	CrashRails []rdma.Rail `json:"crash_rails,omitempty"`
	// RailError says why other rails have failed to open.
	RailError string `json:"rail_error,omitempty"`
	// Unsupported says why one of the two hosts cannot use the transport. There are no trials then.
	Unsupported string `json:"unsupported,omitempty"`
}

// Run tests the assumptions against the server at a TCP address. It reads the counters for about the given
// duration, and then spends some seconds on crashes. Violations are not errors. With an error, it returns the
// results so far. It also passes the results so far to violated when it has found the first violation of an
// assumption, so that the caller can keep them if this process is killed.
func Run(
	ctx context.Context, provider rdma.Provider, address string, duration time.Duration, violated func(Results),
) (Results, error) {
	if err := reach(ctx, address); err != nil {
		return Results{}, err
	}
	results := Results{Reached: true}
	err := results.collect(ctx, provider, address, duration, violated)
	if errors.Is(err, rdma.ErrUnsupported) && results.Words.Trials == 0 {
		results.Unsupported = err.Error()
		return results, nil
	}
	return results, err
}

// reach returns nil if the address leads to [Serve]. Any reply shows that, even one that reports an error.
func reach(ctx context.Context, address string) error {
	target, err := dialTarget(ctx, address)
	if err != nil {
		return err
	}
	defer target.close()
	_, err = target.decode()
	return err
}

func (r *Results) collect(
	ctx context.Context, provider rdma.Provider, address string, duration time.Duration, violated func(Results),
) error {
	initiator, err := provider.NewInitiator(rdma.InitiatorConfig{ConnectTimeout: timeout})
	if err != nil {
		return err
	}
	// As in a client, READs go directly into registered memory if there is any.
	buffer := make([]byte, dataBytes+lineBytes)
	if allocator, ok := initiator.(rdma.Allocator); ok {
		if sink, err := allocator.AllocSink(len(buffer)); err == nil {
			defer func() { _ = sink.Free() }()
			buffer = sink.Bytes()
		}
	}
	defer initiator.Close() // completes all batches before the buffer is freed

	var reported int64
	report := func() {
		if n := r.violatedAssumptions(); n > reported {
			reported = n
			violated(*r)
		}
	}
	err = r.withTarget(ctx, initiator, address, func(conn rdma.Conn, _ *targetClient) error {
		err := r.readCounters(ctx, conn, buffer, duration, report)
		r.Rails = slices.DeleteFunc(railsOf(conn), func(rail rdma.Rail) bool { return rail.Bytes == 0 })
		return err
	})
	if err != nil {
		return fmt.Errorf("read changing memory: %w", err)
	}
	for range crashes {
		err := r.withTarget(ctx, initiator, address, func(conn rdma.Conn, target *targetClient) error {
			defer report()
			return r.readAfterCrash(ctx, conn, target)
		})
		if err != nil {
			return fmt.Errorf("read the memory of a killed process: %w", err)
		}
	}
	return nil
}

// violatedAssumptions returns the number of assumptions that some trial has violated.
func (r *Results) violatedAssumptions() int64 {
	return min(r.Fenced.Violations, 1) + min(r.Words.Violations, 1) + min(r.Crashes.Violations, 1)
}

// readCounters tests the fence and the words. It calls report after each batch.
func (r *Results) readCounters(
	ctx context.Context, conn rdma.Conn, buffer []byte, duration time.Duration, report func(),
) error {
	var batch rdma.Batch
	var previous sample
	dataLine := buffer[dataBytes-lineBytes : dataBytes]
	controlLine := buffer[dataBytes : dataBytes+lineBytes]
	start := time.Now()
	for {
		// The choices are random because batches take the rails in turn, and each rail must get every kind.
		size := readSizes[rand.N(len(readSizes))]
		fence := rand.N(2) == 0
		batch.Reset()
		batch.Reads = append(batch.Reads[:0],
			rdma.Read{Region: dataRegion, Offset: uint64(dataBytes - size), Dst: buffer[dataBytes-size : dataBytes]},
			rdma.Read{Region: rdma.ControlRegion, Dst: controlLine, Fence: fence})
		conn.Post(&batch)
		if !batch.Wait(ctx, 0) || ctx.Err() != nil {
			return ctx.Err()
		}
		if err := batch.Err(); err != nil {
			return err
		}

		data := decodeLine(dataLine)
		control := decodeLine(controlLine)
		changed := control != previous // no device can go wrong while the target is not running
		previous = control
		r.Words.add(changed, control.torn)
		if size == lineBytes { // a longer READ may be torn
			r.Words.add(changed, data.torn)
		}
		if !data.torn && !control.torn {
			inverted := control.lowest < data.highest
			if fence {
				r.Fenced.add(changed, inverted)
			} else {
				r.Unfenced.add(changed, inverted)
			}
		}
		report()

		elapsed := time.Since(start)
		hasEnough := r.Fenced.Trials >= minFenceTrials || r.Words.Violations > 0
		if elapsed >= duration+extraTime || (elapsed >= duration && hasEnough) {
			return nil
		}
	}
}

// readAfterCrash kills the target, and tests whether its memory is readable when a node could have restarted.
func (r *Results) readAfterCrash(ctx context.Context, conn rdma.Conn, target *targetClient) error {
	// A failure after the crash would mean nothing on a connection that never worked.
	if err := readOnAnyRail(ctx, conn); err != nil {
		return err
	}
	rails := railsOf(conn) // a READ fails only after it has been tried on all of them
	if err := target.crash(); err != nil {
		return err
	}
	syncutil.Sleep(ctx, RestartDelay)
	readable := readOnAnyRail(ctx, conn) == nil
	if err := ctx.Err(); err != nil {
		return err
	}
	// A target that has ended in an orderly way has closed its devices itself.
	if err := target.awaitEnd(); err != nil {
		return err
	}
	r.Crashes.add(true, readable)
	r.CrashRails = append(r.CrashRails, rails...)
	return nil
}

// railsOf returns the rails of a connection that work now.
func railsOf(conn rdma.Conn) []rdma.Rail {
	if multirail, ok := conn.(rdma.Multirail); ok {
		return multirail.Rails()
	}
	return nil
}

// readOnAnyRail returns nil if any rail can read the control region. It posts a READ for each rail at once,
// because a single READ would wait for the timeout of one rail after another.
func readOnAnyRail(ctx context.Context, conn rdma.Conn) error {
	batches := make([]rdma.Batch, max(len(railsOf(conn)), 1))
	for i := range batches {
		batches[i].Reset()
		batches[i].Reads = []rdma.Read{{Region: rdma.ControlRegion, Dst: make([]byte, lineBytes)}}
		conn.Post(&batches[i])
	}
	for i := range batches {
		if !batches[i].Wait(ctx, 0) {
			return ctx.Err()
		}
		if batches[i].Err() == nil {
			return nil
		}
	}
	return batches[0].Err()
}

// withTarget has the server start a target, and calls f with a connection to its regions.
func (r *Results) withTarget(
	ctx context.Context, initiator rdma.Initiator, address string, f func(rdma.Conn, *targetClient) error,
) error {
	target, err := dialTarget(ctx, address)
	if err != nil {
		return err
	}
	defer target.close()
	regions, err := target.receive(request{})
	if err != nil {
		return err
	}
	conn, err := rdma.Connect(ctx, initiator, rdma.Remote{Accept: target.accept, Targets: 1})
	if err != nil {
		return err
	}
	defer conn.Close()
	if multirail, ok := conn.(rdma.Multirail); ok {
		if err := multirail.AwaitRails(ctx); err != nil {
			r.RailError = err.Error() // like a client, go on with the rails that work
		}
	}
	if err := conn.AddRegion(rdma.ControlRegion, lineBytes, regions.ControlAttr); err != nil {
		return err
	}
	if err := conn.AddRegion(dataRegion, dataBytes, regions.DataAttr); err != nil {
		return err
	}
	return f(conn, target)
}

// A targetClient sends requests to a target. Its method call is safe for concurrent use.
type targetClient struct {
	mu      sync.Mutex
	socket  net.Conn
	replies *json.Decoder
	crashed bool
	stop    func() bool // detaches the socket from its context
}

// dialTarget has the server start a target. The connection lasts until ctx is done or close is called.
func dialTarget(ctx context.Context, address string) (*targetClient, error) {
	dialer := net.Dialer{Timeout: timeout}
	socket, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { _ = socket.Close() })
	return &targetClient{socket: socket, replies: json.NewDecoder(socket), stop: stop}, nil
}

func (c *targetClient) close() {
	c.stop()
	_ = c.socket.Close()
}

func (c *targetClient) accept(_ context.Context, offer []byte) ([]byte, error) {
	r, err := c.call(request{Offer: offer})
	return r.Answer, err
}

func (c *targetClient) call(req request) (reply, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.crashed { // the connection tries to replace its rails, but the last reply is for awaitEnd
		return reply{}, errors.New("the target has been killed")
	}
	c.crashed = req.Crash
	if err := json.NewEncoder(c.socket).Encode(req); err != nil {
		return reply{}, err
	}
	return c.receive(req)
}

// crash has the target kill itself, and returns as soon as its lock is free.
func (c *targetClient) crash() error {
	_, err := c.call(request{Crash: true})
	return err
}

// awaitEnd returns nil if the target has died of SIGKILL. It must follow a successful call of crash.
func (c *targetClient) awaitEnd() error {
	last, err := c.decode()
	if err != nil || last.Killed {
		return err
	}
	return errors.New(last.Error)
}

// decode returns the next reply, whatever it says.
func (c *targetClient) decode() (reply, error) {
	var r reply
	_ = c.socket.SetReadDeadline(time.Now().Add(timeout)) // Decode reports a closed socket
	if err := c.replies.Decode(&r); err != nil {
		_ = c.socket.Close() // a late reply must not pass for the reply to the next request
		return reply{}, fmt.Errorf("receive a reply from the target: %w", err)
	}
	return r, nil
}

// receive returns the reply to a request.
func (c *targetClient) receive(req request) (reply, error) {
	r, err := c.decode()
	if r.Unlocked && !req.Crash {
		r, err = c.decode() // says why the target has ended
	}
	switch {
	case err != nil:
		return reply{}, err
	case r.Unsupported != "":
		return reply{}, remoteUnsupported(r.Unsupported)
	case r.Error != "":
		return reply{}, errors.New(r.Error)
	case r.Killed:
		return reply{}, errors.New("another process has killed the target")
	}
	return r, nil
}

// remoteUnsupported is an rdma.ErrUnsupported of the target's host.
type remoteUnsupported string

func (e remoteUnsupported) Error() string { return "on the other host: " + string(e) }
func (e remoteUnsupported) Unwrap() error { return rdma.ErrUnsupported }
