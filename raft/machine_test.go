package raft

import (
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// machine is a StateMachine that keeps every entry and traces its calls. A crash loses its
// unflushed state.
type machine struct {
	group  GroupID
	onCall func(string) // optional trace callback
	block  chan struct{}
	hold   atomic.Pointer[chan struct{}] // blocks InstallSnapshot until closed
	fail   error
	size   atomic.Uint64 // returned by StateBytes
	// applied, if set, is called for each newly applied entry.
	applied func(machineEntry)

	mu      sync.Mutex
	live    machineState
	durable machineState
	// These fields stand in for the control record that clients read.
	term, serving, configID uint64
}

type machineState struct {
	Index, Term, ConfigID uint64
	Conf                  *raftpb.ConfState
	Entries               []machineEntry
}

type machineEntry struct {
	Index, Term uint64
	Data        string
}

func (s machineState) clone() machineState {
	s.Entries = slices.Clone(s.Entries)
	return s
}

// newMachine returns a machine bootstrapped with voters, or an uninitialized one if there are none.
func newMachine(g GroupID, voters ...uint64) *machine {
	m := &machine{group: g}
	if len(voters) > 0 {
		m.durable = machineState{Index: 1, Term: 1, ConfigID: 1, Conf: &raftpb.ConfState{Voters: voters}}
		m.live, m.configID = m.durable.clone(), 1
	}
	return m
}

func (m *machine) record(format string, args ...any) {
	if m.onCall != nil {
		m.onCall(fmt.Sprintf("g%d ", m.group) + fmt.Sprintf(format, args...))
	}
}

// crash discards the unflushed state and resets the control record.
func (m *machine) crash() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.live = m.durable.clone()
	m.term, m.serving, m.configID = 0, 0, m.live.ConfigID
}

func (m *machine) flush() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.durable = m.live.clone()
}

func (m *machine) Open() (AppliedState, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.stateLocked(), nil
}

func (m *machine) stateLocked() AppliedState {
	conf := m.live.Conf
	if conf != nil {
		conf = proto.Clone(conf).(*raftpb.ConfState)
	}
	return AppliedState{Index: m.live.Index, Term: m.live.Term, ConfigID: m.live.ConfigID, Conf: conf}
}

func (m *machine) SetTerm(term uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record("SetTerm(%d)", term)
	if term < m.term {
		panic(fmt.Sprintf("term decreased from %d to %d", m.term, term))
	}
	m.term = term
}

func (m *machine) SetServing(term uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record("SetServing(%d)", term)
	if term != 0 && term != m.term {
		panic(fmt.Sprintf("serves term %d in term %d", term, m.term))
	}
	if term != 0 && m.live.Term != term {
		panic(fmt.Sprintf("serves term %d but the last applied entry is of term %d", term, m.live.Term))
	}
	m.serving = term
}

func (m *machine) BeginConfig(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record("BeginConfig(%d)", index)
	m.configID = index
}

func (m *machine) ApplyConfig(index, term uint64, conf *raftpb.ConfState) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record("ApplyConfig(%d) %v", index, conf.GetVoters())
	if index != m.live.Index+1 {
		panic(fmt.Sprintf("configuration of entry %d after %d", index, m.live.Index))
	}
	if m.configID != index {
		panic("configuration applied before it was published")
	}
	m.live.Index, m.live.Term, m.live.ConfigID = index, term, index
	m.live.Conf = proto.Clone(conf).(*raftpb.ConfState)
	return nil
}

func (m *machine) Apply(entries []Entry, through, throughTerm uint64) ([]any, error) {
	if m.block != nil {
		<-m.block
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.fail != nil {
		return nil, m.fail
	}
	m.record("Apply(%d entries) through %d term %d", len(entries), through, throughTerm)
	results := make([]any, len(entries))
	for i, e := range entries {
		if e.Index <= m.live.Index {
			continue
		}
		me := machineEntry{e.Index, e.Term, string(e.Data)}
		m.live.Entries = append(m.live.Entries, me)
		if m.applied != nil {
			m.applied(me)
		}
		results[i] = fmt.Sprintf("%s@%d", e.Data, e.Index)
	}
	if through > m.live.Index {
		m.live.Index, m.live.Term = through, throughTerm
	}
	return results, nil
}

func (m *machine) encode() (meta *raftpb.SnapshotMetadata, data []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	data, err := json.Marshal(m.live)
	if err != nil {
		panic(err)
	}
	return &raftpb.SnapshotMetadata{
		Index: new(m.live.Index), Term: new(m.live.Term), ConfState: proto.Clone(m.live.Conf).(*raftpb.ConfState),
	}, data
}

func (m *machine) InstallSnapshot(meta *raftpb.SnapshotMetadata, data []byte) (AppliedState, error) {
	if hold := m.hold.Load(); hold != nil {
		<-*hold
	}
	if m.block != nil {
		<-m.block
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record("InstallSnapshot(%d)", meta.GetIndex())
	var s machineState
	if err := json.Unmarshal(data, &s); err != nil {
		return AppliedState{}, err
	}
	m.live, m.durable = s, s.clone()
	m.configID = s.ConfigID
	return m.stateLocked(), nil
}

func (m *machine) DropSnapshot(data []byte) {
	var s machineState
	_ = json.Unmarshal(data, &s) // a dropped snapshot may be malformed
	m.record("DropSnapshot(%d)", s.Index)
}

func (m *machine) DurableApplied() (uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.durable.Index, nil
}

func (m *machine) StateBytes() (uint64, error) { return m.size.Load(), nil }

func (m *machine) entries() []machineEntry {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Clone(m.live.Entries)
}
