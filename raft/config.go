package raft

import (
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
)

// Config configures a Host. A zero field selects its documented default.
type Config struct {
	// NodeID identifies this node. Zero and the two highest values are reserved by etcd/raft.
	NodeID NodeID
	// Log stores the logs of all groups.
	Log LogStore
	// Transport carries messages to other nodes.
	Transport Transport
	// Clock drives ticks and timers. The default is the system clock.
	Clock clock.Clock
	// Logger defaults to slog.Default().
	Logger *slog.Logger

	// TickInterval is the duration of a tick. A shorter interval detects failures sooner but sends
	// more heartbeats. The default is 100 ms.
	TickInterval time.Duration
	// ElectionTicks is the election timeout; each replica randomly extends it by up to 100%. It
	// should exceed the longest disk stall and be several times HeartbeatTicks. The default is 10.
	ElectionTicks int
	// HeartbeatTicks is the interval between a leader's heartbeats. The default is 1.
	HeartbeatTicks int

	// QuiesceTicks is how long a group must be idle before it stops ticking (see quiesce.go). Zero
	// disables quiescence for every group with a replica on this node.
	QuiesceTicks int

	// MaxMessageBytes limits the size of the entries in one append. A larger entry is sent alone.
	// The default is 1 MiB.
	MaxMessageBytes uint64
	// MaxInflightBytes and MaxInflightMessages limit the unacknowledged appends per group and
	// follower. The defaults are 16 MiB and 256.
	MaxInflightBytes    uint64
	MaxInflightMessages int
	// MaxUncommittedBytes limits a group's uncommitted proposals. Beyond it, Propose returns
	// ErrOverloaded. The default is 32 MiB.
	MaxUncommittedBytes uint64
	// MaxApplyingBytes limits the entries queued for a group's state machine. The default is 8 MiB.
	MaxApplyingBytes uint64
	// MaxBacklogBytes limits the entries that wait to be written or applied, across all groups.
	// Beyond it, large appends are dropped and large proposals fail with ErrOverloaded. It also
	// limits the entries loaded for lagging followers. The default is no limit.
	MaxBacklogBytes uint64
	// MaxInboxMessages limits a group's unprocessed incoming messages. Excess messages are dropped,
	// which Raft treats as network loss. The default is 4096.
	MaxInboxMessages int

	// LogRetainEntries and LogRetainBytes set how much log is retained so that a briefly
	// disconnected follower needs no snapshot. The limit reached first applies. For a follower that
	// is active, retention extends up to the size of the state. One that is catching up from a
	// snapshot gets 16 times LogRetainBytes more. The defaults are 16384 and 64 MiB.
	LogRetainEntries uint64
	LogRetainBytes   uint64
	// DiskLow, if set, reports whether the log's disk is low on space, in which case no extra log
	// entries are retained for lagging followers. It is called without locks.
	DiskLow func() bool
	// DiskAdmits, if set, reports whether the log has room for an append of the given size after the
	// bytes that are queued. Other appends are dropped, so that a follower falls behind instead of
	// filling its disk. Group 0 is exempt. DiskAdmits must not block.
	DiskAdmits func(size, queued int64) bool
	// IsDamage, if set, reports whether an error from a state machine or from reading entries means
	// that stored data is damaged. Such an error does not stop the host; see damage.go.
	IsDamage func(error) bool

	// CommitDelay is how long a new commit index may wait for the group's next append.
	// Reads from followers can lag by this much. Zero sends it immediately.
	CommitDelay time.Duration

	// Workers is the number of goroutines that process busy groups, so that a caller of Propose or
	// Step can hand off a group that keeps receiving work instead of processing it indefinitely.
	// The default is 2.
	Workers int
	// Appliers is the number of groups that can apply entries concurrently. The default is 4.
	Appliers int
	// Seed initializes proposal IDs; zero picks a random value. Only tests should set it: if IDs
	// repeat after a restart, an old entry can complete a new proposal.
	Seed uint64

	Hooks Hooks
}

// Hooks are optional event callbacks. They are called without locks held and must not block or wait
// for a Host or Group method.
type Hooks struct {
	// OnLeaderChange is called when the leader or term changes. A leader of 0 means unknown.
	OnLeaderChange func(g GroupID, leader NodeID, term uint64)
	// OnFatal is called once if an error in group g stops the host. The host must then be closed.
	OnFatal func(g GroupID, err error)
	// OnDiverged is called after a replica has halted itself with ErrDiverged.
	OnDiverged func(g GroupID, err error)
	// OnDamaged is called once for a replica that is damaged. Unlike the other hooks, it may be
	// called under the group's lock.
	OnDamaged func(g GroupID, err error)
}

func (c Config) withDefaults() Config {
	if c.Clock == nil {
		c.Clock = clock.System
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.TickInterval == 0 {
		c.TickInterval = 100 * time.Millisecond
	}
	setInt(&c.ElectionTicks, 10)
	setInt(&c.HeartbeatTicks, 1)
	setUint(&c.MaxMessageBytes, 1<<20)
	setUint(&c.MaxInflightBytes, 16<<20)
	setInt(&c.MaxInflightMessages, 256)
	setUint(&c.MaxUncommittedBytes, 32<<20)
	setUint(&c.MaxApplyingBytes, 8<<20)
	setInt(&c.MaxInboxMessages, 4096)
	setUint(&c.LogRetainEntries, 16384)
	setUint(&c.LogRetainBytes, 64<<20)
	setInt(&c.Workers, 2)
	setInt(&c.Appliers, 4)
	return c
}

func setInt(v *int, def int) {
	if *v == 0 {
		*v = def
	}
}

func setUint(v *uint64, def uint64) {
	if *v == 0 {
		*v = def
	}
}

// Validate checks c, treating zero fields as their defaults.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("raft: config: "+format, args...))
	}
	if c.NodeID == 0 || c.NodeID >= maxNodeID {
		bad("NodeID is %d, want 1 to %d", c.NodeID, uint64(maxNodeID-1))
	}
	if c.Log == nil {
		bad("Log is missing")
	}
	if c.Transport == nil {
		bad("Transport is missing")
	}
	if c.TickInterval < 0 {
		bad("TickInterval is %v, want more than 0", c.TickInterval)
	}
	if c.HeartbeatTicks < 1 {
		bad("HeartbeatTicks is %d, want at least 1", c.HeartbeatTicks)
	}
	if c.ElectionTicks <= c.HeartbeatTicks {
		bad("ElectionTicks is %d, want more than HeartbeatTicks, which is %d", c.ElectionTicks, c.HeartbeatTicks)
	}
	if c.QuiesceTicks < 0 {
		bad("QuiesceTicks is %d, want at least 0", c.QuiesceTicks)
	}
	if c.MaxInflightBytes < c.MaxMessageBytes {
		bad("MaxInflightBytes is %d, want at least MaxMessageBytes, which is %d", c.MaxInflightBytes, c.MaxMessageBytes)
	}
	for _, n := range []struct {
		name string
		v    int
	}{
		{"MaxInflightMessages", c.MaxInflightMessages}, {"MaxInboxMessages", c.MaxInboxMessages},
		{"Workers", c.Workers}, {"Appliers", c.Appliers},
	} {
		if n.v < 1 {
			bad("%s is %d, want at least 1", n.name, n.v)
		}
	}
	return errors.Join(errs...)
}
