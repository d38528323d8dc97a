package verbs

import (
	"context"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

const (
	// maxCreations limits the queue pairs that are being created on one device. Firmware handles only
	// a few commands at a time, so more would slow all handshakes down until none meets its deadline.
	maxCreations = 4
	// maxPeers limits the addresses with which one device has a handshake, because each may block a
	// thread.
	maxPeers = 256
)

// handshakeLimits limits the handshakes of one device.
//
// Connecting a RoCE queue pair blocks until the kernel has resolved the peer's address, which takes a
// second or more if the peer is unreachable. A handshake must not hold anything meanwhile that other
// peers need. So it counts against maxCreations only while it creates its queue pair, and otherwise
// waits only for handshakes with the same address. A client chooses its addresses freely, so each slot of
// an endpoint has only one handshake at a time, or a single connection could use up maxPeers.
type handshakeLimits struct {
	device    string
	creations chan struct{} // semaphore
	peers     chan struct{} // semaphore

	mu struct {
		sync.Mutex
		running map[any]chan struct{} // by slotID and by ibv.GID; closed when the handshake ends
	}
}

// slotID identifies a rail slot of an endpoint.
type slotID struct {
	token nonce
	slot  uint8
}

func newHandshakeLimits(device string) *handshakeLimits {
	l := &handshakeLimits{
		device:    device,
		creations: make(chan struct{}, maxCreations),
		peers:     make(chan struct{}, maxPeers),
	}
	l.mu.running = make(map[any]chan struct{})
	return l
}

// beginCreation waits for the turn to create a queue pair.
func (l *handshakeLimits) beginCreation(ctx context.Context) (end func(), err error) {
	return l.acquire(ctx, l.creations)
}

// beginSlot waits for the turn to open a rail in a slot. The target calls it before beginWith.
func (l *handshakeLimits) beginSlot(ctx context.Context, slot slotID) (end func(), err error) {
	return l.lock(ctx, slot)
}

// beginWith waits for the turn to connect a queue pair to the given address.
func (l *handshakeLimits) beginWith(ctx context.Context, peer ibv.GID) (end func(), err error) {
	unlock, err := l.lock(ctx, peer)
	if err != nil {
		return nil, err
	}
	release, err := l.acquire(ctx, l.peers)
	if err != nil {
		unlock()
		return nil, err
	}
	return func() {
		release()
		unlock()
	}, nil
}

func (l *handshakeLimits) lock(ctx context.Context, key any) (unlock func(), err error) {
	own := make(chan struct{})
	for {
		l.mu.Lock()
		other := l.mu.running[key]
		if other == nil {
			l.mu.running[key] = own
		}
		l.mu.Unlock()
		if other == nil {
			break
		}
		select {
		case <-other:
		case <-ctx.Done():
			return nil, l.busy(ctx)
		}
	}
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.mu.running, key)
		close(own)
	}, nil
}

func (l *handshakeLimits) acquire(ctx context.Context, semaphore chan struct{}) (release func(), err error) {
	select {
	case semaphore <- struct{}{}:
		return func() { <-semaphore }, nil
	case <-ctx.Done():
		return nil, l.busy(ctx)
	}
}

func (l *handshakeLimits) busy(ctx context.Context) error {
	return fmt.Errorf("%w: verbs: %s is busy with other handshakes: %w", rdma.ErrTimeout, l.device, ctx.Err())
}
