// Package snapshot transfers Raft snapshots between nodes.
//
// A snapshot is streamed from an engine iterator into temporary tables on the receiver's disk, so
// memory use does not depend on its size. The receiver validates each item and the snapshot as a
// whole before passing it to Raft, because installation cannot be undone.
//
// Transfers are resumable. After an interruption the sender retains its iterator, and the Raft log
// that follows it, and the receiver saves its progress. When Raft retries, the sender queries
// the receiver's position, verifies it and continues from there, even if the receiver restarted.
// Both sides limit the number and age of the transfers they retain.
//
// A snapshot must not fill the disk and make the receiver read-only. Its compressed size is not
// known in advance, so the receiver checks free space before each chunk and, when space is low,
// makes the sender back off.
package snapshot

import (
	"bytes"
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/zeebo/xxh3"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// streamFormat is the version of the stream encoding.
	streamFormat = 1
	// chunkBytes is the approximate size of a stream message.
	chunkBytes = 1 << 20
	// maxRetained is the number of interrupted transfers retained in each direction.
	maxRetained = 4
)

// Group is the part of a raft.Group that is needed for snapshot transfers.
type Group interface {
	Status() raft.Status
	CheckSnapshot(m *raftpb.Message, termEnds []raft.EntryID) error
	Step(*raftpb.Message)
	KeepLog(to raft.NodeID, index uint64)
	ReleaseLog(to raft.NodeID, delivered bool)
}

// Members identifies this node and verifies the identity of its peers.
type Members interface {
	Self() *kvdv1.Identity
	Node(id uint64) *kvdv1.NodeRecord
	CheckPeer(from *kvdv1.Identity, toIncarnation uint64) error
	HasOtherBoot(*kvdv1.Identity) bool
}

// Disk reports a lack of disk space. See datadir.DiskMonitor.
type Disk interface {
	FullReason() string
	ReadOnlyReason() string
	HasTemporarySpace(bytes uint64) bool
}

// Config configures a Manager.
type Config struct {
	// Rate limits the node's snapshot traffic in each direction, in bytes per second. Zero or a
	// negative value means no limit.
	Rate int64
	// Lookup returns the local replica of a group. The state machine is nil if there is none.
	Lookup func(raft.GroupID) (Group, *fsm.StateMachine)

	Dialer     peer.Dialer
	Engine     *engine.Engine
	Members    Members
	Disk       Disk
	Life       *lifecycle.State
	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Manager sends and receives the snapshots of a node.
type Manager struct {
	*Sender
	*Receiver
}

// Open returns a Manager that can resume the partial snapshots left by the previous process.
func Open(cfg Config) *Manager {
	metrics := promauto.With(cfg.Registerer)
	counter := func(name, help string) prometheus.Counter {
		return metrics.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	throttled := counter("kvd_snapshot_throttled_seconds_total", "Time snapshots were delayed by --snapshot-rate.")
	s := &Sender{
		cfg:     cfg,
		limiter: newLimiter(cfg.Rate, throttled.Add),
		sent: metrics.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_snapshots_sent_total", Help: "Attempts to send a Raft snapshot, by outcome.",
		}, []string{"outcome"}),
		sentBytes: counter("kvd_snapshot_sent_bytes_total", "Key and value bytes sent in snapshots."),
		resumed:   counter("kvd_snapshots_resumed_total", "Snapshots delivered by resuming an interrupted transfer."),
	}
	r := &Receiver{
		cfg:           cfg,
		limiter:       newLimiter(cfg.Rate, throttled.Add),
		receivedBytes: counter("kvd_snapshot_received_bytes_total", "Key and value bytes received in snapshots."),
	}
	r.mu.streams = map[*fsm.StateMachine]*stream{}
	r.recoverPartial()
	return &Manager{s, r}
}

// Sweep discards interrupted transfers that have expired or whose replica has been closed. It must
// be called periodically and before a replica's data is deleted.
func (m *Manager) Sweep() {
	m.Sender.sweep()
	m.Receiver.sweep()
}

// Close waits for outgoing transfers, which end when Config.Life is canceled, and releases all
// engine resources. Partially received snapshots stay on disk to be resumed after a restart.
func (m *Manager) Close() error {
	m.Sender.close()
	return m.Receiver.close()
}

// position identifies how far a snapshot transfer has progressed. Sum is the checksum of the items
// so far, computed by using each item's hash as the seed for the next. Unlike the state of a
// streaming hasher, that single number can be saved in a savepoint.
type position struct {
	Items uint64
	Key   []byte // key of the last item
	Sum   uint64
}

// add advances p by one item. It reuses the storage of p.Key.
func (p *position) add(key, value []byte) {
	p.Items++
	p.Key = append(p.Key[:0], key...)
	p.Sum = xxh3.HashSeed(value, xxh3.HashSeed(key, p.Sum))
}

func (p *position) clone() position { return position{p.Items, bytes.Clone(p.Key), p.Sum} }

func (p *position) equal(q position) bool {
	return p.Items == q.Items && p.Sum == q.Sum && bytes.Equal(p.Key, q.Key)
}

func payloadBytes(c *kvdv1.SnapshotChunk) (n int) {
	for _, it := range c.GetItems() {
		n += len(it.GetKey()) + len(it.GetValue())
	}
	return n
}

// extract removes the elements that match f from *s and returns them.
func extract[T any](s *[]T, f func(T) bool) (removed []T) {
	*s = slices.DeleteFunc(*s, func(v T) bool {
		match := f(v)
		if match {
			removed = append(removed, v)
		}
		return match
	})
	return removed
}

// limiter limits the combined bandwidth of all transfers in one direction.
type limiter struct {
	bucket *rate.Limiter // nil if unlimited
	onWait func(seconds float64)
}

func newLimiter(bytesPerSecond int64, onWait func(seconds float64)) limiter {
	if bytesPerSecond <= 0 {
		return limiter{}
	}
	// Keep the burst size small, so that snapshots do not delay other traffic for long.
	return limiter{rate.NewLimiter(rate.Limit(bytesPerSecond), int(min(bytesPerSecond/8, 4<<20))), onWait}
}

// wait blocks until n bytes may be transferred.
func (l limiter) wait(ctx context.Context, n int) error {
	if l.bucket == nil {
		return ctx.Err()
	}
	start := time.Now()
	defer func() { l.onWait(time.Since(start).Seconds()) }()
	for ; n > 0; n -= l.bucket.Burst() {
		if err := l.bucket.WaitN(ctx, min(n, l.bucket.Burst())); err != nil {
			return err
		}
	}
	return nil
}
