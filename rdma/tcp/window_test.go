package tcp

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/rdma"
)

// A window keeps a link busy, and its queue near targetDelay, whatever the link's rate.
func TestWindowFollowsTheLink(t *testing.T) {
	const rtt = 5 * time.Millisecond
	type frame struct {
		ticket
		done time.Time
	}
	w := window{limit: minWindow}
	now := time.Unix(0, 0)
	var frames []frame
	var linkFree time.Time
	for _, bytesPerSecond := range []float64{200e6, 2e6, 20e6, 1e6, 400e6} {
		var delivered int
		var longest time.Duration
		settled := now.Add(2 * time.Minute)
		end := settled.Add(10 * time.Second)
		for now.Before(end) {
			for w.inFlight < w.limit {
				size := w.step()
				if earliest := now.Add(rtt); linkFree.Before(earliest) {
					linkFree = earliest
				}
				linkFree = linkFree.Add(time.Duration(float64(size) / bytesPerSecond * float64(time.Second)))
				frames = append(frames, frame{w.send(size, now), linkFree})
			}
			f := frames[0]
			frames = frames[1:]
			now = f.done
			took := now.Sub(f.sent)
			w.receive(f.ticket, took, tcpinfo.Info{RTT: took, MinRTT: rtt})
			if now.After(settled) {
				delivered += f.bytes
				longest = max(longest, took)
			}
		}
		require.InEpsilon(t, 10*bytesPerSecond, delivered, 0.05)
		require.Less(t, longest, 3*targetDelay, "%g bytes per second", bytesPerSecond)
	}
}

func TestOneSlowFlowKeepsTheWindow(t *testing.T) {
	w := window{limit: referenceWindow}
	w.receiveStripe(w.send(minStripe, time.Time{}), time.Second, 0, tcpinfo.Info{RTT: time.Second})
	require.InDelta(t, referenceWindow, w.limit, minStripe)
}

// Partners read from each other, and both see the delay that the larger window causes.
func TestOppositeWindowsConverge(t *testing.T) {
	const bytesPerSecond = 8_000_000
	early := &window{limit: referenceWindow}
	late := &window{limit: minWindow}
	for elapsed := time.Duration(0); elapsed < time.Second; {
		took := time.Duration(max(early.limit, late.limit)) * time.Second / bytesPerSecond
		for _, w := range []*window{early, late} {
			w.receiveStripe(w.send(w.limit, time.Time{}), took, 0, tcpinfo.Info{RTT: took})
		}
		elapsed += took
	}
	require.InEpsilon(t, early.limit, late.limit, 0.05)
	require.InEpsilon(t, bytesPerSecond*targetDelay.Seconds(), early.limit, 0.2)
}

// The partner's stripes delay each request, but the limited flows of the responses have room.
func TestDelayedRequestsKeepTheWindow(t *testing.T) {
	const sockets, bytesPerSecond, flowBytesPerSecond = 25, 8_000_000, 500_000
	w := window{limit: minWindow}
	var took time.Duration
	for range 20 {
		took = targetDelay + time.Duration(w.limit/sockets)*time.Second/flowBytesPerSecond
		w.receiveStripe(w.send(w.limit, time.Time{}), took, targetDelay, tcpinfo.Info{RTT: took})
	}
	require.Greater(t, float64(w.limit)/took.Seconds(), 0.75*bytesPerSecond)
}

func TestBusyCPUKeepsFramesLarge(t *testing.T) {
	w := window{limit: maxWindow}
	w.receive(w.send(minStep, time.Time{}), time.Second, tcpinfo.Info{RTT: time.Millisecond})
	require.Equal(t, minIdleWindow, w.limit)
}

// stalledBulk posts two large batches while the target cannot serve, and then calls f.
func stalledBulk(r *rig, f func(first, second *rdma.Batch)) (first, second *rdma.Batch) {
	r.domain.memory.Lock()
	defer r.domain.memory.Unlock()
	first = newBatch(rdma.Read{Region: 1, Dst: make([]byte, r.memory.Size())})
	second = newBatch(rdma.Read{Region: 1, Offset: 8, Dst: make([]byte, r.memory.Size()-8)})
	r.conn.Post(first)
	r.conn.Post(second)
	f(first, second)
	return first, second
}

func TestSmallBatchOvertakesBulk(t *testing.T) {
	inBothModes(t, func(t *testing.T, p Provider) {
		r := newRig(t, p, 1<<20)
		small := newBatch(rdma.Read{Region: 1, Dst: make([]byte, 64)})
		ahead := 0
		release := holdRole(r.conn)
		first, second := stalledBulk(r, func(_, _ *rdma.Batch) {
			r.conn.Post(small)
			for _, e := range r.conn.send.mu.entries {
				ahead += e.ticket.bytes
			}
			require.Same(t, small, r.conn.send.mu.entries[len(r.conn.send.mu.entries)-1].w.b)
		})
		release()
		require.Equal(t, initialWindow, ahead)
		require.NoError(t, await(t, small))
		for _, b := range []*rdma.Batch{first, second} {
			require.NoError(t, await(t, b))
			read := b.Reads[0]
			require.Equal(t, r.memory.Bytes()[read.Offset:], read.Dst[:read.N])
		}
	})
}

func TestHeldBatches(t *testing.T) {
	t.Run("canceled", func(t *testing.T) {
		r := newRig(t, Provider{}, 1<<20)
		first, second := stalledBulk(r, func(first, _ *rdma.Batch) { r.conn.Cancel(first) })
		require.ErrorIs(t, await(t, first), context.Canceled)
		require.NoError(t, await(t, second))
		require.Equal(t, make([]byte, 1<<19), first.Reads[0].Dst[1<<19:])
	})
	t.Run("closed", func(t *testing.T) {
		r := newRig(t, Provider{}, 1<<20)
		first, second := stalledBulk(r, func(_, _ *rdma.Batch) { require.NoError(t, r.conn.Close()) })
		require.ErrorIs(t, await(t, first), rdma.ErrClosed)
		require.ErrorIs(t, await(t, second), rdma.ErrClosed)
	})
}
