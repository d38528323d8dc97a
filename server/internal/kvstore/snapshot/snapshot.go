// Package snapshot transfers Raft snapshots between nodes.
//
// A follower needs a snapshot if it is new, or if the leader has truncated the entries that it
// lacks. A shard can be far larger than memory and take minutes to send, and installing a snapshot
// cannot be undone. Snapshots are therefore streamed from disk to disk, can be resumed, and are
// verified before Raft sees them.
//
// # Steps
//
//  1. Raft calls [Sender.SendSnapshot]. The sender opens a consistent view of the engine, and has
//     Raft keep the log that follows it (Sender.open). A node sends one snapshot at a time to each
//     peer.
//  2. The sender streams a header, the engine's items in key order, and a trailer with their number
//     and checksum (Sender.stream). Both sides limit the rate.
//  3. The header lists the last entry of each recent term. The receiver checks that its own
//     committed entries are part of that history (raft.Group.CheckSnapshot). Otherwise the replicas
//     have diverged, and the snapshot would overwrite committed writes.
//  4. The receiver validates each item and writes it to temporary tables (incoming.add). At
//     intervals it makes its position durable, which is called a savepoint.
//  5. After the trailer, the receiver gives the tables to the state machine as a pending snapshot,
//     and passes Raft the leader's message with a token for them (Receiver.receive).
//  6. Raft decides whether to install the snapshot or to drop it (see fsm/pending.go).
//
// # Example
//
// The receiver crashes after 10 of 12 GiB. The sender keeps its view open for a while
// (Sender.retain). The receiver restarts and finds its last savepoint (Receiver.recoverPartial).
// When Raft retries, the sender asks for the receiver's position, checks the position's checksum
// against its own view (Sender.resumePosition), and sends only the rest. If the checksum differs or
// the view has expired, the transfer starts over.
//
// # Invariants
//
//   - Raft gets only a snapshot that is complete, valid and on disk, because it cannot take back
//     its acceptance.
//   - A transfer is not resumed across a configuration change. The follower may have been removed
//     and added again, and its new replica must not lack entries that the old one acknowledged.
//   - A snapshot must not fill the disk and make the receiver read-only. Its compressed size is not
//     known in advance, so the receiver checks the free space before each message and makes the
//     sender back off. The exceptions are the small meta group, and a snapshot that is smaller than
//     the replica and so frees space.
//   - Both sides limit the number and age of the interrupted transfers that they retain, because
//     each keeps disk space in use.
//
// Sending the state inside Raft's own message would be simpler. But both sides would need it in
// memory, other messages would wait behind it, and any interruption would lose all progress.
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
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// streamFormat is the version of the stream encoding.
	streamFormat = 1
	// chunkBytes is the approximate size of a stream message.
	chunkBytes = 1 << 20
	// maxRetained is the number of interrupted snapshot transfers in each direction that are kept
	// so that they can resume.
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

// Replicas finds the node's replicas. Package kvstore adapts replica.Manager to it.
type Replicas interface {
	// Group returns the local replica of a Raft group. The state machine is nil if there is none.
	Group(raft.GroupID) (Group, *fsm.StateMachine)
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
	Rate     int64
	Replicas Replicas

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
