package server

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/placement"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/proposal"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// How much the leader of group 0 has under way at once.
const (
	maxMoves        = 4
	maxMovesPerNode = 3
	maxTransfers    = 4
	loadWait        = time.Second
	// maxRoom on a disk is as good as any amount: it was not asked, or is in memory.
	maxRoom = 1 << 60
	// keepPause is how often it asks all nodes where the replicas are, while something is
	// under way; else a few times less.
	keepPause = 300 * time.Millisecond
	keepRest  = 2 * time.Second
)

// keeper is what the leader of group 0 knows of the cluster's load. It belongs to the
// goroutine of keep; what counts is in group 0, so a new leader begins with nothing.
type keeper struct {
	since time.Time            // when this node began to keep; zero: it does not
	heard map[uint64]time.Time // last answers
	// answered are those that did when they were asked last.
	answered map[uint64]bool
	next     time.Time
	told     []string // problems, as last logged
	static   string   // why the registry could not be begun, as last logged
	// readOnly are those whose disks have no room for writes, or soon will not have any, as
	// long as another's has.
	readOnly map[uint64]bool
	// room is how many bytes of replicas more a node takes in; who is not in it takes any.
	room map[uint64]uint64
	// fullSince is when nodes without any began to have none.
	fullSince map[uint64]time.Time
	// leadersOnly are nodes that are drained of leaders alone.
	leadersOnly map[uint64]bool
	// words are the nodes' own, of where they are, while nothing is recorded of that.
	words map[uint64]*kvdv1.NodeRecord
}

// keep has group 0's leader see to it that replicas and leaders are where they belong.
func (n *Node) keep(ctx context.Context) {
	tick := n.cfg.Clock.NewTicker(keepPause)
	defer tick.Stop()
	k := &keeper{}
	var alone keeper // only its pauses
	for {
		select {
		case <-tick.C():
		case <-ctx.Done():
			return
		}
		now := n.cfg.Clock.Now()
		if !n.registry.Written() && n.disk.Low() && alone.due(now) && !n.leadNothing(ctx) {
			alone.next = now.Add(keepRest)
		}
		switch {
		case !n.host.Group(0).Status().Leading:
			k.since = time.Time{}
			n.lost.set(nil)
			n.heard.Store(nil)
			continue
		case k.since.IsZero():
			*k = keeper{since: now, heard: map[uint64]time.Time{}}
		case !k.due(now):
			continue
		}
		step := n.keepOnce
		if !n.registry.Written() {
			step = n.keepStatic
		}
		busy, err := step(ctx, k)
		n.heard.Store(&keeper{since: k.since, heard: maps.Clone(k.heard)})
		if err != nil && ctx.Err() == nil {
			n.log.Debug("where replicas belong could not be looked at", "err", err)
		}
		if !busy {
			k.next = now.Add(keepRest)
		}
	}
}

// due tells whether it is time to ask again. Where it is not for longer than anything
// sets, the clock was set back.
func (k *keeper) due(now time.Time) bool {
	wait := k.next.Sub(now)
	return wait <= 0 || wait > keepRest
}

// lastHeard is when the node last answered, or else when the keeper began to ask.
func (k *keeper) lastHeard(node uint64) time.Time {
	if heard, ever := k.heard[node]; ever {
		return heard
	}
	return k.since
}

// keeperNow is a keeper that knows what the running one heard. It is the caller's.
func (n *Node) keeperNow() *keeper {
	if k := n.heard.Load(); k != nil {
		return &keeper{since: k.since, heard: maps.Clone(k.heard)}
	}
	return &keeper{since: n.cfg.Clock.Now(), heard: map[uint64]time.Time{}}
}

// shardFacts is what was found out of one shard.
type shardFacts struct {
	report *kvdv1.ShardReport // the newest that was seen
	leader uint64             // 0: nobody said so
	bytes  uint64
	held   map[uint64]uint64 // bytes, by the node that has a replica
}

// keepOnce asks, notes what is new, and wishes what is better. busy: it is worth looking
// again soon.
func (n *Node) keepOnce(ctx context.Context, k *keeper) (busy bool, err error) {
	facts := n.askLoads(ctx, k)
	n.lost.set(n.silentNodes(k))
	if err := n.metaBarrier(ctx); err != nil {
		return false, err
	}
	op := &kvdv1.ShardOp{}
	for _, number := range slices.Sorted(maps.Keys(facts)) {
		// Only what differs from the manifest, or has, needs to be told.
		if f := facts[number]; f.report.GetConfigId() > n.shardMap.Observed(number).GetConfigId() {
			op.Reports = append(op.Reports, f.report)
		}
	}
	op.Placements = n.takeBack(k, facts)
	plan, moving := n.planNow(k, facts)
	for _, m := range plan.Moves {
		if slices.ContainsFunc(op.Placements, func(w *kvdv1.DesiredPlacement) bool { return w.GetShard() == m.Shard }) {
			continue // from the next round on
		}
		wish := afterMove(n.target(m.Shard), m)
		n.log.Info("a shard is to move", "shard", m.Shard, "to", wish, "why", m.Reason)
		op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: m.Shard, Nodes: wish})
	}
	n.tellProblems(k, plan.Problems)
	if len(op.GetPlacements()) > 0 || len(op.GetReports()) > 0 {
		step, cancel := context.WithTimeout(ctx, metaWait)
		_, _, err = proposal.Submit(step, n.life, 0, n.host.Group(0), &kvdv1.Command{LeaderUnixMs: n.cfg.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op}})
		cancel()
	}
	n.transferLeaders(ctx, plan.Transfers, moving)
	n.transferLeaders(ctx, n.notToLead(k, facts, moving), nil)
	if err == nil {
		err = n.letGo(ctx, facts)
	}
	return len(moving) > 0 || len(op.GetPlacements()) > 0 || len(plan.Transfers) > 0, err
}

func (n *Node) tellProblems(k *keeper, problems []string) {
	if slices.Equal(k.told, problems) {
		return
	}
	k.told = problems
	for _, p := range problems {
		n.log.Warn("the replicas can not be placed as they should", "problem", p)
	}
}

// keepStatic is keepOnce for a cluster that is as its manifest says. It is left so, for
// then an older version can take over again; but not at the price of a node that is lost
// and could be replaced: for that the registry is begun.
func (n *Node) keepStatic(ctx context.Context, k *keeper) (busy bool, err error) {
	// The streams say of nearly everyone that he is there, so nobody has to be asked.
	n.hearStreams(k)
	lost := n.silentNodes(k)
	if len(lost) == 0 {
		n.lost.set(nil)
		return false, nil
	}
	facts := n.askLoads(ctx, k)
	lost = n.silentNodes(k)
	n.lost.set(lost)
	if len(lost) == 0 {
		return false, nil
	}
	plan, _ := n.planNow(k, facts)
	n.tellProblems(k, plan.Problems)
	if !slices.ContainsFunc(plan.Moves, func(m placement.Move) bool { return m.Kind == placement.Repair }) {
		return false, nil
	}
	if err := n.metaBarrier(ctx); err != nil {
		return false, err
	}
	if err := n.beginRegistry(ctx, 0); err != nil {
		if why := status.Convert(err).Message(); why != k.static && ctx.Err() == nil {
			k.static = why
			n.log.Warn("a node is lost, and is not replaced yet", "lost", lost, "why", why)
		}
		return false, err
	}
	n.log.Info("a node is lost and is replaced, so group 0 records from now on which nodes there are; versions that do not know that can not take over any more", "lost", lost)
	return true, nil
}

// leadNothing hands what this node leads to others whose disks have more room for writes, if there
// are any, and tells whether it did something. Where the registry is written the leader of
// group 0 sees to that.
func (n *Node) leadNothing(ctx context.Context) bool {
	if !slices.ContainsFunc(n.localShards(), func(sh *replica.Replica) bool { return sh.ServedTerm() != 0 }) {
		return false
	}
	k := n.keeperNow()
	plan, moving := n.planNow(k, n.askLoads(ctx, k))
	mine := slices.DeleteFunc(plan.Transfers, func(t placement.Transfer) bool { return t.From != n.id() })
	if !k.readOnly[n.id()] || len(mine) == 0 {
		return false
	}
	n.transferLeaders(ctx, mine, moving)
	return true
}

// hearStreams takes in of whom a stream of messages brought something since this node
// began to keep.
func (n *Node) hearStreams(k *keeper) {
	now := n.cfg.Clock.Now()
	for _, r := range n.registry.Nodes() {
		id := r.GetNodeId()
		if d, ever := n.boots.silent(id); ever {
			if at := now.Add(-d); at.After(k.since) && at.After(k.heard[id]) {
				k.heard[id] = at
			}
		}
	}
	k.heard[n.id()] = now
}

// letGo ends the life of nodes that are to leave and hold nothing any more. Who does
// not answer is taken at the word of group 0 and of those who lead the shards.
func (n *Node) letGo(ctx context.Context, facts map[uint32]*shardFacts) error {
	st := n.host.Group(0).Status()
	for _, r := range n.registry.Nodes() {
		id := r.GetNodeId()
		if r.GetState() != kvdv1.NodeState_NODE_STATE_DECOMMISSIONING || slices.Contains(st.Conf.GetVoters(), id) || slices.Contains(st.Conf.GetVotersOutgoing(), id) {
			continue
		}
		empty := true
		for number := uint32(1); number <= n.identity.Load().Manifest.GetShards(); number++ {
			// Who leads it knows where it is: the others may have missed that it went back.
			empty = empty && facts[number] != nil && facts[number].leader != 0 && !n.mayHold(number, facts[number], id)
		}
		if !empty {
			continue
		}
		step, cancel := context.WithTimeout(ctx, metaWait)
		_, err := n.proposeNode(step, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_StateChange{StateChange: &kvdv1.NodeStateChange{NodeId: id, To: kvdv1.NodeState_NODE_STATE_REMOVED}}})
		cancel()
		if err != nil {
			return err
		}
		n.log.Info("a node has left the cluster", "member", id)
	}
	return nil
}

// Readmit returns other wishes for shards that are to get a replica on a node which has no
// room for one, or was not heard for long. They would wait for it, and all that is to move
// after them, too. What began to come there may be what takes the room, so that is given a
// while.
func (n *Node) takeBack(k *keeper, facts map[uint32]*shardFacts) (wishes []*kvdv1.DesiredPlacement) {
	now := n.cfg.Clock.Now()
	for _, number := range slices.Sorted(maps.Keys(facts)) {
		at, wish := n.newest(number, facts[number]), n.shardMap.Desired(number)
		better := slices.DeleteFunc(slices.Clone(wish), func(id uint64) bool {
			since, full := k.fullSince[id]
			return !slices.Contains(at.GetVoters(), id) &&
				(full && (!slices.Contains(at.GetLearners(), id) || now.Sub(since) > learnerPatience) || !k.answered[id] && now.Sub(k.lastHeard(id)) > learnerPatience)
		})
		if len(better) == len(wish) {
			continue
		}
		for _, id := range at.GetVoters() {
			if len(better) < len(wish) && !slices.Contains(better, id) {
				better = append(better, id)
			}
		}
		slices.Sort(better)
		n.log.Info("a shard is not to move there: the node takes in no more, or does not answer", "shard", number, "wished", wish, "to", better)
		wishes = append(wishes, &kvdv1.DesiredPlacement{Shard: number, Nodes: better})
	}
	return wishes
}

// planNow is what to do next. Nothing goes to a node that did not answer just now. Of shards
// that are moving only those get another wish whose old one can not, or must not, come true.
func (n *Node) planNow(k *keeper, facts map[uint32]*shardFacts) (placement.Result, map[uint32]bool) {
	cluster, moving := n.clusterNow(k, facts)
	room := maxMoves
	for number := range moving {
		if f := facts[number]; f != nil && f.leader != 0 { // without a leader it does not move, and may never
			room--
		}
	}
	limits := placement.Limits{Moves: maxMoves, MovesPerNode: maxMovesPerNode, Transfers: maxTransfers}
	plan := placement.Plan(cluster, limits)
	var moves []placement.Move
	for _, m := range plan.Moves {
		switch {
		case m.Add != 0 && !k.answered[m.Add]:
			continue // it may be back, or be dead soon
		case m.Kind == placement.Drain && k.leadersOnly[m.Remove]:
			continue
		case moving[m.Shard] && m.Kind != placement.Repair && m.Kind != placement.Drain:
			continue
		case !moving[m.Shard]:
			if room <= 0 {
				continue
			}
			room--
		}
		moves = append(moves, m)
	}
	plan.Moves = moves
	if silent := func(t placement.Transfer) bool { return !k.answered[t.To] }; slices.ContainsFunc(plan.Transfers, silent) {
		// Leaders find others at once; replicas wait until a node is given up.
		for i := range cluster.Nodes {
			if !k.answered[cluster.Nodes[i].ID] {
				cluster.Nodes[i].State = placement.Dead
			}
		}
		plan.Transfers = slices.DeleteFunc(placement.Plan(cluster, limits).Transfers, silent)
	}
	return plan, moving
}

// target is where a shard's replicas are to be, as far as anything was wished.
func (n *Node) target(number uint32) []uint64 {
	if w := n.shardMap.Desired(number); len(w) > 0 {
		return w
	}
	return n.shardMap.Observed(number).GetVoters()
}

func afterMove(at []uint64, m placement.Move) []uint64 {
	wish := slices.DeleteFunc(slices.Clone(at), func(id uint64) bool { return id == m.Remove })
	if m.Add != 0 && !slices.Contains(wish, m.Add) {
		wish = append(wish, m.Add)
	}
	slices.Sort(wish)
	return wish
}

// settled tells whether a shard is where it was wished.
func settled(wish []uint64, at *kvdv1.ShardReport) bool {
	if len(at.GetVotersOutgoing()) > 0 || len(at.GetLearners()) > 0 {
		return false
	}
	if len(wish) == 0 {
		return true
	}
	have := slices.Sorted(slices.Values(at.GetVoters()))
	return slices.Equal(have, slices.Sorted(slices.Values(wish)))
}

// clusterNow is the cluster as placement is to see it: shards that are moving count as
// if they had arrived. moving are those.
func (n *Node) clusterNow(k *keeper, facts map[uint32]*shardFacts) (placement.Cluster, map[uint32]bool) {
	m := n.identity.Load().Manifest
	var c placement.Cluster
	now := n.cfg.Clock.Now()
	k.leadersOnly = map[uint64]bool{}
	for _, r := range n.registry.Nodes() {
		if w := k.words[r.GetNodeId()]; w != nil {
			r = proto.Clone(r).(*kvdv1.NodeRecord)
			r.Zone, r.Rack, r.Host = w.GetZone(), w.GetRack(), w.GetHost()
		}
		node := placement.Node{ID: r.GetNodeId(), Zone: r.GetZone(), Rack: r.GetRack(), Host: r.GetHost()}
		switch r.GetState() {
		case kvdv1.NodeState_NODE_STATE_REMOVED, kvdv1.NodeState_NODE_STATE_JOINING:
			continue
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
			node.State = placement.Draining
			if r.GetLeadersOnly() {
				k.leadersOnly[node.ID], node.LeadersOnly = true, true
			}
		}
		if k.readOnly[node.ID] && node.State != placement.Draining {
			// Who leads takes writes, and a replica that comes takes room.
			node.State, node.LeadersOnly, k.leadersOnly[node.ID] = placement.Draining, true, true
		}
		if !k.answered[node.ID] && node.State == placement.Active {
			// It may be back, or be dead soon: until then what is to go goes elsewhere.
			node.State, node.LeadersOnly, k.leadersOnly[node.ID] = placement.Draining, true, true
		}
		if now.Sub(k.lastHeard(node.ID)) > n.cfg.ReplaceAfter {
			node.State = placement.Dead
		}
		if room, limited := k.room[node.ID]; limited {
			node.Full, node.LimitBytes = room == 0, heldBy(facts, node.ID)+room
		}
		c.Nodes = append(c.Nodes, node)
	}
	c.Replication = n.replication(m, n.registry.Eligible())
	moving := map[uint32]bool{}
	for number := uint32(1); number <= m.GetShards(); number++ {
		s := placement.Shard{ID: number, Voters: n.target(number)}
		if f := facts[number]; f != nil {
			s.Leader, s.Bytes = f.leader, f.bytes
			if stuck := withoutQuorum(&c, n.newest(number, f)); stuck != nil {
				s.Voters = stuck // where it is, for it can go nowhere
			}
			if !settled(n.shardMap.Desired(number), f.report) {
				moving[number] = true
			}
		}
		if !settled(n.shardMap.Desired(number), n.shardMap.Observed(number)) {
			moving[number] = true
		}
		if !slices.Contains(s.Voters, s.Leader) {
			s.Leader = 0
		}
		c.Shards = append(c.Shards, s)
	}
	return c, moving
}

// newest is the newest configuration of a shard that is known: what answered may be a replica
// that was just made, or is behind, and know less than group 0 does. f may be nil.
func (n *Node) newest(number uint32, f *shardFacts) *kvdv1.ShardReport {
	at := n.shardMap.Observed(number)
	if f != nil && f.report.GetConfigId() > at.GetConfigId() {
		return f.report
	}
	return at
}

// withoutQuorum returns the voters that have none, of the two sets of a joint configuration
// one; nil: there is a quorum.
func withoutQuorum(c *placement.Cluster, at *kvdv1.ShardReport) []uint64 {
	for _, voters := range [][]uint64{at.GetVoters(), at.GetVotersOutgoing()} {
		living := 0
		for _, node := range c.Nodes {
			if node.State != placement.Dead && slices.Contains(voters, node.ID) {
				living++
			}
		}
		if len(voters) > 0 && living <= len(voters)/2 {
			return voters
		}
	}
	return nil
}

// replication is what it should be with so many nodes. It never falls below what the
// cluster was made with.
func (n *Node) replication(m *kvdv1.Manifest, able int) int {
	wanted := max(m.GetReplication(), m.GetTargetReplication())
	most := 1
	for number := uint32(1); number <= m.GetShards(); number++ {
		most = max(most, len(n.target(number)))
	}
	return max(int(m.GetReplication()), min(int(wanted), max(int(meta.OddAtMost(uint32(max(able, 1)))), most)))
}

// askLoads asks all nodes which replicas they have. Who answers at a member's address and
// is not that member was not heard: its shards are not this cluster's.
func (n *Node) askLoads(ctx context.Context, k *keeper) map[uint32]*shardFacts {
	ctx, cancel := context.WithTimeout(ctx, loadWait)
	defer cancel()
	var wg sync.WaitGroup
	var mu sync.Mutex
	answers := map[uint64]*kvdv1.GetReplicaStatsResponse{n.id(): n.loadHere()}
	for _, p := range n.others() {
		wg.Go(func() {
			conn, err := n.peers.Conn(p.Address)
			if err != nil {
				return
			}
			r, err := kvdv1.NewPeerClient(conn).GetReplicaStats(ctx, &kvdv1.GetReplicaStatsRequest{From: n.self(), ToIncarnation: n.recorded(p.NodeID)})
			if err == nil && n.isMember(r.GetSelf(), p.NodeID) {
				mu.Lock()
				answers[p.NodeID] = r
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	facts := map[uint32]*shardFacts{}
	low := map[uint64]bool{}
	k.answered, k.readOnly, k.room = map[uint64]bool{}, map[uint64]bool{}, map[uint64]uint64{}
	for id, r := range answers {
		k.heard[id], k.answered[id] = n.cfg.Clock.Now(), true
		if r.GetReadOnly() {
			k.readOnly[id] = true
		}
		if r.GetReadOnly() || r.GetLowDisk() {
			low[id] = true
		}
		if r.AvailableBytes != nil {
			k.room[id] = r.GetAvailableBytes()
		}
		for _, l := range r.GetReplicas() {
			number := l.GetReport().GetShard()
			f := facts[number]
			if f == nil {
				f = &shardFacts{held: map[uint64]uint64{}}
				facts[number] = f
			}
			if f.report == nil || l.GetReport().GetConfigId() > f.report.GetConfigId() {
				f.report = l.GetReport()
			}
			f.held[id] = l.GetBytes()
			f.bytes = max(f.bytes, l.GetBytes())
			if l.GetIsLeader() {
				f.leader = id
			}
		}
	}
	switch len(answers) {
	case len(k.readOnly):
		clear(k.readOnly) // none is better than another
	case len(low): // who takes writes still is better than who does not
	default:
		k.readOnly = low
	}
	k.noteFull()
	return facts
}

// noteFull keeps fullSince. Of a node that does not answer it is not known.
func (k *keeper) noteFull() {
	full := map[uint64]time.Time{}
	for id, room := range k.room {
		if room > 0 {
			continue
		}
		full[id] = k.heard[id]
		if since, was := k.fullSince[id]; was {
			full[id] = since
		}
	}
	k.fullSince = full
}

// heldBy is how many bytes of replicas a node has.
func heldBy(facts map[uint32]*shardFacts, node uint64) (bytes uint64) {
	for _, f := range facts {
		bytes += f.held[node]
	}
	return bytes
}

// GetReplicaStats implements kvdv1.PeerServer.
func (n *Node) GetReplicaStats(_ context.Context, req *kvdv1.GetReplicaStatsRequest) (*kvdv1.GetReplicaStatsResponse, error) {
	if err := n.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.loadHere(), nil
}

func (n *Node) loadHere() *kvdv1.GetReplicaStatsResponse {
	// Who stops takes no writes either: what it has just handed over must not come back.
	r := &kvdv1.GetReplicaStatsResponse{Self: n.self(), ReadOnly: n.disk.ReadOnlyReason() != "" || n.life.Proposals.Closed(), LowDisk: n.disk.Low()}
	if room := n.disk.Available(); n.arena.RecordsLeft() == 0 {
		r.AvailableBytes = new(uint64(0))
	} else if room < maxRoom {
		r.AvailableBytes = &room
	}
	for _, sh := range n.localShards() {
		l := &kvdv1.ReplicaStats{Report: reportOf(sh.Number, sh.Raft.Status()), IsLeader: sh.ServedTerm() != 0}
		if meta, err := sh.Store.Meta(); err == nil {
			l.Bytes = meta.Bytes
		}
		r.Replicas = append(r.Replicas, l)
	}
	return r
}

// reportOf a shard tells the configuration that its replica here has applied.
func reportOf(number uint32, st raft.Status) *kvdv1.ShardReport {
	return &kvdv1.ShardReport{
		Shard: number, ConfigId: st.ConfigID, Voters: st.Conf.GetVoters(),
		VotersOutgoing: st.Conf.GetVotersOutgoing(), Learners: st.Conf.GetLearners(),
	}
}

// notToLead are the leaders of shards that are moving, and else decide by their move who leads,
// on nodes that are to lead nothing: a move may take hours, or wait for a node that is away, and
// a leader without room on its disk refuses writes for as long.
func (n *Node) notToLead(k *keeper, facts map[uint32]*shardFacts, moving map[uint32]bool) (all []placement.Transfer) {
	for number := range moving {
		f := facts[number]
		if f == nil || f.leader == 0 || !k.leadersOnly[f.leader] && !k.readOnly[f.leader] || len(f.report.GetVotersOutgoing()) > 0 || len(all) == maxTransfers {
			continue
		}
		for _, id := range f.report.GetVoters() {
			if id != f.leader && k.answered[id] && !k.readOnly[id] && !k.leadersOnly[id] && n.registry.Find(id).GetState() == kvdv1.NodeState_NODE_STATE_ACTIVE {
				all = append(all, placement.Transfer{Shard: number, From: f.leader, To: id})
				break
			}
		}
	}
	return all
}

// transferLeaders carries out what it can of the plan; the rest comes up again.
func (n *Node) transferLeaders(ctx context.Context, all []placement.Transfer, moving map[uint32]bool) {
	ctx, cancel := context.WithTimeout(ctx, metaWait)
	defer cancel()
	var wg sync.WaitGroup
	for _, t := range all {
		if moving[t.Shard] {
			continue // its move decides who leads
		}
		wg.Go(func() {
			req := &kvdv1.TransferLeaderRequest{Shard: t.Shard, ToNode: t.To}
			if t.From == n.id() {
				_, _ = n.TransferLeader(ctx, req) // it comes up again
				return
			}
			conn, err := n.peers.MemberConn(raft.NodeID(t.From))
			if err == nil {
				_, _ = kvdv1.NewClusterClient(conn).TransferLeader(metadata.AppendToOutgoingContext(ctx, forwardedKey, "1"), req)
			}
		})
	}
	wg.Wait()
}
