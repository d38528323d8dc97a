package server

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

// Replicas come to a node and leave it while it runs. Which ones it has is in a file,
// once that is something else than the manifest says: a replica whose stores are missing
// was lost if it should be there, and must not begin anew as if it had never voted.

const (
	replicasFile   = "replicas.json"
	replicasFormat = 1
)

// replicaState of a replica in the file.
type replicaState string

const (
	replicaMaking  replicaState = "making"  // its stores may be half there; it never took part
	replicaOpen    replicaState = "open"    // it takes part
	replicaLeaving replicaState = "leaving" // its stores may be half gone; it takes part no more
)

// replicas are those of a node's shards. The lock is held while one comes or goes.
type replicas struct {
	sync.Mutex
	noted map[uint32]replicaState // nil: as the manifest says
}

type replicasJSON struct {
	Format   int                     `json:"format"`
	Replicas map[uint32]replicaState `json:"replicas"`
	Sum      string                  `json:"sum"`
}

func (j replicasJSON) sum() string {
	j.Sum = ""
	b, _ := json.Marshal(j) // maps are encoded in key order
	return fmt.Sprintf("%016x", xxh3.Hash(b))
}

// replicaList is where a node notes its replicas.
type replicaList interface {
	saveReplicas(noted map[uint32]replicaState) error
	// loadReplicas returns nil where the replicas are still those of the manifest.
	loadReplicas() (map[uint32]replicaState, error)
}

// replicaList of this node: in its directory, or, of a Core, on the file system that its
// stores are on.
func (n *Node) replicaList() replicaList {
	if n.core != nil {
		return fsList{n.cfg.FS, n.cfg.DataDir} // with its defaults, which those of n.core lack
	}
	return fsList{vfs.Default, n.cfg.DataDir}
}

func encodeReplicas(noted map[uint32]replicaState) ([]byte, error) {
	j := replicasJSON{Format: replicasFormat, Replicas: noted}
	j.Sum = j.sum()
	b, err := json.MarshalIndent(j, "", "  ")
	if err != nil {
		return nil, fmt.Errorf("server: encode the replicas: %w", err)
	}
	return append(b, '\n'), nil
}

func decodeReplicas(path string, b []byte) (map[uint32]replicaState, error) {
	if err := datadir.CheckFormat(path, b, replicasFormat); err != nil {
		return nil, err
	}
	damaged := func(format string, args ...any) error {
		return fmt.Errorf("%w: %s is damaged (%s): without it this node can not tell a lost replica from one that left: put it back as it was when the node stopped (an older copy must not be used), or leave this node out (kvctl decommission), and let another join", ErrDataDir, path, fmt.Sprintf(format, args...))
	}
	var j replicasJSON
	switch err := json.Unmarshal(b, &j); {
	case len(bytes.TrimSpace(b)) == 0:
		return nil, damaged("it is empty")
	case err != nil:
		return nil, damaged("%v", err)
	case j.Sum != j.sum():
		return nil, damaged("check sum %q, want %s", j.Sum, j.sum())
	case j.Format < 1:
		return nil, damaged("format %d, want 1 to %d", j.Format, replicasFormat)
	}
	// A sum that fits says that nothing was lost, not that no one wrote it by hand.
	for number, state := range j.Replicas {
		if number == 0 || number > datadir.MaxShards {
			return nil, damaged("shard %d, want 1 to %d", number, datadir.MaxShards)
		}
		if state != replicaMaking && state != replicaOpen && state != replicaLeaving {
			return nil, damaged("shard %d is %q, want %s, %s or %s", number, state, replicaMaking, replicaOpen, replicaLeaving)
		}
	}
	if j.Replicas == nil {
		j.Replicas = map[uint32]replicaState{}
	}
	return j.Replicas, nil
}

// checkList refuses a list, or the lack of one, that does not fit what is stored: a replica
// that has a store and is not listed would not be opened, and what it promised be forgotten.
// There is no such state after a crash: what leaves is listed until its store is durably
// gone, and what comes is listed before its store is made.
func (n *Node) checkList(noted map[uint32]replicaState, groups []uint64) error {
	m := n.identity.Load().Manifest
	var unlisted []string
	for number := uint32(1); number <= m.GetShards(); number++ {
		if _, listed := noted[number]; listed || slices.Contains(groups, uint64(number)) {
			continue
		}
		switch meta, err := n.engine.Group(uint64(number)).Meta(); {
		case err != nil:
			return err
		case meta.Conf != nil:
			unlisted = append(unlisted, strconv.FormatUint(uint64(number), 10))
		}
	}
	what := fmt.Sprintf("%s does not list them", replicasFile)
	if noted == nil {
		what = fmt.Sprintf("there is no %s, without which the node has what the cluster began with", replicasFile)
	}
	if len(unlisted) > 0 {
		return fmt.Errorf("%w: %s has replicas of shards %s, and %s: the file was lost or changed; put it back as it was when the node stopped (an older copy must not be used), or leave this node out (kvctl decommission), and let another join", ErrDataDir, n.cfg.DataDir, strings.Join(unlisted, ","), what)
	}
	for number := range noted {
		if number > m.GetShards() {
			return fmt.Errorf("%w: %s in %s lists shard %d, and the cluster has %d: the file is of another cluster or was changed; put it back as it was when the node stopped", ErrDataDir, replicasFile, n.cfg.DataDir, number, m.GetShards())
		}
	}
	return nil
}

// shard is this node's replica of a shard, or nil.
func (n *Node) shard(Number uint32) *replica.Replica { return (*n.shards.Load())[Number] }

// localShards lists this node's replicas in the order of their shards.
func (n *Node) localShards() []*replica.Replica {
	m := *n.shards.Load()
	all := make([]*replica.Replica, 0, len(m))
	for _, number := range slices.Sorted(maps.Keys(m)) {
		all = append(all, m[number])
	}
	return all
}

// publishShard lets the replica be found; nil: not any more. One at a time.
func (n *Node) publishShard(number uint32, sh *replica.Replica) {
	next := maps.Clone(*n.shards.Load())
	if sh == nil {
		delete(next, number)
	} else {
		next[number] = sh
	}
	n.shards.Store(&next)
	n.topology.Notify()
}

// note writes down that a replica is in a state; "": that it is not here.
func (n *Node) noteLocked(number uint32, s replicaState) error {
	next := maps.Clone(n.replicas.noted)
	if next == nil {
		next = map[uint32]replicaState{}
		for _, sh := range n.localShards() {
			next[sh.Number] = replicaOpen
		}
	}
	if s == "" {
		delete(next, number)
	} else {
		next[number] = s
	}
	if err := n.replicaList().saveReplicas(next); err != nil {
		return err
	}
	n.replicas.noted = next
	return nil
}

// finishReplicas ends what a crash cut off, and returns the groups of this node; nil:
// they are those of the manifest.
func (n *Node) finishReplicas() ([]uint64, error) {
	n.replicas.Lock()
	defer n.replicas.Unlock()
	noted, err := n.replicaList().loadReplicas()
	if err != nil || noted == nil {
		return nil, err
	}
	if err := n.checkList(noted, nil); err != nil {
		return nil, err // before anything of it is acted upon
	}
	n.replicas.noted = noted
	groups := []uint64{0}
	for _, number := range slices.Sorted(maps.Keys(noted)) {
		if noted[number] != replicaOpen {
			// Who had it made got no answer, and asks again if it still wants it.
			if err := n.deleteStores(number); err != nil {
				return nil, err
			}
			if err := n.noteLocked(number, ""); err != nil {
				return nil, err
			}
			continue
		}
		groups = append(groups, uint64(number))
	}
	return groups, nil
}

// makeStores writes what an empty replica has. If the node had one before, its term and
// vote count for this one too: they were promised under the same id. It begins in the term
// of the leader that has it made: one of an earlier term, which does not know yet that it
// was deposed, and that the replica before has left, must not bring it its state. That may
// lie before what the replica before acknowledged (see raft's checkVoteLocked).
func (n *Node) makeStores(number uint32, term uint64) error {
	g := n.engine.Group(uint64(number))
	b := g.NewBatch()
	if err := b.SetMeta(engine.Meta{Conf: &raftpb.ConfState{}}); err != nil {
		b.Discard()
		return err
	}
	if err := b.Commit(); err != nil {
		return err
	}
	if err := n.engine.Flush(); err != nil {
		return err
	}
	return n.emptyLog(number, term)
}

// emptyLog leaves of a log its term, or a later one, and its vote in that.
func (n *Node) emptyLog(number uint32, term uint64) error {
	had, err := n.engine.OpenLog(uint64(number))
	if err != nil {
		return err
	}
	hard := &raftpb.HardState{Term: new(had.Hard.GetTerm()), Vote: new(had.Hard.GetVote()), Commit: new(uint64(0))}
	if term > hard.GetTerm() {
		hard.Term, hard.Vote = new(term), new(uint64(0))
	}
	b := n.engine.NewLogBatch()
	err = b.Reset(uint64(number), 0, 0)
	if err == nil {
		err = b.SetHardState(uint64(number), hard)
	}
	if err != nil {
		b.Discard()
		return err
	}
	return b.Commit(true)
}

func (n *Node) deleteStores(number uint32) error {
	if err := n.emptyLog(number, 0); err != nil {
		return err
	}
	return n.engine.Group(uint64(number)).Destroy()
}

// makeReplica makes an empty replica of a shard, of which there must be none, for who leads
// the shard in that term.
func (n *Node) makeReplicaLocked(number uint32, term uint64) error {
	if err := n.noteLocked(number, replicaMaking); err != nil {
		return err
	}
	if err := n.makeStores(number, term); err != nil {
		return err
	}
	if err := n.noteLocked(number, replicaOpen); err != nil {
		return err
	}
	if err := n.openShard(number); err != nil {
		return err
	}
	n.log.Info("a replica was made here", "shard", number)
	return nil
}

// dropReplica takes a replica from this node: its record is retired before anything of it
// goes, so no one-sided reader is confirmed by it, nor believes what it read there.
func (n *Node) dropReplicaLocked(sh *replica.Replica) error {
	number := sh.Number
	if err := n.noteLocked(number, replicaLeaving); err != nil {
		return err
	}
	sh.Retire()
	n.publishShard(number, nil)
	if err := n.host.RemoveGroup(raft.GroupID(number)); err != nil {
		return err
	}
	sh.FreeMemory()
	n.sender.forgetOutgoing(raft.GroupID(number))
	if err := closeSlot(sh.StateMachine, (*engine.Staging).Abort); err != nil {
		return err
	}
	if err := n.deleteStores(number); err != nil {
		return err
	}
	if err := n.noteLocked(number, ""); err != nil {
		return err
	}
	n.log.Info("a replica has left this node", "shard", number)
	return nil
}

// Replica implements kvdv1.PeerServer.
func (n *Node) Replica(_ context.Context, req *kvdv1.ReplicaRequest) (*kvdv1.ReplicaResponse, error) {
	if err := n.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	number := req.GetShard()
	if number == 0 || number > n.identity.Load().Manifest.GetShards() {
		return nil, rpcerr.Invalid("there is no shard %d", number)
	}
	if req.GetCreate() {
		if err := n.makeRoom(req); err != nil {
			return nil, err
		}
	}
	sh := n.shard(number)
	if sh == nil {
		return &kvdv1.ReplicaResponse{}, nil
	}
	st := sh.Raft.Status()
	return &kvdv1.ReplicaResponse{Exists: true, Applied: st.Applied, LastIndex: st.LastIndex}, nil
}

// makeRoom sees to it that there is an empty replica.
func (n *Node) makeRoom(req *kvdv1.ReplicaRequest) error {
	n.replicas.Lock()
	defer n.replicas.Unlock()
	number := req.GetShard()
	if sh := n.shard(number); sh != nil {
		st := sh.Raft.Status()
		switch {
		case st.Applied == 0 && st.LastIndex == 0 && sh.CreatedAt == req.GetConfigId():
			// Made before, and the answer was lost. Behind a later change it would not do: the node
			// may have been a member since, and the state of then be on its way, which raft takes
			// no acknowledgement of (checkAppendRespLocked).
			return nil
		case st.Term > req.GetTerm():
			return rpcerr.Invalid("shard %d has term %d here, and node %d leads it in term %d only: another may have been elected", number, st.Term, req.GetFrom().GetNodeId(), req.GetTerm())
		case st.ConfigID > req.GetConfigId():
			return rpcerr.Invalid("shard %d has configuration %d here, and node %d goes by configuration %d", number, st.ConfigID, req.GetFrom().GetNodeId(), req.GetConfigId())
		}
		if err := n.dropReplicaLocked(sh); err != nil {
			if errors.Is(err, raft.ErrClosed) {
				return rpcerr.ErrShuttingDown
			}
			n.life.Fail(fmt.Errorf("server: replica of shard %d can not be deleted: %w", number, err))
			return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "%v", err)
		}
	}
	// What was here before has gone: that makes room.
	if why := n.disk.FullReason(); why != "" {
		return rpcerr.Detailed(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: retryWithoutRoom}, "shard %d can not be taken in by node %d: %s", number, n.id(), why)
	}
	if err := n.makeReplicaLocked(number, req.GetTerm()); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "shard %d can not be taken in: %v", number, err)
	}
	n.shard(number).CreatedAt = req.GetConfigId()
	return nil
}
