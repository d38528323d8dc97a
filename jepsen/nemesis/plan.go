package nemesis

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// These are the kinds of faults that can be injected.
const (
	Kill          = "kill"           // SIGKILL one node and restart it later
	KillAll       = "kill-all"       // SIGKILL all nodes at once
	Stop          = "stop"           // SIGSTOP a node; its memory stays readable
	Transfer      = "transfer"       // transfer leadership repeatedly
	Snapshot      = "snapshot"       // SIGKILL a node while it installs a snapshot
	Compaction    = "compaction"     // SIGKILL a node while it compacts its value log
	Tiny          = "tiny"           // restart a node with a tiny arena to force evictions
	OOM           = "oom"            // trigger the kernel's OOM killer
	Grow          = "grow"           // force repeated index resizes
	SlowDisk      = "slow-disk"      // delay all disk I/O
	StallSync     = "stall-sync"     // block disk syncs
	FailSync      = "fail-sync"      // fail disk syncs; the node must exit
	DiskFull      = "disk-full"      // limit free space; the node must reject writes
	ClockJump     = "clock-jump"     // shift the wall clock
	Halves        = "halves"         // partition the nodes into two groups
	Ring          = "ring"           // partition so that each node receives from a different majority
	Bridge        = "bridge"         // partition into two groups that share one node
	OneWay        = "one-way"        // drop a node's incoming or outgoing packets
	IsolateLeader = "isolate-leader" // partition the leader from its peers only
	ClientLeader  = "client-leader"  // partition the leader from clients
	Flap          = "flap"           // toggle a node's network link
	Churn         = "churn"          // add one node and drain or replace another
	Moves         = "moves"          // move replicas back and forth

	RollingRestart = "rolling-restart" // restart each node in turn with SIGTERM
	Upgrade        = "upgrade"         // rolling upgrade or downgrade of the kvd binary
	Drain          = "drain"           // drain and restart each node in turn
	Replace        = "replace"         // kill a node permanently and replace it

	DriveHang  = "drive-hang"  // block all calls to the cache drive
	DriveSlow  = "drive-slow"  // delay them
	DriveFull  = "drive-full"  // leave no space on the cache drive
	DriveFail  = "drive-fail"  // fail all calls to it
	DriveWrong = "drive-wrong" // flip bits in what it reads

	OriginHang   = "origin-hang"   // leave a node's requests to the origin unanswered
	OriginReset  = "origin-reset"  // reset its connections to the origin
	OriginDeny   = "origin-deny"   // reject its credentials
	OriginGarble = "origin-garble" // answer it with a proxy's page
	OriginOutage = "origin-outage" // refuse the requests of all nodes

	KillWriter = "kill-writer" // SIGKILL a client process in the middle of its writes

	UploadFail   = "upload-fail"   // leave requests to a writable origin unanswered, or fail some
	UploadRefuse = "upload-refuse" // make it read-only or full
	UploadLost   = "upload-lost"   // apply some writes, but lose their responses
	UploadLate   = "upload-late"   // lose the responses first, and apply the writes when the fault ends

	BitFlip      = "bit-flip"      // flip a bit in one of a node's files
	Truncate     = "truncate"      // truncate one of a node's files
	Rollback     = "rollback"      // restore an older copy of a node's directory
	Wipe         = "wipe"          // delete a node's directory
	AddressReuse = "address-reuse" // run another cluster at a node's address

	LoseMost = "lose-most" // SIGKILL most or all servers, and all cache nodes but one
	LoseAll  = "lose-all"  // SIGKILL all servers and delete their directories
)

// Fault kinds by requirement: chaosKinds need the chaos build tag, driveKinds need that and a cache
// namespace, networkKinds need network namespaces, memberKinds need a spare node, and damageKinds
// need more than one replica per shard.
var (
	processKinds = []string{Kill, KillAll, Stop, Transfer, Snapshot, Compaction, Tiny, OOM, Grow, RollingRestart, Upgrade}
	chaosKinds   = []string{SlowDisk, StallSync, FailSync, DiskFull, ClockJump}
	driveKinds   = []string{DriveHang, DriveSlow, DriveFull, DriveFail, DriveWrong}
	originKinds  = []string{OriginHang, OriginReset, OriginDeny, OriginGarble, OriginOutage}
	uploadKinds  = []string{UploadFail, UploadRefuse, UploadLost, UploadLate, KillWriter}
	networkKinds = []string{Halves, Ring, Bridge, OneWay, IsolateLeader, ClientLeader, Flap}
	memberKinds  = []string{Churn, Moves, Drain, Replace}
	damageKinds  = []string{BitFlip, Truncate, Rollback, Wipe, AddressReuse}
	lossKinds    = []string{LoseMost, LoseAll}
)

// IsLoss reports whether a fault needs a cluster with cache nodes and a state.
func IsLoss(kind string) bool { return slices.Contains(lossKinds, kind) }

// AllowsLoss reports whether a fault can share a run with those for which IsLoss is true. The others
// assume that all nodes are servers of one permanent cluster.
func AllowsLoss(kind string) bool {
	return IsLoss(kind) || NeedsNetwork(kind) || kind == Kill || kind == KillAll
}

// Kinds returns the fault kinds of the group "all", which leaves out the group "loss".
func Kinds() []string {
	return slices.Concat(processKinds, chaosKinds, driveKinds, originKinds, uploadKinds, networkKinds,
		memberKinds, damageKinds)
}

// NeedsChaos reports whether a fault needs a kvd built with the chaos tag.
func NeedsChaos(kind string) bool {
	return slices.Contains(chaosKinds, kind) || slices.Contains(driveKinds, kind)
}

// NeedsCache reports whether a fault needs a workload with a cache namespace.
func NeedsCache(kind string) bool { return slices.Contains(driveKinds, kind) || NeedsS3(kind) }

// NeedsS3 reports whether a fault needs the cache namespace's origin to be an S3 server.
func NeedsS3(kind string) bool { return slices.Contains(originKinds, kind) }

// NeedsWriteBack reports whether a fault needs a workload that writes to an origin.
func NeedsWriteBack(kind string) bool { return slices.Contains(uploadKinds, kind) }

// NeedsSpare reports whether a fault needs a spare node.
func NeedsSpare(kind string) bool { return slices.Contains(memberKinds, kind) }

// Damages reports whether a fault tampers with a data directory.
func Damages(kind string) bool { return slices.Contains(damageKinds, kind) }

// NeedsNetwork reports whether a fault needs network namespaces.
func NeedsNetwork(kind string) bool { return slices.Contains(networkKinds, kind) }

// NeedsPeers reports whether a fault needs more than one node.
func NeedsPeers(kind string) bool {
	return slices.Contains([]string{Halves, Ring, Bridge, OneWay, IsolateLeader}, kind)
}

// NeedsReplicas reports whether a fault needs more than one replica per shard.
func NeedsReplicas(kind string) bool {
	return slices.Contains([]string{Transfer, Snapshot, Replace}, kind) || Damages(kind)
}

// groups holds the fault kinds for which each name stands.
var groups = map[string][]string{
	"all": Kinds(), "none": nil, "process": processKinds,
	"disk": chaosKinds, "drive": driveKinds, "origin": originKinds,
	"upload": uploadKinds, "network": networkKinds, "membership": memberKinds,
	"damage": damageKinds, "loss": lossKinds,
}

// ParseKinds parses a comma-separated list of fault kinds and groups. The groups are all, none,
// process, disk (which includes clock faults), drive, origin, upload, network, membership, damage
// and loss.
func ParseKinds(s string) ([]string, error) {
	var out []string
	for _, name := range strings.Split(s, ",") {
		name = strings.TrimSpace(name)
		kinds, isGroup := groups[name]
		switch {
		case isGroup:
			out = append(out, kinds...)
		case name == "":
		case slices.Contains(Kinds(), name) || IsLoss(name):
			out = append(out, name)
		default:
			return nil, fmt.Errorf("unknown fault %q: want all, none, process, disk, drive, origin, "+
				"upload, network, membership, damage, loss or a subset of %s", name, strings.Join(Kinds(), ","))
		}
	}
	slices.Sort(out)
	return slices.Compact(out), nil
}

// Event is one planned fault.
type Event struct {
	Kind   string        `json:"kind"`
	At     time.Duration `json:"at"`  // earliest start, relative to the run
	For    time.Duration `json:"for"` // minimum duration
	Node   uint64        `json:"node"`
	Leader bool          `json:"leader"` // ignore the Node field and target the node leading the most shards
	Order  []uint64      `json:"order"`  // permutation of all nodes, including the spare
	Mode   int           `json:"mode"`   // variant of the fault, 0 to 2
	Seed   uint64        `json:"seed"`   // for random choices during the fault
}

// nextTarget returns the same fault aimed at the next node in Order.
func (e Event) nextTarget() Event {
	e.Order = append(slices.Clone(e.Order[1:]), e.Order[0])
	e.Node, e.Leader = e.Order[0], false
	return e
}

var lagSpan = [2]time.Duration{1500 * time.Millisecond, 3 * time.Second}

// span holds the minimum and maximum duration of each fault kind.
var span = map[string][2]time.Duration{
	Kill:          {200 * time.Millisecond, 3 * time.Second},
	KillAll:       {100 * time.Millisecond, time.Second},
	Stop:          {time.Second, 6 * time.Second},
	Transfer:      {2 * time.Second, 4 * time.Second},
	Snapshot:      {time.Second, 2 * time.Second},
	Tiny:          {5 * time.Second, 8 * time.Second},
	OOM:           {200 * time.Millisecond, 2 * time.Second},
	Grow:          {4 * time.Second, 7 * time.Second},
	SlowDisk:      {2 * time.Second, 6 * time.Second},
	StallSync:     {500 * time.Millisecond, 6 * time.Second},
	FailSync:      {200 * time.Millisecond, 2 * time.Second},
	DiskFull:      {3 * time.Second, 6 * time.Second},
	ClockJump:     {time.Second, 4 * time.Second},
	Halves:        {2 * time.Second, 6 * time.Second},
	Ring:          {2 * time.Second, 6 * time.Second},
	Bridge:        {2 * time.Second, 6 * time.Second},
	OneWay:        {2 * time.Second, 6 * time.Second},
	IsolateLeader: {2 * time.Second, 6 * time.Second},
	ClientLeader:  {2 * time.Second, 5 * time.Second},
	Flap:          {2 * time.Second, 5 * time.Second},
	Churn:         {time.Second, 4 * time.Second},
	Moves:         {4 * time.Second, 8 * time.Second},
	Compaction:    {2 * time.Second, 4 * time.Second},
	LoseMost:      {2 * time.Second, 5 * time.Second},
	LoseAll:       {200 * time.Millisecond, 2 * time.Second},
	// For drive and origin faults, the duration starts when health reports them.
	DriveHang:    lagSpan,
	DriveSlow:    lagSpan,
	DriveFull:    lagSpan,
	DriveFail:    lagSpan,
	DriveWrong:   lagSpan,
	OriginHang:   lagSpan,
	OriginReset:  lagSpan,
	OriginDeny:   lagSpan,
	OriginGarble: lagSpan,
	OriginOutage: lagSpan,
	UploadFail:   lagSpan,
	UploadRefuse: lagSpan,
	UploadLost:   lagSpan,
	UploadLate:   lagSpan,
	KillWriter:   {100 * time.Millisecond, 500 * time.Millisecond},
	// For damage faults, the duration is how long a second node lags before the damage is done.
	BitFlip:      lagSpan,
	Truncate:     lagSpan,
	Rollback:     lagSpan,
	Wipe:         lagSpan,
	AddressReuse: lagSpan,
	// These durations are the downtime per node.
	RollingRestart: {100 * time.Millisecond, 1500 * time.Millisecond},
	Upgrade:        {100 * time.Millisecond, 1500 * time.Millisecond},
	Drain:          {100 * time.Millisecond, 500 * time.Millisecond},
	Replace:        {100 * time.Millisecond, 200 * time.Millisecond},
}

const (
	firstFault = 1500 * time.Millisecond // initial delay, so that clients can discover the topology
	gapMin     = 500 * time.Millisecond
	gapMax     = 3 * time.Second
	lastFault  = time.Second // no fault starts this close to the end of the run
)

// MinDuration returns the run length that guarantees at least one fault for any seed.
func MinDuration(tempo float64) time.Duration {
	return faster(firstFault, tempo) + faster(gapMax, tempo)/2 + faster(lastFault, tempo) + time.Millisecond
}

func faster(d time.Duration, tempo float64) time.Duration { return time.Duration(float64(d) / tempo) }

// Lanes holds three fault schedules, called lanes, that run concurrently: one each for process
// (including disk and clock), network and membership (including damage) faults.
type Lanes [3][]Event

// LaneNames holds the name of each lane, a sequence of faults that runs concurrently with the other
// lanes.
var LaneNames = [3]string{"process", "network", "members"}

var laneKinds = [3][]string{slices.Concat(processKinds, chaosKinds, driveKinds, originKinds,
	uploadKinds, lossKinds), networkKinds, slices.Concat(memberKinds, damageKinds)}

// Plan returns the fault schedule for a seed. Faults overlap across lanes but not within one, and a
// lane uses each of its kinds before repeating any. The node count excludes the spare node. All
// durations are divided by tempo.
func Plan(seed uint64, kinds []string, length time.Duration, nodes int, tempo float64) Lanes {
	var lanes Lanes
	if slices.ContainsFunc(kinds, NeedsSpare) {
		nodes++
	}
	for i, class := range laneKinds {
		mine := slices.DeleteFunc(slices.Clone(class), func(k string) bool { return !slices.Contains(kinds, k) })
		if len(mine) > 0 {
			lanes[i] = planLane(rand.New(rand.NewPCG(seed, uint64(i+1))), mine, length, nodes, tempo)
		}
	}
	return lanes
}

func planLane(rng *rand.Rand, kinds []string, length time.Duration, nodes int, tempo float64) []Event {
	between := func(a, b time.Duration) time.Duration {
		a = faster(a, tempo)
		b = faster(b, tempo)
		return a + time.Duration(rng.Int64N(int64(b-a)+1))
	}
	var deck []string
	var events []Event
	for at := faster(firstFault, tempo) + between(0, gapMax/2); at < length-faster(lastFault, tempo); {
		if len(deck) == 0 {
			deck = slices.Clone(kinds)
			rng.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
		}
		kind := deck[0]
		deck = deck[1:]
		e := Event{
			Kind:   kind,
			At:     at,
			For:    between(span[kind][0], span[kind][1]),
			Mode:   rng.IntN(3),
			Seed:   rng.Uint64(),
			Leader: rng.IntN(2) == 0,
		}
		for _, n := range rng.Perm(nodes) {
			e.Order = append(e.Order, uint64(n+1))
		}
		e.Node = e.Order[0]
		events = append(events, e)
		at += e.For + between(gapMin, gapMax)
	}
	return events
}
